//! The client side of the tunnel: a pool of links to each remote proxy, and the queue of flows
//! waiting for one.
//!
//! The pool keeps one spare link to each node in the routes. A waiting flow takes the first link
//! that becomes available, subject to the fairness rule in [`shares`].

use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd;
use std::sync::Arc;

use nix::sys::epoll::{EpollEvent, EpollFlags};

use super::link::{Link, Stage};
use super::tls::Tls;
use super::{REST_US, SILENCE_GONE_US, SILENCE_US, WATCH_US, shares};
use crate::base::id::NodeId;
use crate::model::protocol::route::Source;
use crate::model::protocol::tunnel::{ControlFrame, Open, RefusalReason, StreamTarget};
use crate::model::service::Protocol;
use crate::proxy::balance::Picked;
use crate::proxy::engine::Engine;
use crate::proxy::flow::{Flow, Phase};
use crate::proxy::slab::{Key, Slab};
use crate::proxy::socket;
use crate::proxy::tag::Tag;
use crate::proxy::target::Target;

/// Maximum concurrent connection attempts per node.
const CONNECTING_MAX: usize = 16;

/// Maximum links to one node. Further flows wait for a free link, up to the dial timeout.
pub(super) const CALLS_MAX: usize = 4_096;

/// Held-back flows examined each time that a link is free.
const HELD_BACK_LOOKS: usize = 16;

/// Exponential backoff for reconnecting to an unreachable node while no flow is waiting.
const RETRY_US_MIN: u64 = 250_000;
const RETRY_US_MAX: u64 = 30_000_000;

/// A flow queued for a link. It may since have closed or moved on to another task.
#[derive(Debug)]
pub(super) struct Waiting {
    flow: Key,
    /// The number of tasks that the flow had tried when it was queued.
    tried: usize,
    open: Open,
    /// The client to count the stream for, if counting is active.
    client: Option<IpAddr>,
}

impl Waiting {
    /// The flow, if this entry is still current.
    fn flow<'a>(&self, flows: &'a mut Slab<Flow>) -> Option<&'a mut Flow> {
        flows.get_mut(self.flow).filter(|flow| {
            flow.phase == Phase::Dialing
                && flow.place.is_some()
                && flow.link.is_none()
                && flow.server.is_none()
                && flow.tried.len() == self.tried
        })
    }
}

impl Engine {
    /// Requests a stream to a remote task. The outcome is a call of [`Engine::open`] or
    /// [`Engine::dial_next`].
    pub(in crate::proxy) fn call(&mut self, key: Key, picked: &Picked, node: NodeId) -> bool {
        let Some(flow) = self.flows.get(key) else { return false };
        let (target, tried) = (flow.target, flow.tried.len());
        let protocol = if flow.datagrams.is_some() { Protocol::Udp } else { Protocol::Tcp };
        let to = match target {
            Target::Listener(port) => {
                let Some(port) = self.ports.get(port) else { return false };
                StreamTarget::Port { port: port.key.port, protocol }
            }
            Target::Address { network, port, .. } => {
                let IpAddr::V4(address) = picked.addr.ip() else { return false };
                StreamTarget::Network { network, address, port, protocol }
            }
        };
        let (client, asked) = match self.source(target) {
            Source::Gateway => (None, None),
            Source::Client if let Target::Address { address, port, .. } = target => {
                (self.client_address(key), Some(SocketAddr::from((address, port))))
            }
            Source::Client => (self.client_address(key), None),
            Source::ProxyV1 | Source::ProxyV2 => {
                (self.client_address(key), self.asked_address(key))
            }
        };
        let Some(peer) = self.hop.peers.get(&node) else { return false };
        if peer.address.is_none() || self.hop.identity.is_none() {
            return false;
        }
        let counted = peer.busy >= shares::COUNTED_FROM;
        let host = if counted { self.client_address(key) } else { None };
        let host = host.map(|host| host.ip().to_canonical());
        let Some(peer) = self.hop.peers.get_mut(&node) else { return false };
        let open = Open { task: picked.task, target: to, client, destination: asked };
        for queue in [&mut peer.waiting, &mut peer.held_back] {
            if queue.len() > self.flows.len() {
                // Prune stale entries, which would pile up while the node is unresponsive.
                queue.retain(|waiting| waiting.flow(&mut self.flows).is_some());
            }
        }
        peer.waiting.push_back(Waiting { flow: key, tried, open, client: host });
        self.match_waiting(node);
        self.connect_more(node);
        true
    }

    /// Assigns idle links to waiting flows.
    fn match_waiting(&mut self, node: NodeId) {
        loop {
            let Some(peer) = self.hop.peers.get_mut(&node) else { return };
            if peer.idle.is_empty() {
                return;
            }
            let may = |it: &Waiting| peer.shares.permit(it.client, peer.busy);
            let waiting = match peer.waiting.pop_front() {
                Some(waiting) if !may(&waiting) => {
                    peer.held_back.push_back(waiting);
                    continue;
                }
                None => {
                    // A flow over its share must not block those behind it.
                    let looked = peer.held_back.iter().take(HELD_BACK_LOOKS);
                    match looked.into_iter().position(may) {
                        Some(at) => peer.held_back.remove(at),
                        None => {
                            let looks = peer.held_back.len().min(HELD_BACK_LOOKS);
                            peer.held_back.rotate_left(looks);
                            return;
                        }
                    }
                }
                waiting => waiting,
            };
            let Some(waiting) = waiting else { return };
            let flow = waiting.flow(&mut self.flows);
            let (Some(flow), Some(key)) = (flow, peer.idle.last().copied()) else { continue };
            peer.idle.pop();
            self.hop.resting.remove(&mut self.hop.links, key);
            let Some(link) = self.hop.links.get_mut(key) else { continue };
            (flow.link, link.flow, link.stage) = (Some(key), Some(waiting.flow), Stage::Opening);
            (link.ended_here, link.ended_there) = (false, false);
            link.datagrams = flow.datagrams.is_some();
            if peer.busy == 0 {
                // No traffic was expected until now, so restart the timeout.
                peer.heard = self.now;
            }
            peer.busy += 1;
            (link.counted, link.opened) = (waiting.client, self.now);
            waiting.client.into_iter().for_each(|client| peer.shares.begun(client));
            link.tell(ControlFrame::Open(Some(waiting.open)), &mut self.hop.tools);
            if self.hop.watch.is_none() {
                self.hop.watch = Some(self.now + WATCH_US);
            }
            if link.failed {
                self.hop.run_again(key);
            }
        }
    }

    /// Opens links until there is one for each flow that waits, and one more.
    pub(super) fn connect_more(&mut self, node: NodeId) {
        loop {
            let Some(peer) = self.hop.peers.get(&node) else { return };
            let (Some(address), Some(own)) = (peer.address, &self.hop.identity) else { return };
            let spare = usize::from((peer.wanted || peer.busy > 0) && !self.draining);
            let wanted = (peer.waiting.len() + spare).saturating_sub(peer.idle.len());
            if peer.connecting >= wanted.min(CONNECTING_MAX) || peer.calls >= CALLS_MAX {
                return;
            }
            // A draining proxy freed the buffers with its last link.
            self.hop.tools.prepare();
            let dialled = Tls::call(Arc::clone(&own.client), node).ok().and_then(|tls| {
                Some(Link::new(
                    socket::dial(address, None).ok()?,
                    tls,
                    Some(node),
                    Stage::Connecting,
                ))
            });
            let Some(link) = dialled else {
                self.unreachable(node);
                return;
            };
            let key = self.hop.links.insert(link);
            self.hop.greeting.begin(&mut self.hop.links, key, self.now);
            if let Some(peer) = self.hop.peers.get_mut(&node) {
                peer.connecting += 1;
                peer.calls += 1;
            }
            if !self.watch_link(key) {
                return;
            }
        }
    }

    /// Closes the links to a node's old address, where nothing would close them.
    pub(super) fn follow_move(&mut self, node: NodeId) {
        let Some(peer) = self.hop.peers.get_mut(&node) else { return };
        let Some(address) = peer.address else { return };
        if peer.linked_at.replace(address).is_none_or(|before| before == address) {
            return;
        }
        self.retire_calls(|link| link.node == Some(node));
    }

    fn retire_calls(&mut self, is_stale: impl Fn(&Link) -> bool) {
        let stale = self.hop.links.iter().filter(|(_, link)| link.is_caller() && is_stale(link));
        for key in stale.map(|(key, _)| key).collect::<Vec<_>>() {
            self.retire(key);
        }
    }

    /// Closes a link without backing off from its node, so that it is replaced at once.
    fn retire(&mut self, key: Key) {
        self.hop.prove(key);
        self.lose(key);
    }

    /// Closes the free links to a node.
    pub(super) fn empty_pool(&mut self, node: NodeId) {
        let free = self.hop.peers.get_mut(&node).map(|peer| std::mem::take(&mut peer.idle));
        for key in free.unwrap_or_default() {
            self.retire(key);
        }
    }

    /// Registers a link with epoll. On failure, closes it and returns false.
    pub(super) fn watch_link(&mut self, key: Key) -> bool {
        let flags = EpollFlags::EPOLLIN
            | EpollFlags::EPOLLOUT
            | EpollFlags::EPOLLRDHUP
            | EpollFlags::EPOLLET;
        let Some(link) = self.hop.links.get(key) else { return false };
        let watched = self.epoll.add(&link.fd, EpollEvent::new(flags, Tag::Link(key).into()));
        if watched.is_err() {
            self.lose(key);
        }
        watched.is_ok()
    }

    /// Returns a link to the pool and offers it to waiting flows.
    pub(super) fn rest(&mut self, key: Key) {
        let Some(node) = self.hop.links.get(key).and_then(|link| link.node) else { return };
        let Some(peer) = self.hop.peers.get_mut(&node) else { return };
        peer.idle.push(key);
        self.hop.resting.push(&mut self.hop.links, key, self.now + REST_US);
        self.match_waiting(node);
    }

    /// Handles the remote task accepting a stream.
    pub(super) fn accepted(&mut self, key: Key) {
        let Some(link) = self.hop.links.get_mut(key) else { return };
        link.stage = Stage::Open;
        let (node, flow) = (link.node, link.flow);
        if let Some(peer) = node.and_then(|node| self.hop.peers.get_mut(&node)) {
            peer.accepted += 1;
        }
        let Some(flow) = flow else { return };
        if self.flows.get(flow).is_some_and(|it| it.link != Some(key)) {
            self.prefer_rival(flow);
        }
        self.open(flow);
    }

    /// Handles the refusal of a stream.
    pub(super) fn refused(&mut self, key: Key, why: RefusalReason) {
        let Some(link) = self.hop.links.get_mut(key) else { return };
        (link.ended_here, link.ended_there) = (true, true);
        let Some(key_of_flow) = link.flow else { return };
        let Some(flow) = self.flows.get_mut(key_of_flow) else { return };
        // The two nodes' routes differ, so one side is about to be updated.
        flow.stale |= matches!(why, RefusalReason::NoTask | RefusalReason::NotOnNetwork);
        if flow.link == Some(key) {
            self.dial_next(key_of_flow);
        } else {
            self.drop_rival(key_of_flow);
        }
    }

    /// Handles the loss of a link that a flow was using.
    pub(super) fn link_lost(&mut self, key: Key, link: Key, stage: Stage) {
        let Some(flow) = self.flows.get_mut(key) else { return };
        if flow.link != Some(link) {
            self.drop_rival(key);
            return;
        }
        flow.link = None;
        match stage {
            // The link may have closed before OPEN arrived. Retry on another.
            Stage::Opening if flow.client.is_some() => self.dial_again(key),
            _ => self.cut(key),
        }
    }

    /// Handles a failure to connect to `node`. Waiting flows try other tasks.
    pub(super) fn unreachable(&mut self, node: NodeId) {
        let Some(peer) = self.hop.peers.get_mut(&node) else { return };
        if peer.connecting > 0 {
            return;
        }
        if (peer.wanted || peer.busy > 0) && peer.idle.is_empty() {
            let at = self.now + peer.retry_us.clamp(RETRY_US_MIN, RETRY_US_MAX);
            peer.retry_us = (peer.retry_us * 2).clamp(RETRY_US_MIN, RETRY_US_MAX);
            peer.retry_at = Some(at);
            self.hop.retry = Some(self.hop.retry.map_or(at, |other| other.min(at)));
        }
        let held_back = std::mem::take(&mut peer.held_back);
        for waiting in std::mem::take(&mut peer.waiting).into_iter().chain(held_back) {
            if let Some(flow) = waiting.flow(&mut self.flows) {
                // Its proxy may be handing over to a successor, or new routes may arrive.
                flow.stale = true;
                self.dial_next(waiting.flow);
            }
        }
    }

    /// Reconnects to unreachable nodes, so that a link is ready before it is needed.
    pub(super) fn retry_peers(&mut self) {
        self.hop.retry = None;
        let mut due = Vec::new();
        for (node, peer) in &mut self.hop.peers {
            match peer.retry_at {
                Some(at) if at <= self.now => {
                    peer.retry_at = None;
                    due.push(*node);
                }
                later => self.hop.retry = self.hop.retry.into_iter().chain(later).min(),
            }
        }
        for node in due {
            self.connect_more(node);
        }
    }

    /// Pings quiet peers and resets the streams of those that time out.
    pub(super) fn watch_peers(&mut self) {
        // OPEN was not even acknowledged by TCP, for example because this node's address changed.
        let now = self.now;
        self.retire_calls(|link| {
            link.stage == Stage::Opening
                && now - link.opened > WATCH_US
                && socket::unacknowledged(link.fd.as_fd()) > 0
        });
        let mut dead = Vec::new();
        for (node, peer) in &mut self.hop.peers {
            if peer.busy == 0 {
                continue;
            }
            self.hop.watch = Some(self.now + WATCH_US);
            if peer.idle.is_empty() && (self.draining || peer.calls >= CALLS_MAX) {
                // There is no idle link to ping on, so rely on TCP keepalive.
                continue;
            }
            let silence = self.now.saturating_sub(peer.heard);
            let limit = if peer.address.is_some() { SILENCE_US } else { SILENCE_GONE_US };
            if silence >= limit {
                dead.push(*node);
            } else if silence >= WATCH_US
                && let Some(link) = peer.idle.last().and_then(|key| self.hop.links.get_mut(*key))
            {
                link.tell(ControlFrame::Ping, &mut self.hop.tools);
            }
        }
        for node in dead {
            log::warn!("node {node} does not respond: resetting its streams");
            for key in self.hop.links.keys() {
                if self.hop.links.get(key).is_some_and(|it| it.node == Some(node)) {
                    self.lose(key);
                }
            }
        }
    }
}
