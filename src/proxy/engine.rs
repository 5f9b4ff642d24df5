//! The proxy's single-threaded event loop.
//!
//! It owns every socket, flow and session. Only `epoll_wait` blocks, without a timeout when no
//! timer is set, so an idle proxy never wakes up. Nothing is persisted. The last routing table
//! stays in effect while the daemon is down.

use std::collections::{BTreeMap, VecDeque};
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use std::time::Instant;

use nix::errno::Errno;
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};

use crate::model::protocol::control::{Applied, PortError, PortFault, RouteStats, Totals};
use crate::model::protocol::route::{ListenKey, RouteTable, Source};
use crate::model::service::Protocol;
use crate::proxy::balance::Balance;
use crate::proxy::calls::Calls;
use crate::proxy::control::Control;
use crate::proxy::datagram::Sessions;
use crate::proxy::dns::{Dns, Locals};
use crate::proxy::flow::{Flow, Side};
use crate::proxy::hop::Hop;
use crate::proxy::pump::Tools;
use crate::proxy::redirect::{Redirect, Way};
use crate::proxy::slab::{Key, Queue, Slab};
use crate::proxy::socket;
use crate::proxy::tag::Tag;
use crate::proxy::target::{Services, Target};

const EVENTS_MAX: usize = 256;

/// Lists the host's DNS servers.
pub(super) const RESOLV_CONF: &str = "/etc/resolv.conf";

/// Capacity limits. At the flow limit accepting pauses and clients wait in the listen backlog. At
/// the session limit the least recently used session is evicted.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    pub(super) flows: usize,
    pub(super) sessions: usize,
}

/// One listener.
#[derive(Debug)]
pub(super) struct Port {
    pub(super) key: ListenKey,
    pub(super) socket: Option<OwnedFd>,
    pub(super) fault: Option<PortFault>,
    pub(super) balance: Balance,
    pub(super) source: Source,
    pub(super) active: u64,
    pub(super) total: u64,
    /// Counts closed flows only. Open flows have their own counters.
    pub(super) bytes_in: u64,
    pub(super) bytes_out: u64,
    pub(super) dial_failures: u64,
    pub(super) unserved: u64,
    /// Clients to accept per event, and the loop iteration of the last full batch.
    pub(super) burst: usize,
    pub(super) last_turn: u64,
}

/// The proxy's entire state.
#[derive(Debug)]
pub(super) struct Engine {
    pub(super) epoll: Epoll,
    pub(super) limits: Limits,
    pub(super) tools: Tools,
    pub(super) flows: Slab<Flow>,
    pub(super) dialing: Queue,
    pub(super) patient: Queue,
    pub(super) young: Queue,
    pub(super) resetting: Queue,
    pub(super) again: VecDeque<Key>,
    pub(super) ports: Slab<Port>,
    pub(super) by_key: BTreeMap<ListenKey, Key>,
    pub(super) services: Services,
    pub(super) sessions: Sessions,
    pub(super) hop: Hop,
    pub(super) control: Control,
    pub(super) redirect: Redirect,
    pub(super) calls: Calls,
    pub(super) locals: Locals,
    pub(super) dns: Dns,
    pub(super) table: RouteTable,
    pub(super) version: u64,
    /// Microseconds since the start, read once per loop iteration.
    pub(super) now: u64,
    /// The loop iteration counter.
    pub(super) turn: u64,
    /// Accept nothing new, and exit when the last connection closes.
    pub(super) draining: bool,
    /// Exit after this iteration.
    pub(super) over: bool,
    pause: Pause,
    pauses: u64,
    began: Instant,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pause {
    No,
    /// Until the flow count drops below the limit.
    Full,
    /// Until this time.
    Till(u64),
}

impl Engine {
    pub(super) fn new(limits: Limits) -> nix::Result<Self> {
        Ok(Self {
            epoll: Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?,
            limits,
            tools: Tools::new(),
            flows: Slab::new(),
            dialing: Queue::new(),
            patient: Queue::new(),
            young: Queue::new(),
            resetting: Queue::new(),
            again: VecDeque::new(),
            ports: Slab::new(),
            by_key: BTreeMap::new(),
            services: Services::default(),
            sessions: Sessions::new(),
            hop: Hop::new(),
            control: Control::new(),
            redirect: Redirect::default(),
            calls: Calls::default(),
            locals: Locals::default(),
            dns: Dns::new(PathBuf::from(RESOLV_CONF)),
            table: RouteTable::new(),
            version: 0,
            now: 0,
            turn: 0,
            draining: false,
            over: false,
            pause: Pause::No,
            pauses: 0,
            began: Instant::now(),
        })
    }

    /// Runs the event loop until the proxy should exit.
    pub(super) fn run_loop(&mut self) -> nix::Result<()> {
        let mut events = vec![EpollEvent::empty(); EVENTS_MAX];
        while !self.is_over() {
            let timeout = self.timeout();
            let count = match self.epoll.wait(&mut events, timeout) {
                Ok(count) => count,
                Err(Errno::EINTR) => 0,
                Err(errno) => return Err(errno),
            };
            self.turn += 1;
            self.now = u64::try_from(self.began.elapsed().as_micros()).unwrap_or(u64::MAX);
            for event in &events[..count] {
                self.dispatch(Tag::from(event.data()), event.events());
            }
            for _ in 0..self.again.len() {
                if let Some(key) = self.again.pop_front()
                    && let Some(flow) = self.flows.get_mut(key)
                {
                    flow.again = false;
                    self.run(key, None);
                }
            }
            self.links_again();
            self.timers();
        }
        Ok(())
    }

    pub(super) fn is_over(&self) -> bool {
        let idle = self.flows.len() == 0
            && self.sessions.len() == 0
            && self.hop.links.len() == 0
            && !self.dns.is_asking();
        self.over || (self.draining && idle)
    }

    fn dispatch(&mut self, tag: Tag, events: EpollFlags) {
        match tag {
            Tag::Client(key) => self.flow_event(key, Side::Client, events),
            Tag::Server(key) => self.flow_event(key, Side::Server, events),
            Tag::Port(key) => match self.ports.get(key).map(|port| port.key.protocol) {
                Some(Protocol::Tcp) => self.accept_clients(key),
                Some(Protocol::Udp) => self.datagrams_in(key),
                None => {}
            },
            Tag::Session(key) => self.datagrams_out(key),
            Tag::Control => self.control_accept(),
            Tag::Channel(key) => self.control_event(key),
            Tag::Redirect(way) => self.redirected(way),
            Tag::DnsCaller(key) => self.dns_caller_event(key),
            Tag::DnsAsk(key) => self.dns_ask_event(key),
            Tag::Link(key) => self.link_event(key, events),
            Tag::Hop => self.hop_accept(),
        }
    }

    fn timers(&mut self) {
        self.flow_timers();
        self.session_timers();
        self.dns_timers();
        self.hop_timers();
        if matches!(self.pause, Pause::Till(due) if due <= self.now) {
            self.resume();
        }
    }

    /// The time until the next timer.
    fn timeout(&mut self) -> EpollTimeout {
        if !self.again.is_empty() || self.hop.has_more() {
            return EpollTimeout::ZERO;
        }
        let queues = [&self.dialing, &self.patient, &self.young, &self.resetting];
        let others = earlier(self.dns.next_due(), self.hop.next_due());
        let mut due = earlier(self.sessions.next_due(), others);
        for queue in queues {
            due = earlier(due, queue.first(&mut self.flows).map(|(_, due)| due));
        }
        if let Pause::Till(till) = self.pause {
            due = earlier(due, Some(till));
        }
        let Some(due) = due else { return EpollTimeout::NONE };
        let millis = due.saturating_sub(self.now).div_ceil(1_000);
        EpollTimeout::from(u16::try_from(millis).unwrap_or(u16::MAX))
    }

    /// Pauses accepting until `till`, or until the flow count drops if it is `None`.
    pub(super) fn pause(&mut self, till: Option<u64>) {
        self.pauses += u64::from(self.pause == Pause::No);
        self.listen(till.map_or(Pause::Full, Pause::Till));
    }

    /// Resumes slightly below the limit, so that a full proxy does not pause again for every
    /// client.
    pub(super) fn resume_below_limit(&mut self) {
        if self.pause == Pause::Full
            && self.flows.len() <= self.limits.flows - self.limits.flows / 64
            && self.flows.len() < self.limits.flows
        {
            self.resume();
        }
    }

    fn resume(&mut self) {
        self.listen(Pause::No);
    }

    /// The epoll flags for a client listener or the tunnel listener. A full proxy still accepts
    /// other nodes, to report that it is full.
    pub(super) fn listens(&self, clients: bool) -> EpollFlags {
        match self.pause {
            Pause::No => EpollFlags::EPOLLIN,
            Pause::Full if !clients => EpollFlags::EPOLLIN,
            Pause::Full | Pause::Till(_) => EpollFlags::empty(),
        }
    }

    fn listen(&mut self, pause: Pause) {
        let before = std::mem::replace(&mut self.pause, pause);
        if std::mem::discriminant(&before) == std::mem::discriminant(&pause) {
            return;
        }
        if let Some(listener) = self.hop.listener() {
            let mut event = EpollEvent::new(self.listens(false), Tag::Hop.into());
            if let Err(errno) = self.epoll.modify(listener, &mut event) {
                log::error!("cannot poll the tunnel listener: {errno}");
            }
        }
        let flags = self.listens(true);
        if let Some(streams) = self.redirect.streams() {
            let mut event = EpollEvent::new(flags, Tag::Redirect(Way::Streams).into());
            if let Err(errno) = self.epoll.modify(streams, &mut event) {
                log::error!("cannot poll the listener for task connections: {errno}");
            }
        }
        for (key, port) in self.ports.iter() {
            if port.key.protocol != Protocol::Tcp {
                continue;
            }
            let Some(socket) = &port.socket else { continue };
            let mut event = EpollEvent::new(flags, Tag::Port(key).into());
            if let Err(errno) = self.epoll.modify(socket, &mut event) {
                log::error!("port {}: cannot watch its socket: {errno}", port.key);
            }
        }
    }

    /// Applies a routing table without disturbing the remaining listeners or their connections.
    pub(super) fn apply(&mut self, table: RouteTable, version: u64) -> Applied {
        let gone: Vec<ListenKey> =
            self.by_key.keys().filter(|key| table.listener(key).is_none()).copied().collect();
        for key in gone {
            self.close_port(&key);
        }
        for listener in table.listeners() {
            let port = match self.by_key.get(&listener.key) {
                Some(port) => *port,
                None => self.add_port(listener.key, None),
            };
            if let Some(port) = self.ports.get_mut(port)
                && self.table.listener(&listener.key) != Some(listener)
            {
                port.balance.update(&listener.backends);
                port.source = listener.source;
            }
            self.open_port(port);
        }
        self.services.update(&self.table, &table);
        self.locals.update(&table);
        (self.table, self.version) = (table, version);
        self.open_redirect();
        self.dns_ask_again();
        self.hop_apply();
        let faults = |(_, port): (Key, &Port)| port.fault.map(|fault| (port.key, fault));
        let mut errors: Vec<PortError> = self
            .ports
            .iter()
            .filter_map(faults)
            .map(|(key, fault)| PortError { key, fault })
            .collect();
        errors.sort_by_key(|error| error.key);
        let omitted = errors.len().saturating_sub(Applied::ERRORS_MAX);
        errors.truncate(Applied::ERRORS_MAX);
        Applied { version, errors, omitted: u32::try_from(omitted).unwrap_or(u32::MAX) }
    }

    /// Adds a listener. `socket` is set if it is inherited from another proxy.
    pub(super) fn add_port(&mut self, key: ListenKey, socket: Option<OwnedFd>) -> Key {
        let opened = socket.is_some();
        let port = self.ports.insert(Port {
            key,
            socket,
            fault: None,
            balance: Balance::default(),
            source: Source::default(),
            active: 0,
            total: 0,
            bytes_in: 0,
            bytes_out: 0,
            dial_failures: 0,
            unserved: 0,
            burst: 1,
            last_turn: 0,
        });
        self.by_key.insert(key, port);
        if opened {
            self.watch_port(port);
        }
        port
    }

    fn open_port(&mut self, key: Key) {
        let Some(port) = self.ports.get_mut(key) else { return };
        if port.socket.is_some() || port.key.is_none() {
            return;
        }
        match socket::open(&port.key) {
            Ok(fd) => {
                (port.socket, port.fault) = (Some(fd), None);
                self.watch_port(key);
            }
            Err(fault) => port.fault = Some(fault),
        }
    }

    fn watch_port(&mut self, key: Key) {
        let clients = self.listens(true);
        let Some(port) = self.ports.get_mut(key) else { return };
        let Some(socket) = &port.socket else { return };
        let is_udp = port.key.protocol == Protocol::Udp;
        let flags = if is_udp { EpollFlags::EPOLLIN } else { clients };
        if let Err(errno) = self.epoll.add(socket, EpollEvent::new(flags, Tag::Port(key).into())) {
            (port.socket, port.fault) = (None, Some(PortFault::Errno(errno as i32)));
        }
    }

    /// Closes a listener. Its TCP connections stay open.
    fn close_port(&mut self, key: &ListenKey) {
        let Some(port) = self.by_key.remove(key) else { return };
        self.forget_sessions(port);
        if let Some(port) = self.ports.remove(port) {
            unwatch(&self.epoll, &port);
        }
    }

    /// Closes all listeners; the process exits after the last connection. A UDP socket stays open
    /// for responses until its last session ends.
    pub(super) fn drain(&mut self) {
        self.draining = true;
        self.close_redirect();
        self.hop_close();
        for key in self.ports.keys() {
            let Some(port) = self.ports.get_mut(key) else { continue };
            unwatch(&self.epoll, port);
            if port.key.protocol == Protocol::Tcp || port.active == 0 {
                port.socket = None;
            }
        }
    }

    pub(super) fn totals(&self) -> Totals {
        Totals {
            flows: self.flows.len() as u64,
            sessions: self.sessions.len() as u64,
            pauses: self.pauses,
            spliced: self.tools.spliced,
            refused: self.control.refused(),
        }
    }

    pub(super) fn route_stats(&self) -> Vec<RouteStats> {
        let mut open: BTreeMap<(u32, u32), (u64, u64)> = BTreeMap::new();
        for (_, flow) in self.flows.iter() {
            let (Target::Listener(port), Some(_), None) =
                (flow.target, &flow.client, &flow.datagrams)
            else {
                continue;
            };
            let sums = open.entry((port.index, port.generation)).or_default();
            sums.0 += flow.up.bytes;
            sums.1 += flow.down.bytes;
        }
        let stats = |key: &Key| {
            let port = self.ports.get(*key)?;
            let (bytes_in, bytes_out) =
                open.get(&(key.index, key.generation)).copied().unwrap_or_default();
            Some(RouteStats {
                key: port.key,
                fault: port.fault,
                active: port.active,
                total: port.total,
                bytes_in: port.bytes_in + bytes_in,
                bytes_out: port.bytes_out + bytes_out,
                dial_failures: port.dial_failures,
                unserved: port.unserved,
            })
        };
        self.by_key.values().filter_map(stats).collect()
    }
}

/// Required before closing a listener: epoll keeps reporting a socket that another process also
/// holds.
fn unwatch(epoll: &Epoll, port: &Port) {
    if let Some(socket) = &port.socket
        && let Err(errno) = epoll.delete(socket.as_fd())
    {
        log::debug!("port {}: {errno}", port.key);
    }
}

fn earlier(one: Option<u64>, other: Option<u64>) -> Option<u64> {
    match (one, other) {
        (Some(one), Some(other)) => Some(one.min(other)),
        (one, other) => one.or(other),
    }
}
