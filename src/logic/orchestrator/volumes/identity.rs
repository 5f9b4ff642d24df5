//! Ties the claims on each node to one copy of the volume ([`skep_model::volume_copy`]), and
//! stops the tasks of a node that no longer has that copy.

use std::sync::Arc;

use skep_base::id::{NodeId, ServiceId, TaskId};
use skep_model::data_name::DataName;
use skep_model::node::Node;
use skep_model::service::Service;
use skep_model::task::{Task, TaskState};
use skep_model::volume::{Claim, RESOURCE_KIND};
use skep_model::volume_move::Phase;

use super::local_data;
use crate::data::{NamedMount, has_started, named_mounts, writes_data_to};
use crate::orchestrator::transaction::Transaction;

/// Stops the service's tasks whose copy is not safe to use, also if the service is held.
pub(crate) fn stop_unsafe_tasks(tx: &mut Transaction<'_>, service: &Service) {
    let tasks = tx.tasks_of(service.id);
    stop_unsafe(tx, &tasks);
}

/// Stops those of these tasks whose copy is not safe to use, or that write to a copy which the user has
/// replaced with another node's. Returns whether there were any.
pub(super) fn stop_unsafe(tx: &mut Transaction<'_>, ids: &[TaskId]) -> bool {
    let is_unsafe = |task: &Task| {
        let node = task.node.filter(|_| task.is_active() && task.is_assigned());
        node.is_some_and(|node| {
            local_data(tx, task).iter().any(|data| {
                let record = tx.data.record(&data.name);
                let is_replaced = record.is_released(node) && !record.claims.is_empty();
                (is_replaced && data.makes_claim) || tx.data.problem(&data.name, node).is_some()
            })
        })
    };
    let stopped: Vec<_> = ids.iter().filter(|id| tx.task(**id).is_some_and(is_unsafe)).collect();
    stopped.iter().for_each(|id| tx.set_desired(**id, TaskState::Shutdown));
    !stopped.is_empty()
}

/// Requires a bind source to exist once one of these tasks has used it, and records whether
/// services write to it.
pub(super) fn require_used_bind(tx: &mut Transaction<'_>, ids: &[TaskId], name: &DataName) {
    if !name.is_bind() {
        return;
    }
    let mut record = tx.data.record(name);
    let recorded_at =
        tx.store.resource_named(RESOURCE_KIND, name.as_str()).map_or(0, |it| it.meta.version);
    for task in ids.iter().filter_map(|id| tx.task(*id)) {
        // A short task is first reported when it has exited. One from before a release does not count.
        let is_recent = |it: &Arc<Task>| it.should_run() && it.meta.version >= recorded_at;
        let has_exited = task.status.exit_code.is_some()
            && record.claim_of(task.service_name.as_str()).is_some()
            && tx.store.task(task.id).is_some_and(is_recent);
        let is_used = (has_exited || (task.is_active() && has_started(task)))
            && local_data(tx, task).iter().any(|data| data.name == *name);
        if let Some(node) = task.node.filter(|node| is_used && record.is_claimed_on(*node)) {
            record.require_path(node);
        }
    }
    let writes = |claim: &Claim| {
        let service = tx.data.service(&claim.service);
        service.map_or(record.is_written, |it| writes_data_to(&it.spec.task, name))
    };
    let is_written = record.claims.iter().any(writes);
    record.set_written(is_written);
    *tx.data.edit(name) = record;
}

/// Updates all records after these nodes have reported their volumes. Returns the services that
/// have claimed a volume of which one of the nodes has another copy.
pub(crate) fn update_records(tx: &mut Transaction<'_>, described: &[NodeId]) -> Vec<ServiceId> {
    let (store, mut affected) = (tx.store, Vec::new());
    for (name, old) in store.volumes() {
        for node in described.iter().filter_map(|id| store.node(*id)) {
            drop_obsolete_claims(tx, &name, node);
            if node.volume(&name).is_some() && !old.is_claimed_on(node.id) {
                let services = old.claims.iter().filter_map(|it| tx.data.service(&it.service));
                affected.extend(services.map(|service| service.id));
            }
        }
        forget_if_gone(tx, &name, !old.claims.is_empty() || name.is_bind());
        update_record(tx, &name);
    }
    affected
}

/// Follows what the claimed nodes report.
pub(super) fn update_record(tx: &mut Transaction<'_>, name: &DataName) {
    let (mut record, moving) = (tx.data.record(name), tx.data.move_of(name));
    // A remote volume looks local, and is claimed, while its options are lost. Placement ignores
    // such a claim afterwards, so it must not stop tasks either.
    record.drop_claims(|claim| tx.data.is_remote(claim.node, name) && moving.is_none());
    let old = record.clone();
    // An aborted move or switchover returns the claims to the source's copy.
    let may_return_to = |id: NodeId| {
        let mut switchovers = tx.data.standbys().iter().filter(|it| it.may_roll_back_to(id));
        moving.is_some_and(|it| it.from == id)
            || switchovers.any(|it| it.covers(name) || it.excludes(name))
    };
    record.forget_copies(|id| !old.is_claimed_on(id) && !may_return_to(id));
    let confirmed = old.claims.iter().filter(|claim| claim.provisional.is_none());
    for node in confirmed.filter_map(|claim| tx.store.node(claim.node)) {
        let is_arriving = moving.is_some_and(|it| it.to == node.id && it.phase != Phase::Published);
        // A node may keep the stamp of a path that is gone, and that a new claim lets it create.
        let is_unused = name.is_bind() && !record.copies.contains_key(&node.id);
        let copy = node.volume(name).filter(|it| it.stamp.id != 0 && !is_arriving && !is_unused);
        record.follow_report(node, copy);
    }
    *tx.data.edit(name) = record;
    forget_if_gone(tx, name, false);
}

fn forget_if_gone(tx: &mut Transaction<'_>, name: &DataName, was_removed: bool) {
    let record = tx.data.edit(name);
    if record.claims.is_empty() && tx.store.nodes().all(|node| node.volume(name).is_none()) {
        record.forget_data(was_removed);
    }
}

/// Drops the claims on a volume that the user has removed and that no service depends on.
fn drop_obsolete_claims(tx: &mut Transaction<'_>, name: &DataName, node: &Node) {
    let mut record = tx.data.record(name);
    // The target of a move holds claims before it has the volume.
    if tx.data.move_of(name).is_some_and(|it| it.to == node.id) {
        return;
    }
    let may_mount = |service: &Service| {
        let specs = [&service.spec].into_iter().chain(service.previous_spec.as_deref());
        let mut mounts = specs.flat_map(|spec| named_mounts(&spec.task));
        mounts.any(|mount| *name == mount.name || mount.name.contains("{{"))
    };
    // The release of a claimed copy marks it as missing, until the node reports it again.
    let is_obsolete = match record.is_claimed_on(node.id) {
        true => node.volume(name).is_some(),
        false if name.is_bind() => record.claims.is_empty() && node.volume(name).is_none(),
        false => node.lacks_volume(name),
    };
    record.reinstate(|id| id == node.id && is_obsolete);
    let removed = &node.description.removed_copies;
    let is_removed = node.lacks_volume(name)
        && record.copies.get(&node.id).is_none_or(|it| it.was_removed(None, removed));
    // A renamed service follows the old name's claim until it has its own. The user may be importing
    // its data on that node.
    let is_follower = |Service { id, spec, .. }: &Service| {
        let has_name = |mount: &NamedMount<'_>| {
            *name == mount.name
                || tx.store.tasks_of_service(*id).any(|it| mount.name_for(it) == *name)
        };
        record.claims.iter().all(|claim| claim.service != spec.name.as_str())
            && named_mounts(&spec.task)
                .any(|mount| mount.is_writable() && mount.pins(spec.mode) && has_name(&mount))
    };
    if is_removed && record.is_claimed_on(node.id) && !tx.store.services().any(|it| is_follower(it))
    {
        record.drop_claims(|claim| {
            claim.node == node.id
                && !tx.data.service(&claim.service).is_some_and(may_mount)
                && tx.data.tasks_using(name, claim).next().is_none()
        });
    }
    *tx.data.edit(name) = record;
}
