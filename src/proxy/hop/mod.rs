//! The tunnel ("hop") between the proxies of two nodes: peer state and the link state machine. A
//! link is one TLS connection.
//!
//! [`crate::model::hop`] defines the protocol. [`greeting`] does the handshake, [`call`] opens
//! streams and [`serve`] accepts them. Data passes through the flow's halves, as between two
//! sockets. Everything runs on the event loop.
//!
//! **Invariant:** no request or response is sent before the peer is authenticated, and a removed
//! node has no links.
//!
//! **Invariant:** a link carries one stream at a time, and is reusable once both sides have closed
//! it.

mod call;
mod greeting;
mod link;
mod own;
mod serve;
mod shares;
#[cfg(test)]
mod tests;
mod tls;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::os::fd::OwnedFd;

use nix::sys::epoll::EpollFlags;

use self::greeting::Greetings;
use self::link::{Link, Stage, Tools};
use self::own::Own;
use crate::base::id::{NetworkId, NodeId};
use crate::model::protocol::control::{Identity, PEERS_MAX, PeerStats};
use crate::model::protocol::route::{OverlayRoute, RouteTable};
use crate::model::protocol::tunnel::{ControlFrame, RefusalReason};
use crate::proxy::engine::Engine;
use crate::proxy::flow::{Phase, Side};
use crate::proxy::slab::{Key, Queue, Slab};

/// Idle timeout of a link. The last link to a peer stays open.
const REST_US: u64 = 60_000_000;

/// Polling interval for peers with streams, and the quiet time before a ping.
const WATCH_US: u64 = 2_000_000;

/// Timeout after which an unresponsive peer's streams are reset.
const SILENCE_US: u64 = 10_000_000;

/// The shorter timeout for a peer that has left the routes.
const SILENCE_GONE_US: u64 = 3_000_000;

/// Reads of a link without a stream before yielding to other events.
const READS_MAX: usize = 8;

/// The tunnel's state.
#[derive(Debug)]
pub(super) struct Hop {
    /// This node's credentials. Without them there are no links.
    identity: Option<Own>,
    listener: Option<OwnedFd>,
    pub(super) links: Slab<Link>,
    pub(super) tools: Tools,
    peers: BTreeMap<NodeId, Peer>,
    /// Which nodes have a task on which network.
    members: BTreeSet<(NetworkId, NodeId)>,
    greeting: Greetings,
    /// Links without a stream, ordered by idle deadline.
    resting: Queue,
    /// Links that yielded with frames still pending.
    again: VecDeque<Key>,
    /// When peers are polled next.
    watch: Option<u64>,
    /// When a peer that could not be reached is tried again.
    retry: Option<u64>,
}

/// Another node.
#[derive(Debug, Default)]
struct Peer {
    address: Option<SocketAddr>,
    /// The address of its existing links. Kept while `address` is `None`.
    linked_at: Option<SocketAddr>,
    /// The routes contain tasks on this node.
    wanted: bool,
    /// Idle links, most recently used last.
    idle: Vec<Key>,
    waiting: VecDeque<call::Waiting>,
    /// Flows whose client has used its share. They are served last.
    held_back: VecDeque<call::Waiting>,
    connecting: usize,
    /// The numbers of outgoing and incoming links.
    calls: usize,
    served: usize,
    /// Outgoing streams, in total and per client.
    busy: usize,
    shares: shares::Shares,
    heard: u64,
    /// The current reconnect backoff.
    retry_us: u64,
    retry_at: Option<u64>,
    /// Streams that it accepted since this process started.
    accepted: u64,
}

impl Hop {
    pub(super) fn new() -> Self {
        Self {
            identity: None,
            listener: None,
            links: Slab::new(),
            tools: Tools::default(),
            peers: BTreeMap::new(),
            members: BTreeSet::new(),
            greeting: Greetings::new(),
            resting: Queue::new(),
            again: VecDeque::new(),
            watch: None,
            retry: None,
        }
    }

    pub(super) const fn listener(&self) -> Option<&OwnedFd> {
        self.listener.as_ref()
    }

    pub(super) fn identity(&self) -> Option<&Identity> {
        self.identity.as_ref().map(|own| &own.told)
    }

    /// Queues a link to run again after other events.
    fn run_again(&mut self, key: Key) {
        if let Some(link) = self.links.get_mut(key)
            && !std::mem::replace(&mut link.again, true)
        {
            self.again.push_back(key);
        }
    }

    /// Records that the peer has accepted this node, and resets the backoff.
    fn prove(&mut self, key: Key) {
        let Some(link) = self.links.get_mut(key).filter(|link| !link.proved) else { return };
        link.proved = true;
        if let Some(peer) = link.node.and_then(|node| self.peers.get_mut(&node)) {
            peer.retry_us = 0;
        }
    }

    pub(super) fn has_more(&self) -> bool {
        !self.again.is_empty()
    }

    pub(super) fn next_due(&mut self) -> Option<u64> {
        let greeting = self.greeting.next_due(&mut self.links);
        let resting = self.resting.first(&mut self.links).map(|(_, due)| due);
        greeting.into_iter().chain(resting).chain(self.watch).chain(self.retry).min()
    }

    pub(super) fn stats(&self) -> Vec<PeerStats> {
        let stats = |(node, peer): (&NodeId, &Peer)| PeerStats {
            node: *node,
            accepted: peer.accepted,
            streams: peer.busy as u64,
            outgoing: peer.calls as u64,
            incoming: peer.served as u64,
        };
        self.peers.iter().take(PEERS_MAX).map(stats).collect()
    }

    fn update(&mut self, table: &RouteTable) {
        for peer in self.peers.values_mut() {
            (peer.address, peer.wanted) = (None, false);
        }
        self.members.clear();
        let mut wanted: BTreeSet<NodeId> = BTreeSet::new();
        wanted.extend(table.listeners().flat_map(|it| &it.backends).filter_map(|it| it.node));
        for route in table.overlays() {
            match route {
                OverlayRoute::Peer { node, address } => {
                    self.peers.entry(*node).or_default().address = Some(*address);
                }
                OverlayRoute::Task { network, node: Some(node), .. } => {
                    wanted.insert(*node);
                    self.members.insert((*network, *node));
                }
                OverlayRoute::Service { backends, .. } => {
                    wanted.extend(backends.iter().filter_map(|it| it.node));
                }
                OverlayRoute::Task { .. } | OverlayRoute::Name { .. } => {}
            }
        }
        for node in wanted {
            if let Some(peer) = self.peers.get_mut(&node) {
                peer.wanted = peer.address.is_some();
            }
        }
        if self.peers.len() > PEERS_MAX {
            self.peers.retain(|_, peer| peer.address.is_some() || peer.calls + peer.served > 0);
        }
    }
}

impl Engine {
    /// An event of a link's socket.
    pub(super) fn link_event(&mut self, key: Key, events: EpollFlags) {
        let failed = events.intersects(EpollFlags::EPOLLHUP | EpollFlags::EPOLLERR);
        let Some(link) = self.hop.links.get_mut(key) else { return };
        if events.intersects(EpollFlags::EPOLLIN | EpollFlags::EPOLLRDHUP) || failed {
            link.readable = true;
            link.ending |= failed || events.contains(EpollFlags::EPOLLRDHUP);
        }
        if link.stage == Stage::Connecting {
            if failed {
                self.lose(key);
                return;
            }
            if !events.contains(EpollFlags::EPOLLOUT) {
                return;
            }
            link.stage = Stage::Greeting;
            link.greet();
        }
        if let Some(peer) = link.node.and_then(|node| self.hop.peers.get_mut(&node))
            && link.stage != Stage::Greeting
            && events.contains(EpollFlags::EPOLLIN)
        {
            peer.heard = self.now;
        }
        self.link_run(key);
    }

    /// Runs the links that yielded.
    pub(super) fn links_again(&mut self) {
        for _ in 0..self.hop.again.len() {
            let Some(key) = self.hop.again.pop_front() else { return };
            if let Some(link) = self.hop.links.get_mut(key) {
                link.again = false;
                self.link_run(key);
            }
        }
    }

    /// Processes a link's pending input and output.
    fn link_run(&mut self, key: Key) {
        let mut reads = 0;
        loop {
            let Some(link) = self.hop.links.get_mut(key) else { return };
            if link.stage == Stage::Open {
                self.stream_run(key);
                return;
            }
            if !link.failed {
                link.flush();
            }
            if link.stage == Stage::Greeting {
                if link.tls.is_ready() && link.is_flushed() {
                    self.greeted(key);
                    continue;
                }
            } else {
                if link.stage == Stage::Ending {
                    link.discard_data(&mut self.hop.tools);
                }
                // Data from a task that sends first can arrive with `OpenOk`, which may be queued
                // behind other frames.
                let answered = link.signals.contains(&ControlFrame::OpenOk);
                if link.holds_data() && !answered {
                    log::debug!("a connection with another proxy: bytes without a stream");
                    link.failed = true;
                    link.signals.clear();
                }
                if link.stage == Stage::Idle && !link.failed && !link.is_flushed() {
                    // The peer is not reading responses. Stop, or they would pile up without limit.
                    return;
                }
                if let Some(signal) = link.signals.pop_front() {
                    self.heard(key, signal);
                    continue;
                }
                if self.draining && link.stage == Stage::Idle && link.is_flushed() {
                    self.lose(key);
                    return;
                }
            }
            if link.failed {
                self.lose(key);
                return;
            }
            if reads == READS_MAX {
                return self.hop.run_again(key);
            }
            reads += 1;
            if !link.fill(&mut self.hop.tools) && !link.failed {
                return;
            }
        }
    }

    /// Handles a control frame on a link without an open stream.
    fn heard(&mut self, key: Key, signal: ControlFrame) {
        self.hop.prove(key);
        let Some(link) = self.hop.links.get_mut(key) else { return };
        match (link.stage, signal) {
            (Stage::Idle, ControlFrame::Open(open)) if !link.is_caller() => self.serve(key, open),
            (Stage::Opening, ControlFrame::OpenOk) if link.is_caller() => self.accepted(key),
            (Stage::Opening, ControlFrame::Refused(why)) if link.is_caller() => {
                self.refused(key, why)
            }
            // The caller gave up before the task answered.
            (Stage::Opening, ControlFrame::Reset) if !link.is_caller() => {
                if let Some(flow) = link.flow {
                    self.cut(flow);
                }
            }
            // The response to an abandoned OPEN. The peer's RESET follows.
            (Stage::Ending, ControlFrame::OpenOk) if link.is_caller() => {}
            (Stage::Ending, ControlFrame::Fin | ControlFrame::Reset | ControlFrame::Refused(_)) => {
                link.ended_there = true;
                self.release(key);
            }
            // A late reset from the previous stream.
            (Stage::Idle | Stage::Opening, ControlFrame::Reset) => {}
            (_, ControlFrame::Ping) => {
                if !link.is_caller() && link.is_flushed() {
                    link.tell(ControlFrame::Ping, &mut self.hop.tools);
                }
            }
            (stage, signal) => {
                log::debug!("a connection with another proxy: {signal:?} while {stage:?}");
                link.failed = true;
            }
        }
    }

    /// Handles a readable or writable link with an open stream.
    fn stream_run(&mut self, key: Key) {
        let Some(link) = self.hop.links.get(key) else { return };
        let (Some(flow), is_caller) = (link.flow, link.is_caller()) else { return };
        let side = if is_caller { Side::Server } else { Side::Client };
        self.run(flow, None);
        // After FIN, only a reset or the link's EOF can follow.
        let Some(it) = self.flows.get(flow) else { return };
        let shut = if is_caller { it.down.shut } else { it.up.shut };
        let Some(link) = self.hop.links.get_mut(key) else { return };
        if it.phase != Phase::Open || !shut || link.flow != Some(flow) {
            return;
        }
        let is_silent = |link: &Link| link.signals.is_empty() && !link.holds_data();
        for _ in 0..READS_MAX {
            if !is_silent(link) || !link.fill(&mut self.hop.tools) {
                break;
            }
        }
        if link.failed || !is_silent(link) {
            self.fail(flow, side);
        } else if link.readable {
            self.hop.run_again(key);
        }
    }

    /// Detaches a link from its flow, resetting the stream if it is unfinished.
    pub(super) fn let_go(&mut self, key: Key) {
        let Some(link) = self.hop.links.get_mut(key) else { return };
        link.flow = None;
        if link.is_caller()
            && let Some(peer) = link.node.and_then(|node| self.hop.peers.get_mut(&node))
        {
            peer.busy -= 1;
            link.counted.take().into_iter().for_each(|client| peer.shares.ended(client));
        }
        if link.stage == Stage::Opening && !link.is_caller() {
            link.tell(ControlFrame::Refused(RefusalReason::TaskUnreachable), &mut self.hop.tools);
            (link.ended_here, link.ended_there) = (true, true);
        }
        if !(link.ended_here && link.ended_there) {
            link.tell(ControlFrame::Reset, &mut self.hop.tools);
            link.ended_here = true;
        }
        link.stage = Stage::Ending;
        self.release(key);
    }

    /// Marks a link idle once both sides have closed its stream.
    fn release(&mut self, key: Key) {
        self.hop.resting.remove(&mut self.hop.links, key);
        let Some(link) = self.hop.links.get_mut(key) else { return };
        if !link.ended_there {
            let due = self.now + REST_US;
            self.hop.resting.push(&mut self.hop.links, key, due);
        } else if !link.failed {
            link.discard_data(&mut self.hop.tools);
            link.stage = Stage::Idle;
            if link.is_caller() && !self.draining {
                self.rest(key);
            }
        }
        let Some(link) = self.hop.links.get(key) else { return };
        if link.failed || link.readable || !link.signals.is_empty() || self.draining {
            self.hop.run_again(key);
        }
    }

    /// Confirms a stream after the local task has accepted.
    pub(super) fn accept_stream(&mut self, key: Key) {
        if let Some(link) = self.hop.links.get_mut(key) {
            link.stage = Stage::Open;
            link.tell(ControlFrame::OpenOk, &mut self.hop.tools);
        }
    }

    /// Sends FIN on a stream, unless this side has already closed it.
    pub(super) fn end_stream(&mut self, key: Key) {
        if let Some(link) = self.hop.links.get_mut(key).filter(|link| !link.ended_here) {
            link.ended_here = true;
            link.tell(ControlFrame::Fin, &mut self.hop.tools);
        }
    }

    /// Closes a link and cleans up its flow and peer state.
    fn lose(&mut self, key: Key) {
        let Some(link) = self.hop.links.get_mut(key) else { return };
        link.failed = true;
        let (flow, stage) = (link.flow.take(), link.stage);
        let is_caller = link.is_caller();
        match stage {
            Stage::Connecting | Stage::Greeting => {
                self.hop.greeting.end(&mut self.hop.links, key);
            }
            _ => self.hop.resting.remove(&mut self.hop.links, key),
        }
        let Some(link) = self.hop.links.remove(key) else { return };
        let made = !matches!(stage, Stage::Connecting | Stage::Greeting);
        let warm = link.node.filter(|_| is_caller && link.proved && !self.draining);
        if let Some(node) = link.node
            && let Some(peer) = self.hop.peers.get_mut(&node)
        {
            if is_caller {
                peer.calls -= 1;
                peer.busy -= usize::from(flow.is_some());
                link.counted.into_iter().for_each(|client| peer.shares.ended(client));
                peer.idle.retain(|it| *it != key);
            } else {
                peer.served -= 1;
            }
            if is_caller && !made {
                peer.connecting -= 1;
            }
            if is_caller && stage == Stage::Opening {
                // The link died in the pool, for example in a remote power cut. Older idle links
                // are dead too.
                self.empty_pool(node);
            }
            if is_caller && !link.proved {
                self.unreachable(node);
            }
        }
        if let Some(flow) = flow {
            self.link_lost(flow, key, stage);
        }
        if let Some(node) = warm {
            self.connect_more(node);
        }
    }

    /// Handles handshake and idle timeouts, peer polling and reconnects.
    pub(super) fn hop_timers(&mut self) {
        while let Some(key) = self.hop.greeting.late(&mut self.hop.links, self.now) {
            self.lose(key);
        }
        while let Some(key) = self.hop.resting.pop(&mut self.hop.links, self.now) {
            let Some(link) = self.hop.links.get(key) else { continue };
            let peer = link.node.and_then(|node| self.hop.peers.get(&node));
            let last = |peer: &Peer| peer.idle.len() <= 1 && (peer.wanted || peer.busy > 0);
            if link.stage != Stage::Idle || !peer.is_some_and(last) {
                self.lose(key);
            } else {
                self.hop.prove(key);
            }
        }
        if self.hop.watch.is_some_and(|due| due <= self.now) {
            self.hop.watch = None;
            self.watch_peers();
        }
        if self.hop.retry.is_some_and(|due| due <= self.now) {
            self.retry_peers();
        }
    }
}
