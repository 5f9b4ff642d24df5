//! What a replaced manager still has to hand over before the leader removes it.
//!
//! Each standby on the replaced node gets a *twin* on its successor, with the same settings. Only a
//! successor can be presumed to have the disk for it.
//!
//! **Invariant:** a node is removable only if no claim, move or promotion names it, each of its standbys has a
//! current twin, and it has no other volume that was not given up or set aside.

use skep_base::id::NodeId;
use skep_model::node::{Node, NodeState};
use skep_model::problem::Problem;
use skep_model::standby::{Freshness, Phase, Standby, StandbyCommand};
use skep_model::volume::NodeVolume;

use super::Catalog;
use super::standby::candidates;
use super::standby::plan::Plan;

/// The standbys on a node that are not being deleted.
fn standbys_on<'a>(catalog: &'a Catalog<'_>, node: NodeId) -> impl Iterator<Item = &'a Standby> {
    catalog.standbys().iter().filter(move |it| it.node == node && it.phase != Phase::Removing)
}

/// The command that gives one more standby of the replaced node its twin.
pub(crate) fn next_twin(
    catalog: &Catalog<'_>,
    replaced: NodeId,
    successor: NodeId,
) -> Option<StandbyCommand> {
    let record = standbys_on(catalog, replaced).find(|record| {
        standbys_on(catalog, successor).all(|it| !it.shares_data(record))
            && check_twin(catalog, record, successor).is_ok()
    })?;
    Some(StandbyCommand::Add {
        name: record.name.clone(),
        node: Some(successor),
        settings: record.settings,
        excluded: Some(record.excluded.clone()),
        wanted: record.wanted.clone(),
    })
}

/// Fails if the successor cannot take a twin of this standby.
fn check_twin(catalog: &Catalog<'_>, record: &Standby, successor: NodeId) -> Result<(), Problem> {
    if record.is_unconfirmed {
        return Err("no deploy has confirmed it since the swarm was restored".into());
    }
    let Standby { name, excluded, wanted, .. } = record;
    candidates::find(catalog, name, Some(successor), excluded, wanted).map(drop)
}

/// Why the leader keeps a replaced node. `None` if it can be removed.
pub(crate) fn obstacle(catalog: &Catalog<'_>, node: &Node, successor: NodeId) -> Option<Problem> {
    let remove = || format!("skep node rm {}", node.id);
    // These obstacles end by themselves.
    let passing = |cause: Problem| {
        cause.separated_by(". ").run("Wait, or give up what only that node has with", remove())
    };
    if catalog.store.node(successor).is_none() || catalog.node_state(successor) != NodeState::Ready
    {
        return Some(passing(Problem::new("the machine that replaces it is not connected")));
    }
    let records = catalog.records("");
    if let Some((name, _)) = records.iter().find(|(_, record)| record.is_claimed_on(node.id)) {
        let problem = Problem::new(format!("it has the current copy of {}", name.describe()));
        return Some(match catalog.standbys().iter().any(|it| it.can_replace(name)) {
            true => problem.about(name).run(
                "to continue from the standby, run",
                format!("skep volume promote {}", name.argument()),
            ),
            false => problem
                .about(name)
                .mention("start it with", "systemctl start skep")
                .mention(" there, or if it is lost, see", "skep help dead-node"),
        });
    }
    // A promotion has switched the claims before it makes the old holder the standby's node.
    if let Some(record) = catalog.standbys().iter().find(|it| is_promoted_from(it, node.id)) {
        let cause = format!("the standby of {} is being promoted", record.name.describe());
        return Some(passing(Problem::new(cause).about(&record.name)));
    }
    let is_moving =
        |name| catalog.move_of(name).is_some_and(|it| [it.from, it.to].contains(&node.id));
    if let Some(name) = records.keys().find(|name| is_moving(name)) {
        let problem = Problem::new(format!("a move of {} needs it", name.describe())).about(name);
        return Some(
            problem
                .run("to end that, run", format!("skep volume move --cancel {}", name.argument())),
        );
    }
    if let Some(volume) = node.description.copies().find(|it| is_only_copy(catalog, node.id, it)) {
        let problem = Problem::new(format!("it has its own copy of {}", volume.name.describe()));
        return Some(problem.about(&volume.name).run("to give that up, run", remove()));
    }
    standbys_on(catalog, node.id).find_map(|record| missing_twin(catalog, record, successor))
}

fn is_promoted_from(record: &Standby, node: NodeId) -> bool {
    record.phase.locks_data() && record.copied.holder == node
}

/// Whether this is local data that nobody has given up. A volume of the same name on another node
/// has other content. A bind source that services only read is a copy of the project's files. Files
/// that were set aside, as after every failover, have already been replaced by other data.
fn is_only_copy(catalog: &Catalog<'_>, node: NodeId, volume: &NodeVolume) -> bool {
    let record = catalog.record(&volume.name);
    volume.local
        && !record.is_released(node)
        && !volume.name.is_set_aside()
        && (!volume.name.is_bind() || record.is_written)
}

/// Why no other node has a current copy of this standby's data.
fn missing_twin(catalog: &Catalog<'_>, record: &Standby, successor: NodeId) -> Option<Problem> {
    let wanted = Plan::of(catalog, record).wanted;
    // If the data has moved to the successor, a standby on any connected node will do.
    let is_suitable = |node| match wanted.holder == successor {
        true => catalog.node_state(node) == NodeState::Ready,
        false => node == successor,
    };
    let twins =
        || catalog.standbys().iter().filter(|it| is_suitable(it.node) && it.shares_data(record));
    let is_current = |twin: &Standby| {
        (twin.phase, twin.copied.freshness) == (Phase::Copying, Freshness::Current)
            && wanted.data.iter().all(|name| twin.covers(name))
    };
    if twins().any(is_current) && !record.phase.locks_data() {
        return None;
    }
    let subject = record.name.describe();
    let refusal = twins().next().is_none().then(|| check_twin(catalog, record, successor).err());
    Some(
        match refusal.flatten() {
            Some(refusal) => refusal
                .prefixed(format!("its standby of {subject} has no replacement: "))
                .next_remedy(". ")
                .run("To give that standby up, run", format!("skep node rm {}", record.node)),
            None => Problem::new(format!("the new standby of {subject} is not current yet"))
                .separated_by(". ")
                .run("Wait, or give up the old one with", format!("skep node rm {}", record.node)),
        }
        .about(&record.name),
    )
}

/// What the cluster check reports about the number of managers, and about replaced nodes.
#[must_use]
pub fn problems(catalog: &Catalog<'_>) -> Vec<Problem> {
    let Some(cluster) = catalog.store.cluster() else { return Vec::new() };
    let (kept, present) = (cluster.managers, catalog.store.managers().count());
    let mut problems = Vec::new();
    if present < usize::from(kept) {
        problems.push(
            Problem::new(format!("the cluster keeps {kept} managers, but has {present}"))
                .mention("start a fresh machine of the site, or run", "skep node promote NODE")
                .mention(" or", format!("skep update --managers {present}")),
        );
    }
    for node in catalog.store.nodes() {
        let problem = node.successor.and_then(|successor| obstacle(catalog, node, successor));
        let prefix = format!("{} was replaced, but stays in the cluster: ", node.display_name());
        problems.extend(problem.map(|it| it.prefixed(prefix)));
    }
    problems
}
