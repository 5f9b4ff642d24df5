//! The secrets, configs and registry credentials that the worker holds.
//!
//! The worker requests the secrets and configs that its tasks lack, one request at a time, and
//! drops each when no task may start with it. A container has its own copy of its files, so a task
//! needs them only to be prepared.
//!
//! **Invariant:** a task is never prepared without all of its files.
//!
//! `Output::Seal` mirrors these items to encrypted files, which are synced before the task starts.
//! With autolock nothing is persisted, so after a reboot the task waits for a session.

use std::collections::{BTreeMap, BTreeSet};

use skep_base::id::TaskId;
use skep_base::time::Now;
use skep_model::problem::Problem;
use skep_model::protocol::delivery::{Content, Contents, Delivery, Key};
use skep_model::security::registry_auth;
use skep_model::task::{Task, TaskState};

use super::io::Output;
use super::task_machine::TaskMachine;
use crate::worker_protocol::Assignments;

/// Keys in one request; the others follow in later ones.
const REQUEST_KEYS_MAX: usize = 1_024;

/// In-memory cache of secrets, configs and registry credentials.
#[derive(Debug, Default)]
pub(super) struct FileCache {
    contents: Contents,
    /// What the last [`Output::Seal`] contained.
    sealed: Contents,
    autolock: bool,
    /// A request awaits its response.
    requesting: bool,
    /// What the leader denied since it last assigned a task.
    denied: BTreeSet<Key>,
}

impl FileCache {
    /// Starts with the copies that an earlier run sealed.
    pub(super) fn new(sealed: Contents) -> Self {
        Self { contents: sealed.clone(), sealed, ..Self::default() }
    }

    pub(super) const fn contents(&self) -> &Contents {
        &self.contents
    }

    /// Applies the delivery of accepted assignments.
    pub(super) fn receive(&mut self, assignments: &mut Assignments) {
        let Delivery { autolock, credentials, files, denied } =
            std::mem::take(&mut assignments.delivery);
        self.autolock = autolock;
        if assignments.complete || !files.is_empty() || !denied.is_empty() {
            self.requesting = false;
        }
        if assignments.complete || !assignments.tasks.is_empty() {
            self.denied.clear();
        }
        if assignments.complete || credentials.is_some() {
            self.contents.retain(|key, _| !matches!(key, Key::Registry(_)));
        }
        self.contents.extend(credentials.into_iter().flatten().chain(files));
        self.denied.extend(denied);
    }

    /// Drops everything, because the node was removed from the cluster.
    pub(super) fn clear(&mut self) {
        self.contents.clear();
    }

    /// Drops the files that no task needs, and updates the sealed copies.
    pub(super) fn reconcile(
        &mut self,
        tasks: &BTreeMap<TaskId, TaskMachine>,
        out: &mut Vec<Output>,
    ) {
        if !self.contents.is_empty() {
            let needed: BTreeSet<Key> = needed_keys(tasks.values()).collect();
            self.contents.retain(|key, _| matches!(key, Key::Registry(_)) || needed.contains(key));
        }
        let empty = Contents::new();
        let to_seal = if self.autolock { &empty } else { &self.contents };
        if !is_same(to_seal, &self.sealed) {
            self.sealed = to_seal.clone();
            out.push(Output::Seal(self.sealed.clone()));
        }
    }

    /// The keys to request from the leader; none while a request is outstanding.
    pub(super) fn request(&mut self, tasks: &BTreeMap<TaskId, TaskMachine>) -> Vec<Key> {
        if self.requesting {
            return Vec::new();
        }
        let needed = needed_keys(tasks.values().filter(|state| !state.is_terminal()));
        let missing =
            needed.filter(|key| !self.contents.contains_key(key) && !self.denied.contains(key));
        let missing: BTreeSet<Key> = missing.collect();
        let missing: Vec<Key> = missing.into_iter().take(REQUEST_KEYS_MAX).collect();
        self.requesting = !missing.is_empty();
        missing
    }

    /// Whether the task has to wait for a file. One that the leader denied will not come.
    pub(super) fn is_missing_files_for(&self, task: &Task) -> bool {
        let files = task.spec.container.files();
        let mut missing = files.filter(|file| !self.contents.contains_key(&file.key)).peekable();
        missing.peek().is_some() && missing.all(|file| !self.denied.contains(&file.key))
    }

    /// Records why a task cannot start without a manager.
    pub(super) fn report_missing_file(
        &self,
        task_machine: &mut TaskMachine,
        now: Now,
        out: &mut Vec<Output>,
    ) {
        let container = &task_machine.task.spec.container;
        let Some(file) = container.files().find(|file| !self.contents.contains_key(&file.key))
        else {
            return;
        };
        let reason = format!(
            "waiting for a manager to send {} {}: this node has no copy (none is kept with \
             autolock); start or unlock a manager",
            file.kind, file.name
        );
        let problem = Problem::new(&reason).about(file.name);
        if task_machine.status.err != problem {
            // After a reboot the state may already be `running`, and states never go back.
            let state = task_machine.status.state.max(TaskState::Preparing);

            task_machine.set_state(state, now.wall, "preparing", problem);
            task_machine.status.pid = 0;
            out.push(Output::Waiting { task: task_machine.task.id, reason });
        }
    }

    /// The credentials for pulling `image`.
    pub(super) fn credentials(&self, image: &str) -> Option<Content> {
        self.contents.get(&Key::Registry(registry_auth::resource_name(image)?)).cloned()
    }

    /// The first of the task's files that the leader denied, as an error for the user.
    pub(super) fn denial(&self, task: &Task) -> Option<Problem> {
        let mut files = task.spec.container.files();
        let file = files
            .find(|it| self.denied.contains(&it.key) && !self.contents.contains_key(&it.key))?;
        Some(
            Problem::new(format!(
                "{0} not found: {1}; update the service to use another {0}",
                file.kind, file.name
            ))
            .about(file.name),
        )
    }
}

/// The secrets and configs that these tasks, or successors made without a manager, may start with.
fn needed_keys<'a>(states: impl Iterator<Item = &'a TaskMachine>) -> impl Iterator<Item = Key> {
    let live = states.filter(|it| !it.unassigned && it.task.may_start(&it.status));
    live.flat_map(|it| it.task.spec.container.files()).map(|file| file.key)
}

/// Compares without reading secrets and configs, which never change.
fn is_same(left: &Contents, right: &Contents) -> bool {
    let same = |((key, one), (other_key, other)): ((&Key, &Content), (&Key, &Content))| {
        key == other_key && (!matches!(key, Key::Registry(_)) || one == other)
    };
    left.len() == right.len() && left.iter().zip(right).all(same)
}
