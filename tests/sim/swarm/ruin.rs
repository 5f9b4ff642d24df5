//! Simulates permanent quorum loss. A surviving manager starts a new epoch (`skep init
//! --force-new-cluster`). Managers of the old epoch return one by one in any order and are notified
//! that they are no longer members.
//!
//! After that command there are two valid histories: the survivor's, and the old one for the
//! superseded managers. The only acknowledged writes lost are those that exist solely in the old
//! history.

use std::collections::{BTreeMap, BTreeSet};

use skep::base::id::{NodeId, TaskId};
use skep::base::rng::Rng;
use skep::base::time::{Span, Time};
use skep::logic::codec;
use skep::logic::manager::Manager;
use skep::logic::raft::io::Payload;
use skep::model::node::Availability;
use skep::model::service::OnDisconnect;
use skep::model::task::{Task, TaskState};

use super::machine::Machine;
use super::settled::fits;
use super::truth::{Truth, is_wanted};
use super::{Event, World};
use crate::faults::count;
use crate::net::Parted;
use crate::trace::trace;

/// Interval between user retries, and between checks of whether a host may return.
const AGAIN: Span = Span::from_millis(300);

/// Attempts to force a new cluster before the other managers are repaired instead.
const TRIES: u64 = 60;

/// Progress of the scenario.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    /// The cluster is intact.
    #[default]
    Whole,
    /// The quorum is lost.
    Lost,
    /// The survivor has formed a new cluster.
    Begun,
}

/// State of the quorum loss scenario.
#[derive(Default)]
pub(super) struct Ruin {
    stage: Stage,
    /// The earliest time at which each lost host returns.
    away: BTreeMap<usize, Time>,
    /// Hosts whose manager belongs to the old epoch.
    out: BTreeSet<usize>,
    /// The largest number of old managers that is not a quorum.
    minority: usize,
    /// The history and the leaders per term of the old epoch.
    old: Option<(Truth, BTreeMap<u64, NodeId>)>,
    /// The survivor's process incarnation that received the command.
    asked: Option<u64>,
    /// The survivor's containers at that time.
    own: BTreeSet<TaskId>,
}

/// The next step of the scenario.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Step {
    /// Pick a survivor and possibly partition it.
    Begin,
    /// A quorum of the other managers is lost, and this one survives.
    Lose(usize),
    /// The user forces a new cluster on this host. The second field counts the attempts.
    Force(usize, u64),
}

impl Ruin {
    /// The old history, if this host's manager belongs to the old epoch.
    pub(super) fn truth_for(&mut self, machine: usize) -> Option<&mut Truth> {
        let is_out = self.out.contains(&machine);
        self.old.as_mut().filter(|_| is_out).map(|(old, _)| old)
    }
}

impl World {
    /// The history that applies to this host's manager.
    pub(super) fn truth_for(&mut self, machine: usize) -> &mut Truth {
        self.ruin.truth_for(machine).unwrap_or(&mut self.truth)
    }

    /// The leader of each term in this host's epoch.
    pub(super) fn leaders_for(&mut self, machine: usize) -> &mut BTreeMap<u64, NodeId> {
        match &mut self.ruin.old {
            Some((_, old)) if self.ruin.out.contains(&machine) => old,
            _ => &mut self.leaders,
        }
    }

    /// Whether this host's manager belongs to a superseded epoch.
    pub(super) fn is_out(&self, machine: usize) -> bool {
        self.ruin.out.contains(&machine)
    }

    /// Whether the task, or the one it was adopted from, was created or assigned to this node in
    /// discarded entries. Until the node reconnects, the cluster cannot know that the address is in
    /// use, and the node cannot know that it no longer owns the task.
    pub(super) fn is_given_up(&self, task: &Task, node: NodeId) -> bool {
        let Some((old, _)) = &self.ruin.old else { return false };
        let is_lost = |id| old.store.task(id).is_some() && self.truth.store.task(id).is_none();
        let is_on = |truth: &Truth| truth.store.task(task.id).and_then(|it| it.node) == Some(node);
        let is_known = self.truth.store.task(task.id).is_some();
        (is_on(old) && !is_on(&self.truth))
            || !is_known && (is_lost(task.id) || task.adopted_from.is_some_and(is_lost))
    }

    /// Records that this host's manager state was erased.
    pub(super) fn is_emptied(&mut self, machine: usize) {
        self.ruin.out.remove(&machine);
    }

    pub(super) fn ruin(&mut self, step: Step) {
        if !self.faults && self.ruin.stage == Stage::Whole {
            return;
        }
        match step {
            Step::Begin => self.cut_one_off(),
            Step::Lose(survivor) => self.lose_majority(survivor),
            Step::Force(survivor, tries) => self.force(survivor, tries),
        }
    }

    /// Whether all managers are running and agree on the membership.
    fn are_managers_whole(&self) -> bool {
        let managers = || self.machines.iter().filter(|it| it.is_manager);
        let all: BTreeSet<NodeId> = managers().map(|it| it.id).collect();
        all.len() > 2
            && managers().all(|it| {
                let members = it.manager.as_ref().map(|it| it.raft().members());
                let same = members.is_some_and(|it| it.voters == all && it.learners.is_empty());
                same && it.joined && !it.disk.is_cut()
            })
    }

    fn cut_one_off(&mut self) {
        if !self.are_managers_whole() {
            return self.after(AGAIN, Event::Ruin(Step::Begin));
        }
        let all: Vec<usize> =
            (0..self.machines.len()).filter(|n| self.machines[*n].is_manager).collect();
        let survivor = all[below(&mut self.more, all.len())];
        let mut wait = Span(0);
        if !self.more.one_in(3) {
            // The survivor misses what the others write from now on.
            self.parts += 1;
            self.net.part(self.parts, Parted::Halves { side: 1 << survivor });
            wait = Span::from_millis(1 + self.more.below(8_000));
            self.after(wait, Event::Heal(self.parts));
        }
        self.after(wait, Event::Ruin(Step::Lose(survivor)));
    }

    fn lose_majority(&mut self, survivor: usize) {
        if !self.are_managers_whole() || !self.machines[survivor].is_manager {
            return self.after(AGAIN, Event::Ruin(Step::Begin));
        }
        let managers = (0..self.machines.len()).filter(|n| self.machines[*n].is_manager);
        let mut others: Vec<usize> = managers.filter(|n| *n != survivor).collect();
        if others.len() > 3 && self.more.one_in(2) {
            others.remove(below(&mut self.more, others.len()));
        }
        trace!(self.now, "{others:?} are lost, {survivor} survives");
        count(&mut self.counts, "quorums lost", 1);
        self.ruin.stage = Stage::Lost;
        self.ruin.minority = self.managers().div_ceil(2) - 1;
        for machine in others {
            let back = self.now + Span::from_millis(self.more.below(60_000));
            self.ruin.away.insert(machine, back);
            let power = !self.more.one_in(4);
            self.crash(machine, power, AGAIN);
            if power && self.more.one_in(4) {
                self.replace(machine);
            }
        }
        let wait = Span::from_millis(self.more.below(20_000));
        self.after(wait, Event::Ruin(Step::Force(survivor, 0)));
    }

    /// Forces a new cluster on the survivor, retrying until it succeeds.
    fn force(&mut self, survivor: usize, tries: u64) {
        let it = &mut self.machines[survivor];
        let runs = it.frozen <= self.now;
        let again = Event::Ruin(Step::Force(survivor, tries + 1));
        let Some(manager) = it.manager.as_mut().filter(|_| runs) else {
            return self.after(AGAIN, again);
        };
        let epoch = |manager: &Manager| manager.store().cluster().map_or(0, |it| it.epoch);
        if self.ruin.asked.is_some() && epoch(manager) > 1 {
            return self.begun(survivor);
        }
        if self.ruin.asked == Some(it.life) && manager.raft().members().is_sole_voter(it.id) {
            return self.after(AGAIN, again);
        }
        let mut out = Vec::new();
        let (term, now) = (manager.raft().term(), it.clock.now(self.now));
        let last = manager.raft().last_index();
        manager.force_new_cluster(now, &mut out);
        if manager.raft().members().is_sole_voter(it.id) {
            trace!(self.now, "{survivor} is forcing a new cluster");
            self.ruin.asked = Some(it.life);
            self.give_up(survivor, term, last);
            self.ruin.own = self.own_containers(survivor);
        } else if tries > TRIES && self.ruin.asked.is_none() {
            trace!(self.now, "{survivor} cannot force a new cluster: repairing the others");
            count(&mut self.counts, "quorums repaired", 1);
            self.ruin = Ruin::default();
            return self.manager_done(survivor, out);
        }
        self.manager_done(survivor, out);
        self.after(AGAIN, again);
    }

    /// Makes the survivor's log the reference history. The log ends at `last`, regardless of later
    /// writes that its disk rejected.
    fn give_up(&mut self, survivor: usize, term: u64, last: u64) {
        let it = &self.machines[survivor];
        let (seen, all) = (it.seen, self.truth.len());
        let held = (seen + 1..=all.min(last))
            .take_while(|at| it.log.get(at).is_some_and(|entry| self.truth.holds(entry)));
        let held = held.last().unwrap_or(seen);
        trace!(self.now, "{held} of {all} entries are retained");
        count(&mut self.counts, "committed entries discarded", all - held);
        let old = self.truth.fork(held);
        let leaders = self.leaders.clone();
        self.leaders.retain(|of, _| *of <= term);
        let lost = self.answers.give_up(held, &old);
        count(&mut self.counts, "acknowledged writes discarded", lost);
        for client in &mut self.clients {
            client.give_up(held);
        }
        if self.ruin.old.is_some() {
            return;
        }
        self.ruin.old = Some((old, leaders));
        let has_any = |n: &usize| {
            let it = &self.machines[*n];
            let knows = |manager: &Manager| !manager.raft().members().is_empty();
            it.is_manager && it.manager.as_ref().map_or(!it.disk.is_new(), knows)
        };
        self.ruin.out =
            (0..self.machines.len()).filter(|n| *n != survivor).filter(has_any).collect();
        // The survivor does not know this node, so the user makes it leave and rejoin.
        for machine in 0..self.machines.len() {
            let it = &self.machines[machine];
            if it.joined && self.truth.store.node(it.id).is_none() {
                self.crash(machine, true, AGAIN);
                self.replace(machine);
            }
        }
    }

    /// Records that the survivor has formed the new cluster.
    fn begun(&mut self, survivor: usize) {
        trace!(self.now, "{survivor} has formed a new cluster");
        count(&mut self.counts, "clusters forced", 1);
        self.ruin.stage = Stage::Begun;
        self.invariant_nothing_of_the_survivors_stops(survivor);
    }

    /// A host's containers that should be running and that only the cluster would stop.
    fn own_containers(&self, machine: usize) -> BTreeSet<TaskId> {
        let Machine { host, log, .. } = &self.machines[machine];
        // Every entry in its log will be committed.
        let mut store = self.truth.store.clone();
        for (index, entry) in log.range(store.index() + 1..) {
            match &entry.payload {
                Payload::Command(data) => {
                    store.apply(*index, &codec::decode_entry(data).expect("the entry decodes"));
                }
                Payload::Nothing | Payload::Members(_) => store.skip(*index),
            }
        }
        let wanted = |id: &TaskId| {
            let task = store.task(*id).filter(|task| is_wanted(task));
            let runs_on = task.is_some_and(|task| {
                let leased = task.spec.on_disconnect == OnDisconnect::Stop;
                !leased && matches!(task.spec.container.image.as_str(), "run" | "stubborn")
            });
            runs_on && !host.signalled.contains(id)
        };
        host.running().map(|(id, _)| id).filter(wanted).collect()
    }

    /// Whether the current specs still allow this task on its node. User changes since the new
    /// cluster was forced can also stop tasks.
    fn is_as_users_want(&self, id: TaskId) -> bool {
        let store = &self.truth.store;
        let Some(task) = store.task(id).filter(|it| it.desired < TaskState::Remove) else {
            return false;
        };
        let node = task.node.and_then(|node| store.node(node));
        store.service(task.service).zip(node).is_some_and(|(service, node)| {
            let is_active = node.spec.availability != Availability::Drain;
            is_active && fits(service, node) && !task.is_outdated(service)
        })
    }

    /// Forcing a new cluster stops none of the survivor's containers.
    fn invariant_nothing_of_the_survivors_stops(&self, survivor: usize) {
        let it = &self.machines[survivor];
        if self.ruin.asked != Some(it.life) {
            return;
        }
        for id in &self.ruin.own {
            let told = it.host.signalled.contains(id) && self.is_as_users_want(*id);
            assert!(!told, "invariant_survivor_keeps_containers: {id}");
        }
    }

    /// Eventually every node follows the new epoch and no manager of the old one remains.
    pub(super) fn invariant_all_follow_the_new_epoch(&self) {
        let epoch = self.truth.store.cluster().map_or(0, |it| it.epoch);
        for (n, it) in self.machines.iter().enumerate() {
            // Epoch 0 means that the worker has not received anything yet.
            let follows = it.worker.as_ref().map(|worker| worker.fence().epoch);
            let right = follows.is_some_and(|follows| follows == 0 || follows == epoch);
            assert!(right, "invariant_all_follow_the_new_epoch: {n} {follows:?} {epoch}");
            assert!(!self.is_out(n), "invariant_all_follow_the_new_epoch: the manager of {n}");
        }
    }

    /// Keeps a lost host down until its return time, and while its return would restore a quorum of
    /// old managers that are unaware of the new epoch.
    pub(super) fn stays_away(&mut self, machine: usize) -> bool {
        let Some(back) = self.ruin.away.get(&machine).copied() else { return false };
        let others = self.ruin.out.iter().filter(|n| **n != machine);
        let others = others.filter(|n| self.machines[**n].is_up()).count();
        let may = self.ruin.stage == Stage::Begun && (back <= self.now || !self.faults);
        if may && (others < self.ruin.minority || !self.is_out(machine)) {
            self.ruin.away.remove(&machine);
            return false;
        }
        self.after(AGAIN, Event::Up(machine));
        true
    }
}

fn below(rng: &mut Rng, bound: usize) -> usize {
    usize::try_from(rng.below(bound as u64)).unwrap()
}
