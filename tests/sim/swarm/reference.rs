//! The reference history and its invariants. Every entry that any manager committed is applied once
//! to the simulator's own store.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_base::encoding::wire;
use skep_base::id::{NodeId, RequestId, ServiceId, TaskId};
use skep_logic::codec;
use skep_logic::store::{ApplyResult, Effect, INTERNAL_REQUEST, Lease, Store};
use skep_logic::trust::TrustRecord;
use skep_logic::volume_record::VolumeRecord;
use skep_model::data_name::DataName;
use skep_model::entry::Change;
use skep_model::object::Stored;
use skep_model::object::{Object, ObjectId};
use skep_model::rollout::{self, Rollout};
use skep_model::service::{Mode, PublishMode, Service, UpdateOrder};
use skep_model::standby::{self, Standby};
use skep_model::task::{Task, TaskState};
use skep_model::volume;
use skep_model::volume_move::{self, VolumeMove};
use skep_raft::io::{Entry, Payload};

use super::volumes::{names_a_remedy, volumes_of};

/// Managers' store hashes are compared at every index divisible by this.
const HASH_INTERVAL: u64 = 16;

/// The simulator's reference state of the cluster.
#[derive(Default)]
pub(crate) struct ReferenceState {
    pub store: Store,
    /// Last committed index and its term.
    pub last: (u64, u64),
    /// Term and payload hash of each committed entry, from index 1.
    entries: Vec<(u64, u64)>,
    /// The entries themselves.
    history: Vec<Entry>,
    /// Hashes of the store at some indexes.
    hashes: BTreeMap<u64, u64>,
    /// Where each request was applied.
    pub applied: BTreeMap<RequestId, (u64, ApplyResult)>,
    /// The index of the entry that added each joined node.
    pub joins: BTreeMap<NodeId, u64>,
    /// The trust when it was last checked.
    pub trust: Option<TrustRecord>,
    tasks: BTreeMap<TaskId, (TaskState, TaskState)>,
    /// For each uncommitted entry (index, term), the nodes that were unstable when it was first
    /// written.
    proposed: BTreeMap<(u64, u64), BTreeSet<NodeId>>,
    /// Rebalancing was enabled at some point.
    pub rebalance_enabled: bool,
    /// A disk or the store may have gone back, so services may be held or wait for their data.
    pub may_lose_data: bool,
    /// The data whose current copy had no generation on its disk when the store went back.
    pub unordered: BTreeSet<DataName>,
    /// The services that the user has stopped since then.
    stopped: BTreeSet<ServiceId>,
    /// The last index that this history may share with a lost one.
    pub forked_at: u64,
    /// The old and new versions of changed standbys, until their invariants take them.
    pub standby_changes: Vec<(Standby, Standby)>,
    /// The new versions of changed rollouts, until their invariants take them.
    pub rollout_changes: Vec<Rollout>,
    /// Change counter, used to skip repeated checks.
    pub change_count: u64,
}

fn fnv1a(mut hash: u64, bytes: &[u8]) -> u64 {
    for byte in bytes {
        hash = (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    }
    hash
}

fn hash_of(entry: &Entry) -> u64 {
    match &entry.payload {
        Payload::Noop => 1,
        Payload::Members(members) => fnv1a(2, format!("{members:?}").as_bytes()),
        Payload::Command(data) => fnv1a(3, data),
    }
}

/// Summarizes an entry's changes to tasks and services for the trace.
pub(super) fn format_entry(entry: &Entry) -> String {
    let Payload::Command(data) = &entry.payload else { return "no command".to_owned() };
    let changes = codec::decode_entry(data).expect("a committed entry decodes").changes;
    let all = changes.iter().map(|change| match change {
        Change::Put(Object::Task(task)) => format_task(task),
        Change::Put(Object::Service(it)) => {
            let status = it.update_status.as_ref().map(|it| (it.state, &it.message));
            format!("{} at spec {} {status:?}", it.spec.name, it.spec_version)
        }
        Change::Put(Object::Resource(it)) if it.kind == volume::RESOURCE_KIND => {
            format!("{} {:?}", it.name, VolumeRecord::decode(&it.payload).unwrap())
        }
        Change::Put(Object::Resource(it)) if it.kind == volume_move::RESOURCE_KIND => {
            format!("{:?}", VolumeMove::decode(&it.payload).unwrap())
        }
        Change::Put(Object::Resource(it)) if it.kind == standby::RESOURCE_KIND => {
            format!("{:?}", Standby::decode(&it.payload).unwrap())
        }
        Change::Put(Object::Resource(it)) if it.kind == rollout::RESOURCE_KIND => {
            format!("{:?}", Rollout::decode(&it.payload).unwrap())
        }
        Change::Put(Object::Resource(it)) if it.kind == rollout::PLAN_RESOURCE_KIND => {
            format!("{:?}", rollout::Plan::decode(&it.payload).unwrap().steps)
        }
        Change::Put(object) => format!("put {:?}", object.id()),
        Change::Remove(id) => format!("remove {id:?}"),
    });
    all.collect::<Vec<_>>().join("; ")
}

impl ReferenceState {
    /// Records the unstable nodes if this is the first write of the entry.
    pub(crate) fn record_proposed(&mut self, entry: &Entry, unstable: &BTreeSet<NodeId>) {
        if entry.index > self.last.0 {
            self.proposed.entry((entry.index, entry.term)).or_insert_with(|| unstable.clone());
        }
    }

    /// Checks an entry that a manager has committed. `unstable` identifies nodes that have, or
    /// recently had, no session with the leader.
    pub(crate) fn invariant_committed_entries_never_change(
        &mut self,
        entry: &Entry,
        unstable: &dyn Fn(NodeId) -> bool,
    ) {
        let at = usize::try_from(entry.index).unwrap() - 1;
        let this = (entry.term, hash_of(entry));
        if let Some(recorded) = self.entries.get(at) {
            let index = entry.index;
            assert_eq!(*recorded, this, "invariant_committed_entries_never_change: {index}");
            return;
        }
        assert_eq!(at, self.entries.len(), "invariant_committed_in_order: {}", entry.index);
        assert!(entry.term >= self.last.1, "invariant_committed_terms_grow: {}", entry.index);
        self.entries.push(this);
        self.history.push(entry.clone());
        self.last = (entry.index, entry.term);
        // A stalled disk may delay the commit of a decision made while a node was away, and of the
        // later entry that corrects it.
        let unstable_at_proposal =
            self.proposed.remove(&(entry.index, entry.term)).unwrap_or_default();
        self.proposed.retain(|(index, _), _| *index > entry.index);
        self.apply(entry, &|node| unstable_at_proposal.contains(&node) || unstable(node));
        if entry.index.is_multiple_of(HASH_INTERVAL) {
            self.hashes.insert(entry.index, self.store.hash());
        }
    }

    /// Whether `entry` matches the entry committed at its index.
    pub(crate) fn contains(&self, entry: &Entry) -> bool {
        let at = usize::try_from(entry.index).unwrap() - 1;
        self.entries.get(at) == Some(&(entry.term, hash_of(entry)))
    }

    /// Truncates the history to its first `retained` entries and returns the previous history.
    pub(crate) fn fork(&mut self, retained: u64) -> Self {
        let mut new = Self { forked_at: retained, may_lose_data: true, ..Self::default() };
        for entry in &self.history[..usize::try_from(retained).unwrap()] {
            new.invariant_committed_entries_never_change(entry, &|_| true);
        }
        // The world has already seen the changes that were replayed.
        new.standby_changes.clear();
        self.replace_with(new)
    }

    /// The history of a restored cluster. It has no entries before the snapshot, and cannot be forked.
    pub(crate) fn from_snapshot(store: Store, term: u64) -> Self {
        let (last, entries) = ((store.index(), term), vec![(term, 0); store.index() as usize]);
        Self { store, last, entries, may_lose_data: true, ..Self::default() }
    }

    /// Returns the previous history.
    pub(crate) const fn replace_with(&mut self, mut new: Self) -> Self {
        new.change_count = self.change_count + 1;
        std::mem::replace(self, new)
    }

    fn apply(&mut self, entry: &Entry, unstable: &dyn Fn(NodeId) -> bool) {
        let Payload::Command(data) = &entry.payload else {
            self.store.skip(entry.index);
            return;
        };
        let decoded = codec::decode_entry(data).expect("a committed entry decodes");
        let before = self.store.clone();
        let recorded = self.store.cached_result(decoded.request);
        let applied = self.store.apply(entry.index, &decoded);
        if decoded.request != INTERNAL_REQUEST {
            self.invariant_a_request_is_applied_once(
                decoded.request,
                entry.index,
                recorded,
                applied.result,
            );
        }
        self.change_count += 1;
        for effect in &applied.effects {
            match effect {
                Effect::Put(Stored::Task(task)) => {
                    // A merge may add the task of a lost entry, whose ID the store has since used
                    // on another node and removed. It may also overwrite an unassigned task with the
                    // version that a node reports, whose desired state is still Ready.
                    let is_new = before.task(task.id).is_none_or(|old| {
                        let is_merged = old.spec_version != task.spec_version;
                        is_merged && !old.is_assigned() && old.desired == TaskState::Running
                    });
                    if self.may_lose_data && is_new {
                        self.tasks.remove(&task.id);
                    }
                    self.invariant_states_only_move_forward(task);
                    self.invariant_a_healthy_cluster_has_its_data(task, &before);
                    self.invariant_addresses_are_unique(task, &before);
                    self.invariant_one_desired_per_slot(task, unstable);
                    self.invariant_move_improves_spread(task, &before, unstable);
                }
                Effect::Put(Stored::Node(node)) => {
                    super::cloud::invariant_a_node_keeps_its_public_address(node);
                }
                Effect::Put(Stored::Service(service)) => {
                    self.invariant_no_port_or_vip_twice(service);
                    self.invariant_only_the_user_starts_a_stopped_service(service, decoded.request);
                    super::groups::invariant_a_due_time_starts_one_run(service, &before);
                    self.invariant_a_healthy_cluster_holds_no_service(service);
                }
                Effect::Remove(ObjectId::Task(id)) => {
                    self.invariant_no_task_is_lost(*id, &before);
                }
                Effect::Put(Stored::Cluster(cluster)) => {
                    self.rebalance_enabled |= cluster.rebalance
                }
                Effect::Put(Stored::Resource(it)) if it.kind == standby::RESOURCE_KIND => {
                    let new = Standby::decode(&it.payload).unwrap();
                    let old = before.standbys().into_iter().find(|old| old.id == new.id);
                    self.standby_changes.extend(old.map(|old| (old, new)));
                }
                Effect::Put(Stored::Resource(it)) if it.kind == rollout::RESOURCE_KIND => {
                    self.rollout_changes.push(Rollout::decode(&it.payload).unwrap());
                }
                Effect::Put(_) | Effect::Remove(_) => {}
            }
        }
    }

    fn invariant_a_request_is_applied_once(
        &mut self,
        request: RequestId,
        index: u64,
        recorded: Option<ApplyResult>,
        result: ApplyResult,
    ) {
        match self.applied.get(&request) {
            Some((_, first)) => {
                assert_eq!(
                    recorded,
                    Some(*first),
                    "invariant_a_request_is_applied_once: {request:?}"
                );
                assert_eq!(result, *first, "invariant_a_request_is_applied_once: {request:?}");
            }
            None => {
                self.applied.insert(request, (index, result));
            }
        }
    }

    /// A task that is stopped for its data has a successor that waits with such an error. A slow
    /// start of a task that was already replaced may also find that its data has left.
    fn invariant_a_healthy_cluster_has_its_data(&self, task: &Task, before: &Store) {
        let err = &task.status.err;
        let was_replaced = before.task(task.id).is_some_and(|it| it.desired > TaskState::Running);
        let is_expected = self.may_lose_data || was_replaced || !names_a_remedy(&err.to_string());
        assert!(is_expected, "invariant_a_healthy_cluster_has_its_data: {} {err}", task.id);
    }

    fn invariant_a_healthy_cluster_holds_no_service(&self, service: &Service) {
        let (name, reason) = (&service.spec.name, service.hold());
        let is_expected = self.may_lose_data || reason.is_none();
        assert!(is_expected, "invariant_a_healthy_cluster_holds_no_service: {name} {reason:?}");
    }

    fn invariant_states_only_move_forward(&mut self, task: &Task) {
        let now = (task.desired, task.status.state);
        let before = self.tasks.insert(task.id, now).unwrap_or((TaskState::New, TaskState::New));
        let desired = now.0 >= before.0;
        assert!(
            desired,
            "invariant_desired_state_only_moves_forward: {} {before:?} {now:?}",
            task.id
        );
        let observed = now.1 >= before.1;
        assert!(
            observed,
            "invariant_observed_state_only_moves_forward: {} {before:?} {now:?}",
            task.id
        );
    }

    /// An address belongs to one task or one service.
    fn invariant_addresses_are_unique(&self, task: &Task, before: &Store) {
        // An entry is atomic, and a merge may write a task several times.
        let task = self.store.task(task.id).map_or(task, AsRef::as_ref);
        for lease in task.addresses.iter().filter(|it| !task.borrows(it)) {
            let (network, address) = (lease.network, lease.address);
            if let Some(Lease::Task(other)) = before.lease(network, address)
                && other != task.id
            {
                // An entry may transfer an address, in which case the previous owner has released
                // it.
                let holds = self.store.task(other).is_some_and(|it| it.addresses.contains(lease));
                let id = task.id;
                assert!(!holds, "invariant_no_address_is_leased_twice: {address} {other} {id}");
            }
            let taken = self.store.services().find(|service| service.vips.contains(lease));
            assert!(taken.is_none(), "invariant_no_vip_is_a_tasks_address: {address}");
            // The address must also not be in use on a removed network.
            let uses_address = |other: &&Arc<Task>| {
                other.id != task.id && other.addresses.iter().any(|it| it.address == address)
            };
            let duplicate = self.store.tasks().find(uses_address);
            assert!(duplicate.is_none(), "invariant_no_duplicate_address: {address}");
        }
    }

    /// A slot has one unfinished, up-to-date task with desired state running. Two are allowed only
    /// if one was on an unreachable node when that was decided, during a start-first update or
    /// a rebalancing move, or by [`Self::keeps_both_writers`].
    fn invariant_one_desired_per_slot(&self, task: &Task, unstable: &dyn Fn(NodeId) -> bool) {
        if !is_desired(task) {
            return;
        }
        let Some(service) = self.store.service(task.service) else { return };
        let starts_first = [service.spec.update, service.spec.rollback]
            .iter()
            .flatten()
            .any(|config| config.order == UpdateOrder::StartFirst);
        if starts_first
            || self.is_any_spec_start_first(service)
            || self.keeps_both_writers(service, task)
        {
            return;
        }
        let same = |other: &&Arc<Task>| {
            other.id != task.id
                && is_desired(other)
                && slot_key(service, other) == slot_key(service, task)
        };
        let others: Vec<_> = self.store.tasks_of_service(task.service).filter(same).collect();
        if let Some(other) = others.first() {
            let tolerated = [task.node, other.node].into_iter().flatten().any(unstable)
                || (others.len() == 1 && self.is_move(service, task, other));
            assert!(
                tolerated,
                "invariant_one_desired_per_slot: {} and {}",
                format_task(task),
                format_task(other)
            );
        }
    }

    /// A merge keeps the tasks on two copies only if no disk shows which is newer, and then holds the
    /// service.
    pub(super) fn keeps_both_writers(&self, service: &Service, task: &Task) -> bool {
        volumes_of(task).any(|name| self.unordered.contains(&name)) && service.hold().is_some()
    }

    fn invariant_only_the_user_starts_a_stopped_service(
        &mut self,
        service: &Service,
        request: RequestId,
    ) {
        if !service.spec.stopped {
            let is_allowed = !self.stopped.remove(&service.id) || request != INTERNAL_REQUEST;
            assert!(
                is_allowed,
                "invariant_only_the_user_starts_a_stopped_service: {}",
                service.spec.name
            );
        } else if request != INTERNAL_REQUEST && self.last.0 > self.forked_at {
            self.stopped.insert(service.id);
        }
    }

    fn is_any_spec_start_first(&self, service: &Service) -> bool {
        let previous = service.previous_spec.as_ref();
        previous.and_then(|spec| spec.update).is_some_and(|it| it.order == UpdateOrder::StartFirst)
    }

    /// No two services share an open port or a VIP.
    fn invariant_no_port_or_vip_twice(&self, service: &Service) {
        for other in self.store.services().filter(|other| other.id != service.id) {
            for port in service.ports.iter().filter(|port| port.mode == PublishMode::Ingress) {
                let duplicate = other.ports.iter().any(|theirs| {
                    theirs.mode == PublishMode::Ingress
                        && (theirs.published, theirs.protocol) == (port.published, port.protocol)
                });
                let are_open = !service.spec.stopped && !other.spec.stopped;
                assert!(!(duplicate && are_open), "invariant_no_port_twice: {}", port.published);
            }
            let vip = service.vips.iter().find(|vip| other.vips.contains(vip));
            assert!(vip.is_none(), "invariant_no_vip_twice: {vip:?}");
            assert_ne!(other.spec.name, service.spec.name, "invariant_names_are_unique");
        }
        for vip in &service.vips {
            let mut holders = self.store.tasks().filter(|it| it.addresses.contains(vip));
            let other = holders.find(|it| it.service != service.id || !it.borrows(vip));
            assert!(other.is_none(), "invariant_no_vip_is_a_tasks_address: {vip:?} {other:?}");
        }
    }

    /// A task is deleted only if it has terminated, was asked to stop, or has no node.
    fn invariant_no_task_is_lost(&self, id: TaskId, before: &Store) {
        let Some(task) = before.task(id) else { return };
        let gone = task.node.is_none_or(|node| self.store.node(node).is_none());
        let ended = task.status.state.is_terminal() || task.desired > TaskState::Running;
        // No worker knows a task before it is assigned.
        let ended = ended || task.status.state < TaskState::Assigned;
        assert!(gone || ended, "invariant_no_task_is_lost: {}", format_task(task));
    }

    /// All managers have the same state at the same index.
    pub(crate) fn invariant_same_index_same_state(&self, store: &Store) {
        if let Some(hash) = self.hashes.get(&store.index()) {
            let index = store.index();
            assert_eq!(store.hash(), *hash, "invariant_same_index_same_state: {index}");
        }
    }

    /// The final comparison, after all managers have applied the same entries.
    pub(crate) fn invariant_final_state_matches(&self, store: &Store) {
        if store.index() == self.store.index() {
            assert_eq!(store.hash(), self.store.hash(), "invariant_same_index_same_state: end");
        }
        self.invariant_a_snapshot_has_the_level_of_its_cluster();
    }

    /// Otherwise a manager could not return to the previous release.
    fn invariant_a_snapshot_has_the_level_of_its_cluster(&self) {
        let Some(cluster) = self.store.cluster() else { return };
        let snapshot = self.store.snapshot().unwrap();
        let level = wire::split(&snapshot, usize::MAX).unwrap().0.level();
        assert!(
            level <= cluster.writable_level(),
            "invariant_a_snapshot_has_the_level_of_its_cluster: {level}"
        );
    }

    pub(crate) fn len(&self) -> u64 {
        self.entries.len() as u64
    }

    /// A new leader holds what was committed in earlier terms.
    pub(crate) fn invariant_leader_completeness(&self, term: u64, last: u64) {
        let below = self.entries.partition_point(|(entry_term, _)| *entry_term < term) as u64;
        assert!(last >= below, "invariant_leader_completeness: {last} of {below}");
    }
}

/// Formats a task on one line.
fn format_task(task: &Task) -> String {
    format!(
        "{}.{} {} on {:?} of spec {} desired {:?} state {:?}",
        task.service_name,
        task.slot,
        task.id,
        task.node,
        task.spec_version,
        task.desired,
        task.status.state
    )
}

/// Whether the task's desired state is running and it has not terminated.
pub(crate) fn is_desired(task: &Task) -> bool {
    task.desired == TaskState::Running && !task.status.state.is_terminal()
}

/// A task's position in its service: its slot, or its node for global modes.
pub(crate) fn slot_key(service: &Service, task: &Task) -> (ServiceId, u64, Option<NodeId>) {
    match service.spec.mode {
        Mode::Replicated { .. } | Mode::ReplicatedJob { .. } => (service.id, task.slot, None),
        Mode::Global | Mode::GlobalJob => (service.id, 0, task.node),
    }
}
