//! Knows the current data of each volume, and checks the containers that start on a copy.
//!
//! A volume's content is the list of the containers that have written to it. The current data is the
//! content after the last write, or what the user has chosen since: by an import or `volume rm` on
//! the volume's node, or by a release. No stamp or claim decides which copy is current.
//!
//! **Invariants:**
//! - No task runs on a copy that lacks a write of the current data.
//! - Once a stale store has merged a node, no task starts there on data that a newer definition of
//!   its service wrote. Every update by the user is a newer definition than all before. Writes
//!   that a disk image brings back after the merge are exempt.
//!
//! skep cannot know the following, so they are exempt from the first invariant:
//! - A disk image with the same copy, if there was no move, import or release since it was taken.
//!   Its content becomes the current data. So does that of an image with a generation which the
//!   store has lost, because that looks like an import after a backup.
//! - The first write to new data, if the leader had ordered its task to stop before the container
//!   started. Such a task never receives traffic, and its copy stays on the node.
//! - The last tasks of a node that starts from an old image, or whose copy was released, until
//!   [`STOP_BOUND`] after the node reaches the leader.
//! - A store that has lost changes of the volume's claims, until [`STOP_BOUND`] after it has merged
//!   the node with the current data. If no node has that data with its generation, the store has
//!   nothing to learn from, and the next task decides which copy is current. A merge may return to
//!   that data unless the user has chosen a copy since, and must then hold its services.

use std::collections::{BTreeMap, BTreeSet};

use skep_base::id::{NodeId, RequestId, TaskId};
use skep_base::time::{Span, Time};
use skep_logic::command::Command;
use skep_logic::store::{ApplyResult, Store};
use skep_model::data_name::DataName;
use skep_model::volume::ClaimCommand;
use skep_model::volume_copy::{Claims, Stamp};
use skep_model::volume_move::VolumeMove;

use super::World;
use super::volume_disk::{DataWrite, VolumeCopy};
use super::volumes::volume_of;
use crate::trace::trace;

/// How long a container may still use an older copy once the leader can know. It covers a slow
/// action and the stop grace period.
const STOP_BOUND: Span = Span::from_secs(25);

#[derive(Debug, Default)]
pub(super) struct DataHistory {
    volumes: BTreeMap<DataName, VolumeHistory>,
    /// The releases that the user has sent, with the chosen node.
    releases: BTreeMap<RequestId, (DataName, Option<NodeId>)>,
    /// Those that the current history has committed.
    committed: BTreeSet<RequestId>,
    /// The nodes that have had no assignments since the store went back.
    unmerged: BTreeSet<NodeId>,
    /// The last serial before the store went back.
    stale_serial: u64,
    /// The writes that a disk image has brought back to a node after its merge.
    revived: BTreeSet<(NodeId, u64)>,
    /// Nodes that may run tasks which the store does not know, and when that was last excused.
    diverged: BTreeMap<NodeId, Time>,
}

#[derive(Debug, Default)]
struct VolumeHistory {
    /// `None` if a task may use any copy.
    current: Option<Current>,
    /// The data that was current when the store went back, until the store has merged its node.
    lost: Option<Current>,
    /// The user has chosen a claimed copy since the store went back.
    is_chosen: bool,
    /// The node whose copy the user has chosen, with its incarnation, until it receives the claim.
    unaware_daemon: Option<(NodeId, u64)>,
    exemptions: BTreeMap<NodeId, Exemption>,
    /// When a release was last committed.
    released_at: Time,
    /// The store may have no claim on the current data: it went back, or the user chose a copy that
    /// no service has claimed. If that data's host is replaced, nothing records the loss.
    is_in_doubt: bool,
}

#[derive(Clone, Debug)]
struct Current {
    node: NodeId,
    copy: VolumeCopy,
}

/// Lets a node's tasks run on an older copy for a limited time.
#[derive(Debug)]
struct Exemption {
    /// These tasks and their local successors. `None`, for all tasks, if the store is stale.
    tasks: Option<BTreeSet<TaskId>>,
    /// The last time at which the leader could not have stopped them.
    since: Time,
}

impl VolumeHistory {
    fn is_older(&self, copy: &VolumeCopy) -> bool {
        self.current.as_ref().is_some_and(|it| !copy.content.starts_with(&it.copy.content))
    }

    fn node(&self) -> Option<NodeId> {
        self.current.as_ref().map(|it| it.node)
    }
}

impl World {
    pub(super) fn copy_on(&self, node: NodeId, name: &DataName) -> Option<&VolumeCopy> {
        self.machines[self.machine_index(node)?].runtime.volumes.copies.get(name)
    }

    fn history_of(&mut self, name: &DataName) -> &mut VolumeHistory {
        self.data_history.volumes.entry(name.clone()).or_default()
    }

    /// Makes a node's copy the current data. Without a copy, a task may use any.
    fn set_current(&mut self, name: &DataName, node: Option<NodeId>) {
        let current = |node| Some(Current { node, copy: self.copy_on(node, name)?.clone() });
        let current = node.and_then(current);
        trace!(self.now, "the current data of {name} is {current:?}");
        self.history_of(name).current = current;
    }

    /// Accepts any copy of a bind that a deploy after `down` creates empty, with a warning.
    pub(super) fn start_afresh(&mut self, name: &DataName, node: NodeId) {
        let found = self.copy_on(node, name);
        assert!(found.is_none(), "invariant_only_missing_data_starts_afresh: {name}: {found:?}");
        self.set_current(name, None);
        self.count("fresh starts after a down");
    }

    /// Checks a container that has just started, and has added `write` to its node's copy.
    pub(super) fn check_write(
        &mut self,
        machine: usize,
        id: TaskId,
        name: &DataName,
        write: DataWrite,
    ) {
        let it = &self.machines[machine];
        let (node, copy) = (it.id, it.runtime.volumes.copies[name].clone());
        let is_successor = it.runtime.task_dirs[&id].record.chain_index.is_some();
        if !self.data_history.unmerged.contains(&node) {
            let mut earlier =
                copy.content.iter().filter(|it| it.serial <= self.data_history.stale_serial);
            let newer = earlier.find(|it| {
                it.definition > write.definition
                    && !self.data_history.revived.contains(&(node, it.serial))
            });
            assert!(
                newer.is_none(),
                "invariant_no_older_definition_on_newer_data: {id} on {machine} has {write:?}, and \
                 {name} has {newer:?}"
            );
        }
        let is_withdrawn = self.reference.store.task(id).is_some_and(|task| !task.should_run());
        let history = self.history_of(name);
        if is_withdrawn && history.current.is_none() && copy.content.len() == 1 {
            return self.count("first starts after the order to stop");
        }
        let covers = |exemption: &Exemption| {
            exemption.tasks.as_ref().is_none_or(|tasks| is_successor || tasks.contains(&id))
        };
        let is_older = history.is_older(&copy);
        if (is_older || history.node() != Some(node))
            && history.exemptions.get(&node).is_some_and(covers)
        {
            return self.count("exempt starts");
        }
        assert!(
            !is_older,
            "invariant_no_task_runs_on_an_older_copy: {id} starts on {machine} with {copy:?} of \
             {name}, but {:?} is current",
            history.current
        );
        self.set_current(name, Some(node));
        self.count("starts on the current data");
    }

    /// Ends the exemptions whose time is over, and checks that their containers have stopped.
    pub(super) fn expire_exemptions(&mut self) {
        let now = self.now;
        let is_blocked = self.machines.iter().any(|it| it.is_leader() && it.disk.full);
        let is_stable =
            |node: NodeId| !is_blocked && !super::is_unstable(&self.machines, now, node);
        let exists = |node: &NodeId| self.machines.iter().any(|it| it.id == *node);
        let DataHistory { volumes, unmerged, diverged, .. } = &mut self.data_history;
        unmerged.retain(exists);
        diverged.retain(|node, since| {
            *since = if is_stable(*node) { *since } else { now };
            exists(node) && now.since(*since) < STOP_BOUND
        });
        let mut expired = Vec::new();
        for (name, history) in volumes {
            if history.is_in_doubt && history.node().is_some_and(|node| !exists(&node)) {
                history.current = None;
            }
            let is_merged =
                history.node().map_or(unmerged.is_empty(), |it| !unmerged.contains(&it));
            history.exemptions.retain(|node, it| {
                if !is_stable(*node) || (it.tasks.is_none() && !is_merged) {
                    it.since = now;
                }
                let is_over = now.since(it.since) >= STOP_BOUND;
                expired.extend(is_over.then(|| (name.clone(), *node)));
                exists(node) && !is_over
            });
            let is_claimed = |node| self.reference.store.volume(name).is_claimed_on(node);
            history.is_in_doubt &=
                !history.exemptions.is_empty() || !history.node().is_none_or(is_claimed);
        }
        for (name, node) in expired {
            assert!(
                !self.runs_on_older_copy(node, &name),
                "invariant_an_older_copy_stops: {name} on {node} has {:?}, but {:?} is current",
                self.copy_on(node, &name),
                self.data_history.volumes[&name].current
            );
        }
    }

    fn runs_on_older_copy(&self, node: NodeId, name: &DataName) -> bool {
        let Some(machine) = self.machine_index(node) else { return false };
        let mut running = self.machines[machine].runtime.running();
        running.any(|(_, task)| volume_of(task).as_ref() == Some(name))
            && self
                .copy_on(node, name)
                .is_none_or(|it| self.data_history.volumes[name].is_older(it))
    }

    /// Whether only this node has the current data.
    pub(super) fn has_only_current_copy(&self, node: NodeId, name: &DataName) -> bool {
        let Some(history) = self.data_history.volumes.get(name) else { return false };
        let is_current =
            |id: &NodeId| self.copy_on(*id, name).is_some_and(|it| !history.is_older(it));
        history.node() == Some(node)
            && self.machines.iter().map(|it| it.id).filter(is_current).eq([node])
    }

    /// Whether the user has chosen the host's copy, and the leader's earlier order to set it aside
    /// is still the last that this daemon has received. Tasks then wait, as for any missing path.
    pub(super) fn is_unaware_of_choice(&self, machine: usize, name: &DataName) -> bool {
        let host = &self.machines[machine];
        self.data_history.volumes[name].unaware_daemon == Some((host.id, host.incarnation))
            && !self.reference.store.volume(name).superseded.contains(&host.id)
    }

    /// Records that a host has learned of the choices of its copies.
    pub(super) fn record_claims(&mut self, machine: usize, claims: &Claims) {
        let node = self.machines[machine].id;
        for (name, history) in &mut self.data_history.volumes {
            if claims.get(name).is_some_and(|it| it.superseded_by.is_none()) {
                history.unaware_daemon.take_if(|(chosen, _)| *chosen == node);
            }
        }
    }

    /// Whether a stale store may still be using an older copy of the volume.
    pub(super) fn awaits_merge(&self, name: &DataName) -> bool {
        let history = self.data_history.volumes.get(name);
        !self.data_history.unmerged.is_empty()
            || history.is_some_and(|history| {
                history.exemptions.values().any(|exemption| exemption.tasks.is_none())
            })
    }

    /// Whether the store went back, and does not describe the node's containers yet.
    pub(super) fn is_unmerged(&self, node: NodeId) -> bool {
        self.data_history.unmerged.contains(&node)
    }

    /// Whether the node may run the tasks of an old disk image, which the leader has yet to see.
    pub(super) fn runs_old_image(&self, machine: usize) -> bool {
        self.has_diverged(self.machines[machine].id) && !self.machines[machine].has_session()
    }

    /// The serials of all writes on a host's disk.
    pub(super) fn writes_on(&self, machine: usize) -> BTreeSet<u64> {
        let copies = self.machines[machine].runtime.volumes.copies.values();
        copies.flat_map(|copy| &copy.content).map(|write| write.serial).collect()
    }

    pub(super) fn is_in_doubt(&self, name: &DataName) -> bool {
        self.data_history.volumes.get(name).is_some_and(|it| it.is_in_doubt)
    }

    pub(super) fn has_exemptions(&self) -> bool {
        self.data_history.volumes.values().any(|it| !it.exemptions.is_empty())
    }

    /// Whether the node or the store went back, and the two have not been in contact since.
    pub(super) fn has_diverged(&self, node: NodeId) -> bool {
        self.data_history.diverged.contains_key(&node)
    }

    /// Whether the node and `store` have both recorded the generation of the current data.
    fn is_identified(&self, store: &Store, name: &DataName) -> bool {
        let history = &self.data_history.volumes[name];
        let Some(machine) = history.node().and_then(|it| self.machine_index(it)) else {
            return false;
        };
        let (node, volumes) = (self.machines[machine].id, &self.machines[machine].runtime.volumes);
        let record = store.volume(name);
        let claimed = record.copies.get(&node).filter(|it| it.stamp.generation == it.generation);
        claimed.zip(volumes.copies.get(name)).is_some_and(|(claimed, copy)| {
            volumes.persisted_claims().get(name) == Some(claimed)
                && claimed.stamp == copy.stamp
                && !history.is_older(copy)
        })
    }

    /// Whether the current data of each volume on the node has its generation.
    pub(super) fn has_only_identified_data(&self, node: NodeId) -> bool {
        self.data_history.volumes.iter().all(|(name, it)| {
            it.node() != Some(node)
                || (!it.is_in_doubt && self.is_identified(&self.reference.store, name))
        })
    }

    /// Records the user's import or removal of a node's copy.
    pub(super) fn record_replacement(&mut self, node: NodeId, name: &DataName) {
        let record = self.reference.store.volume(name);
        let is_claimed = record.is_claimed_on(node);
        // Without a claim, an import is as good a choice as an earlier one.
        if is_claimed || record.claims.is_empty() || self.history_of(name).node() == Some(node) {
            self.set_current(name, is_claimed.then_some(node));
        }
    }

    /// Remembers a release, which counts once it is committed.
    pub(super) fn record_request(&mut self, request: RequestId, command: &Command) {
        let release = if let Command::ReleaseVolume(name) = command {
            (name.clone(), None)
        } else if let Command::ClaimData(ClaimCommand::Choose { name, node }) = command {
            (name.clone(), Some(*node))
        } else {
            return;
        };
        self.data_history.releases.insert(request, release);
    }

    /// Applies the releases that have just been committed.
    pub(super) fn track_releases(&mut self) {
        let DataHistory { releases, committed, .. } = &mut self.data_history;
        let is_applied = |request: &RequestId| {
            self.reference.applied.get(request).is_some_and(|it| it.1 != ApplyResult::Stale)
        };
        let new = releases.iter().filter(|(id, _)| is_applied(id) && committed.insert(**id));
        for (name, chosen) in new.map(|(_, it)| it.clone()).collect::<Vec<_>>() {
            self.count(if chosen.is_some() { "releases with a choice" } else { "releases" });
            self.set_current(&name, chosen);
            let host = self.machines.iter().find(|it| Some(it.id) == chosen);
            self.history_of(&name).unaware_daemon = host.map(|it| (it.id, it.incarnation));
            let is_chosen =
                chosen.is_some_and(|node| self.reference.store.volume(&name).is_claimed_on(node));
            self.history_of(&name).is_chosen =
                is_chosen && self.reference.last.0 > self.reference.forked_at;
            if is_chosen && !self.data_history.unmerged.is_empty() {
                self.count("choices before a merge");
            }
            // A copy that keeps its own claims also keeps its generation.
            let claims = self.reference.store.volume(&name).claims.clone();
            if claims.iter().all(|it| Some(it.node) == chosen || it.provisional.is_some()) {
                self.history_of(&name).released_at = self.now;
            }
            self.history_of(&name).is_in_doubt |=
                self.reference.store.volume(&name).claims.is_empty();
            for machine in 0..self.machines.len() {
                if Some(self.machines[machine].id) != chosen {
                    self.exempt_last_tasks(machine, &name);
                }
            }
        }
    }

    /// Exempts the tasks with the volume that the node has, or is about to receive.
    fn exempt_last_tasks(&mut self, machine: usize, name: &DataName) {
        let (it, since) = (&self.machines[machine], self.now);
        let (node, local) = (it.id, it.runtime.task_dirs.values().map(|dir| &dir.record.task));
        let stored = self.reference.store.tasks_of_node(node).filter(|it| !it.is_active());
        let tasks = local.chain(stored.map(AsRef::as_ref));
        let tasks = tasks.filter(|task| volume_of(task).as_ref() == Some(name));
        let mut tasks: BTreeSet<_> = tasks.map(|task| task.id).collect();
        if tasks.is_empty() {
            return;
        }
        let new = Exemption { tasks: Some(BTreeSet::new()), since };
        let exemption = self.history_of(name).exemptions.entry(node).or_insert(new);
        exemption.since = since;
        if let Some(all) = &mut exemption.tasks {
            all.append(&mut tasks);
        }
    }

    /// Records that the target of a move has taken the source's place.
    pub(super) fn record_move(&mut self, published: &VolumeMove, is_verified: bool) {
        for name in &published.volumes {
            // A disk image that the source got after its final copy does not outrank that copy.
            if is_verified
                && self.has_diverged(published.from)
                && self.history_of(name).node() == Some(published.from)
                && let Some(source) = self.machine_index(published.from)
                && self
                    .copy_on(published.to, name)
                    .is_some_and(|it| self.data_history.volumes[name].is_older(it))
            {
                self.set_current(name, Some(published.to));
                self.exempt_last_tasks(source, name);
            }
            let (history, moved) =
                (self.data_history.volumes.get(name), self.copy_on(published.to, name));
            // A stale store may finish a move whose source has been written to since.
            if history.zip(moved).is_some_and(|(history, moved)| history.is_older(moved)) {
                continue;
            }
            let current = self.history_of(name).current.as_mut();
            if let Some(current) = current.filter(|it| it.node == published.from) {
                (current.node, current.copy.stamp.id) =
                    (published.to, Stamp::of_move(published.id, name).id);
            }
            // The source has started from an old image since its final copy.
            let source = self.machine_index(published.from);
            if let Some(source) = source.filter(|_| self.has_diverged(published.from)) {
                self.exempt_last_tasks(source, name);
            }
        }
    }

    /// Records that a host's disk is now an image from `taken_at`. It had the writes `before`.
    pub(super) fn record_old_image(
        &mut self,
        machine: usize,
        taken_at: Time,
        before: &BTreeSet<u64>,
    ) {
        let node = self.machines[machine].id;
        if !self.is_unmerged(node) {
            let revived = &self.writes_on(machine) - before;
            self.data_history.revived.extend(revived.into_iter().map(|serial| (node, serial)));
        }
        self.data_history.diverged.insert(node, self.now);
        for name in self.data_history.volumes.keys().cloned().collect::<Vec<_>>() {
            let history = &self.data_history.volumes[&name];
            let current = history.current.as_ref().filter(|it| it.node == node);
            let both = current.zip(self.copy_on(node, &name));
            let is_same_copy = both.is_some_and(|(it, old)| it.copy.stamp.id == old.stamp.id);
            let generation = self.reference.store.volume(&name).generation;
            let is_from_lost_store = both.is_some_and(|(_, old)| old.stamp.generation > generation);
            if (is_same_copy && history.released_at <= taken_at) || is_from_lost_store {
                self.count("images with the same generation");
                self.set_current(&name, Some(node));
            } else {
                self.exempt_last_tasks(machine, &name);
            }
        }
    }

    /// Records that the reference store has replaced the newer store `lost`.
    pub(super) fn record_stale_store(&mut self, lost: &Store) {
        let nodes: BTreeSet<_> = self.machines.iter().map(|it| it.id).collect();
        let (since, history) = (self.now, &mut self.data_history);
        // The user may still be repeating the last release, and a forced cluster may commit one that
        // the lost history had discarded.
        let pending = self.clients[0].current.as_ref().map(|it| it.request);
        history.releases.retain(|id, _| Some(*id) == pending || !history.committed.contains(id));
        history.committed.retain(|id| self.reference.applied.contains_key(id));
        history.revived.clear();
        history.diverged.extend(nodes.iter().map(|node| (*node, since)));
        (history.unmerged, history.stale_serial) = (nodes.clone(), self.last_serial);
        for (name, record) in lost.volumes() {
            if record == self.reference.store.volume(&name) {
                continue;
            }
            self.count("claims lost with a store");
            let history = self.history_of(&name);
            let exemptions = nodes.iter().map(|node| (*node, Exemption { tasks: None, since }));
            (history.exemptions, history.is_in_doubt) = (exemptions.collect(), true);
            (history.lost, history.is_chosen) = (history.current.clone(), false);
            if !self.is_identified(lost, &name) {
                self.count("claims lost without a trace");
                self.reference.unordered.insert(name.clone());
                self.set_current(&name, None);
                self.history_of(&name).released_at = Time(0);
            }
        }
    }

    /// Records that a leader of the current history has sent a node its complete assignments.
    pub(super) fn record_merged(&mut self, node: NodeId) {
        self.data_history.unmerged.remove(&node);
        for name in self.data_history.volumes.keys().cloned().collect::<Vec<_>>() {
            let history = self.history_of(&name);
            let lost = history.lost.take_if(|it| it.node == node);
            let lost = lost.filter(|_| history.node().is_some_and(|it| it != node));
            let both = lost.as_ref().zip(self.copy_on(node, &name));
            let is_intact =
                both.is_some_and(|(it, copy)| copy.content.starts_with(&it.copy.content));
            let record = self.reference.store.volume(&name);
            // A disk image may bring the lost generation back only after the node's first merge.
            let has_lost_generation = |node| {
                self.copy_on(node, &name).map(|it| it.stamp.generation >= record.lost_generation)
            };
            let has_returned = self.has_diverged(node)
                && has_lost_generation(node) == Some(true)
                && self.data_history.volumes[&name].node().and_then(has_lost_generation)
                    == Some(false);
            if (is_intact || has_returned) && record.is_claimed_on(node) {
                assert!(
                    !self.history_of(&name).is_chosen,
                    "invariant_a_merge_keeps_the_chosen_copy: {name} is on {node} again"
                );
                let services = self.services_on(&name);
                assert!(
                    services.is_empty() || services.iter().any(|it| it.hold().is_some()),
                    "invariant_a_merge_reports_a_change_of_copy: {name} is on {node} again"
                );
                self.set_current(&name, Some(node));
                (0..self.machines.len()).for_each(|machine| self.exempt_last_tasks(machine, &name));
            }
        }
    }
}
