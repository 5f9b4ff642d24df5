//! Forwards bytes between two sockets without looking at them.
//!
//! A splice propagates EOF in each direction and closes when either socket fails. The TLS session
//! inside it detects truncation. A splice outlasts an outage of a node. If the node has an uplink
//! again and a socket stays silent, a periodic scan concludes that NAT has dropped its mapping.

use std::collections::BTreeMap;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use nix::sys::epoll::EpollFlags;
use nix::sys::socket::{Shutdown, shutdown};
use skep_base::id::NodeId;
use skep_os::wan;

use crate::context::Context;
use crate::net::liveness::{self, Keepalive};
use crate::net::pump::{BufferPool, Pump, Step};
use crate::net::socket;
use crate::poller::{READ_WRITE, Tag};
use crate::slab::{Key, Slab};

/// Maximum splices, unless the flow limit is lower.
const SPLICES_MAX: usize = 8_192;

/// Interval of the scan for dead peers.
const SCAN_INTERVAL_US: u64 = 3_000_000;

const INTEREST: EpollFlags = READ_WRITE.union(EpollFlags::EPOLLRDHUP);

#[derive(Debug)]
pub(super) struct Splice {
    /// The node at each socket. Its removal closes the splice.
    pub(super) nodes: [NodeId; 2],
    sockets: [OwnedFd; 2],
    /// Each pump reads the socket with the same index.
    pumps: [Pump; 2],
}

#[derive(Debug, Default)]
pub(super) struct Splices {
    splices: Slab<Splice>,
    /// Allocated while there is a splice.
    buffers: Option<BufferPool>,
    scan_at: Option<u64>,
}

impl Splices {
    pub(super) fn limit(cx: &Context) -> usize {
        SPLICES_MAX.min(cx.limits.flows)
    }

    pub(super) const fn len(&self) -> usize {
        self.splices.len()
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Starts a splice, or closes the sockets at the limit. A socket may still be connecting.
    pub(super) fn add(&mut self, cx: &Context, sockets: [OwnedFd; 2], nodes: [NodeId; 2]) {
        if self.len() >= Self::limit(cx) {
            return;
        }
        for socket in &sockets {
            log_err!(debug, Keepalive::NAT.enable(socket.as_fd()), "cannot enable keepalive");
            wan::limit_unsent(socket.as_fd());
        }
        let key = self.splices.insert(Splice { nodes, sockets, pumps: Default::default() });
        self.scan_at.get_or_insert(cx.now + SCAN_INTERVAL_US);
        let register = |socket| cx.poller.add(socket, INTEREST, Tag::Splice(key)).is_ok();
        if !self.splices.get(key).is_some_and(|splice| splice.sockets.iter().all(register)) {
            self.close(key);
        }
    }

    /// Forwards in both directions, because both sockets have the same tag.
    pub(super) fn on_event(&mut self, cx: &Context, key: Key, events: EpollFlags) {
        let Some(splice) = self.splices.get_mut(key) else { return };
        let buffers = self.buffers.get_or_insert_default();
        let mut failed = events.contains(EpollFlags::EPOLLERR);
        for (from, pump) in splice.pumps.iter_mut().enumerate().filter(|(_, it)| !it.eof_sent) {
            let (source, sink) = (splice.sockets[from].as_fd(), splice.sockets[1 - from].as_fd());
            pump.readable = true;
            pump.hung_up |= events.contains(EpollFlags::EPOLLRDHUP);
            failed |= match pump.forward(buffers, source, sink) {
                Step::Wait => false,
                Step::Yield => cx.poller.modify(source, INTEREST, Tag::Splice(key)).is_err(),
                Step::Eof => {
                    pump.eof_sent = true;
                    shutdown(sink.as_raw_fd(), Shutdown::Write).is_err()
                }
                Step::SourceFailed | Step::SinkFailed => true,
            };
        }
        if failed || splice.pumps.iter().all(|pump| pump.eof_sent) {
            self.close(key);
        }
    }

    /// Removes a splice and returns its sockets.
    fn close(&mut self, key: Key) -> Option<[OwnedFd; 2]> {
        let mut splice = self.splices.remove(key)?;
        if let Some(buffers) = &mut self.buffers {
            splice.pumps.iter_mut().for_each(|pump| pump.release(buffers));
        }
        if self.is_empty() {
            (self.buffers, self.scan_at) = (None, None);
        }
        Some(splice.sockets)
    }

    /// Resets the splices that match.
    pub(super) fn close_where(&mut self, matches: impl Fn(&Splice) -> bool) {
        for key in self.splices.keys() {
            if self.splices.get(key).is_some_and(&matches) {
                self.close(key).into_iter().flatten().for_each(socket::reset);
            }
        }
    }

    pub(super) const fn next_deadline(&self) -> Option<u64> {
        self.scan_at
    }

    /// Resets the splices with a dead socket. `uplinks` has the time at which the current uplink of
    /// each node was accepted.
    pub(super) fn scan(&mut self, cx: &Context, uplinks: &BTreeMap<NodeId, u64>) {
        let now = cx.now;
        self.scan_at = Some(now + SCAN_INTERVAL_US);
        self.close_where(|splice| {
            splice.sockets.iter().zip(splice.nodes).any(|(socket, node)| {
                let reachable_us = uplinks.get(&node).map_or(0, |at| now - at);
                liveness::is_dead(socket.as_fd(), reachable_us, super::metered_timeout_us(cx, node))
            })
        });
    }
}
