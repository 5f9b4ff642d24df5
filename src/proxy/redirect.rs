//! Handles task traffic that the netfilter rules (`host::net`) redirect to the proxy: DNS, and
//! cluster traffic that the kernel does not route directly.
//!
//! TCP is accepted with TPROXY, so the socket's local address is the original destination. UDP
//! carries it in a control message and is answered with raw packets, which need no host port.
//! Netfilter log groups deliver initial packets: one for SYNs (see [`crate::proxy::calls`]), and
//! one for pings and for datagrams of flows without a response yet. The rules validate source
//! addresses; this module checks that the sender shares a network with the destination.

use std::io::IoSliceMut;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use nix::errno::Errno;
use nix::libc;
use nix::sys::epoll::{EpollEvent, EpollFlags};
use nix::sys::socket::{
    AddressFamily, ControlMessageOwned, MsgFlags, SockFlag, SockProtocol, SockType, SockaddrIn,
    getpeername, getsockname, recv, recvmsg, sendto, setsockopt, socket, sockopt,
};

use crate::host::net::Names;
use crate::host::netlink::nflog;
use crate::model::protocol::route::ListenKey;
use crate::model::protocol::tunnel::MESH_PORT;
use crate::model::service::Protocol;
use crate::proxy::dns;
use crate::proxy::engine::Engine;
use crate::proxy::packet;
use crate::proxy::socket as sockets;
use crate::proxy::tag::Tag;
use crate::proxy::target::Target;

/// Packets or connections handled before yielding to other events.
const TURN_MAX: usize = 64;

const PACKET_BYTES_MAX: usize = 65_536;

/// Identifies one of the redirect sockets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Way {
    Streams,
    Datagrams,
    /// TCP SYNs.
    Calls,
    /// Datagrams of flows without a response yet, and pings.
    Begun,
}

/// The sockets that receive redirected packets and send responses.
#[derive(Debug, Default)]
pub(super) struct Redirect {
    names: Option<Names>,
    streams: Option<OwnedFd>,
    datagrams: Option<OwnedFd>,
    calls: Option<OwnedFd>,
    begun: Option<OwnedFd>,
    answers: Option<OwnedFd>,
    /// Raw socket that reinjects packets into this host.
    inward: Option<OwnedFd>,
    /// The IP identification for fragmented packets.
    packet_id: u16,
    /// Why the last attempt to open the sockets failed.
    fault: Option<Errno>,
}

impl Redirect {
    /// `names` holds the daemon's gateway address, packet mark and log groups.
    pub(super) fn new(names: Option<Names>) -> Self {
        Self { names, ..Self::default() }
    }

    /// The host's address as seen by its tasks.
    pub(super) fn gateway(&self) -> Ipv4Addr {
        self.names.as_ref().map_or(Ipv4Addr::UNSPECIFIED, |names| names.gateway)
    }

    /// The address of the tasks' DNS resolver.
    pub(super) fn resolver(&self) -> SocketAddrV4 {
        SocketAddrV4::new(self.gateway(), dns::PORT)
    }

    /// The keys that identify the sockets in a handover.
    fn keys(&self) -> [ListenKey; 4] {
        let ip = Some(self.gateway().into());
        let key = |port, protocol| ListenKey { ip, port, protocol };
        // The last two are only identifiers. Nothing listens on those ports.
        [
            key(MESH_PORT, Protocol::Tcp),
            key(MESH_PORT, Protocol::Udp),
            key(MESH_PORT + 1, Protocol::Udp),
            key(MESH_PORT + 2, Protocol::Udp),
        ]
    }

    /// Adopts a socket from the previous proxy. Returns it if it is not a redirect socket.
    pub(super) fn adopt(&mut self, key: ListenKey, socket: OwnedFd) -> Option<OwnedFd> {
        let [streams, datagrams, begun, calls] = self.keys();
        match key {
            _ if self.names.is_none() => return Some(socket),
            key if key == streams => self.streams = Some(socket),
            key if key == datagrams => self.datagrams = Some(socket),
            key if key == calls => self.calls = Some(socket),
            key if key == begun => self.begun = Some(socket),
            _ => return Some(socket),
        }
        None
    }

    /// The sockets to hand to the next proxy.
    pub(super) fn handed(&self) -> impl Iterator<Item = (ListenKey, &OwnedFd)> {
        let sockets = [&self.streams, &self.datagrams, &self.begun, &self.calls];
        self.keys()
            .into_iter()
            .zip(sockets)
            .filter_map(|(key, socket)| Some((key, socket.as_ref()?)))
    }

    /// Whether redirection is set up, so that responses to borrowed client addresses reach the
    /// proxy.
    pub(super) const fn is_open(&self) -> bool {
        self.answers.is_some()
    }

    /// The socket that accepts connections.
    pub(super) const fn streams(&self) -> Option<&OwnedFd> {
        self.streams.as_ref()
    }

    /// Opens the missing sockets.
    fn open(&mut self) -> nix::Result<()> {
        let Some(names) = &self.names else { return Ok(()) };
        let at = SocketAddrV4::new(names.gateway, MESH_PORT);
        if self.streams.is_none() {
            self.streams = Some(sockets::open_transparent(at, Protocol::Tcp)?);
        }
        if self.datagrams.is_none() {
            self.datagrams = Some(sockets::open_transparent(at, Protocol::Udp)?);
        }
        if self.calls.is_none() {
            self.calls = Some(nflog::listen(names.syn_log_group)?);
        }
        if self.begun.is_none() {
            self.begun = Some(nflog::listen(names.udp_log_group)?);
        }
        let inward = raw()?;
        setsockopt(&inward, sockopt::Mark, &names.mark)?;
        self.inward = Some(inward);
        self.answers = Some(raw()?);
        Ok(())
    }

    /// Sends a datagram from any source address. Drops it on an error.
    pub(super) fn send(&mut self, from: SocketAddrV4, to: SocketAddrV4, data: &[u8]) {
        self.send_packet(*to.ip(), &packet::datagram(from, to, data));
    }

    /// Reinjects a held SYN, so that the proxy accepts the connection.
    pub(super) fn let_in(&self, packet: &[u8]) {
        let (Some(call), Some(again)) = (packet::call(packet), packet::call_again(packet)) else {
            return;
        };
        let Some(inward) = self.inward.as_ref().map(AsRawFd::as_raw_fd) else { return };
        let to = SockaddrIn::from(call.to);
        if let Err(errno) = sendto(inward, &again, &to, MsgFlags::MSG_DONTWAIT) {
            log::debug!("a connection to {to} is late: {errno}");
        }
    }

    /// Answers a SYN with a reset.
    pub(super) fn reset(&mut self, packet: &[u8]) {
        if let (Some(call), Some(reset)) = (packet::call(packet), packet::call_refused(packet)) {
            self.send_packet(*call.from.ip(), &reset);
        }
    }

    /// A placeholder descriptor for a client that is not accepted yet.
    pub(super) fn placeholder(&self) -> Option<OwnedFd> {
        self.answers.as_ref()?.try_clone().ok()
    }

    /// Sends ICMP port unreachable to a task.
    pub(super) fn refuse(&mut self, from: SocketAddrV4, to: SocketAddrV4) {
        self.send_packet(*from.ip(), &packet::unreachable(from, to));
    }

    fn send_packet(&mut self, to: Ipv4Addr, packet: &[u8]) {
        let Some(fd) = self.answers.as_ref().map(AsRawFd::as_raw_fd) else { return };
        let to = SockaddrIn::from(SocketAddrV4::new(to, 0));
        let flags = MsgFlags::MSG_DONTWAIT;
        let mut sent = sendto(fd, packet, &to, flags).map(drop);
        if sent == Err(Errno::EMSGSIZE) {
            self.packet_id = self.packet_id.wrapping_add(1);
            let mut all = packet::fragments(packet, self.packet_id).into_iter();
            sent = all.try_for_each(|part| sendto(fd, &part, &to, flags).map(drop));
        }
        if let Err(errno) = sent {
            log::debug!("a packet to {to} is dropped: {errno}");
        }
    }
}

impl Engine {
    /// Opens the missing redirect sockets and registers all with epoll. After a failure, published
    /// ports still work. Each new table retries, since a host program may have released the port.
    pub(super) fn open_redirect(&mut self) {
        if self.redirect.is_open() || self.draining {
            return;
        }
        let fault = self.redirect.open().err();
        if let Some(errno) = fault.filter(|_| self.redirect.fault != fault) {
            let at = SocketAddrV4::new(self.redirect.gateway(), MESH_PORT);
            log::error!("tasks cannot reach services, {at} cannot be opened: {errno}");
        }
        self.redirect.fault = fault;
        let all = [
            (Way::Streams, &self.redirect.streams),
            (Way::Datagrams, &self.redirect.datagrams),
            (Way::Calls, &self.redirect.calls),
            (Way::Begun, &self.redirect.begun),
        ];
        for (way, socket) in all {
            let Some(socket) = socket else { continue };
            let flags = if way == Way::Streams { self.listens(true) } else { EpollFlags::EPOLLIN };
            match self.epoll.add(socket, EpollEvent::new(flags, Tag::Redirect(way).into())) {
                // Already registered by an earlier attempt.
                Ok(()) | Err(Errno::EEXIST) => {}
                Err(errno) => log::error!("cannot poll the socket for task datagrams: {errno}"),
            }
        }
    }

    /// Closes the receiving sockets. The next proxy has its own copies.
    pub(super) fn close_redirect(&mut self) {
        let Redirect { streams, datagrams, calls, begun, .. } = &mut self.redirect;
        let all = [streams.take(), datagrams.take(), calls.take(), begun.take()];
        for socket in all.into_iter().flatten() {
            if let Err(errno) = self.epoll.delete(&socket) {
                log::debug!("redirected packets: {errno}");
            }
        }
    }

    pub(super) fn redirected(&mut self, way: Way) {
        match way {
            Way::Streams => self.redirected_streams(),
            Way::Datagrams => self.redirected_datagrams(),
            Way::Calls | Way::Begun => self.begun(way),
        }
    }

    fn redirected_streams(&mut self) {
        for _ in 0..TURN_MAX {
            if self.flows.len() >= self.limits.flows {
                return self.pause(None);
            }
            let Some(listener) = &self.redirect.streams else { return };
            let client = match sockets::accept(listener.as_fd()) {
                Ok(client) => client,
                Err(errno) if !self.accepts_on(errno) => return,
                Err(_) => continue,
            };
            let fd = client.as_raw_fd();
            let (from, to) = (getpeername::<SockaddrIn>(fd), getsockname::<SockaddrIn>(fd));
            // The client may have disconnected already.
            let (Ok(from), Ok(to)) = (from, to) else { continue };
            let (from, to) = (SocketAddrV4::from(from), SocketAddrV4::from(to));
            if to == self.redirect.resolver() {
                self.dns_accept(client, *from.ip());
                continue;
            }
            let Some(client) = self.join((from, to), client) else { continue };
            // No flow is waiting for this client any more, so start a new one.
            match self.reachable(*from.ip(), to) {
                Some(target) if !self.has_enough(*from.ip()) => {
                    self.begin(target, client, Some(*from.ip()), None);
                }
                _ => sockets::reset(client),
            }
        }
    }

    /// The target at `to`, if it shares a network with the task at `from`.
    pub(super) fn reachable(&self, from: Ipv4Addr, to: SocketAddrV4) -> Option<Target> {
        let network = dns::network_of(&self.table, *to.ip())?;
        let address = Target::Address { network, address: *to.ip(), port: to.port() };
        self.locals.networks(from).contains(&network).then_some(address)
    }

    fn redirected_datagrams(&mut self) {
        let mut buffer = vec![0; PACKET_BYTES_MAX];
        let mut control = nix::cmsg_space!(libc::sockaddr_in);
        for _ in 0..TURN_MAX {
            let Some(socket) = &self.redirect.datagrams else { return };
            match receive(socket, &mut buffer, &mut control) {
                Ok(Some((length, from, to))) => {
                    self.redirected_datagram(from, to, &buffer[..length])
                }
                Ok(None) | Err(Errno::EINTR) => {}
                Err(_) => return,
            }
        }
    }

    fn redirected_datagram(&mut self, from: SocketAddrV4, to: SocketAddrV4, data: &[u8]) {
        if to == self.redirect.resolver() {
            return self.dns_datagram(from, to, data);
        }
        if let Some(target) = self.reachable(*from.ip(), to)
            && !self.pass_redirected(target, from, to, data)
        {
            self.redirect.refuse(from, to);
        }
    }

    /// Reads initial packets from a log group: SYNs, or new datagrams and pings.
    fn begun(&mut self, way: Way) {
        let mut buffer = vec![0; nflog::DATAGRAM_BYTES_MAX];
        for _ in 0..TURN_MAX {
            let Redirect { calls, begun, .. } = &self.redirect;
            let Some(fd) = (if way == Way::Calls { calls } else { begun }) else { return };
            match recv(fd.as_raw_fd(), &mut buffer, MsgFlags::empty()) {
                Ok(length) => {
                    nflog::packets(&buffer[..length]).for_each(|packet| self.begins(packet))
                }
                // Packets were lost; their senders will retransmit.
                Err(Errno::EINTR | Errno::ENOBUFS) => {}
                Err(_) => return,
            }
        }
    }

    fn begins(&mut self, packet: &[u8]) {
        if let Some((from, to, data)) = packet::sent(packet) {
            self.redirected_datagram(from, to, data);
        } else if let Some((from, to)) = packet::pinged(packet) {
            if self.reachable(from, SocketAddrV4::new(to, 0)).is_some()
                && let Some(pong) = packet::pong(packet)
            {
                self.redirect.send_packet(from, &pong);
            }
        } else {
            self.call_in(packet);
        }
    }
}

fn raw() -> nix::Result<OwnedFd> {
    let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
    socket(AddressFamily::Inet, SockType::Raw, flags, SockProtocol::Raw)
}

/// Receives one datagram with its source and original destination.
fn receive(
    socket: &OwnedFd,
    buffer: &mut [u8],
    control: &mut [u8],
) -> nix::Result<Option<(usize, SocketAddrV4, SocketAddrV4)>> {
    let mut iov = [IoSliceMut::new(buffer)];
    let got =
        recvmsg::<SockaddrIn>(socket.as_raw_fd(), &mut iov, Some(control), MsgFlags::empty())?;
    let to = got.cmsgs()?.find_map(|cmsg| match cmsg {
        ControlMessageOwned::Ipv4OrigDstAddr(to) => Some(SocketAddrV4::from(SockaddrIn::from(to))),
        _ => None,
    });
    Ok(got.address.zip(to).map(|(from, to)| (got.bytes, SocketAddrV4::from(from), to)))
}
