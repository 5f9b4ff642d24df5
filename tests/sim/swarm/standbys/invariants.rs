//! Follows the node and the content that each group should have, and checks the containers that
//! run, their writes, and the leaders' failovers against that.

use std::collections::BTreeMap;

use skep_base::id::{NodeId, TaskId};
use skep_base::time::{Span, Time};
use skep_logic::node::Node;
use skep_logic::standby::io::Operation;
use skep_model::data_name::DataName;
use skep_model::engine::state::StandbyState;
use skep_model::node::NodeState;
use skep_model::standby::{Freshness, Goal, Phase, Standby};
use skep_model::task::Task;
use skep_model::volume_move::VolumeMove;

use super::hosts::{Files, Point};
use super::{GROUPS, TICK, data_of, group_of};
use crate::faults::count;
use crate::swarm::World;
use crate::swarm::volume_disk::DataWrite;
use crate::swarm::volumes::volume_of;

/// How much older a copy may become with each election.
const AGE_PER_ELECTION: Span = Span::from_secs(15);

/// How long a leader may take to notice a change, and a short lease to expire.
const DETECTION_DELAY: Span = Span::from_secs(8);

#[derive(Debug, Default)]
pub(super) struct Group {
    /// The node on which tasks may write, and what they must find in each volume.
    holder: Option<NodeId>,
    content: Vec<DataWrite>,
    /// The nodes from which the user has promoted a standby, with the daemon that ran then.
    abandoned: BTreeMap<NodeId, Option<u64>>,
    /// The number of ticks in which a connected holder wrote, and the last of them.
    active_ticks: u64,
    last_tick: u64,
    /// The phase that led to each `Publishing`, by the latter's step.
    promotions: BTreeMap<u64, Phase>,
    /// The maximum age when a failover last began.
    max_age: Span,
    /// When the user last lowered the maximum age of a standby.
    max_age_lowered_at: Option<Time>,
    /// The files that a restore leads to, by its current step.
    restores: BTreeMap<u64, Files>,
}

/// The counters by which the age of a copy is measured.
#[derive(Clone, Copy, Debug)]
pub(super) struct Progress {
    active_ticks: u64,
    elections: u64,
}

impl World {
    /// A host's running tasks, with their groups.
    pub(super) fn writers(&self, machine: usize) -> impl Iterator<Item = (&Task, usize)> {
        let running = self.machines[machine].runtime.running();
        running.filter_map(|(_, task)| Some((task, group_of(&volume_of(task)?))))
    }

    /// The user has given up the group's data, so tasks may use any copy.
    pub(super) fn is_group_released(&self, group: usize) -> bool {
        GROUPS[group].iter().any(|it| self.volume_data.released.contains(*it))
    }

    /// Checks a task that has just started, and lets it write.
    pub(in crate::swarm) fn start_writer(&mut self, machine: usize, task: TaskId) {
        let index = self.writers(machine).find(|it| it.0.id == task).expect("the task runs").1;
        let is_released = self.is_group_released(index);
        let (host, group) = (&self.machines[machine], &mut self.standbys.groups[index]);
        // An action can still take effect while its daemon crashes.
        let daemon = host.incarnation - u64::from(!host.is_up());
        if *group.holder.get_or_insert(host.id) != host.id && !is_released {
            assert!(
                group.abandoned.get(&host.id).is_none_or(|it| *it == Some(daemon)),
                "invariant_a_restarted_holder_starts_no_writer: {task} on {machine}"
            );
        }
        self.invariant_one_node_writes(machine);
        self.write_group(machine, task, 0);
    }

    /// Lets the daemon that now runs on a former holder start a writer.
    pub(super) fn accept_second_writer(&mut self, machine: usize, group: usize) {
        let host = &self.machines[machine];
        self.standbys.groups[group].abandoned.insert(host.id, Some(host.incarnation));
    }

    /// Only the user's promotion may leave a writer behind, and only one without a lease.
    fn invariant_one_node_writes(&self, machine: usize) {
        let node = self.machines[machine].id;
        for (task, index) in self.writers(machine).filter(|it| !self.is_group_released(it.1)) {
            let group = &self.standbys.groups[index];
            let is_abandoned = group.abandoned.contains_key(&node) && !task.stops_on_disconnect();
            assert!(
                group.holder == Some(node) || is_abandoned,
                "invariant_one_node_writes: {} on {machine}",
                task.id
            );
        }
    }

    /// Returns the serial number of the write, if it has reached the group's current data.
    pub(in crate::swarm) fn write_group(
        &mut self,
        machine: usize,
        task: TaskId,
        definition: u64,
    ) -> Option<u64> {
        let index = self.writers(machine).find(|it| it.0.id == task).expect("the task runs").1;
        let write = DataWrite { serial: self.next_serial(), definition };
        if self.is_read_only(self.machines[machine].id) || self.is_group_released(index) {
            return None;
        }
        // A sole manager with a full disk keeps its sessions, but can record nothing.
        let is_blocked = self.machines.iter().any(|it| it.serves_sessions() && it.disk.full);
        let (host, group) = (&mut self.machines[machine], &mut self.standbys.groups[index]);
        let is_holder = group.holder == Some(host.id);
        for name in &data_of(index) {
            let content = &mut host.runtime.volumes.get_or_create(name, write.serial).content;
            assert!(
                !is_holder || *content == group.content,
                "invariant_a_task_finds_the_current_data: {task} with {name} on {machine}"
            );
            content.push(write);
        }
        if is_holder {
            group.content.push(write);
            let tick = self.now.0 / TICK.0;
            let is_new = std::mem::replace(&mut group.last_tick, tick) != tick;
            group.active_ticks += u64::from(is_new && host.has_session() && !is_blocked);
        }
        is_holder.then_some(write.serial)
    }

    /// The writes that a failover to this standby would keep.
    pub(in crate::swarm) fn newest_point(&self, record: &Standby) -> Option<&[DataWrite]> {
        let disk = &self.machines[self.machine_index(record.node)?].runtime.volumes;
        Some(disk.replicas.get(&record.name)?.points.last()?.files.get(&record.name)?)
    }

    pub(super) fn progress_of(&self, volume: &DataName) -> Progress {
        let active_ticks = self.standbys.groups[group_of(volume)].active_ticks;
        Progress { active_ticks, elections: self.reference.last.1 }
    }

    /// For how long the holder has written since the copy's last round, and how much older than its
    /// maximum age the elections since then allow the copy to be.
    pub(super) fn age_of_copy(&self, record: &Standby) -> Option<(Span, Span)> {
        let disk = &self.machines[self.machine_index(record.node)?].runtime.volumes;
        let replica = disk.replicas.get(&record.name).filter(|replica| replica.id == record.id)?;
        let (then, now) = (replica.points.last()?.progress, self.progress_of(&record.name));
        let age = Span(TICK.0 * (now.active_ticks - then.active_ticks));
        Some((age, Span(AGE_PER_ELECTION.0 * (now.elections - then.elections))))
    }

    pub(super) fn invariant_a_current_copy_is_young(&self) {
        for record in self.reference.store.standbys() {
            let lowered_at = self.standbys.groups[group_of(&record.name)].max_age_lowered_at;
            let is_current = record.state() == StandbyState::Current
                && lowered_at.is_none_or(|it| self.now.since(it) > DETECTION_DELAY);
            let Some((age, added)) = self.age_of_copy(&record).filter(|_| is_current) else {
                continue;
            };
            assert!(
                age <= record.settings.max_age() + added + DETECTION_DELAY,
                "invariant_a_current_copy_is_young: {age:?} {record:?}"
            );
        }
    }

    pub(super) fn record_restore_point(&mut self, operation: &Operation, files: Files) {
        self.standbys.groups[group_of(&operation.name)].restores.insert(operation.step, files);
    }

    pub(in crate::swarm) fn record_moved_group(&mut self, published: &VolumeMove) {
        let group = &mut self.standbys.groups[group_of(&published.volumes[0])];
        group.holder = Some(published.to);
        group.abandoned.remove(&published.to);
    }

    /// Follows the committed changes of the standbys.
    pub(in crate::swarm) fn track_standbys(&mut self) {
        let changes = std::mem::take(&mut self.reference.standby_changes);
        if self.scenario.standbys {
            self.record_failover_delays(changes.iter().map(|(old, _)| old.clone()).collect());
        }
        for (old, new) in changes {
            if old.settings.failover_after != new.settings.failover_after {
                self.count(if self.is_holder_connected(&new) {
                    "changed delays with a connected holder"
                } else {
                    "changed delays with an absent holder"
                });
            }
            let group = &mut self.standbys.groups[group_of(&new.name)];
            if new.settings.max_age() < old.settings.max_age() {
                group.max_age_lowered_at = Some(self.now);
            }
            match (old.phase, new.phase) {
                _ if old.step == new.step => {
                    let change = (old.copied.freshness, new.copied.freshness);
                    let is_behind = change == (Freshness::Current, Freshness::Behind);
                    count(&mut self.counts, "standbys that fell behind", u64::from(is_behind));
                }
                (_, Phase::Stopping(Goal::Failover)) => group.max_age = new.settings.max_age(),
                (_, Phase::Publishing) => {
                    self.invariant_a_group_can_run_on_its_new_node(
                        &new.copied.data,
                        new.node,
                        old.step,
                    );
                    self.switch_holder(old.phase, &new);
                    self.record_publication(&new);
                }
                (_, Phase::Restoring) => {
                    let files = group.restores.remove(&old.step).expect("the changes were sent");
                    group.restores.insert(new.step, files);
                }
                (Phase::Restoring, Phase::Copying) if new.error.is_empty() => {
                    group.content.clone_from(&group.restores[&old.step][&new.name]);
                    self.count("restores");
                }
                (Phase::Reversing, Phase::Copying) => self.check_reversal(&new),
                (_, Phase::Copying) => self.count("aborted promotions and restores"),
                (_, Phase::Removing) => self.count("removed standbys"),
                (_, Phase::Stopping(_) | Phase::Verifying | Phase::Reversing) => {}
            }
        }
        for record in self.take_rollbacks() {
            self.standbys.groups[group_of(&record.name)].holder = Some(record.copied.holder);
        }
    }

    fn switch_holder(&mut self, cause: Phase, record: &Standby) {
        let old = self.machine_index(record.copied.holder);
        let group = &mut self.standbys.groups[group_of(&record.name)];
        group.holder = Some(record.node);
        group.abandoned.remove(&record.node);
        group.promotions.insert(record.step, cause);
        if let Some(machine) = old {
            let host = &self.machines[machine];
            if cause == Phase::Stopping(Goal::Promotion) {
                group.abandoned.insert(host.id, host.is_up().then_some(host.incarnation));
            }
            self.invariant_one_node_writes(machine);
        }
        if self
            .reference
            .store
            .standbys()
            .iter()
            .any(|it| it.id != record.id && it.shares_data(record))
        {
            self.count("takeovers with a second standby");
        }
    }

    /// Checks the point that a standby begins to publish, and makes it the group's content.
    pub(super) fn check_publication(&mut self, operation: &Operation, point: &Point) {
        let (index, now) = (group_of(&operation.name), self.progress_of(&operation.name));
        // The user may have released the data that the standby lacks.
        let is_whole = operation.data == GROUPS[index] || self.is_group_released(index);
        let (group, content) = (&mut self.standbys.groups[index], &point.files[&operation.name]);
        assert!(
            is_whole && point.files.values().all(|it| it == content),
            "invariant_a_published_copy_is_one_round: {operation:?}"
        );
        let is_complete = std::mem::replace(&mut group.content, content.clone()) == *content;
        match group.promotions[&operation.step] {
            Phase::Stopping(Goal::Promotion) => self.count("promotions"),
            Phase::Stopping(Goal::Failover) => {
                let age = Span(TICK.0 * (now.active_ticks - point.progress.active_ticks));
                let added = Span(AGE_PER_ELECTION.0 * (now.elections - point.progress.elections));
                assert!(
                    age <= group.max_age + added + DETECTION_DELAY,
                    "invariant_no_failover_to_an_old_copy: {age:?} {operation:?}"
                );
                self.count("failovers");
            }
            cause => {
                assert!(is_complete, "invariant_a_switchover_loses_nothing: {operation:?}");
                self.count(if cause == Phase::Restoring {
                    "promotions during a restore"
                } else {
                    "switchovers"
                });
            }
        }
    }

    pub(super) fn record_present_nodes(&mut self) {
        for (machine, host) in self.machines.iter().enumerate() {
            let leader = host.manager().filter(|it| it.is_leader());
            for node in self.reference.store.nodes().map(|it| it.id) {
                if leader.is_none_or(|it| it.node_state(node) == NodeState::Ready) {
                    self.standbys.present_at.insert((machine, node), self.now);
                }
            }
        }
    }

    /// Checks a failover when a leader proposes it. The holder may return before the commit.
    pub(in crate::swarm) fn invariant_no_failover_before_the_delay(
        &mut self,
        machine: usize,
        node: &Node,
        id: u64,
    ) {
        let store = node.manager().expect("a manager proposes").store();
        let Some(record) = store.standbys().into_iter().find(|it| it.id == id) else { return };
        let Some(delay) = record.settings.failover_after else { return };
        let holder =
            store.volume(&record.name).claims.first().map_or(record.copied.holder, |it| it.node);
        // The leader's clock may be fast.
        let lasted = |from: Time, to: Time| to.since(from).0 >= delay.0 / 100 * 98;
        let is_absent =
            self.standbys.present_at.get(&(machine, holder)).is_none_or(|at| lasted(*at, self.now));
        let is_read_only =
            self.standbys.read_only.get(&holder).is_some_and(|it| {
                lasted(it.start, self.now) && self.now < it.end + DETECTION_DELAY
            });
        assert!(is_absent || is_read_only, "invariant_no_failover_before_the_delay: {record:?}");
        count(&mut self.counts, "failovers from a read-only disk", u64::from(!is_absent));
    }

    /// Whether every phase has ended, and every copy has caught up.
    pub(in crate::swarm) fn standbys_are_current(&self) -> bool {
        self.standbys.read_only.values().all(|it| it.end + DETECTION_DELAY < self.now)
            && self.reference.store.standbys().iter().all(|it| it.state() == StandbyState::Current)
            && self.standby_remedy().is_none()
    }
}
