//! What hosts learn about each other outside sessions: the leader's address, gossip and kernel
//! probes. All of it is derived from the state of the network.

use std::collections::{BTreeMap, BTreeSet};

use skep_base::id::NodeId;
use skep_base::time::{Span, Time};

use super::{MachineEvent, World};
use crate::random::Stream;

impl World {
    pub(super) fn machine_index(&self, id: NodeId) -> Option<usize> {
        self.machines.iter().position(|it| it.id == id)
    }

    /// Whether two hosts can reach each other in both directions.
    pub(super) fn are_connected(&self, a: usize, b: usize) -> bool {
        self.net.can_reach(a, b) && self.net.can_reach(b, a)
    }

    /// Whether the daemon on `to` would respond to `from` now.
    pub(super) fn responds(&self, from: usize, to: usize) -> bool {
        let it = &self.machines[to];
        it.is_up() && it.frozen_until <= self.now && self.are_connected(from, to)
    }

    /// Asks the local manager, or a random one, for the leader. Returns it if it responds.
    pub(super) fn find_leader(&mut self, machine: usize) -> Option<usize> {
        let managers: Vec<usize> =
            (0..self.machines.len()).filter(|n| self.machines[*n].manager().is_some()).collect();
        let any = self.random.pick(Stream::Discovery(machine), &managers)?;
        let asked = if self.machines[machine].leader.is_some() { machine } else { any };
        let leader = self.machines[asked].leader.filter(|_| self.responds(machine, asked))?;
        self.machine_index(leader).filter(|leader| self.is_serving(machine, *leader))
    }

    /// Tries every manager and returns a leader that responds.
    pub(super) fn any_leader(&self, machine: usize) -> Option<usize> {
        (0..self.machines.len()).find(|leader| self.is_serving(machine, *leader))
    }

    fn is_serving(&self, machine: usize, leader: usize) -> bool {
        self.machines[leader].serves_sessions() && self.responds(machine, leader)
    }

    /// The delay of one request or response. `None` if its connection breaks.
    pub(super) fn transit_time(&mut self, from: usize, to: usize) -> Option<Span> {
        let link = Stream::RequestLink { from, to };
        let is_lost = from != to && self.net.is_lost(self.random.generator(link));
        (!is_lost && self.are_connected(from, to))
            .then(|| self.net.delay(self.random.generator(link)))
    }

    /// Each member's last gossip heartbeat, by the observer's clock: now, or long ago.
    pub(super) fn gossip_heartbeats(&self, observer: usize) -> BTreeMap<NodeId, Time> {
        let now = self.machines[observer].clock.mono(self.now);
        let members = self.machines.iter().enumerate().filter(|(_, it)| it.has_joined());
        let is_heard = |n: usize| self.responds(observer, n) && self.machines[n].gossips();
        members.map(|(n, it)| (it.id, if is_heard(n) { now } else { Time(0) })).collect()
    }

    /// The nodes whose gossip acknowledges a key.
    pub(super) fn nodes_with_key(&self, observer: usize, key: &[u8; 32]) -> BTreeSet<NodeId> {
        let all = self.machines.iter().enumerate();
        let with_key = all.filter(|(n, it)| {
            it.gossip_keys.contains(key) && it.gossips() && self.responds(observer, *n)
        });
        with_key.map(|(_, it)| it.id).collect()
    }

    /// Probes a node's kernel, which responds even without a daemon.
    pub(super) fn probe_kernel(&mut self, leader: usize, node: NodeId) {
        let responds =
            |n: &usize| self.machines[*n].powered_on && !self.machines[*n].is_outbound_only;
        let target = self.machine_index(node).filter(responds);
        if let Some(delay) = target.and_then(|target| self.transit_time(leader, target)) {
            self.schedule_on(leader, delay + delay, MachineEvent::KernelResponded(node));
        }
    }
}
