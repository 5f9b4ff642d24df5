//! Why services need the user: they are held, a run has failed, or their data is missing, outdated or split.
//! Every command and page that reports this uses these texts.

use std::collections::BTreeMap;

use skep_base::id::NodeId;
use skep_model::data_name::DataName;
use skep_model::problem::{Problem, argument};
use skep_model::service::Service;
use skep_model::volume_move::VolumeMove;

use crate::data::{Catalog, copy_problem, local_data, named_mounts};
use crate::view::View;

/// Why no task may use the claimed copy of a volume on a node, with the remedy.
#[must_use]
pub fn of_copy(view: &View, name: &DataName, node: NodeId) -> Option<Problem> {
    // The target of a move may not have reported its copy yet.
    let mut moves = view.volume_moves.iter().filter(|it| !it.phase.is_finished());
    if moves.any(|it| it.to == node && it.covers(name)) {
        return None;
    }
    if view.standbys.iter().any(|it| it.node == node && it.phase.blocks_tasks() && it.covers(name))
    {
        return None;
    }
    let nodes = || view.nodes.iter().map(|(node, _)| node.as_ref());
    let (record, node) = (view.volumes.get(name)?, nodes().find(|it| it.id == node)?);
    copy_problem(name, record, node, nodes(), view.standbys.iter().any(|it| it.can_replace(name)))
}

fn of_runs(service: &Service) -> Option<Problem> {
    let (name, runs) = (&service.spec.name, service.runs().filter(|_| !service.spec.stopped)?);
    if runs.is_overdue {
        return Some(
            Problem::new("its run has not ended, so later runs are skipped")
                .mention("see", format!("skep service ps {name}"))
                .mention(", and end it with", format!("skep stop {name}")),
        );
    }
    runs.has_failed.then(|| {
        Problem::new("its last run failed")
            .mention("see", format!("skep service logs {name}"))
            .mention(", and retry with", format!("skep service run {name}"))
    })
}

/// A member keeps running after the loss of its owner, but has no network.
fn of_owner(view: &View, service: &Service) -> Option<Problem> {
    let sharing = service.spec.task.sharing();
    let missing = sharing.joined().filter(|_| !service.spec.stopped).find(|name| {
        let owner = view.services.iter().find(|it| it.spec.name == **name);
        owner.is_none_or(|it| !sharing.is_offered_by(name, it.spec.task.sharing()))
    })?;
    Some(
        Problem::new(format!("service {missing} is gone or no longer shares its namespaces"))
            .about(missing)
            .mention(
                "deploy it again, or remove this one with",
                format!("skep service rm {}", service.spec.name),
            ),
    )
}

/// The causes and remedies for each service that has any, by the service's name.
#[must_use]
pub fn by_service(view: &View) -> BTreeMap<&str, Vec<Problem>> {
    let mut found = BTreeMap::<&str, Vec<Problem>>::new();
    let service_named = |name: &str| view.services.iter().find(|it| it.spec.name.as_str() == name);
    for (name, record) in &view.volumes {
        for claim in &record.claims {
            if let Some(problem) = of_copy(view, name, claim.node)
                && let Some(service) = service_named(&claim.service)
                && needs_data(view, service, name)
            {
                found.entry(service.spec.name.as_str()).or_default().push(problem);
            }
        }
    }
    // Only its node knows that a bind source is missing.
    let waiting = view.tasks.iter().filter(|it| it.status.awaits_data());
    for task in waiting.filter(|it| it.is_active()) {
        found.entry(task.service_name.as_str()).or_insert_with(|| vec![task.status.err.clone()]);
    }
    for (service, problem) in split_groups(view) {
        found.entry(service).or_insert_with(|| vec![problem]);
    }
    for problems in found.values_mut() {
        problems.sort_by_cached_key(Problem::to_string);
        problems.dedup();
    }
    for (service, problem) in view
        .services
        .iter()
        .filter_map(|it| Some((it, of_owner(view, it).or_else(|| of_runs(it))?)))
    {
        found.entry(service.spec.name.as_str()).or_default().push(problem);
    }
    for service in &view.services {
        let (name, Some(reason)) = (service.spec.name.as_str(), service.hold()) else {
            continue;
        };
        found.entry(name).or_default().push(
            Problem::new(format!("it is held, so its tasks are not replaced: {reason}"))
                .separated_by(". ")
                .mention(
                    "Deploy or update it with its current definition, or accept what",
                    format!("skep service inspect {name}"),
                )
                .mention(" shows with", format!("skep service update --force {name}")),
        );
    }
    found
}

/// One line for each problem, with the name of its service.
#[must_use]
pub fn lines(view: &View) -> Vec<(String, Problem)> {
    let mut found = by_service(view);
    let moves = view.volume_moves.iter().filter(|it| it.has_kept_source());
    for (service, problem) in moves.filter_map(|it| of_kept_source(view, it)) {
        found.entry(service).or_default().push(problem);
    }
    let mut lines = Vec::new();
    for (service, problems) in found {
        for problem in problems {
            let line = problem.prefixed(format!("service {service}: ")).about(service);
            lines.push((service.to_owned(), line));
        }
    }
    lines
}

/// Reports the old copy that a move could not remove, with a service that uses the data.
///
/// A source with a read-only disk cannot record the move. After a reboot it restarts its old tasks
/// until it reaches the leader. Writes to the old copy in that time are not recorded anywhere else.
fn of_kept_source<'a>(view: &'a View, ended: &VolumeMove) -> Option<(&'a str, Problem)> {
    let (source, _) = view.nodes.iter().find(|(node, _)| node.id == ended.from)?;
    let claims = |name| view.volumes.get(name).into_iter().flat_map(|record| &record.claims);
    // A volume that has returned to the source has replaced the old copy there.
    let is_gone = |name: &DataName| {
        let has_returned = view
            .volumes
            .get(name)
            .is_some_and(|record| record.claims.iter().any(|claim| claim.node == source.id));
        source.lacks_volume(name) || (has_returned && !name.is_bind())
    };
    let kept = Vec::from_iter(ended.volumes.iter().filter(|name| !is_gone(name)));
    let claim = kept.iter().flat_map(|name| claims(*name)).next()?;
    let host = source.display_name();
    let names = Vec::from_iter(kept.iter().map(|name| name.describe())).join(" and ");
    let mut problem = Problem::new(format!(
        "a move has left an old copy of {names} on {host}. If {host} has since started without a \
         manager, that copy may have writes that the live one lacks"
    ))
    .about_all(&kept)
    .separated_by(". ");
    let host = argument(&host);
    for name in &kept {
        let name_argument = name.argument();
        problem = if name.is_bind() {
            problem.mention(
                format!("On {host}, find the files with"),
                format!("ls -d {name_argument}*"),
            )
        } else {
            let export = format!("skep volume export --node {host} -o FILE {name_argument}");
            problem.mention("Save the volume with", export)
        };
        problem = problem.advise(". ");
    }
    let dismiss = format!("skep volume move --cancel {}", kept[0].argument());
    let problem = problem.mention("Then end this report with", dismiss).mention(
        format!(", or if the disk has failed, switch {host} off and run"),
        format!("skep node rm {host}"),
    );
    Some((claim.service.as_str(), problem))
}

/// A claim outlives the mount, and a service may be stopped. A held one may have no task.
fn needs_data(view: &View, service: &Service, name: &DataName) -> bool {
    let mut tasks = view.tasks.iter().filter(|task| task.service == service.id);
    service.hold().is_some()
        || tasks.any(|task| {
            task.is_active() && local_data(&service.spec, task).iter().any(|it| it.name == *name)
        })
}

/// The services that share a tmpfs with another one, but have their data on another node, as after
/// two releases. Constraints may separate services on purpose.
fn split_groups(view: &View) -> Vec<(&str, Problem)> {
    let (mut first_users, mut found) = (BTreeMap::new(), Vec::new());
    for service in view.services.iter().filter(|it| it.spec.task.placement.constraints.is_empty()) {
        let (name, mounts) = (service.spec.name.as_str(), named_mounts(&service.spec.task));
        for tmpfs in
            mounts.filter(|it| it.is_shared_tmpfs(service.spec.mode) && !it.name.contains("{{"))
        {
            let claimed = view.volumes.iter().find_map(|(data, record)| {
                let claim = record.claims.iter().find(|claim| claim.service == name)?;
                let (node, _) = view.nodes.iter().find(|(node, _)| node.id == claim.node)?;
                needs_data(view, service, data).then_some((data, node))
            });
            let Some((data, node)) = claimed else { continue };
            let (other, target) = *first_users.entry(tmpfs.name).or_insert((name, node));
            if target.id == node.id {
                continue;
            }
            let host = target.display_name();
            let relocation =
                Catalog::with_view(view, |it| it.relocation(data, node.id, Some(target.id)));
            let tmpfs = tmpfs.name;
            let problem = Problem::new(format!(
                "it does not share the tmpfs {tmpfs:?} with {other} on {host}"
            ))
            .about_all([tmpfs, other]);
            found.push((name, relocation.prescribe(problem, "")));
        }
    }
    found
}
