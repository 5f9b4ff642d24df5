//! Standby copies. The leaders run the production coordinator.
//!
//! This file adds the scenario's faults. [`user`] sends the commands, [`operations`] carries the
//! coordinator's operations to the [`hosts`], and [`invariants`] follows the data. [`leases`]
//! checks that short outages stop no task. [`planned`] covers switchovers and shutdowns.
//! [`rollback`] makes publications fail.
//! [`alone`] and [`age`] are scenarios of their own, with two managers, and so is [`replacement`].

pub(crate) mod age;
pub(crate) mod alone;
pub(super) mod hosts;
mod invariants;
mod kept_history;
mod leases;
pub(super) mod operations;
mod planned;
pub(crate) mod replacement;
mod rollback;
mod user;

use std::collections::BTreeMap;
use std::ops::Range;

use skep_base::id::NodeId;
use skep_base::time::{Span, Time};
use skep_model::data_name::DataName;

use super::{Event, World};
use crate::net::Partition;
use crate::random::Stream;
use crate::trace::trace;

/// The scenario fails if no seed has one of these.
pub(crate) const REQUIRED_EVENTS: &[&str] = &[
    "failovers",
    "starts on a bind",
    "starts on an image volume",
    "stale files at a bind's path",
    "published moves of binds",
    "binds set aside",
    "ups after a down",
    "relocations with a device",
    "relocations with one platform",
    "failovers from a read-only disk",
    "promotions",
    "switchovers",
    "switchovers that rolled back",
    "rollbacks after a partial publication",
    "histories that outlasted a switchover",
    "last rounds before a shutdown",
    "takeovers with a second standby",
    "restores",
    "restore points before updates",
    "published volume moves",
    "interrupted rounds",
    "stops between volumes",
    "standbys that fell behind",
    "removed standbys",
    "removals during a publication",
    "tasks held after a restart",
    "outages that an extended lease outlasted",
    "stops by an extended lease",
    "changed delays with a connected holder",
    "changed delays with an absent holder",
];

/// A task mounts all data of one group, and each of its writes goes to all of it. Each group has a
/// named volume, and a bind source or an image volume.
const GROUPS: [&[&str]; 2] = [&["/project/data", "wal"], &["files", "web_state_1"]];

/// Each running task writes once in this time.
pub(super) const TICK: Span = Span::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Standbys {
    /// Whether each running operation is cancelled, by host, incarnation and standby.
    running: BTreeMap<(usize, u64, u64), bool>,
    groups: [invariants::Group; GROUPS.len()],
    leases: leases::Leases,
    switchovers: rollback::Switchovers,
    /// The nodes that the store had at the last check of [`replacement`].
    nodes: Vec<NodeId>,
    /// The longest pause or stall of a round, if the disks are slow.
    stall_millis_max: Option<u64>,
    last_round_start: Time,
    /// The node that waits for its last rounds, and the serial number of its request.
    shutdown: Option<(NodeId, u64)>,
    /// When the volumes of a node are read-only. That happens once in a run.
    read_only: BTreeMap<NodeId, Range<Time>>,
    /// By host and node: the last tick at which the host was not a leader that missed the node.
    present_at: BTreeMap<(usize, NodeId), Time>,
}

pub(super) fn data_of(group: usize) -> Vec<DataName> {
    GROUPS[group].iter().copied().map(DataName::new).collect()
}

fn group_of(volume: &DataName) -> usize {
    GROUPS.iter().position(|it| it.contains(&volume.as_str())).expect("every volume is in a group")
}

impl World {
    pub(super) fn standby_tick(&mut self) {
        if !self.faults_enabled {
            return;
        }
        self.schedule(TICK, Event::StandbyTick);
        self.record_present_nodes();
        self.poll_last_rounds();
        self.invariant_a_current_copy_is_young();
        for machine in 0..self.machines.len() {
            let tasks = Vec::from_iter(self.writers(machine).map(|(task, _)| task.id));
            for task in tasks {
                self.write_group(machine, task, 0);
            }
            if self.random.one_in(Stream::Outages, 60) {
                self.add_stale_files(machine, &data_of(0)[0]);
            }
        }
        if self.random.one_in(Stream::Outages, 25) {
            self.start_outage();
        }
    }

    /// Makes a holder or a standby fail. Most planned faults are too short for a failover.
    fn start_outage(&mut self) {
        let Some(record) = self.random.pick(Stream::Outages, &self.reference.store.standbys())
        else {
            return;
        };
        let node =
            if self.random.one_in(Stream::Outages, 3) { record.node } else { record.copied.holder };
        let Some(machine) = self.machine_index(node) else { return };
        let span = self.random.delay(Stream::Outages, 45_000);
        // Only a task without a lease tries to resume on a holder that boots without a leader.
        let may_resume = node == record.copied.holder && record.settings.failover_after.is_none();
        match if may_resume && !self.random.one_in(Stream::Outages, 4) {
            1
        } else {
            self.random.below(Stream::Outages, 4)
        } {
            0 => {
                let time = self.standbys.read_only.entry(node).or_insert(self.now..self.now + span);
                trace!(self.now, "{machine} is read-only during {time:?}");
            }
            1 => {
                trace!(self.now, "{machine} is partitioned for {span:?}");
                self.last_partition_id += 1;
                let partition = Partition::Halves { side: 1 << machine };
                self.net.add_partition(self.last_partition_id, partition);
                self.schedule(span, Event::Heal(self.last_partition_id));
                if self.random.one_in(Stream::Outages, 2)
                    || (may_resume && self.random.one_in(Stream::Outages, 2))
                {
                    self.crash(machine, true, Span(span.0 / 2));
                }
            }
            kind => self.crash(machine, kind == 2, span),
        }
    }

    fn is_read_only(&self, node: NodeId) -> bool {
        self.standbys.read_only.get(&node).is_some_and(|it| it.contains(&self.now))
    }
}
