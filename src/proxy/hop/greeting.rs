//! Tunnel links during their TCP and TLS handshakes.
//!
//! Unauthenticated peers must not block anyone. Outgoing handshakes have their own queue, and at
//! the limit a new incoming one evicts the oldest.

use std::os::fd::AsFd;
use std::sync::Arc;

use super::link::{Link, Stage};
use super::tls::Tls;
use crate::proxy::engine::Engine;
use crate::proxy::slab::{Key, Queue, Slab};
use crate::proxy::socket;

/// Timeout for both handshakes together.
const GREETING_US: u64 = 3_000_000;

/// Maximum incoming handshakes in progress.
pub(super) const CALLED_MAX: usize = 512;

/// Links from one node; more are closed.
pub(super) const SERVED_MAX: usize = 4_224;

/// Connections accepted before yielding to other events.
const ACCEPTS_MAX: usize = 16;

/// Outgoing and incoming handshakes, ordered by deadline.
#[derive(Debug)]
pub(super) struct Greetings {
    calls: Queue,
    called: Queue,
    pub(super) called_count: usize,
}

impl Greetings {
    pub(super) const fn new() -> Self {
        Self { calls: Queue::new(), called: Queue::new(), called_count: 0 }
    }

    /// The earliest handshake deadline.
    pub(super) fn next_due(&self, links: &mut Slab<Link>) -> Option<u64> {
        let due = [&self.calls, &self.called].map(|queue| queue.first(links).map(|(_, due)| due));
        due.into_iter().flatten().min()
    }

    pub(super) fn begin(&mut self, links: &mut Slab<Link>, key: Key, now: u64) {
        let Some(link) = links.get(key) else { return };
        if link.is_caller() {
            self.calls.push(links, key, now + GREETING_US);
        } else {
            self.called.push(links, key, now + GREETING_US);
            self.called_count += 1;
        }
    }

    /// To be called once for each link.
    pub(super) fn end(&mut self, links: &mut Slab<Link>, key: Key) {
        let Some(link) = links.get(key) else { return };
        if link.is_caller() {
            self.calls.remove(links, key);
        } else {
            self.called.remove(links, key);
            self.called_count -= 1;
        }
    }

    /// Pops a timed-out link. The caller must still close it.
    pub(super) fn late(&mut self, links: &mut Slab<Link>, now: u64) -> Option<Key> {
        self.calls.pop(links, now).or_else(|| self.called.pop(links, now))
    }
}

impl Engine {
    /// Accepts connections from other proxies.
    pub(in crate::proxy) fn hop_accept(&mut self) {
        for _ in 0..ACCEPTS_MAX {
            let Some(listener) = &self.hop.listener else { return };
            let fd = match socket::accept(listener.as_fd()) {
                Ok(fd) => fd,
                Err(errno) if self.accepts_on(errno) => continue,
                Err(_) => return,
            };
            let Some(own) = &self.hop.identity else { return };
            let Ok(tls) = Tls::answer(Arc::clone(&own.server)) else { return };
            if self.hop.greeting.called_count >= CALLED_MAX
                && let Some((oldest, _)) = self.hop.greeting.called.first(&mut self.hop.links)
            {
                self.lose(oldest);
            }
            let key = self.hop.links.insert(Link::new(fd, tls, None, Stage::Greeting));
            self.hop.greeting.begin(&mut self.hop.links, key, self.now);
            self.watch_link(key);
        }
    }

    /// Completes a handshake: checks that the peer is the expected node and still a cluster member.
    pub(super) fn greeted(&mut self, key: Key) {
        let Some(link) = self.hop.links.get_mut(key) else { return };
        let node = self.hop.identity.as_ref().and_then(|own| own.member(&link.tls));
        let Some(node) = node.filter(|node| link.node.is_none_or(|wanted| wanted == *node)) else {
            // Anyone can repeat an incoming attempt, so it must not use up the limited log.
            let level = if link.is_caller() { log::Level::Warn } else { log::Level::Debug };
            log::log!(
                level,
                "a connection with another proxy: it is no node of this cluster, or another one"
            );
            self.lose(key);
            return;
        };
        let is_caller = link.is_caller();
        let peer = self.hop.peers.entry(node).or_default();
        if !is_caller && peer.served >= SERVED_MAX {
            log::debug!("node {node} has too many connections with this one");
            self.lose(key);
            return;
        }
        peer.heard = self.now;
        (link.node, link.judged) = (Some(node), self.now);
        if let Err(errno) = socket::keep_alive(link.fd.as_fd()) {
            log::debug!("no keepalive on a connection: {errno}");
        }
        link.stage = Stage::Idle;
        self.hop.greeting.end(&mut self.hop.links, key);
        if is_caller {
            peer.connecting -= 1;
            peer.retry_at = None;
            self.rest(key);
            // Connection attempts are limited, so start the next one.
            self.connect_more(node);
        } else {
            peer.served += 1;
        }
    }
}
