//! The orchestrator's part of standby copies. [`crate::standby`] describes the protocol.
//!
//! This file stops, holds back and fences tasks. [`commands`] changes the records.

mod commands;

use skep_base::id::NodeId;
use skep_model::data_name::DataName;
use skep_model::lease::Lease;
use skep_model::node::NodeState;
use skep_model::problem::Problem;
use skep_model::standby::{Freshness, Standby};
use skep_model::task::Task;

pub(crate) use self::commands::execute;
use super::restart;
use super::transaction::Transaction;
use crate::data::standby::lease::required_lease;
use crate::data::standby::plan::uses;
use crate::data::{Catalog, shared_storage};

/// Gives a task a lease if its data fails over automatically, or is on shared storage. That also depends on its node.
pub(super) fn prepare_task(tx: &Transaction<'_>, task: &mut Task) {
    task.set_standby_lease(lease_for(tx, task));
}

/// Lets the first task after a promotion create the bind sources that the standby has left out.
pub(super) fn create_excluded(tx: &Transaction<'_>, task: &mut Task) {
    for mount in task.spec.container.mounts.iter_mut().filter(|it| it.driver_options.is_empty()) {
        mount.create_source |= mount.host_path().zip(task.node).is_some_and(|(path, node)| {
            tx.data.standbys().iter().any(|it| it.excludes(&path) && it.copied.holder == node)
                && !tx.data.record(&path).copies.contains_key(&node)
        });
    }
}

/// Whether a task has to be replaced: for a promotion or a restore, or to change its lease, which
/// its shim learns only at the start.
pub(super) fn must_stop(tx: &Transaction<'_>, task: &Task) -> bool {
    let Some(node) = task.node.filter(|_| task.is_assigned()) else { return false };
    let has_wrong_lease = task.standby_lease() != lease_for(tx, task)
        && tx.node_state(node) == NodeState::Ready
        && !tx.service().spec.mode.is_job()
        && !tx.is_outdated(task);
    has_wrong_lease
        || of_task(tx, task).any(|it| it.phase.blocks_tasks() && it.copied.holder == node)
}

/// Why a task must not be assigned yet.
pub(super) fn blocker(tx: &Transaction<'_>, task: &Task) -> Option<Problem> {
    of_task(tx, task).find_map(|record| {
        let (image, subject) = (&task.spec.container.image, record.name.describe());
        let is_update = record.copied.freshness != Freshness::Incomplete
            && *image == tx.service().spec.task.container.image
            && record.copied.images.get(task.service_name.as_str()).is_some_and(|it| it != image)
            && task.node == Some(record.copied.holder);
        if record.phase.blocks_tasks() {
            return Some(
                Problem::new(format!("the standby of {subject} is {}", record.state()))
                    .about(&record.name),
            );
        }
        is_update.then(|| {
            Problem::new(format!("waiting for a restore point of {subject}")).about(&record.name)
        })
    })
}

/// Fails if the user would give up data that a standby could replace, or that it is working on.
pub(super) fn check_release(data: &Catalog<'_>, name: &DataName) -> Result<(), Problem> {
    check_idle(data, name)?;
    match data
        .standbys()
        .iter()
        .find(|it| it.can_replace(name) && data.store.node(it.node).is_some())
    {
        Some(record) => Err(Problem::new(format!(
            "{} has a standby on {}",
            name.describe(),
            data.node_name(record.node)
        ))
        .about(name)
        .mention("use that copy with", format!("skep volume promote {}", name.argument()))
        .mention(
            ", or first delete it with",
            format!("skep volume standby rm {}", name.argument()),
        )),
        None => Ok(()),
    }
}

/// Fails if the volume must not move to this node.
pub(super) fn check_move(data: &Catalog<'_>, name: &DataName, to: NodeId) -> Result<(), Problem> {
    if data.standbys().iter().any(|it| it.covers(name) && it.node == to) {
        let host = data.node_name(to);
        return Err(Problem::new(format!("{host} has the standby of {}", name.describe()))
            .about(name)
            .mention("run", format!("skep volume promote {} {host}", name.argument()))
            .advise(" instead"));
    }
    check_idle(data, name)
}

/// Fails if the volume's standby also covers data that is missing or outdated on `from`. After a
/// move of the volume alone, a promotion would bring back only a part of the standby's instant.
pub(super) fn check_intact(
    data: &Catalog<'_>,
    name: &DataName,
    from: NodeId,
) -> Result<(), Problem> {
    let records = data.standbys().iter().filter(|it| it.can_replace(name));
    let damage = records.flat_map(|it| &it.copied.data).find_map(|it| data.problem(it, from));
    damage.map_or(Ok(()), |problem| {
        Err(problem
            .mention(". ", format!("skep volume promote {}", name.argument()))
            .advise(" uses the standby of both volumes instead"))
    })
}

/// Fails during a promotion or a restore.
pub(super) fn check_idle(data: &Catalog<'_>, name: &DataName) -> Result<(), Problem> {
    let busy = data.standbys().iter().find(|it| it.covers(name) && it.phase.locks_data());
    busy.map_or(Ok(()), |it| {
        Err(Problem::new(format!("the standby of {} is {}", name.describe(), it.state()))
            .about(name)
            .run("see", "skep volume standby ls"))
    })
}

fn lease_for(tx: &Transaction<'_>, task: &Task) -> Option<Lease> {
    let standbys = Vec::from_iter(of_task(tx, task));
    let service = tx.service();
    required_lease(tx.store, &standbys, &task.spec, &service.spec.deployment, task.node).or_else(
        || {
            shared_storage::required_lease(&tx.data, &service.spec, task)
                .filter(|_| restart::may_reschedule(service))
        },
    )
}

fn of_task<'a>(tx: &'a Transaction<'_>, task: &'a Task) -> impl Iterator<Item = &'a Standby> {
    tx.data.standbys().iter().filter(|it| uses(tx.service_of(task), task, it))
}

/// Forgets the standbys on a node that is being removed.
pub(crate) fn drop_standbys_on(tx: &mut Transaction<'_>, node: NodeId) {
    let on_node = tx.data.standbys().iter().filter(|it| it.node == node);
    for id in Vec::from_iter(on_node.map(|it| it.id)) {
        tx.set_standby(id, None);
    }
}
