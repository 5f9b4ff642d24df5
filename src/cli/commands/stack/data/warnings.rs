//! Reports mounts that will not have the data that the user expects.
//!
//! A missing directory of a short-syntax bind is created unless its name ends in `.sock`, so the
//! deploy warns if the name looks like that of a file.

use std::path::Path;

use super::Input;
use super::labels::is_local_data;
use super::locate::own_claim;
use super::sources::{
    all_image_volumes, host_path, is_missing, is_relative, local_volumes, mount_at, mounts_path,
    runs_on_one_node, source, task_count, volume_name,
};
use crate::cli::commands::stack::cluster::Cluster;
use crate::cli::commands::stack::services::{ServicePlan, mounts};
use crate::compose::diagnostic::Diagnostics;
use crate::model::engine::container_spec::Mount;
use crate::model::engine::volume::ClusterVolume;
use crate::model::host_path::may_hold_data;
use crate::model::protocol::delivery::clean_path;

/// A bind source whose name ends in one of these, after any dot, is meant to be a file.
const FILE_ENDINGS: [&str; 24] = [
    "Caddyfile",
    "Corefile",
    "cfg",
    "cnf",
    "conf",
    "crt",
    "db",
    "env",
    "html",
    "ini",
    "js",
    "json",
    "key",
    "pem",
    "php",
    "properties",
    "py",
    "sh",
    "sql",
    "toml",
    "txt",
    "xml",
    "yaml",
    "yml",
];

/// The host paths and volumes whose status [`check`] needs.
pub(super) fn names_to_inspect(service: &ServicePlan, cluster: &Cluster) -> Vec<String> {
    let hidden = hidden_volumes(service, cluster).map(|copy| copy.name.clone());
    hidden.chain(new_files(service)).collect()
}

/// Checks a service that keeps the host paths `binds` on one node.
pub(super) fn check(
    service: &ServicePlan,
    binds: &[String],
    all: &[ServicePlan],
    input: Input<'_>,
    diagnostics: &mut Diagnostics,
) {
    let (cluster, origin) = (input.cluster, &service.desired.origin);
    if service.eligible_nodes.is_empty() {
        return origin
            .warning(diagnostics, "no node satisfies the constraints, so the service will wait");
    }
    let (mut warnings, may_spread) = (Vec::new(), !runs_on_one_node(service, binds));
    for volume in local_volumes(&service.desired.spec).iter().filter(|_| may_spread) {
        warnings.extend(unshared_volume(service, volume, all));
    }
    for volume in local_volumes(&service.desired.spec).intersection(input.external) {
        check_external(service, volume, may_spread, cluster, diagnostics);
    }
    let unclaimed = |mount: &&Mount| host_path(mount).is_some_and(|path| !binds.contains(&path));
    let unclaimed = mounts(&service.desired.spec).iter().filter(unclaimed);
    warnings.extend(unclaimed.filter_map(|mount| unclaimed_bind(service, mount, cluster)));
    warnings.extend(service.image_volumes.iter().filter_map(|path| parent_volume(service, path)));
    for copy in hidden_volumes(service, cluster).filter(|it| cluster.may_have_content(&it.name)) {
        let ClusterVolume { name, image_path, .. } = copy;
        let message = format!(
            "the new mount at {image_path} hides the data in volume {name}, which is kept: to go on \
             using it, mount '{name}:{image_path}' as an external volume"
        );
        let mount = mount_at(&service.desired.spec, image_path);
        if service.current.is_some() && mount.is_some_and(|it| is_missing(it, service, cluster)) {
            let remove = format!("run 'skep service rm {}' first to start empty", service.name());
            origin.error(diagnostics, format!("{message}, or {remove}"));
        } else {
            warnings.push(message);
        }
    }
    for path in new_files(service) {
        let mut statuses = service.eligible_nodes.iter().filter_map(|it| cluster.status(&path, it));
        if statuses.clone().next().is_some() && statuses.all(|it| !it.exists) {
            warnings.push(format!(
                "{path} does not exist and will be created as a directory: if it is a file, create it first"
            ));
        }
    }
    warnings.dedup();
    warnings.into_iter().for_each(|message| origin.warning(diagnostics, message));
}

/// A node creates an empty volume if it lacks one.
fn check_external(
    service: &ServicePlan,
    volume: &str,
    may_spread: bool,
    cluster: &Cluster,
    diagnostics: &mut Diagnostics,
) {
    let Some(copy) = cluster.copies(volume).max_by_key(|copy| copy.claimed) else { return };
    let mut lacking: Vec<&str> = service.eligible_nodes.iter().map(String::as_str).collect();
    lacking.retain(|node| cluster.copies(volume).all(|copy| copy.node_id != *node));
    let (origin, nodes) = (&service.desired.origin, cluster.node_names(&lacking, ", "));
    let is_refused = diagnostics.errors.iter().any(|error| error.key == origin.key);
    if lacking.len() == service.eligible_nodes.len() && !is_refused {
        let message = format!(
            "volume {volume} is on {}, but the service must run on {nodes}: change the constraints, \
             or run 'skep volume move {volume} NODE' first",
            copy.node_label()
        );
        origin.error(diagnostics, message);
    } else if !lacking.is_empty() && may_spread {
        origin.warning(diagnostics, format!("tasks on {nodes} will get an empty volume {volume}"));
    }
}

/// Replicas spread over the nodes, so they do not see what another service writes.
fn unshared_volume(service: &ServicePlan, volume: &str, all: &[ServicePlan]) -> Option<String> {
    if service.eligible_nodes.len() < 2 || task_count(&service.desired.spec) <= Some(1) {
        return None;
    }
    let mut others = all.iter().filter(|other| other.name() != service.name());
    let other = others.find(|it| local_volumes(&it.desired.spec).contains(volume))?;
    Some(format!(
        "each node has its own volume {volume}, so replicas on different nodes do not share it with \
         {}: constrain both to one node, or use NFS",
        other.name()
    ))
}

fn unclaimed_bind(service: &ServicePlan, mount: &Mount, cluster: &Cluster) -> Option<String> {
    let (desired, source) = (&service.desired, &host_path(mount)?);
    let can_move = service.eligible_nodes.len() == cluster.nodes.len()
        && cluster.nodes.len() > 1
        && task_count(&desired.spec).is_some();
    let is_exempt = desired.shared_binds
        || is_relative(service, source)
        || !may_hold_data(source)
        || !is_local_data(service, source, cluster);
    if mount.r#type != "bind" || !can_move || is_exempt {
        return None;
    }
    if !mount.read_only {
        return Some(format!(
            "the service writes to {source} on whichever node runs it, and leaves that data behind \
             when it moves: use a named volume, or add a constraint under deploy.placement"
        ));
    }
    is_created(mount).then(|| {
        format!(
            "the service reads {source} on whichever node runs it, and gets an empty directory where \
             that is missing: use a config or a relative path, or add a constraint"
        )
    })
}

/// The warning for a named volume above a path that the image declares.
fn parent_volume(service: &ServicePlan, path: &str) -> Option<String> {
    let is_above = |it: &&Mount| Path::new(path).starts_with(clean_path(&it.target));
    let name = mounts(&service.desired.spec).iter().filter(is_above).find_map(volume_name)?;
    Some(format!(
        "the image declares {path} as a volume, so that data is kept in a volume of its own and not \
         in {name}: to have it in {name}, mount that at exactly {path}"
    ))
}

/// The image volumes at whose path the service mounts something else for the first time.
fn hidden_volumes<'a>(
    service: &'a ServicePlan,
    cluster: &'a Cluster,
) -> impl Iterator<Item = &'a ClusterVolume> {
    all_image_volumes(&service.desired.spec, cluster).filter(|copy| {
        let mount = mount_at(&service.desired.spec, &copy.image_path);
        // The service had this mount before it was removed.
        let is_known = service.current.is_none()
            && mount
                .and_then(source)
                .is_some_and(|name| own_claim(service, &name, cluster).is_some());
        !is_known
            && mount.is_some_and(|it| volume_name(it).as_ref() != Some(&copy.name))
            && service.current.iter().all(|it| mount_at(&it.spec, &copy.image_path).is_none())
    })
}

fn is_created(mount: &Mount) -> bool {
    mount.bind_options.as_ref().is_some_and(|it| it.create_mountpoint)
}

/// The new bind sources that are evidently files, and that a node would create as directories.
fn new_files(service: &ServicePlan) -> impl Iterator<Item = String> {
    let paths =
        mounts(&service.desired.spec).iter().filter(|it| is_created(it)).filter_map(host_path);
    paths.filter(|path| {
        let name = path.rsplit('/').next().unwrap_or_default();
        // A plain `db` or `html` is a directory.
        let ending = name.rsplit_once('.').map_or(name, |(_, extension)| extension);
        FILE_ENDINGS.contains(&ending)
            && (ending != name || name.ends_with("file"))
            && service.current.iter().all(|it| !mounts_path(&it.spec, path))
    })
}
