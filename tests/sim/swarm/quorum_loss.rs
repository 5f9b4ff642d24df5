//! Simulates permanent quorum loss. A surviving manager starts a new epoch (`skep init
//! --force-new-cluster`). Managers of the old epoch return one by one in any order and are notified
//! that they are no longer members.
//!
//! After that command there are two valid histories: the survivor's, and the old one for the
//! superseded managers. The only acknowledged writes lost are those that exist solely in the old
//! history.

use std::collections::{BTreeMap, BTreeSet};

use skep_base::id::{NodeId, TaskId};
use skep_base::time::{Span, Time};
use skep_logic::codec;
use skep_logic::manager::Manager;
use skep_logic::node::Node;
use skep_model::data_name::DataName;
use skep_model::node::Availability;
use skep_model::service::{OnDisconnect, UpdateState};
use skep_model::task::{Task, TaskState};
use skep_raft::io::Payload;

use super::convergence::satisfies_constraints;
use super::machine::Machine;
use super::reference::{ReferenceState, is_desired};
use super::volumes::volume_of;
use super::{Event, World};
use crate::faults::count;
use crate::net::Partition;
use crate::random::Stream;
use crate::trace::trace;

/// Interval between user retries, and between checks of whether a host may return.
const RETRY_INTERVAL: Span = Span::from_millis(300);

/// Attempts to force a new cluster before the other managers are repaired instead.
const FORCE_ATTEMPTS_MAX: u64 = 60;

/// Progress of the scenario.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    /// The cluster is intact.
    #[default]
    Intact,
    /// The quorum is lost.
    QuorumLost,
    /// The survivor has formed a new cluster.
    Recovered,
}

/// State of the quorum loss scenario.
#[derive(Default)]
pub(super) struct QuorumLoss {
    stage: Stage,
    /// The earliest time at which each lost host returns.
    return_at: BTreeMap<usize, Time>,
    /// Hosts whose manager belongs to the old epoch.
    superseded: BTreeSet<usize>,
    /// The largest number of old managers that is not a quorum.
    minority: usize,
    /// The history and the leaders per term of the old epoch.
    old_epoch: Option<(ReferenceState, BTreeMap<u64, NodeId>)>,
    /// The survivor's process incarnation that received the command.
    forced_incarnation: Option<u64>,
    /// The survivor's containers at that time.
    survivor_containers: BTreeSet<TaskId>,
}

/// The next step of the scenario.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Step {
    /// Pick a survivor and possibly partition it.
    Start,
    /// A quorum of the other managers is lost, and this one survives.
    LoseQuorum(usize),
    /// The user forces a new cluster on this host. The second field counts the attempts.
    Force(usize, u64),
}

impl QuorumLoss {
    /// The old history, if this host's manager belongs to the old epoch.
    pub(super) fn reference_for(&mut self, machine: usize) -> Option<&mut ReferenceState> {
        let is_superseded = self.superseded.contains(&machine);
        self.old_epoch.as_mut().filter(|_| is_superseded).map(|(old_epoch, _)| old_epoch)
    }
}

impl World {
    /// The history that applies to this host's manager.
    pub(super) fn reference_for(&mut self, machine: usize) -> &mut ReferenceState {
        self.quorum_loss.reference_for(machine).unwrap_or(&mut self.reference)
    }

    /// The leader of each term in this host's epoch.
    pub(super) fn leaders_for(&mut self, machine: usize) -> &mut BTreeMap<u64, NodeId> {
        match &mut self.quorum_loss.old_epoch {
            Some((_, old_epoch)) if self.quorum_loss.superseded.contains(&machine) => old_epoch,
            _ => &mut self.leaders,
        }
    }

    /// Whether this host's manager belongs to a superseded epoch.
    pub(super) fn is_superseded(&self, machine: usize) -> bool {
        self.quorum_loss.superseded.contains(&machine)
    }

    /// Whether the task, or the one it was adopted from, was created or assigned to this node in
    /// discarded entries. Until the node reconnects, the cluster cannot know that the address is in
    /// use, and the node cannot know that it no longer owns the task.
    pub(super) fn is_discarded(&self, task: &Task, node: NodeId) -> bool {
        let Some((old_epoch, _)) = &self.quorum_loss.old_epoch else { return false };
        let store = &self.reference.store;
        let is_lost = |id| match (old_epoch.store.task(id), store.task(id)) {
            (Some(old), Some(new)) => old.node == Some(node) && new.node != Some(node),
            (Some(_), None) => true,
            (None, _) => false,
        };
        is_lost(task.id) || store.task(task.id).is_none() && task.adopted_from.is_some_and(is_lost)
    }

    /// Whether a new cluster may still be forced.
    pub(super) fn may_discard_entries(&self) -> bool {
        self.scenario.quorum_loss && self.quorum_loss.stage != Stage::Recovered
    }

    /// Records that this host's manager state was erased.
    pub(super) fn clear_superseded(&mut self, machine: usize) {
        self.quorum_loss.superseded.remove(&machine);
    }

    pub(super) fn quorum_loss_step(&mut self, step: Step) {
        if !self.faults_enabled && self.quorum_loss.stage == Stage::Intact {
            return;
        }
        match step {
            Step::Start => self.pick_survivor(),
            Step::LoseQuorum(survivor) => self.lose_quorum(survivor),
            Step::Force(survivor, attempts) => self.force_new_cluster(survivor, attempts),
        }
    }

    /// Whether all managers are running and agree on the membership.
    fn are_managers_healthy(&self) -> bool {
        let managers = || self.machines.iter().filter(|it| it.is_manager);
        let all: BTreeSet<NodeId> = managers().map(|it| it.id).collect();
        all.len() > 2
            && managers().all(|machine| {
                let members = machine.manager().map(|manager| manager.raft().members());
                let same = members
                    .is_some_and(|members| members.voters == all && members.learners.is_empty());
                same && machine.has_joined() && !machine.disk.is_truncated()
            })
    }

    fn pick_survivor(&mut self) {
        if !self.are_managers_healthy() {
            return self.schedule(RETRY_INTERVAL, Event::QuorumLoss(Step::Start));
        }
        let all: Vec<usize> =
            (0..self.machines.len()).filter(|n| self.machines[*n].is_manager).collect();
        let survivor = all[self.random.index(Stream::QuorumLoss, all.len())];
        let mut wait = Span(0);
        if !self.random.one_in(Stream::QuorumLoss, 3) {
            // The survivor misses what the others write from now on.
            self.last_partition_id += 1;
            self.net
                .add_partition(self.last_partition_id, Partition::Halves { side: 1 << survivor });
            let lag_millis = if self.scenario.accidents { 60_000 } else { 8_000 };
            wait = Span::from_millis(1 + self.random.below(Stream::QuorumLoss, lag_millis));
            self.schedule(wait, Event::Heal(self.last_partition_id));
        }
        self.schedule(wait, Event::QuorumLoss(Step::LoseQuorum(survivor)));
    }

    fn lose_quorum(&mut self, survivor: usize) {
        if !self.are_managers_healthy() || !self.machines[survivor].is_manager {
            return self.schedule(RETRY_INTERVAL, Event::QuorumLoss(Step::Start));
        }
        let managers = (0..self.machines.len()).filter(|n| self.machines[*n].is_manager);
        let mut others: Vec<usize> = managers.filter(|n| *n != survivor).collect();
        if others.len() > 3 && self.random.one_in(Stream::QuorumLoss, 2) {
            others.remove(self.random.index(Stream::QuorumLoss, others.len()));
        }
        trace!(self.now, "{others:?} are lost, {survivor} survives");
        count(&mut self.counts, "quorums lost", 1);
        self.quorum_loss.stage = Stage::QuorumLost;
        self.quorum_loss.minority = self.manager_count().div_ceil(2) - 1;
        for machine in others {
            let return_at =
                self.now + Span::from_millis(self.random.below(Stream::QuorumLoss, 60_000));
            self.quorum_loss.return_at.insert(machine, return_at);
            let power_loss = !self.random.one_in(Stream::QuorumLoss, 4);
            self.crash(machine, power_loss, RETRY_INTERVAL);
            if power_loss && self.random.one_in(Stream::QuorumLoss, 4) {
                self.replace_machine(machine);
            }
        }
        let wait = Span::from_millis(self.random.below(Stream::QuorumLoss, 20_000));
        self.schedule(wait, Event::QuorumLoss(Step::Force(survivor, 0)));
    }

    /// Has the user force a new cluster, after the scenario itself has stopped the other managers.
    pub(super) fn force_after_loss(&mut self, survivor: usize, wait: Span) {
        self.quorum_loss.stage = Stage::QuorumLost;
        self.schedule(wait, Event::QuorumLoss(Step::Force(survivor, 0)));
    }

    pub(super) fn has_recovered(&self) -> bool {
        self.quorum_loss.stage == Stage::Recovered
    }

    /// Forces a new cluster on the survivor, retrying until it succeeds.
    fn force_new_cluster(&mut self, survivor: usize, attempts: u64) {
        let it = &self.machines[survivor];
        let is_running = it.frozen_until <= self.now;
        let retry = Event::QuorumLoss(Step::Force(survivor, attempts + 1));
        let Some(manager) = it.manager().filter(|_| is_running) else {
            return self.schedule(RETRY_INTERVAL, retry);
        };
        let epoch = |manager: &Manager| manager.store().cluster().map_or(0, |it| it.epoch);
        if self.quorum_loss.forced_incarnation.is_some() && epoch(manager) > 1 {
            return self.on_cluster_forced(survivor);
        }
        if self.quorum_loss.forced_incarnation == Some(it.incarnation)
            && manager.raft().members().is_sole_voter(it.id)
        {
            return self.schedule(RETRY_INTERVAL, retry);
        }
        let (term, last) = (manager.raft().term(), manager.raft().last_index());
        let (forced, out) = self.call_node(survivor, Node::force_new_cluster);
        if forced.is_some() {
            trace!(self.now, "{survivor} is forcing a new cluster");
            self.quorum_loss.forced_incarnation = Some(self.machines[survivor].incarnation);
            self.adopt_survivor_history(survivor, term, last);
            self.quorum_loss.survivor_containers = self.expected_containers(survivor);
        } else if attempts > FORCE_ATTEMPTS_MAX && self.quorum_loss.forced_incarnation.is_none() {
            trace!(self.now, "{survivor} cannot force a new cluster: repairing the others");
            count(&mut self.counts, "quorums repaired", 1);
            self.quorum_loss = QuorumLoss::default();
            self.perform_all(survivor, out);
            return self.run_node(survivor);
        }
        self.perform_all(survivor, out);
        self.run_node(survivor);
        self.schedule(RETRY_INTERVAL, retry);
    }

    /// Makes the survivor's log the reference history. The log ends at `last`, regardless of later
    /// writes that its disk rejected.
    fn adopt_survivor_history(&mut self, survivor: usize, term: u64, last: u64) {
        let it = &self.machines[survivor];
        let (seen, all) = (it.seen_commit, self.reference.len());
        let retained = (seen + 1..=all.min(last))
            .take_while(|at| it.log.get(at).is_some_and(|entry| self.reference.contains(entry)));
        let retained = retained.last().unwrap_or(seen);
        trace!(self.now, "{retained} of {all} entries are retained");
        count(&mut self.counts, "committed entries discarded", all - retained);
        let old_epoch = self.reference.fork(retained);
        self.reference.forked_at = last;
        let leaders = self.leaders.clone();
        self.leaders.retain(|leader_term, _| *leader_term <= term);
        self.discard_responses(retained, &old_epoch);
        if self.scenario.accidents {
            self.on_store_went_back(&old_epoch.store);
        }
        if self.quorum_loss.old_epoch.is_some() {
            return;
        }
        self.quorum_loss.old_epoch = Some((old_epoch, leaders));
        let has_state = |n: &usize| {
            let it = &self.machines[*n];
            let has_members = |manager: &Manager| !manager.raft().members().is_empty();
            it.is_manager && it.manager().map_or(!it.disk.is_new(), has_members)
        };
        self.quorum_loss.superseded =
            (0..self.machines.len()).filter(|n| *n != survivor).filter(has_state).collect();
        // The survivor does not know this node, so the user makes it leave and rejoin.
        for machine in 0..self.machines.len() {
            let it = &self.machines[machine];
            if it.has_joined() && self.reference.store.node(it.id).is_none() {
                self.leave_and_rejoin(machine);
            }
        }
    }

    /// Records that the survivor has formed the new cluster.
    fn on_cluster_forced(&mut self, survivor: usize) {
        trace!(self.now, "{survivor} has formed a new cluster");
        count(&mut self.counts, "clusters forced", 1);
        self.quorum_loss.stage = Stage::Recovered;
        self.invariant_survivor_keeps_containers(survivor);
    }

    /// A host's containers that should be running and that only the cluster would stop.
    fn expected_containers(&self, machine: usize) -> BTreeSet<TaskId> {
        let Machine { runtime: host, log, .. } = &self.machines[machine];
        // Every entry in its log will be committed.
        let mut store = self.reference.store.clone();
        for (index, entry) in log.range(store.index() + 1..) {
            match &entry.payload {
                Payload::Command(data) => {
                    store.apply(*index, &codec::decode_entry(data).expect("the entry decodes"));
                }
                Payload::Noop | Payload::Members(_) => store.skip(*index),
            }
        }
        let should_run = |id: &TaskId| {
            let task = store.task(*id).filter(|task| is_desired(task));
            let keeps_running = task.is_some_and(|task| {
                let leased = task.spec.on_disconnect == OnDisconnect::Stop;
                !leased && matches!(task.spec.container.image.as_str(), "run" | "stubborn")
            });
            keeps_running && !host.signalled.contains(id)
        };
        host.running().map(|(id, _)| id).filter(should_run).collect()
    }

    /// Whether the current specs still allow this task on its node. User changes since the new
    /// cluster was forced can also stop tasks.
    fn is_allowed_by_specs(&self, id: TaskId) -> bool {
        let store = &self.reference.store;
        let Some(task) = store.task(id).filter(|it| it.desired < TaskState::Remove) else {
            return false;
        };
        let node = task.node.and_then(|node| store.node(node));
        store.service(task.service).zip(node).is_some_and(|(service, node)| {
            let is_active = node.spec.availability != Availability::Drain && !service.spec.stopped;
            // A start-first update may have replaced the task before its rollback.
            let is_rolled_back = service.spec_version > self.reference.forked_at
                && service.update_status.as_ref().is_some_and(|it| {
                    matches!(
                        it.state,
                        UpdateState::RollbackStarted | UpdateState::RollbackCompleted
                    )
                });
            is_active
                && !is_rolled_back
                && satisfies_constraints(service, node)
                && !task.is_outdated(service)
        })
    }

    /// Forcing a new cluster stops none of the survivor's containers.
    fn invariant_survivor_keeps_containers(&self, survivor: usize) {
        let it = &self.machines[survivor];
        if self.quorum_loss.forced_incarnation != Some(it.incarnation) {
            return;
        }
        for id in &self.quorum_loss.survivor_containers {
            let was_stopped = it.runtime.signalled.contains(id) && self.is_allowed_by_specs(*id);
            // Another node may have a newer copy of the container's volume, or a move may stop it.
            let volume = self.reference.store.task(*id).and_then(|task| volume_of(task));
            let moves = self.reference.store.volume_moves();
            let is_moved = |name: &DataName| moves.iter().any(|it| it.volumes.contains(name));
            let was_stopped =
                was_stopped && !volume.is_some_and(|it| self.is_in_doubt(&it) || is_moved(&it));
            assert!(!was_stopped, "invariant_survivor_keeps_containers: {id}");
        }
    }

    /// Eventually every node follows the new epoch and no manager of the old one remains.
    pub(super) fn invariant_all_follow_the_new_epoch(&self) {
        let epoch = self.reference.store.cluster().map_or(0, |it| it.epoch);
        for (n, it) in self.machines.iter().enumerate() {
            // Epoch 0 means that the worker has not received anything yet.
            let worker_epoch = it.worker().map(|worker| worker.fence().epoch);
            let is_current =
                worker_epoch.is_some_and(|worker_epoch| worker_epoch == 0 || worker_epoch == epoch);
            assert!(is_current, "invariant_all_follow_the_new_epoch: {n} {worker_epoch:?} {epoch}");
            assert!(
                !self.is_superseded(n),
                "invariant_all_follow_the_new_epoch: the manager of {n}"
            );
        }
    }

    /// Keeps a lost host down until its return time, and while its return would restore a quorum of
    /// old managers that are unaware of the new epoch.
    pub(super) fn must_stay_down(&mut self, machine: usize) -> bool {
        let Some(return_at) = self.quorum_loss.return_at.get(&machine).copied() else {
            return false;
        };
        let others = self.quorum_loss.superseded.iter().filter(|n| **n != machine);
        // A host that has returned counts while it reboots.
        let others = others.filter(|n| !self.quorum_loss.return_at.contains_key(n)).count();
        let may_return = self.quorum_loss.stage == Stage::Recovered
            && (return_at <= self.now || !self.faults_enabled);
        if may_return && (others < self.quorum_loss.minority || !self.is_superseded(machine)) {
            self.quorum_loss.return_at.remove(&machine);
            return false;
        }
        self.schedule(RETRY_INTERVAL, Event::Restart(machine));
        true
    }
}
