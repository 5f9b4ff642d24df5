//! What each worker is told: everything when it joins, then what changed.
//!
//! Only what is committed is told, and only tasks that are placed: one of a global service names its
//! node before that. Of a task only `desired` changes in its life, so that is what is
//! remembered of what a worker knows.
//!
//! Who joins waits until all that was planned before is committed: it may have been away for so long that a
//! task of its own was given up, and another one starts by that very entry.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::delivery::{self, Recipient, Settings};
use super::io::{Assignments, Fence, Output};
use super::report::Reports;
use crate::base::id::{NetworkId, NodeId, TaskId};
use crate::logic::store::{Effect, Store};
use crate::model::cluster::FEATURE_LEVEL;
use crate::model::delivery::{Delivery, Key, LEVEL};
use crate::model::task::TaskState;

/// What a worker knows.
#[derive(Debug, Default)]
struct Session {
    /// Joined and not yet told.
    fresh: bool,
    /// Nothing is told before this entry is committed.
    after: u64,
    /// The highest feature level that the worker supports.
    level: u32,
    known: BTreeMap<TaskId, TaskState>,
    changed: BTreeSet<TaskId>,
    recipient: Recipient,
    /// Its delivery may have changed, even if its tasks have not.
    recheck: bool,
}

/// What all workers know.
#[derive(Debug, Default)]
pub(super) struct Dispatch {
    sessions: BTreeMap<NodeId, Session>,
    /// Somebody is to be told something: without that, a step costs the same whatever the number of
    /// workers.
    has_news: bool,
    /// The epoch that somebody was told last.
    epoch: u64,
}

impl Dispatch {
    /// A worker began a session: it is told everything, once this entry is committed.
    pub(super) fn join(&mut self, node: NodeId, after: u64, level: u32) {
        self.sessions.insert(node, Session { fresh: true, after, level, ..Session::default() });
        self.has_news = true;
    }

    /// Every worker is told everything again; what was planned before is void.
    pub(super) fn begin_again(&mut self) {
        self.sessions.values_mut().for_each(|it| (it.fresh, it.after) = (true, 0));
        self.has_news = true;
    }

    /// The worker has a task that is nobody's: it is told to remove it.
    pub(super) fn refuse(&mut self, node: NodeId, task: TaskId) {
        if let Some(session) = self.sessions.get_mut(&node) {
            session.changed.insert(task);
            self.has_news = true;
        }
    }

    /// A worker requests secrets and configs. A request replaces the previous one.
    pub(super) fn request(&mut self, node: NodeId, keys: Vec<Key>) {
        if let Some(session) = self.sessions.get_mut(&node).filter(|_| !keys.is_empty()) {
            session.recipient.requested = keys;
            (session.recheck, self.has_news) = (true, true);
        }
    }

    /// A worker's session ended.
    pub(super) fn leave(&mut self, node: NodeId) {
        self.sessions.remove(&node);
    }

    /// A write is committed.
    pub(super) fn note(&mut self, effect: &Effect) {
        match effect.task() {
            Some((id, Some(task))) => {
                let Some(session) = task.node.and_then(|node| self.sessions.get_mut(&node)) else {
                    return;
                };
                if !task.is_assigned() {
                    return;
                }
                if task.status.state.is_terminal() && session.recipient.has_credentials() {
                    (session.recheck, self.has_news) = (true, true);
                }
                if session.known.get(&id) != Some(&task.desired) {
                    session.changed.insert(id);
                    self.has_news = true;
                }
            }
            Some((id, None)) => {
                for session in self.sessions.values_mut() {
                    if session.known.contains_key(&id) {
                        session.changed.insert(id);
                        self.has_news = true;
                    }
                }
            }
            None => {}
        }
        if delivery::concerns_all_nodes(effect) {
            self.sessions.values_mut().for_each(|session| session.recheck = true);
            self.has_news = true;
        }
        if let Effect::Cluster(cluster) = effect
            && (1..cluster.epoch).contains(&self.epoch)
        {
            // Whoever was told something of the epoch before may not have followed that any more.
            self.begin_again();
        }
    }

    /// Tells each worker what it does not know yet. A worker that was started anew may know less of a
    /// task than it has told before: with all that there is goes what was told last.
    pub(super) fn flush(
        &mut self,
        store: &Store,
        reports: &Reports,
        term: u64,
        out: &mut Vec<Output>,
    ) {
        if !std::mem::take(&mut self.has_news) {
            return;
        }
        let settings = Settings::read(store);
        for (node, session) in &mut self.sessions {
            if store.index() < session.after {
                self.has_news = true;
                continue;
            }
            let complete = std::mem::take(&mut session.fresh);
            let changed = std::mem::take(&mut session.changed);
            let has_tasks = complete || !changed.is_empty();
            let recheck = std::mem::take(&mut session.recheck);
            let (delivery, is_new) = if session.level >= LEVEL && (has_tasks || recheck) {
                session.recipient.next(store, settings, *node, complete)
            } else {
                (Delivery::default(), false)
            };
            if !has_tasks && !is_new {
                continue;
            }
            let (mut tasks, mut removed) = (Vec::new(), Vec::new());
            if complete {
                let placed = store.tasks_of_node(*node);
                let placed = placed.filter(|task| task.is_assigned());
                tasks.extend(placed.map(|task| reports.newest(task)));
            } else {
                for id in changed {
                    // A worker may name any task: what another node's says is no business of it.
                    match store.task(id).filter(|task| task.node == Some(*node)) {
                        Some(task) => tasks.push(Arc::clone(task)),
                        None => removed.push(id),
                    }
                }
            }
            if session.level < FEATURE_LEVEL {
                // History that an older worker cannot decode must not block its other tasks.
                tasks.retain(|task| {
                    !task.status.state.is_terminal() || task.required_level() <= session.level
                });
            }
            for id in &removed {
                session.known.remove(id);
            }
            session.known.extend(tasks.iter().map(|task| (task.id, task.desired)));
            let epoch = store.cluster().map_or(0, |cluster| cluster.epoch);
            self.epoch = epoch;
            let fence = Fence { epoch, term, index: store.index() };
            let on = tasks.iter().flat_map(|task| &task.addresses).map(|it| it.network);
            let on: BTreeSet<NetworkId> = on.collect();
            let networks = store.networks().filter(|it| on.contains(&it.id)).cloned().collect();
            let assignments = Assignments { fence, complete, tasks, removed, networks, delivery };
            out.push(Output::Assign { node: *node, assignments });
        }
    }
}
