//! `compose down --volumes`: removes a project's volumes on all nodes.
//!
//! **Invariant:** a bind, an external volume, and a volume of another project or of a service that
//! remains or is not selected are never removed.
//!
//! With `-p` alone, the command refuses if it cannot read the file in the working directory,
//! because that file may declare a volume as external.

use std::time::Duration;

use skep_model::data_name::DataName;
use skep_model::engine::service::{Service, ServiceSpec};
use skep_model::engine::standby::Standby;
use skep_model::engine::volume::{BindClaim, ClusterVolume, ClusterVolumeList, VolumeList};
use skep_model::local_data::{parse_volume_name, path_volume_name};
use skep_model::node::NodeState;
use skep_model::problem::Problem;

use crate::client::{Client, encode, standbys};
use crate::context::Context;
use crate::deploy::cluster::Cluster;
use crate::deploy::deployed::Deployed;
use crate::deploy::spec::{SLOT, is_unnamed, mounts, stack_of};
use crate::error::{CliError, plain};
use crate::json_progress::{Action, Resource};
use crate::poll::Poller;

/// How long to wait for a node to delete the stopped containers, and then to report the removals.
const TIMEOUT: Duration = Duration::from_secs(15);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Which volumes belong to the removed services.
#[derive(Default)]
struct Selection {
    /// The full names of the services. They own the volumes that keep the paths of their images.
    services: Vec<String>,
    /// Volume names, which may contain [`SLOT`].
    owned: Vec<String>,
    /// The same for volumes that are external or belong to other services of the file.
    kept: Vec<String>,
    /// There is no file, so all volumes with the project's label count.
    by_label: bool,
    /// The claims on binds stay as they are.
    keeps_binds: bool,
    /// The volumes are only listed, and the services count as removed although they still exist.
    is_dry_run: bool,
}

impl Selection {
    fn new(project: &Deployed, removed: &[&Service]) -> Self {
        let by_label = project.file.is_none() && project.keys.is_empty();
        let mut selection =
            Self { by_label, kept: project.external_volumes.clone(), ..Self::default() };
        for Service { spec, .. } in removed {
            selection.services.push(spec.name.clone());
            for mount in mounts(spec).iter().filter(|it| it.r#type == "volume") {
                let is_unnamed = is_unnamed(mount, &spec.name);
                if project.file.is_none() || is_unnamed {
                    let owner = mount.volume_options.as_ref().and_then(|it| stack_of(&it.labels));
                    selection.add(&mount.source, owner.is_none());
                }
            }
        }
        let Some(root) = project.file.as_ref().map(|it| &it.root) else { return selection };
        for (key, service) in root.entries_at("services") {
            let is_kept = !project.selects(key);
            let name = format!("{}_{key}", project.name);
            for mount in
                service.items_at("volumes").iter().filter(|it| it.str_at("type") == Some("volume"))
            {
                match mount.str_at("source").and_then(|key| root.get("volumes")?.get(key)) {
                    Some(it) => selection.add(
                        it.str_at("name").unwrap_or(""),
                        is_kept || it.get("external").is_some(),
                    ),
                    None => selection.add(
                        &path_volume_name(&name, mount.str_at("target").unwrap_or(""), SLOT),
                        is_kept,
                    ),
                }
            }
            selection.services.extend((!is_kept).then_some(name));
        }
        selection
    }

    fn add(&mut self, name: &str, is_kept: bool) {
        if is_kept { &mut self.kept } else { &mut self.owned }.push(name.to_owned());
    }

    fn contains(&self, name: &str, keeps_image_path: bool, has_label: bool) -> bool {
        let matches = |pattern: &String| match pattern.split_once(SLOT) {
            None => pattern == name,
            Some((before, after)) => {
                let slot = name.strip_prefix(before).and_then(|rest| rest.strip_suffix(after));
                slot.is_some_and(|slot| slot.parse::<u64>().is_ok())
            }
        };
        let is_of_image = keeps_image_path
            && self.services.iter().any(|it| parse_volume_name(name, it).is_some());
        (is_of_image || self.owned.iter().any(matches) || (self.by_label && has_label))
            && !self.kept.iter().any(matches)
    }
}

/// Fails after naming each volume that it could not remove.
pub(crate) fn remove(
    ctx: &mut Context,
    project: &Deployed,
    removed: &[&Service],
    is_dry_run: bool,
) -> Result<(), CliError> {
    let selection = Selection { is_dry_run, ..Selection::new(project, removed) };
    remove_selection(ctx, &project.name, &selection)
}

/// Removes only the volumes that have no name in the file. The services must be gone.
pub(crate) fn remove_anonymous<'a>(
    ctx: &mut Context,
    project: &str,
    specs: impl Iterator<Item = &'a ServiceSpec>,
) -> Result<(), CliError> {
    let mut selection = Selection { keeps_binds: true, ..Selection::default() };
    for spec in specs {
        let unnamed = mounts(spec).iter().filter(|it| is_unnamed(it, &spec.name));
        selection.owned.extend(unnamed.map(|it| it.source.clone()));
        selection.services.push(spec.name.clone());
    }
    remove_selection(ctx, project, &selection)
}

fn remove_selection(
    ctx: &mut Context,
    project: &str,
    selection: &Selection,
) -> Result<(), CliError> {
    let mut cluster = Cluster::fetch(&ctx.client, project)?;
    let standbys = standbys::fetch(&ctx.client)?;
    if selection.is_dry_run {
        cluster.services.retain(|service| !selection.services.contains(&service.spec.name));
    }
    let user_of = |name: &str| {
        cluster.copies(name).flat_map(|it| &it.services).find(|it| cluster.service(it).is_some())
    };
    let has_prefix = |name: &str| name.starts_with(&format!("{project}_"));
    let (mut reached, mut deleted, mut errors) = (Vec::new(), Vec::new(), Vec::new());
    for node in cluster.nodes.iter().filter(|node| node.status.state != NodeState::Down) {
        let (client, host) = (ctx.client.on_node(&node.id), &node.description.hostname);
        // The managers' list has no labels, and may lack a new volume.
        let Ok(VolumeList { volumes, .. }) = client.get("/volumes") else { continue };
        reached.push(&node.id);
        for volume in volumes {
            let (owner, name) = (stack_of(&volume.labels), volume.name);
            let keeps_image_path = cluster.copies(&name).any(|it| !it.image_path.is_empty());
            let contains = |has_label| selection.contains(&name, keeps_image_path, has_label);
            let reason = match (contains(owner == Some(project)), owner) {
                (true, Some(other)) if other != project => {
                    Some(Problem::new(format!("project {other} owns")))
                }
                (true, _) => user_of(&name)
                    .map(|user| Problem::new(format!("service {user} uses")).about(user)),
                (false, None) if contains(has_prefix(&name)) => {
                    Some("lacks the project's label: name the file with -f".into())
                }
                (false, _) => continue,
            };
            if let Some(reason) = reason {
                ctx.print_note(
                    &reason
                        .prefixed(format!("Keeping volume {name} on {host}, which "))
                        .about(&name),
                )?;
                continue;
            }
            let verb = if selection.is_dry_run { "Would remove" } else { "Removing" };
            ctx.print_note(&Problem::new(format!("{verb} volume {name} on {host}")).about(&name))?;
            match if selection.is_dry_run { Ok(()) } else { delete(&client, &name) } {
                Ok(()) => {
                    ctx.emit(Resource::new("volume", &name).change(Action::Remove))?;
                    deleted.push((DataName::new(name), &node.id));
                }
                Err(error) => {
                    let operation = format!("cannot remove volume {name} on {host}: ");
                    errors.push(error.problem().prefixed(operation).about(name));
                }
            }
        }
    }
    for copy in cluster.volumes.iter().filter(|it| !reached.contains(&&it.node_id)) {
        let (name, host) = (copy.name.as_str(), copy.node_label());
        if selection.contains(name, !copy.image_path.is_empty(), has_prefix(name))
            && user_of(name).is_none()
        {
            errors.push(unreachable_volume(name, &host));
        }
    }
    if !selection.is_dry_run {
        for bind in cluster.binds.iter().filter(|it| it.used && reached.contains(&&it.node_id)) {
            renew_claim(&ctx.client, bind, selection)?;
        }
        if errors.is_empty() {
            release_all_lost(ctx, &cluster, &deleted, selection)?;
        }
        wait_for_reports(&ctx.client, &deleted)?;
        name_remaining_standbys(ctx, &standbys, &deleted)?;
    }
    if errors.is_empty() { Ok(()) } else { Err(plain(Problem::join(errors, "\n"))) }
}

/// The user may have removed the volumes by mistake, so their standbys stay. One that has other data
/// too no longer lists them, but keeps them in its restore points.
fn name_remaining_standbys(
    ctx: &mut Context,
    earlier: &[Standby],
    deleted: &[(DataName, &String)],
) -> Result<(), CliError> {
    for standby in earlier {
        let is_deleted = |name: &&DataName| deleted.iter().any(|it| it.0 == **name);
        let Some(name) = standby.data.iter().find(is_deleted) else { continue };
        let listed = standby.data.iter().find(|it| !is_deleted(it)).unwrap_or(name);
        let cause = format!("Keeping the standby of {} on {}", name.describe(), standby.node_name);
        let command = format!("skep volume standby rm {}", listed.argument());
        let problem = Problem::new(cause).about(name).about(listed);
        ctx.print_note(&problem.mention("delete it with", command))?;
    }
    Ok(())
}

fn release_all_lost(
    ctx: &mut Context,
    cluster: &Cluster,
    deleted: &[(DataName, &String)],
    selection: &Selection,
) -> Result<(), CliError> {
    let is_lost = |it: &&ClusterVolume| {
        it.claimed && (!it.problem.is_empty() || !deleted.contains(&(it.name.clone(), &it.node_id)))
    };
    cluster.volumes.iter().filter(is_lost).try_for_each(|copy| release_lost(ctx, copy, selection))
}

fn unreachable_volume(name: &str, host: &str) -> Problem {
    Problem::new(format!("cannot reach volume {name} on {host}")).about(name).mention(
        "repeat this command when the node is back, or give the copy up with",
        format!("skep volume release {name}"),
    )
}

/// Drops the claim on a copy that was missing or outdated, once its node has no such volume.
/// Otherwise the next `up` would wait for it.
fn release_lost(
    ctx: &mut Context,
    copy: &ClusterVolume,
    selection: &Selection,
) -> Result<(), CliError> {
    let is_own = copy.claimed_by.iter().all(|it| selection.services.contains(it))
        && selection.contains(copy.name.as_str(), !copy.image_path.is_empty(), false);
    let (node, path) =
        (ctx.client.on_node(&copy.node_id), format!("/volumes/{}", encode(copy.name.as_str())));
    if !is_own || !node.get_text(&path).is_err_and(|it| it.is_not_found()) {
        return Ok(());
    }
    let note = Problem::new(format!("Releasing volume {} on {}", copy.name, copy.node_label()));
    ctx.print_note(&note.about(&copy.name))?;
    let is_claimed = |it: &ClusterVolume| it.name == copy.name && it.claimed;
    let list = || ctx.client.get::<ClusterVolumeList>("/skep/volumes");
    match ctx.client.post_empty(&format!("/skep{path}/release")) {
        // The node's report of the removal may have ended the claim already.
        Err(_) if !list()?.volumes.iter().any(is_claimed) => Ok(()),
        result => result.map(drop),
    }
}

fn delete(client: &Client, name: &str) -> Result<(), CliError> {
    let poller = Poller::every(POLL_INTERVAL).with_timeout(TIMEOUT);
    poller.until_some(|| match client.delete(&format!("/volumes/{}", encode(name))) {
        Err(CliError::Daemon { status: 409, .. }) if !poller.is_expired() => Ok(None),
        Err(error) if !error.is_not_found() => Err(error),
        Ok(_) | Err(_) => Ok(Some(())),
    })
}

/// A new claim keeps the bind on its node, but lets the node create it if the user deletes it.
fn renew_claim(
    client: &Client,
    bind: &ClusterVolume,
    selection: &Selection,
) -> Result<(), CliError> {
    let is_own =
        !selection.keeps_binds && bind.claimed_by.iter().all(|it| selection.services.contains(it));
    let Some(service) = bind.claimed_by.first().filter(|_| is_own).cloned() else { return Ok(()) };
    let claim = BindClaim { path: bind.name.clone(), service, node_id: bind.node_id.clone() };
    client.post("/skep/bind-claims", &claim).map(drop)
}

/// Waits until the managers know that these volumes are gone from their nodes, so that an `up` that
/// follows does not plan with them.
fn wait_for_reports(client: &Client, deleted: &[(DataName, &String)]) -> Result<(), CliError> {
    let is_deleted = |it: &ClusterVolume| deleted.contains(&(it.name.clone(), &it.node_id));
    let poller = Poller::every(POLL_INTERVAL).with_timeout(TIMEOUT);
    poller.until_true::<CliError>(|| {
        let list: ClusterVolumeList = client.get("/skep/volumes")?;
        Ok(!list.volumes.iter().any(is_deleted))
    })?;
    Ok(())
}
