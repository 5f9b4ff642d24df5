//! Passes the leader's claims to the host, which persists them.
//!
//! **Invariant:** the host keeps a claim while the record of a stopped task that uses the data may
//! still say that it should run. After a restart without a leader, only the claim keeps that task
//! from the data. Other tasks that use the data wait, because the claim no longer applies to them.

use std::collections::BTreeMap;

use skep_base::id::TaskId;
use skep_model::data_name::DataName;
use skep_model::local_data::parse_volume_name;
use skep_model::service::Mount;
use skep_model::task::Task;
use skep_model::volume_copy::Claims;

use super::io::Output;
use super::task_machine::TaskMachine;
use crate::data::named_mounts;

#[derive(Debug)]
pub(super) struct HostClaims {
    /// The claims that the host has.
    sent: Claims,
    /// Those among them that the leader has dropped.
    retained: Vec<DataName>,
}

impl HostClaims {
    pub(super) const fn new(persisted: Claims) -> Self {
        Self { sent: persisted, retained: Vec::new() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.sent.len() == self.retained.len()
    }

    pub(super) fn has_standby(&self, name: &DataName) -> bool {
        self.sent.get(name).is_some_and(|it| it.has_standby)
    }

    pub(super) fn receive(
        &mut self,
        claims: Claims,
        tasks: &mut BTreeMap<TaskId, TaskMachine>,
        out: &mut Vec<Output>,
    ) {
        let mut dropped = std::mem::replace(&mut self.sent, claims);
        dropped.retain(|name, _| !self.sent.contains_key(name) && has_stale_writer(tasks, name));
        self.retained = dropped.keys().cloned().collect();
        self.sent.extend(dropped);
        self.send(tasks, out);
    }

    /// Whether the task has to wait until a retained claim is dropped.
    pub(super) fn blocks(&self, task: &Task) -> bool {
        self.retained.iter().any(|name| mounts(task, name) || keeps_image_path_in(task, name))
    }

    /// Drops each retained claim once the records of its writers are current.
    pub(super) fn release(
        &mut self,
        tasks: &mut BTreeMap<TaskId, TaskMachine>,
        out: &mut Vec<Output>,
    ) {
        let due = Vec::from_iter(self.retained.extract_if(.., |it| !has_stale_writer(tasks, it)));
        if !due.is_empty() {
            self.sent.retain(|name, _| !due.contains(name));
            self.send(tasks, out);
        }
    }

    /// Tasks that wait for their data try again at once.
    fn send(&self, tasks: &mut BTreeMap<TaskId, TaskMachine>, out: &mut Vec<Output>) {
        out.push(Output::Claims(self.sent.clone()));
        let waiting = tasks.values_mut().filter(|it| it.status.awaits_data());
        waiting.for_each(|it| it.retry = None);
    }
}

fn has_stale_writer(tasks: &BTreeMap<TaskId, TaskMachine>, name: &DataName) -> bool {
    let mut stale = tasks.values().filter(|state| state.has_stale_record());
    stale
        .any(|it| (it.is_writer() && mounts(&it.task, name)) || keeps_image_path_in(&it.task, name))
}

/// Whether the task mounts this volume, or files of this bind source.
fn mounts(task: &Task, name: &DataName) -> bool {
    let mut paths = task.spec.container.mounts.iter().filter_map(Mount::host_path);
    named_mounts(&task.spec).any(|mount| mount.name_for(task) == *name)
        || paths.any(|path| path.overlaps(name))
}

/// The first task of a slot has no mount for a `VOLUME` of its image: the host adds it.
pub(super) fn keeps_image_path_in(task: &Task, name: &DataName) -> bool {
    task.keeps_image_volumes
        && parse_volume_name(name.as_str(), task.service_name.as_str())
            .is_some_and(|it| it.1 == task.slot)
}
