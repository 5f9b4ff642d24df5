//! The dispatcher: sends each worker its full assignments when it joins, then incremental changes.
//!
//! Only committed state and assigned tasks are sent. A global service's task names its node before
//! it is assigned. A session sends a task again only if its [`SentState`] has changed.
//!
//! A joining worker waits until all previously planned entries are committed. It may have been away
//! so long that one of those entries abandons its task and starts a replacement.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_base::encoding::FEATURE_LEVEL;
use skep_base::id::{NetworkId, NodeId, TaskId};
use skep_model::cluster::Fence;
use skep_model::container::ContainerStanding;
use skep_model::data_name::DataName;
use skep_model::object::ObjectId;
use skep_model::object::Stored;
use skep_model::protocol::delivery::{Delivery, Key};
use skep_model::rollout::{Gate, Trial};
use skep_model::standby;
use skep_model::task::{Task, TaskState};
use skep_model::volume;
use skep_model::volume_copy::Claims;
use skep_model::volume_move;

use super::delivery::{self, DeliverySettings, Recipient};
use super::io::Output;
use super::report::Reports;
use crate::data::Catalog;
use crate::restore::FenceRecord;
use crate::store::{Effect, Store};
use crate::worker_protocol::Assignments;

/// What has been sent to one worker.
#[derive(Debug, Default)]
struct Session {
    /// The worker needs the full assignments.
    needs_full_sync: bool,
    /// Nothing is sent until this entry is committed.
    wait_for_index: u64,
    /// The highest feature level that the worker supports.
    level: u32,
    sent_states: BTreeMap<TaskId, SentState>,
    changed: BTreeSet<TaskId>,
    recipient: Recipient,
    /// Its delivery may have changed, even if its tasks have not.
    recheck: bool,
    sent_claims: Claims,
}

/// The sessions of all workers.
#[derive(Debug, Default)]
pub(super) struct Dispatch {
    sessions: BTreeMap<NodeId, Session>,
    /// Some session has a pending update. When false, a step's cost does not depend on the number
    /// of workers.
    has_pending: bool,
    /// A volume record or a move may have changed since the last flush.
    has_changed_claims: bool,
    /// The epoch of the last assignments sent.
    epoch: u64,
    /// The data whose claims are not confirmed yet ([`super::standby_wait`]).
    unconfirmed: Vec<DataName>,
}

impl Dispatch {
    /// Starts a worker's session. It gets the full assignments once entry `wait_for_index` is committed.
    pub(super) fn join(&mut self, node: NodeId, wait_for_index: u64, level: u32) {
        self.sessions.insert(
            node,
            Session { needs_full_sync: true, wait_for_index, level, ..Session::default() },
        );
        self.has_pending = true;
    }

    /// Resends the full assignments to every worker, without waiting for previously planned
    /// entries.
    pub(super) fn resync_all(&mut self) {
        self.sessions
            .values_mut()
            .for_each(|it| (it.needs_full_sync, it.wait_for_index) = (true, 0));
        self.has_pending = true;
    }

    pub(super) fn set_unconfirmed(&mut self, data: Vec<DataName>) {
        if self.unconfirmed != data {
            (self.unconfirmed, self.has_changed_claims, self.has_pending) = (data, true, true);
        }
    }

    /// Instructs a worker to remove a task that is not assigned to it.
    pub(super) fn reject_task(&mut self, node: NodeId, task: TaskId) {
        if let Some(session) = self.sessions.get_mut(&node) {
            session.changed.insert(task);
            self.has_pending = true;
        }
    }

    /// A worker requests secrets and configs. A request replaces the previous one.
    pub(super) fn request(&mut self, node: NodeId, keys: Vec<Key>) {
        if let Some(session) = self.sessions.get_mut(&node).filter(|_| !keys.is_empty()) {
            session.recipient.requested = keys;
            (session.recheck, self.has_pending) = (true, true);
        }
    }

    /// A worker's session ended.
    pub(super) fn leave(&mut self, node: NodeId) {
        self.sessions.remove(&node);
    }

    /// Records a committed change.
    pub(super) fn on_commit(&mut self, effect: &Effect) {
        match effect.task() {
            Some((id, Some(task))) => {
                let Some(session) = task.node.and_then(|node| self.sessions.get_mut(&node)) else {
                    return;
                };
                if !task.is_assigned() {
                    return;
                }
                if task.status.state.is_terminal() && session.recipient.has_credentials() {
                    (session.recheck, self.has_pending) = (true, true);
                }
                if session.sent_states.get(&id) != Some(&SentState::of(task)) {
                    session.changed.insert(id);
                    self.has_pending = true;
                }
            }
            Some((id, None)) => {
                for session in self.sessions.values_mut() {
                    if session.sent_states.contains_key(&id) {
                        session.changed.insert(id);
                        self.has_pending = true;
                    }
                }
            }
            None => {}
        }
        let changes_claims = match effect {
            Effect::Put(Stored::Resource(resource)) => {
                [volume::RESOURCE_KIND, volume_move::RESOURCE_KIND, standby::RESOURCE_KIND]
                    .contains(&resource.kind.as_str())
            }
            other => matches!(
                other,
                Effect::Remove(ObjectId::Resource(_)) | Effect::Put(Stored::Node(_))
            ),
        };
        self.has_changed_claims |= changes_claims;
        self.has_pending |= changes_claims;
        if delivery::affects_all_nodes(effect) {
            self.sessions.values_mut().for_each(|session| session.recheck = true);
            self.has_pending = true;
        }
        if let Effect::Put(Stored::Cluster(cluster)) = effect
            && (1..cluster.epoch).contains(&self.epoch)
        {
            // Workers may have ignored assignments from the previous epoch.
            self.resync_all();
        }
    }

    /// Sends each worker its pending changes. Full assignments include the latest reported
    /// statuses, because a restarted worker may have forgotten them.
    pub(super) fn flush(
        &mut self,
        store: &Store,
        reports: &Reports,
        term: u64,
        out: &mut Vec<Output>,
    ) {
        if !std::mem::take(&mut self.has_pending) {
            return;
        }
        let settings = DeliverySettings::read(store);
        let term = term.saturating_add(FenceRecord::read(store).term_offset);
        let (has_changed_claims, all_claims) = (
            std::mem::take(&mut self.has_changed_claims),
            LazyCell::new(|| claims_by_node(store, &self.unconfirmed)),
        );
        for (node, session) in &mut self.sessions {
            if store.index() < session.wait_for_index {
                self.has_pending = true;
                continue;
            }
            let complete = std::mem::take(&mut session.needs_full_sync);
            let changed = std::mem::take(&mut session.changed);
            let has_tasks = complete || !changed.is_empty();
            let recheck = std::mem::take(&mut session.recheck);
            let (delivery, is_new) = if has_tasks || recheck {
                session.recipient.next_delivery(store, settings, *node, complete)
            } else {
                (Delivery::default(), false)
            };
            let may_differ = complete || has_changed_claims;
            let claims = may_differ.then(|| (*all_claims).get(node).cloned().unwrap_or_default());
            let claims = claims.filter(|claims| complete || *claims != session.sent_claims);
            if let Some(claims) = &claims {
                session.sent_claims.clone_from(claims);
            }
            if !has_tasks && !is_new && claims.is_none() {
                continue;
            }
            let (mut tasks, mut removed) = (Vec::new(), Vec::new());
            if complete {
                let placed = store.tasks_of_node(*node);
                let placed = placed.filter(|task| task.is_assigned());
                tasks.extend(placed.map(|task| reports.newest(task)));
            } else {
                for id in changed {
                    // A worker can name any task id. Do not disclose another node's task.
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
                session.sent_states.remove(id);
            }
            session.sent_states.extend(tasks.iter().map(|task| (task.id, SentState::of(task))));
            let epoch = store.cluster().map_or(0, |cluster| cluster.epoch);
            self.epoch = epoch;
            let fence = Fence { epoch, term, index: store.index() };
            let network_ids = tasks.iter().flat_map(|task| &task.addresses).map(|it| it.network);
            let network_ids: BTreeSet<NetworkId> = network_ids.collect();
            let networks =
                store.networks().filter(|it| network_ids.contains(&it.id)).cloned().collect();
            let assignments =
                Assignments { fence, complete, tasks, removed, networks, delivery, claims };
            out.push(Output::Assign { node: *node, assignments });
        }
    }
}

fn claims_by_node(store: &Store, unconfirmed: &[DataName]) -> BTreeMap<NodeId, Claims> {
    let mut all = Catalog::new(store, None).claims_by_node();
    for (name, claim) in all.values_mut().flat_map(|it| it.iter_mut()) {
        claim.awaits_standby = unconfirmed.iter().any(|it| it.overlaps(name));
    }
    all
}

/// The parts of a task that can change after its worker has received it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct SentState {
    desired: TaskState,
    /// A scale-down to one replica sets this.
    keeps_image_volumes: bool,
    standing: ContainerStanding,
    gate: Option<Gate>,
    trial: Option<Trial>,
}

impl SentState {
    fn of(task: &Task) -> Self {
        Self {
            desired: task.desired,
            keeps_image_volumes: task.keeps_image_volumes,
            standing: task.standing,
            gate: task.gate.clone(),
            trial: task.trial,
        }
    }
}
