//! The published ports: their listening sockets, backends and traffic counters.
//!
//! A TCP port refuses clients while it has no task, or none that answers, so that a load balancer's
//! check fails. Its socket stays bound, which keeps the port from other programs.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use nix::sys::epoll::EpollFlags;
use skep_base::id::TaskId;
use skep_model::protocol::control::{PortError, PortFault, RouteStats};
use skep_model::protocol::route::{ListenKey, RouteTable, Source};
use skep_model::service::{Protocol, PublishMode};

use super::balancer::{Balancer, Picked};
use crate::context::Admission;
use crate::net::socket;
use crate::poller::{Poller, Tag};
use crate::slab::{Key, Slab};

/// Clients accepted before yielding to other events.
const ACCEPT_BATCH_MAX: usize = 64;

/// A port refuses clients once it has started this many probes without a success. A count is safer
/// than a time, which would also pass while the proxy is stalled.
const FAILED_PROBES_MAX: usize = 5;

/// All published ports.
#[derive(Debug, Default)]
pub(crate) struct Ports {
    ports: Slab<Port>,
    by_address: BTreeMap<ListenKey, Key>,
}

/// One published port.
#[derive(Debug)]
pub(crate) struct Port {
    pub(crate) address: ListenKey,
    pub(crate) counters: Counters,
    /// Set from a TCP client's arrival until a task next accepts a connection.
    pub(crate) unanswered: Option<Unanswered>,
    /// The port listens even without a task, and its clients wait for one.
    pub(crate) holds_clients: bool,
    pub(super) balancer: Balancer,
    pub(super) source: Source,
    socket: Option<OwnedFd>,
    /// The socket is bound, but neither listens nor is polled.
    is_refusing: bool,
    /// Why the socket could not be opened.
    fault: Option<PortFault>,
    accept_batch: usize,
    /// The loop iteration of the last full accept batch.
    last_full_batch: u64,
}

/// A period in which no task of a port has accepted a connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Unanswered {
    pub(crate) since: u64,
    pub(crate) next_probe_at: u64,
    /// The probes that were started in this period.
    pub(crate) probes: usize,
}

/// The counters behind [`RouteStats`].
#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) active: u64,
    pub(crate) total: u64,
    /// The bytes of a TCP connection are added when it closes.
    pub(crate) bytes_in: u64,
    pub(crate) bytes_out: u64,
    pub(crate) dial_failures: u64,
    pub(crate) unserved: u64,
}

impl Port {
    pub(crate) fn socket(&self) -> Option<BorrowedFd<'_>> {
        self.socket.as_ref().map(AsFd::as_fd)
    }

    pub(crate) const fn is_refusing(&self) -> bool {
        self.is_refusing
    }

    /// How many accepts to try per event. The extra call that returns `EAGAIN` only pays off when
    /// clients arrive in bursts, so the size adapts.
    pub(crate) const fn accept_batch(&self) -> usize {
        self.accept_batch
    }

    pub(crate) fn set_accept_batch(&mut self, size: usize) {
        self.accept_batch = size.clamp(1, ACCEPT_BATCH_MAX);
    }

    /// Doubles the batch size if the previous loop iteration also had a full batch.
    pub(crate) fn record_full_batch(&mut self, iteration: u64) {
        if std::mem::replace(&mut self.last_full_batch, iteration) + 1 == iteration {
            self.set_accept_batch(self.accept_batch * 2);
        }
    }

    /// Closes the socket of a draining proxy, unless UDP sessions still need it for responses.
    pub(crate) fn close_if_unused(&mut self) {
        if self.address.protocol == Protocol::Tcp || self.counters.active == 0 {
            self.socket = None;
        }
    }

    fn stop_polling(&self, poller: &Poller) {
        if let Some(socket) = self.socket.as_ref().filter(|_| !self.is_refusing) {
            poller.remove(socket);
        }
    }

    /// Whether a task can answer, as far as the proxy knows.
    fn can_serve(&self) -> bool {
        let is_answering = self.unanswered.is_none_or(|it| it.probes < FAILED_PROBES_MAX);
        self.holds_clients || (self.balancer.has_backends() && is_answering)
    }

    fn set_refusing(&mut self, poller: &Poller, interest: EpollFlags, key: Key, is_refusing: bool) {
        if self.address.protocol != Protocol::Tcp || self.is_refusing == is_refusing {
            return;
        }
        let Some(socket) = self.socket.take() else { return };
        if is_refusing {
            poller.remove(&socket);
            log_err!(warn, socket::stop_listening(socket.as_fd()), "cannot close {}", self.address);
            self.is_refusing = true;
            self.socket = Some(socket);
            return;
        }
        self.is_refusing = false;
        match socket::resume_listening(socket.as_fd()) {
            Ok(()) => self.register(poller, interest, key, socket),
            // The next table opens a new socket.
            Err(errno) => {
                log::error!("cannot listen on port {} again: {errno}", self.address);
                self.fault = Some(PortFault::Errno(errno as i32));
            }
        }
    }

    fn register(&mut self, poller: &Poller, tcp_interest: EpollFlags, key: Key, socket: OwnedFd) {
        let is_udp = self.address.protocol == Protocol::Udp;
        let flags = if is_udp { EpollFlags::EPOLLIN } else { tcp_interest };
        (self.socket, self.fault) = match poller.add(&socket, flags, Tag::Port(key)) {
            Ok(()) => (Some(socket), None),
            Err(errno) => (None, Some(PortFault::Errno(errno as i32))),
        };
    }
}

impl Ports {
    pub(crate) fn get(&self, key: Key) -> Option<&Port> {
        self.ports.get(key)
    }

    pub(crate) fn get_mut(&mut self, key: Key) -> Option<&mut Port> {
        self.ports.get_mut(key)
    }

    /// Counts a connection to a local `task` behind an ingress port with this number, on any
    /// address. The wildcard address is tried first.
    pub(super) fn pick_local(
        &mut self,
        table: &RouteTable,
        port: u16,
        protocol: Protocol,
        task: TaskId,
    ) -> Option<(Key, Picked)> {
        let wildcard = self.by_address.get_key_value(&ListenKey::any(port, protocol));
        let specific = self.by_address.iter().filter(|(address, _)| {
            address.ip.is_some() && address.port == port && address.protocol == protocol
        });
        wildcard.into_iter().chain(specific).find_map(|(address, key)| {
            table.listener(address).filter(|listener| listener.mode == PublishMode::Ingress)?;
            Some((*key, self.ports.get_mut(*key)?.balancer.pick_local(task)?))
        })
    }

    /// Adds the ports that are new in `table`, and updates those that differ from `previous`.
    pub(super) fn update(&mut self, previous: &RouteTable, table: &RouteTable) {
        for listener in table.listeners() {
            let key = self.get_or_insert(listener.key);
            if let Some(port) = self.ports.get_mut(key)
                && previous.listener(&listener.key) != Some(listener)
            {
                let known = previous.listener(&listener.key).map_or(&[][..], |it| &it.backends);
                let has_new_task = listener.backends.iter().any(|it| !known.contains(it));
                if has_new_task || listener.backends.is_empty() {
                    port.unanswered = None;
                }
                port.balancer.update(&listener.backends);
                port.source = listener.source;
            }
            if let Some(port) = self.ports.get_mut(key) {
                let number = &listener.key.port;
                port.holds_clients = table.held().is_some_and(|it| it.ports.contains(number));
                port.unanswered.take_if(|_| port.holds_clients);
            }
        }
    }

    fn get_or_insert(&mut self, address: ListenKey) -> Key {
        *self.by_address.entry(address).or_insert_with(|| {
            self.ports.insert(Port {
                address,
                counters: Counters::default(),
                balancer: Balancer::default(),
                source: Source::default(),
                socket: None,
                is_refusing: false,
                unanswered: None,
                holds_clients: false,
                fault: None,
                accept_batch: 1,
                last_full_batch: 0,
            })
        })
    }

    /// Adds a port with a socket that is inherited from the previous proxy.
    pub(crate) fn adopt(&mut self, poller: &Poller, address: ListenKey, socket: OwnedFd) -> Key {
        let key = self.get_or_insert(address);
        if let Some(port) = self.ports.get_mut(key) {
            port.register(poller, EpollFlags::EPOLLIN, key, socket);
        }
        key
    }

    /// Opens the missing sockets. Returns the failures in address order. A port can listen on
    /// `floating_ip` while another node holds that address.
    pub(crate) fn open(
        &mut self,
        poller: &Poller,
        tcp_interest: EpollFlags,
        floating_ip: Option<IpAddr>,
    ) -> Vec<PortError> {
        let mut errors = Vec::new();
        for (address, key) in &self.by_address {
            let Some(port) = self.ports.get_mut(*key) else { continue };
            if port.socket.is_none() && !address.is_none() {
                match socket::open(address, floating_ip) {
                    Ok(socket) => port.register(poller, tcp_interest, *key, socket),
                    Err(fault) => port.fault = Some(fault),
                }
            }
            errors.extend(port.fault.map(|fault| PortError { key: *address, fault }));
        }
        errors
    }

    /// The ports that `table` no longer has.
    pub(crate) fn missing_from(&self, table: &RouteTable) -> Vec<Key> {
        let missing =
            self.by_address.iter().filter(|(address, _)| table.listener(address).is_none());
        missing.map(|(_, key)| *key).collect()
    }

    /// Removes a port. Its TCP connections stay open.
    pub(crate) fn remove(&mut self, poller: &Poller, key: Key) {
        let Some(port) = self.ports.remove(key) else { return };
        self.by_address.remove(&port.address);
        port.stop_polling(poller);
    }

    /// Stops receiving on all ports.
    pub(crate) fn drain(&mut self, poller: &Poller) {
        for key in self.by_address.values() {
            let Some(port) = self.ports.get_mut(*key) else { continue };
            port.stop_polling(poller);
            port.unanswered = None;
            port.close_if_unused();
        }
    }

    /// Pauses or resumes accepting on the TCP ports.
    pub(crate) fn set_interest(&self, poller: &Poller, flags: EpollFlags) {
        for (key, port) in self.ports.iter() {
            if port.address.protocol == Protocol::Tcp
                && !port.is_refusing
                && let Some(socket) = &port.socket
                && let Err(errno) = poller.modify(socket, flags, Tag::Port(key))
            {
                log::error!("cannot poll port {}: {errno}", port.address);
            }
        }
    }

    /// Makes each TCP port listen if a task can answer, and refuse clients otherwise.
    pub(crate) fn update_listening(&mut self, poller: &Poller, admission: &Admission) {
        for key in self.by_address.values() {
            let Some(port) = self.ports.get_mut(*key) else { continue };
            let is_refusing = admission.is_overloaded() || !port.can_serve();
            port.set_refusing(poller, admission.client_interest(), *key, is_refusing);
        }
    }

    /// Makes all TCP ports listen, which the next proxy expects of the sockets that it inherits.
    pub(crate) fn listen_on_all(&mut self, poller: &Poller, interest: EpollFlags) {
        for key in self.by_address.values() {
            let Some(port) = self.ports.get_mut(*key) else { continue };
            port.unanswered = None;
            port.set_refusing(poller, interest, *key, false);
        }
    }

    /// The ports with a client that no task has answered.
    pub(crate) fn unanswered(&self) -> Vec<(Key, Unanswered)> {
        self.ports.iter().filter_map(|(key, port)| Some((key, port.unanswered?))).collect()
    }

    /// The sockets to hand to the next proxy.
    pub(crate) fn sockets(&self) -> impl Iterator<Item = (ListenKey, BorrowedFd<'_>)> {
        self.ports.iter().filter_map(|(_, port)| Some((port.address, port.socket()?)))
    }

    /// `open_bytes` has the bytes in and out of each port's open TCP connections.
    pub(crate) fn stats(&self, open_bytes: &BTreeMap<Key, (u64, u64)>) -> Vec<RouteStats> {
        let stats = |key: &Key| {
            let Port { address, fault, counters, .. } = self.ports.get(*key)?;
            let (bytes_in, bytes_out) = open_bytes.get(key).copied().unwrap_or_default();
            Some(RouteStats {
                key: *address,
                fault: *fault,
                active: counters.active,
                total: counters.total,
                bytes_in: counters.bytes_in + bytes_in,
                bytes_out: counters.bytes_out + bytes_out,
                dial_failures: counters.dial_failures,
                unserved: counters.unserved,
            })
        };
        self.by_address.values().filter_map(stats).collect()
    }
}
