//! Ties the claims on each node to one copy of the volume ([`crate::model::volume_copy`]), and
//! stops the tasks of a node that no longer has that copy.

use std::sync::Arc;

use super::{claiming_service, has_started, is_remote, local_data, tasks_using};
use crate::base::id::{NodeId, ServiceId, TaskId};
use crate::logic::data::VolumeRecord;
use crate::logic::data::{NamedMount, copy_problem, named_mounts, newer_copy};
use crate::logic::orchestrator::moves;
use crate::logic::orchestrator::transaction::Transaction;
use crate::model::node::Node;
use crate::model::service::Service;
use crate::model::task::{Task, TaskState};
use crate::model::volume::{RESOURCE_KIND, is_bind};

/// Why no task may use the claimed copy on a node.
pub(in crate::logic::orchestrator) fn problem(
    tx: &Transaction<'_>,
    name: &str,
    node: NodeId,
) -> Option<String> {
    let nodes = tx.store.nodes().map(AsRef::as_ref);
    // The target of a move may not have reported its copy yet. It checks the copy itself.
    if tx.move_of(name).is_some_and(|it| it.to == node) {
        return newer_copy(name, &tx.volume(name), tx.store.node(node)?, nodes);
    }
    copy_problem(name, &tx.volume(name), tx.store.node(node)?, nodes)
}

/// Stops the service's tasks that have a [`problem`], also if the service is held.
pub(crate) fn stop_unsafe_tasks(tx: &mut Transaction<'_>, service: &Service) {
    let tasks = tx.tasks_of(service.id);
    stop_unsafe(tx, &tasks);
}

/// Stops those of these tasks that have a [`problem`], or that write to a copy which the user has
/// replaced with another node's. Returns whether there were any.
pub(super) fn stop_unsafe(tx: &mut Transaction<'_>, ids: &[TaskId]) -> bool {
    let is_unsafe = |task: &Task| {
        let node = task.node.filter(|_| task.is_active() && task.is_assigned());
        node.is_some_and(|node| {
            local_data(tx, task).iter().any(|data| {
                let record = tx.volume(&data.name);
                let is_replaced = record.released.contains(&node)
                    && !record.claims.is_empty()
                    && !record.is_claimed_on(node);
                (is_replaced && data.makes_claim) || problem(tx, &data.name, node).is_some()
            })
        })
    };
    let stopped: Vec<_> = ids.iter().filter(|id| tx.task(**id).is_some_and(is_unsafe)).collect();
    stopped.iter().for_each(|id| tx.set_desired(**id, TaskState::Shutdown));
    !stopped.is_empty()
}

/// Requires a bind source to exist once one of these tasks has used it.
pub(super) fn require_used_bind(tx: &mut Transaction<'_>, ids: &[TaskId], name: &str) {
    if !is_bind(name) {
        return;
    }
    let mut record = tx.volume(name);
    let recorded_at = tx.store.resource_named(RESOURCE_KIND, name).map_or(0, |it| it.meta.version);
    for task in ids.iter().filter_map(|id| tx.task(*id)) {
        // A short task is first reported when it has exited. One from before a release does not count.
        let is_recent = |it: &Arc<Task>| it.should_run() && it.meta.version >= recorded_at;
        let has_exited =
            task.status.exit_code.is_some() && tx.store.task(task.id).is_some_and(is_recent);
        let is_used = (has_exited || (task.is_active() && has_started(task)))
            && local_data(tx, task).iter().any(|data| data.name == name);
        if let Some(node) = task.node.filter(|node| is_used && record.is_claimed_on(*node)) {
            record.copies.entry(node).or_default();
        }
    }
    tx.set_volume(name, record);
}

/// Updates all records after these nodes have reported their volumes. Returns the services that
/// have claimed a volume of which one of the nodes has another copy.
pub(crate) fn update_records(tx: &mut Transaction<'_>, described: &[NodeId]) -> Vec<ServiceId> {
    let (store, mut affected) = (tx.store, Vec::new());
    for (name, mut record) in store.volumes() {
        let was_claimed = !record.claims.is_empty();
        for node in described.iter().filter_map(|id| store.node(*id)) {
            drop_obsolete_claims(tx, &name, &mut record, node);
            if node.volume(&name).is_some() && !record.is_claimed_on(node.id) {
                let services = record.claims.iter().filter_map(|it| claiming_service(tx, it));
                affected.extend(services.map(|service| service.id));
            }
        }
        // An old disk image may bring a copy back, and must not outrank a new volume of that name.
        // A first generation cannot, so the record of a removed volume that never moved can go.
        if was_claimed && record.generation == 1 && is_gone(tx, &name, &record) {
            (record.generation, record.lost_generation) = (0, 0);
        }
        tx.set_volume(&name, record);
        update_record(tx, &name);
    }
    affected
}

/// Follows what the claimed nodes report: a first copy, a raised generation, or a removal.
pub(super) fn update_record(tx: &mut Transaction<'_>, name: &str) {
    if !tx.identifies_copies() {
        return;
    }
    let mut record = tx.volume(name);
    // A remote volume looks local, and is claimed, while its options are lost. Placement ignores
    // such a claim afterwards, so it must not stop tasks either.
    record.claims.retain(|claim| !is_remote(tx, claim.node, name) || tx.move_of(name).is_some());
    let claims = record.claims.clone();
    // An aborted move returns the claims to the source's copy.
    let source = tx.move_of(name).map(|it| it.from);
    record.copies.retain(|id, _| source == Some(*id) || claims.iter().any(|it| it.node == *id));
    for claim in claims.iter().filter(|claim| claim.provisional.is_none() && !is_bind(name)) {
        let Some(node) = tx.store.node(claim.node) else { continue };
        let is_arriving = tx.move_of(name).is_some_and(|it| it.to == node.id)
            && moves::published_on(tx, name).is_none();
        let volume = node.volume(name).filter(|it| it.stamp.id != 0 && !is_arriving);
        let (found, removed) = (volume.map(|it| it.stamp), &node.description.removed_copies);
        if record.copies.get(&node.id).is_some_and(|it| it.was_removed(found, removed)) {
            record.copies.remove(&node.id);
        }
        let Some(volume) = volume else { continue };
        if record.image_path.is_empty() {
            record.image_path.clone_from(&volume.image_path);
        }
        match record.copies.get_mut(&node.id) {
            None => record.issue_generation(node.id, volume.stamp),
            Some(claimed) if claimed.check(found, removed).is_ok() => {
                if volume.stamp.generation > claimed.generation {
                    record.lost_generation = record.lost_generation.max(volume.stamp.generation);
                }
                claimed.stamp = volume.stamp;
                claimed.generation = claimed.generation.max(volume.stamp.generation);
                record.generation = record.generation.max(claimed.generation);
            }
            Some(_) => {}
        }
    }
    if is_gone(tx, name, &record) {
        record.image_path.clear();
    }
    tx.set_volume(name, record);
}

/// Whether the volume has neither a claim nor a copy.
fn is_gone(tx: &Transaction<'_>, name: &str, record: &VolumeRecord) -> bool {
    record.claims.is_empty() && tx.store.nodes().all(|node| node.volume(name).is_none())
}

/// Drops the claims on a volume that the user has removed and that no service depends on.
fn drop_obsolete_claims(tx: &Transaction<'_>, name: &str, record: &mut VolumeRecord, node: &Node) {
    // The target of a move holds claims before it has the volume.
    if tx.move_of(name).is_some_and(|it| it.to == node.id) {
        return;
    }
    let may_mount = |service: &Service| {
        let specs = [&service.spec].into_iter().chain(service.previous_spec.as_deref());
        let mut mounts = specs.flat_map(|spec| named_mounts(&spec.task));
        mounts.any(|mount| mount.name == name || mount.name.contains("{{"))
    };
    // The release of a claimed copy marks it as missing, until the node reports it again.
    let is_obsolete = match record.is_claimed_on(node.id) {
        true => node.volume(name).is_some(),
        false => node.lacks_volume(name),
    };
    record.released.retain(|id| *id != node.id || !is_obsolete);
    let removed = &node.description.removed_copies;
    let is_removed = node.lacks_volume(name)
        && record.copies.get(&node.id).is_none_or(|it| it.was_removed(None, removed));
    // A renamed service follows the old name's claim until it has its own. The user may be importing
    // its data on that node.
    let is_follower = |Service { id, spec, .. }: &Service| {
        let has_name = |mount: &NamedMount<'_>| {
            mount.name == name
                || tx.store.tasks_of_service(*id).any(|it| mount.name_for(it) == name)
        };
        record.claims.iter().all(|claim| claim.service != spec.name.as_str())
            && named_mounts(&spec.task)
                .any(|mount| mount.is_writable() && mount.pins(spec.mode) && has_name(&mount))
    };
    if !is_removed
        || !record.is_claimed_on(node.id)
        || tx.store.services().any(|service| is_follower(service))
    {
        return;
    }
    record.claims.retain(|claim| {
        claim.node != node.id
            || claiming_service(tx, claim).is_some_and(may_mount)
            || tasks_using(tx, name, claim).next().is_some()
    });
}
