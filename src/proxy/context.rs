//! The state that all components share, and admission control for new connections.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use nix::errno::Errno;
use nix::sys::epoll::EpollFlags;

use crate::limit_warning::{Limit, LimitWarning};
use crate::net::injector::Injector;
use crate::poller::Poller;
use crate::routing::{Routes, Target};

/// How long accepting pauses when the kernel is short of descriptors or memory.
const PAUSE_US: u64 = 100_000;

/// A proxy that stays full for this long closes its ports, so that a load balancer avoids it.
const OVERLOADED_AFTER_US: u64 = 2_500_000;

/// Capacity limits. At the flow limit accepting pauses and clients wait in the listen backlog. At
/// the UDP session limit the least recently used session is evicted.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    pub(super) flows: usize,
    pub(super) sessions: usize,
}

/// What a component borrows while it handles an event.
#[derive(Debug)]
pub(super) struct Context {
    pub(super) poller: Poller,
    pub(super) routes: Routes,
    pub(super) injector: Injector,
    pub(super) admission: Admission,
    pub(super) limits: Limits,
    pub(super) limit_warning: LimitWarning,
    /// The host's address as seen by its tasks. Unspecified if no task traffic is redirected.
    pub(super) gateway: Ipv4Addr,
    /// The address of the tunnel port. `None` is every address.
    pub(super) tunnel_ip: Option<IpAddr>,
    /// Microseconds since the start, read once per loop iteration.
    pub(super) now: u64,
    /// The loop iteration counter.
    pub(super) iteration: u64,
    /// The proxy accepts nothing new, and exits when its last connection closes.
    pub(super) draining: bool,
}

impl Context {
    pub(super) fn new(limits: Limits) -> nix::Result<Self> {
        Ok(Self {
            poller: Poller::new()?,
            routes: Routes::default(),
            injector: Injector::default(),
            admission: Admission { flows_max: limits.flows, ..Admission::default() },
            limits,
            limit_warning: LimitWarning::default(),
            gateway: Ipv4Addr::UNSPECIFIED,
            tunnel_ip: None,
            now: 0,
            iteration: 0,
            draining: false,
        })
    }

    /// Tells the user that a connection has been refused or delayed.
    pub(super) fn report_limit(&self, limit: Limit) {
        self.limit_warning.report(limit, self.limits.flows, self.now);
    }

    /// Whether a new flow would exceed the limit. If so, reports that.
    pub(super) fn is_full(&self) -> bool {
        if self.admission.is_full() {
            self.report_limit(Limit::Node);
        }
        self.admission.is_full()
    }

    /// The address to dial the local `task` from; `None` means the gateway's.
    pub(super) fn source_address(
        &self,
        target: Target,
        client: IpAddr,
        task: SocketAddr,
    ) -> Option<Ipv4Addr> {
        // Without redirection, responses to the client's address would not return to the proxy.
        self.routes.preserved_source(target, client, task).filter(|_| self.injector.is_open())
    }
}

/// Counts open flows and decides whether the TCP listeners accept. The engine applies a change to
/// the listeners before it next waits for events.
#[derive(Debug, Default)]
pub(super) struct Admission {
    flows: usize,
    flows_max: usize,
    pause: Pause,
    /// How often accepting has paused.
    pauses: u64,
    changed: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Pause {
    #[default]
    No,
    /// Until the flow count drops below the limit. It began at this time.
    Full(u64),
    /// The same, once that has lasted for [`OVERLOADED_AFTER_US`].
    Overloaded,
    /// Until this time.
    Until(u64),
}

impl Admission {
    pub(super) const fn flows(&self) -> usize {
        self.flows
    }

    pub(super) const fn pauses(&self) -> u64 {
        self.pauses
    }

    pub(super) const fn is_full(&self) -> bool {
        self.flows >= self.flows_max
    }

    pub(super) const fn is_overloaded(&self) -> bool {
        matches!(self.pause, Pause::Overloaded)
    }

    pub(super) const fn add_flow(&mut self) {
        self.flows += 1;
    }

    /// Resumes slightly below the limit, so that a full proxy does not pause again for every
    /// client.
    pub(super) fn remove_flow(&mut self) {
        self.flows -= 1;
        if matches!(self.pause, Pause::Full(_) | Pause::Overloaded)
            && self.flows <= self.flows_max - self.flows_max / 64
            && !self.is_full()
        {
            self.set(Pause::No);
        }
    }

    /// Pauses accepting and returns true if the flow limit is reached.
    pub(super) fn pause_if_full(&mut self, now: u64) -> bool {
        if self.is_full() && !matches!(self.pause, Pause::Full(_) | Pause::Overloaded) {
            self.set(Pause::Full(now));
        }
        self.is_full()
    }

    /// Pauses accepting because the host is short of resources.
    pub(super) fn pause_briefly(&mut self, now: u64) {
        self.set(Pause::Until(now + PAUSE_US));
    }

    /// Whether to call `accept` again after this error. Pauses accepting on a lasting error.
    pub(super) fn should_retry_accept(&mut self, errno: Errno, now: u64) -> bool {
        match errno {
            Errno::EAGAIN => return false,
            // The client already disconnected, or a signal arrived.
            Errno::ECONNABORTED | Errno::EINTR | Errno::EPROTO => return true,
            _ => {}
        }
        if !is_resource_shortage(errno) {
            log::warn!("cannot accept connections: {errno}");
        }
        self.pause_briefly(now);
        false
    }

    /// The epoll flags for listeners that accept clients.
    pub(super) fn client_interest(&self) -> EpollFlags {
        if self.pause == Pause::No { EpollFlags::EPOLLIN } else { EpollFlags::empty() }
    }

    /// The epoll flags for the tunnel listener. A full proxy still accepts other nodes, to report
    /// that it is full.
    pub(super) fn tunnel_interest(&self) -> EpollFlags {
        if matches!(self.pause, Pause::Until(_)) {
            EpollFlags::empty()
        } else {
            EpollFlags::EPOLLIN
        }
    }

    /// Whether the epoll flags have changed since the last call.
    pub(super) fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.changed)
    }

    pub(super) const fn next_deadline(&self) -> Option<u64> {
        match self.pause {
            Pause::Until(deadline) => Some(deadline),
            Pause::Full(since) => Some(since + OVERLOADED_AFTER_US),
            Pause::No | Pause::Overloaded => None,
        }
    }

    pub(super) fn on_timers(&mut self, now: u64) {
        if self.next_deadline().is_some_and(|deadline| deadline <= now) {
            self.set(if matches!(self.pause, Pause::Full(_)) {
                Pause::Overloaded
            } else {
                Pause::No
            });
        }
    }

    fn set(&mut self, pause: Pause) {
        self.pauses += u64::from(self.pause == Pause::No);
        self.changed |= std::mem::discriminant(&self.pause) != std::mem::discriminant(&pause);
        self.pause = pause;
    }
}

pub(super) const fn is_resource_shortage(errno: Errno) -> bool {
    matches!(errno, Errno::EMFILE | Errno::ENFILE | Errno::ENOBUFS | Errno::ENOMEM)
}
