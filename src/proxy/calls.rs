//! Delays the TCP handshake of a task that dials a service until a backend has accepted. Otherwise
//! a client that waits for a port to open would always see it as open.
//!
//! Netfilter rules hold back the SYN and copy it to the proxy, which dials a backend. On success
//! the proxy reinjects the SYN and accepts the client; otherwise it resets the client.
//! Retransmitted SYNs change nothing meanwhile. If the proxy is down or overloaded, the client
//! retransmits after a second, as for any lost packet.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::OwnedFd;

use crate::proxy::engine::Engine;
use crate::proxy::packet;
use crate::proxy::slab::Key;

/// Maximum held SYNs per source address. The total is limited to 1/`HELD_PART` of the flow limit.
/// Excess SYNs are dropped and retransmitted, so a task that keeps abandoning connections cannot
/// starve others.
const HELD_OF_ONE_MAX: usize = 1_024;
const HELD_PART: usize = 8;

/// One task may use 1/`FLOWS_PART` of the flow limit, held or not. Further SYNs are dropped.
pub(super) const FLOWS_PART: usize = 4;

/// The client address and the address that it dialled.
pub(super) type Ends = (SocketAddrV4, SocketAddrV4);

/// Connections whose SYN is held back.
#[derive(Debug, Default)]
pub(super) struct Calls {
    by_ends: BTreeMap<Ends, Call>,
    /// Open flows per local task address.
    flows: BTreeMap<Ipv4Addr, usize>,
}

#[derive(Debug)]
struct Call {
    /// The SYN packet.
    first: Vec<u8>,
    /// The flow, once its backend is connected and it waits for the client.
    answered: Option<Key>,
}

impl Calls {
    /// Counts a new flow from `caller`.
    pub(super) fn begun(&mut self, caller: Ipv4Addr) {
        *self.flows.entry(caller).or_default() += 1;
    }

    /// Releases a flow counted by [`Self::begun`].
    pub(super) fn ended(&mut self, caller: Ipv4Addr) {
        if let Some(count) = self.flows.get_mut(&caller) {
            *count -= 1;
            if *count == 0 {
                self.flows.remove(&caller);
            }
        }
    }

    /// Whether another SYN from `from` can be held, given the flow limit `flows`.
    fn has_room(&self, from: Ipv4Addr, flows: usize) -> bool {
        let first = (SocketAddrV4::new(from, 0), SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0));
        let last =
            (SocketAddrV4::new(from, u16::MAX), SocketAddrV4::new(Ipv4Addr::BROADCAST, u16::MAX));
        self.by_ends.len() < flows.div_ceil(HELD_PART)
            && self.by_ends.range(first..=last).nth(HELD_OF_ONE_MAX - 1).is_none()
    }
}

impl Engine {
    /// Whether the task with this address has reached its flow limit.
    pub(super) fn has_enough(&self, caller: Ipv4Addr) -> bool {
        let own = self.calls.flows.iter().filter(|(from, _)| self.locals.are_one(**from, caller));
        own.map(|(_, count)| count).sum::<usize>() >= self.limits.flows.div_ceil(FLOWS_PART)
    }

    /// Handles a held SYN.
    pub(super) fn call_in(&mut self, packet: &[u8]) {
        let Some(call) = packet::call(packet) else { return };
        if call.to == self.redirect.resolver() {
            // The resolver accepts every connection.
            return self.redirect.let_in(packet);
        }
        let ends = (call.from, call.to);
        if let Some(call) = self.calls.by_ends.get(&ends) {
            if call.answered.is_some() {
                self.redirect.let_in(&call.first);
            }
            return;
        }
        if self.locals.networks(*call.from.ip()).is_empty() {
            // The task has just started and is not known yet. It will retransmit.
            return;
        }
        let Some(target) = self.reachable(*call.from.ip(), call.to) else {
            return self.redirect.reset(packet);
        };
        let (caller, flows) = (*call.from.ip(), self.limits.flows);
        if self.flows.len() >= flows
            || self.has_enough(caller)
            || !self.calls.has_room(caller, flows)
        {
            return;
        }
        // A placeholder socket until the client is accepted.
        let Some(nobody) = self.redirect.placeholder() else { return };
        self.calls.by_ends.insert(ends, Call { first: packet.to_vec(), answered: None });
        self.begin(target, nobody, Some(caller), Some(ends));
    }

    /// Releases the held SYN after a backend has accepted. Returns true if the flow must wait for
    /// its client, or was closed because it has none.
    pub(super) fn awaits_client(&mut self, key: Key) -> bool {
        let Some(ends) = self.flows.get(key).and_then(|flow| flow.held) else { return false };
        let Some(call) = self.calls.by_ends.get_mut(&ends) else {
            // The previous proxy released the SYN, and this one accepted the client for another
            // flow.
            self.cut(key);
            return true;
        };
        if call.answered.is_none() {
            call.answered = Some(key);
            self.redirect.let_in(&call.first);
            self.leave_queue(key);
            self.drop_rival(key);
            self.await_answer(key, true);
        }
        true
    }

    /// Whether a backend accepted the flow's held connection, but the client has not been attached.
    pub(super) fn is_answered(&self, key: Key) -> bool {
        let ends = self.flows.get(key).and_then(|flow| flow.held);
        let call = ends.and_then(|ends| self.calls.by_ends.get(&ends));
        call.is_some_and(|call| call.answered.is_some())
    }

    /// Attaches an accepted client to the flow that waits for it. Returns the socket if there is
    /// none.
    pub(super) fn join(&mut self, ends: Ends, client: OwnedFd) -> Option<OwnedFd> {
        let Some(key) = self.calls.by_ends.remove(&ends).and_then(|call| call.answered) else {
            return Some(client);
        };
        let Some(flow) = self.flows.get_mut(key) else { return Some(client) };
        (flow.client, flow.held) = (Some(client), None);
        self.open(key);
        None
    }

    /// Cleans up a flow that closed while its SYN was held. Resets the client if no backend
    /// accepted.
    pub(super) fn call_over(&mut self, ends: Ends) {
        if let Some(call) = self.calls.by_ends.remove(&ends)
            && call.answered.is_none()
        {
            self.redirect.reset(&call.first);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proxy::engine::Limits;
    use crate::proxy::flow::Flow;
    use crate::proxy::socket;
    use crate::proxy::target::Target;

    #[test]
    fn flow_is_closed_if_its_client_joined_another_flow() {
        let mut engine = Engine::new(Limits { flows: 4, sessions: 4 }).unwrap();
        let (nobody, _client) = socket::pair().unwrap();
        let (server, _task) = socket::pair().unwrap();
        let mut flow = Flow::new(Target::Listener(Key { index: 0, generation: 0 }), Some(nobody));
        let at = SocketAddrV4::new(Ipv4Addr::LOCALHOST, 80);
        (flow.server, flow.held) = (Some(server), Some((at, at)));
        let key = engine.flows.insert(flow);
        engine.open(key);
        assert!(engine.flows.get(key).is_none());
    }

    #[test]
    fn held_syns_are_limited_per_source_and_in_total() {
        const FLOWS: usize = 4 * HELD_OF_ONE_MAX * HELD_PART;
        let [greedy, other] = [1, 2].map(|host| Ipv4Addr::new(10, 0, 0, host));
        let to = SocketAddrV4::new(Ipv4Addr::new(10, 0, 0, 9), 80);
        let mut calls = Calls::default();
        let hold = |calls: &mut Calls, from, port| {
            let ends = (SocketAddrV4::new(from, port), to);
            calls.by_ends.insert(ends, Call { first: Vec::new(), answered: None });
        };
        let mut ports = 1..=u16::MAX;
        while calls.has_room(greedy, FLOWS) {
            hold(&mut calls, greedy, ports.next().unwrap());
        }
        assert_eq!(calls.by_ends.len(), HELD_OF_ONE_MAX);
        assert!(calls.has_room(other, FLOWS));
        assert!(
            !calls.has_room(other, HELD_OF_ONE_MAX * HELD_PART),
            "all together have a limit too"
        );
        assert!(Calls::default().has_room(greedy, 1), "one always has room");
    }
}
