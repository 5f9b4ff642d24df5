//! Changes claims at the user's request. Errors are messages for the user.
//!
//! A release with a chosen node claims that copy at once, also for a service without tasks. The
//! user must choose a node if the data has a standby, or if another node has content at a bind's
//! path.

use std::collections::BTreeSet;

use skep_base::id::NodeId;
use skep_model::data_name::DataName;
use skep_model::name::Name;
use skep_model::problem::Problem;
use skep_model::protocol::delivery::clean_path;
use skep_model::service::Service;
use skep_model::task::TaskState;
use skep_model::volume::{Claim, ClaimCommand};
use skep_model::volume_copy::Stamp;
use skep_model::volume_move::{Phase, VolumeMove};

use super::{add_claim, claimable_data, identity};
use crate::data::{mounted_names, named_mounts};
use crate::orchestrator::transaction::Transaction;
use crate::orchestrator::{moves, standby};
use crate::scheduler::constraint::satisfies_constraints;
use crate::volume_record::VolumeRecord;

/// The longest claimed path in bytes, as in Linux. A longer one is refused.
const PATH_BYTES_MAX: usize = 4_096;

/// Gives up copies of a volume: the claimed ones that cannot be used if there are any, and otherwise
/// those that no task uses. Unclaimed copies on unavailable nodes go with them. `is_down` also covers
/// nodes whose tasks are not being replaced yet.
///
/// # Errors
/// If there is nothing to give up, or if several copies would remain to choose from.
pub(crate) fn release(
    tx: &mut Transaction<'_>,
    name: &DataName,
    is_down: impl Fn(NodeId) -> bool,
) -> Result<(), Problem> {
    check_not_moving(tx, name)?;
    standby::check_release(&tx.data, name)?;
    let mut record = tx.data.record(name);
    let unavailable = |node: &NodeId| is_down(*node) || !tx.data.is_available(*node);
    let mut nodes = replaceable_nodes(tx, name, &record, None, unavailable)?;
    let claimed = nodes.clone();
    nodes.extend(tx.data.copies(name).into_iter().filter(unavailable));
    if nodes.is_empty() {
        return Err(Problem::new(format!(
            "{} has no claim, and no copy on an unavailable node",
            name.describe()
        ))
        .about(name)
        .run("see", "skep volume ls --cluster"));
    }
    let has_problem = |node: &NodeId| tx.data.problem(name, *node).is_some();
    let is_candidate = |node: &NodeId| {
        let is_kept = record.is_claimed_on(*node) && !claimed.contains(node);
        let is_given_up = nodes.contains(node) && !has_problem(node);
        !name.is_bind()
            && tx.data.reported(*node, name).is_some()
            && !(is_kept || is_given_up || unavailable(node) || tx.data.is_remote(*node, name))
    };
    let candidates: Vec<_> = tx.store.nodes().map(|it| it.id).filter(is_candidate).collect();
    if candidates.len() > 1 && !claimed.is_empty() {
        return Err(Problem::new(format!(
            "volume {name:?} has copies on {}",
            tx.data.node_names(&candidates)
        ))
        .about(name)
        .mention("choose one with", format!("skep volume release --to NODE {name}")));
    }
    nodes.iter().for_each(|node| record.release(*node));
    if record.claims.is_empty() {
        record.set_chosen_at(0);
    }
    record.reinstate(|node| !claimed.is_empty() && candidates.contains(&node));
    finish(tx, name, record, &nodes);
    Ok(())
}

/// Validates a command, and writes its changes to the transaction.
///
/// # Errors
/// If the node lacks the volume, or a task uses the copy that would be given up.
pub(crate) fn execute(
    tx: &mut Transaction<'_>,
    command: &ClaimCommand,
    is_down: impl Fn(NodeId) -> bool,
) -> Result<(), Problem> {
    match command {
        ClaimCommand::Choose { name, node } => choose(tx, name, *node, is_down),
        ClaimCommand::Bind { path, service, node } => claim_bind(tx, path, service, *node),
    }
}

fn choose(
    tx: &mut Transaction<'_>,
    name: &DataName,
    to: NodeId,
    is_down: impl Fn(NodeId) -> bool,
) -> Result<(), Problem> {
    check_not_moving(tx, name)?;
    standby::check_idle(&tx.data, name)?;
    let node = tx.store.node(to).ok_or_else(|| format!("node {to} not found"))?;
    let (mut record, host) = (tx.data.record(name), node.display_name());
    if name.is_bind() && record.claims.is_empty() {
        return Err(Problem::new(format!("no service has claimed {}", name.describe())).about(name));
    }
    if node.lacks_volume(name) {
        return Err(Problem::new(format!("{host} has no volume {name:?}"))
            .about(name)
            .mention("import or create it there first, or see", "skep volume ls --cluster")
            .advise(" for its copies"));
    }
    let unavailable = |node: &NodeId| is_down(*node) || !tx.data.is_available(*node);
    let mut nodes = replaceable_nodes(tx, name, &record, Some(to), unavailable)?;
    nodes.iter().for_each(|from| record.transfer(*from, to, &host));
    let others = tx.store.nodes().filter(|it| it.volume(name).is_some()).map(|it| it.id);
    nodes.extend(others.filter(|node| !record.is_claimed_on(*node)));
    nodes.remove(&to);
    // After an earlier release, a task on a lost node would claim its copy again when the node returns.
    for task in nodes.iter().flat_map(|node| tx.store.tasks_of_node(*node)) {
        let service = task.service_name.as_str();
        let is_writer = task.is_active() && claimable_data(tx, task).iter().any(|it| it == name);
        if is_writer && record.claim_of(service).is_none() {
            record.claim(service, node, None);
        }
    }
    // Without a claim, the chosen copy would get no generation until a task starts.
    let is_writer = |Service { spec, .. }: &Service| {
        satisfies_constraints(node, &spec.task.placement.constraints)
            && named_mounts(&spec.task)
                .any(|it| *name == it.name && it.is_writable() && it.pins(spec.mode))
    };
    if record.claims.is_empty()
        && !tx.data.is_remote(to, name)
        && let Some(service) = tx.store.services().find(|it| is_writer(it))
    {
        record.claim(service.spec.name.as_str(), node, None);
    }
    let old = tx.data.record(name);
    nodes.iter().for_each(|other| record.release(*other));
    // A path that was released earlier may have been left out of a standby.
    nodes.iter().filter(|it| !old.is_released(**it)).for_each(|other| record.supersede(*other));
    record.reinstate(|other| other == to);
    // The chosen copy gets the next generation.
    record.forget_copies(|other| other == to);
    if name.is_bind() && !old.copies.is_empty() {
        record.require_path(to);
    }
    let source = tx.data.move_of(name).map(|it| it.from).filter(|it| nodes.contains(it));
    finish(tx, name, record, &nodes);
    tx.data.record_choice(name, tx.index);
    // An aborted move returns to its source, which the user has not chosen either.
    if let Some(source) = source.filter(|it| tx.store.node(*it).is_some()) {
        tx.data.edit(name).release(source);
    }
    Ok(())
}

fn claim_bind(
    tx: &mut Transaction<'_>,
    path: &DataName,
    service: &str,
    node: Option<NodeId>,
) -> Result<(), Problem> {
    if path.as_str().len() > PATH_BYTES_MAX || path.as_str() != clean_path(path.as_str()) {
        return Err(format!(
            "a bind source must be an absolute path of at most {PATH_BYTES_MAX} bytes, without a \
             repeated or trailing slash"
        )
        .into());
    }
    Name::new(service).map_err(|error| error.to_string())?;
    if let Some(node) = node.filter(|node| tx.store.node(*node).is_none()) {
        return Err(format!("node {node} not found").into());
    }
    let record = tx.data.record(path);
    if let Some(old) = record.claim_of(service).filter(|claim| Some(claim.node) != node) {
        if is_in_use(tx, path, old) {
            return Err(in_use_error(path, old));
        }
        // Only the user may give up the data of a lost node, with `volume release`.
        if tx.data.is_gone(old.node) && record.copies.contains_key(&old.node) {
            let problem =
                Problem::new(format!("{} is on {}", path.describe(), old.node_name)).about(path);
            return Err(tx.data.relocation(path, old.node, node).prescribe(problem, ""));
        }
        let has_stamp = tx.data.reported(old.node, path).is_some();
        let record = tx.data.edit(path);
        record.drop_claims(|claim| claim == old);
        if has_stamp && !record.is_claimed_on(old.node) {
            record.release(old.node);
        }
    }
    node.into_iter().for_each(|node| add_claim(tx, path, service, node, None));
    tx.data.edit(path).forget_copies(|other| Some(other) == node);
    identity::update_record(tx, path);
    Ok(())
}

/// A committed move cannot be cancelled once its source has lost the volume. If the target cannot
/// publish its copy either, only a release ends the move.
fn check_not_moving(tx: &Transaction<'_>, name: &DataName) -> Result<(), Problem> {
    let lacks_volume = |id| tx.store.node(id).is_none_or(|node| node.lacks_volume(name));
    let is_stranded = |volume_move: &VolumeMove| {
        // After a restore, the target may have a copy that a later move or an import has made.
        let moved = Stamp::of_move(volume_move.id, name).id;
        let found = tx.data.reported(volume_move.to, name).map(|volume| volume.stamp.id);
        let has_other = found.is_some_and(|id| id != 0 && id != moved);
        let is_unpublished = lacks_volume(volume_move.to) || (name.is_bind() && found.is_none());
        volume_move.phase == Phase::Committed
            && lacks_volume(volume_move.from)
            && (is_unpublished || has_other)
    };
    let unpublished = tx.data.move_of(name).filter(|it| it.phase < Phase::Published);
    let Some(current) = unpublished.filter(|it| !is_stranded(it)) else {
        return Ok(());
    };
    Err(current
        .describe(name)
        .run("first run", format!("skep volume move --cancel {}", name.argument())))
}

/// The claimed nodes other than `kept` whose copies cannot be used, or else those that no task uses.
fn replaceable_nodes(
    tx: &Transaction<'_>,
    name: &DataName,
    record: &VolumeRecord,
    kept: Option<NodeId>,
    unavailable: impl Fn(&NodeId) -> bool,
) -> Result<BTreeSet<NodeId>, Problem> {
    let is_unusable = |node: &NodeId| unavailable(node) || tx.data.problem(name, *node).is_some();
    let others = || record.claims.iter().filter(|claim| Some(claim.node) != kept);
    let mut nodes: BTreeSet<NodeId> = others().map(|it| it.node).filter(is_unusable).collect();
    if !nodes.is_empty() || kept.is_some_and(|node| record.is_claimed_on(node)) {
        return Ok(nodes);
    }
    let used: Vec<&Claim> = others().filter(|claim| is_in_use(tx, name, claim)).collect();
    nodes.extend(others().map(|it| it.node).filter(|node| used.iter().all(|it| it.node != *node)));
    match used.first() {
        Some(claim) if nodes.is_empty() => Err(in_use_error(name, claim)),
        Some(_) | None => Ok(nodes),
    }
}

fn is_in_use(tx: &Transaction<'_>, name: &DataName, claim: &Claim) -> bool {
    tx.data.tasks_using(name, claim).any(|task| task.should_run() && !task.status.awaits_data())
}

fn in_use_error(name: &DataName, Claim { service, node_name, .. }: &Claim) -> Problem {
    Problem::new(format!(
        "{} is in use by service {service} on {node_name}: drain that node or scale the service to \
         zero first",
        name.describe()
    ))
    .about(name)
    .about(service)
}

/// Stores a record in which the copies on `given_up` are released.
fn finish(
    tx: &mut Transaction<'_>,
    name: &DataName,
    mut record: VolumeRecord,
    given_up: &BTreeSet<NodeId>,
) {
    record.reinstate(|node| tx.store.node(node).is_none());
    // `check_not_moving` admits a committed move only if both of its nodes have lost its copy.
    let must_end = |it: &&VolumeMove| given_up.contains(&it.to) || it.phase == Phase::Committed;
    let aborted = tx.data.move_of(name).filter(must_end).cloned();
    *tx.data.edit(name) = record;
    tx.data.outrank_copies(name);
    identity::update_record(tx, name);
    end_restarts(tx, name, given_up);
    if let Some(current) = aborted {
        moves::abort_released(tx, current);
    }
}

/// Stops the ended tasks of held services on copies that are given up. The orchestrator would leave
/// them, and a disconnected worker would restart them without the data.
fn end_restarts(tx: &mut Transaction<'_>, name: &DataName, given_up: &BTreeSet<NodeId>) {
    let store = tx.store;
    for task in given_up.iter().flat_map(|node| store.tasks_of_node(*node)) {
        let is_held = tx.service_of(task).is_some_and(|service| service.hold().is_some());
        let may_restart = task.status.state.is_terminal() && task.should_run();
        if is_held && may_restart && mounted_names(task).any(|mounted| mounted.overlaps(name)) {
            tx.set_desired(task.id, TaskState::Shutdown);
        }
    }
}
