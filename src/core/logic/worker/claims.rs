//! Passes the leader's claims to the host, which persists them.
//!
//! **Invariant:** the host keeps a claim while the record of a stopped task may still say that it
//! should run. After a restart without a leader, only the claim keeps that task from the data.

use super::io::Output;
use super::task_machine::TaskMachine;
use crate::base::collections::BTreeMap;
use crate::base::id::TaskId;
use crate::model::volume_copy::{Claims, MESSAGE_AWAITS_DATA};

#[derive(Debug)]
pub(super) struct HostClaims {
    /// The claims that the host has.
    sent: Claims,
    /// Those among them that the leader has dropped.
    retained: Vec<String>,
}

impl HostClaims {
    pub(super) const fn new(persisted: Claims) -> Self {
        Self { sent: persisted, retained: Vec::new() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.sent.len() == self.retained.len()
    }

    pub(super) fn receive(
        &mut self,
        claims: Claims,
        tasks: &mut BTreeMap<TaskId, TaskMachine>,
        out: &mut Vec<Output>,
    ) {
        let mut dropped = std::mem::replace(&mut self.sent, claims);
        let may_restart = has_stale_writer(tasks);
        dropped.retain(|name, _| may_restart && !self.sent.contains_key(name));
        self.retained = dropped.keys().cloned().collect();
        self.sent.extend(dropped);
        self.send(tasks, out);
    }

    /// Drops the retained claims once the records are current.
    pub(super) fn release(
        &mut self,
        tasks: &mut BTreeMap<TaskId, TaskMachine>,
        out: &mut Vec<Output>,
    ) {
        if !self.retained.is_empty() && !has_stale_writer(tasks) {
            let retained = std::mem::take(&mut self.retained);
            self.sent.retain(|name, _| !retained.contains(name));
            self.send(tasks, out);
        }
    }

    /// Tasks that wait for their data try again at once.
    fn send(&self, tasks: &mut BTreeMap<TaskId, TaskMachine>, out: &mut Vec<Output>) {
        out.push(Output::Claims(self.sent.clone()));
        let waiting = tasks.values_mut().filter(|it| it.status.message == MESSAGE_AWAITS_DATA);
        waiting.for_each(|it| it.retry = None);
    }
}

fn has_stale_writer(tasks: &BTreeMap<TaskId, TaskMachine>) -> bool {
    tasks.values().any(|state| state.has_stale_record() && state.is_writer())
}
