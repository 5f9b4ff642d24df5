//! What tasks send to each other and to their resolver, as far as it does not go straight through the
//! kernel: the packet rules (`host::net`) hand it over with the address that was meant.
//!
//! A connection is accepted at any address (TPROXY), and its socket says at which. Datagrams carry
//! theirs beside them and are answered by packets of our own, so that no port of the host is needed.
//! What begins is told by log groups, with the packet itself: the first packet of a connection, with which
//! [`crate::proxy::calls`] goes on, and by another one datagrams until one was answered, and pings. The rules vouch for
//! the source of each packet; here it is asked whether its task is on a network with what it wants to reach.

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
use crate::host::netlink::held;
use crate::model::hop::MESH_PORT;
use crate::model::route::ListenKey;
use crate::model::service::Protocol;
use crate::proxy::dns;
use crate::proxy::engine::Engine;
use crate::proxy::packet;
use crate::proxy::socket as sockets;
use crate::proxy::tag::Tag;
use crate::proxy::target::Target;

/// What is taken before others go on.
const TURN_MAX: usize = 64;

/// The longest packet there is.
const PACKET_BYTES_MAX: usize = 65_536;

/// What an event of this part is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Way {
    Streams,
    Datagrams,
    /// First packets of connections.
    Calls,
    /// Datagrams that were not answered yet, and pings.
    Begun,
}

/// The sockets at which redirected packets arrive, and the one by which answers leave.
#[derive(Debug, Default)]
pub(super) struct Redirect {
    names: Option<Names>,
    streams: Option<OwnedFd>,
    datagrams: Option<OwnedFd>,
    calls: Option<OwnedFd>,
    begun: Option<OwnedFd>,
    answers: Option<OwnedFd>,
    /// For packets that go on into this host.
    inward: Option<OwnedFd>,
    /// Tells the fragments of one packet from those of the next.
    packet_id: u16,
    /// Why the last try to open them failed.
    fault: Option<Errno>,
}

impl Redirect {
    /// For the tasks of the daemon with these names.
    pub(super) fn new(names: Option<Names>) -> Self {
        Self { names, ..Self::default() }
    }

    /// This host as its tasks see it.
    pub(super) fn gateway(&self) -> Ipv4Addr {
        self.names.as_ref().map_or(Ipv4Addr::UNSPECIFIED, |names| names.gateway)
    }

    /// Where its tasks ask for names.
    pub(super) fn resolver(&self) -> SocketAddrV4 {
        SocketAddrV4::new(self.gateway(), dns::PORT)
    }

    /// Under which names the sockets travel to the next proxy.
    fn keys(&self) -> [ListenKey; 4] {
        let ip = Some(self.gateway().into());
        let key = |port, protocol| ListenKey { ip, port, protocol };
        // No socket listens at the last ones: they only need a name.
        [
            key(MESH_PORT, Protocol::Tcp),
            key(MESH_PORT, Protocol::Udp),
            key(MESH_PORT + 1, Protocol::Udp),
            key(MESH_PORT + 2, Protocol::Udp),
        ]
    }

    /// Takes over a socket of the proxy before this one; gives back what is none of these.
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

    /// What the next proxy takes over.
    pub(super) fn handed(&self) -> impl Iterator<Item = (ListenKey, &OwnedFd)> {
        let sockets = [&self.streams, &self.datagrams, &self.begun, &self.calls];
        self.keys()
            .into_iter()
            .zip(sockets)
            .filter_map(|(key, socket)| Some((key, socket.as_ref()?)))
    }

    /// Whether answers to borrowed addresses come back.
    pub(super) const fn is_open(&self) -> bool {
        self.answers.is_some()
    }

    /// The socket that accepts connections.
    pub(super) const fn streams(&self) -> Option<&OwnedFd> {
        self.streams.as_ref()
    }

    /// Opens what is not open yet.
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
            self.calls = Some(held::listen(names.calls)?);
        }
        if self.begun.is_none() {
            self.begun = Some(held::listen(names.datagrams)?);
        }
        let inward = raw()?;
        setsockopt(&inward, sockopt::Mark, &names.mark)?;
        self.inward = Some(inward);
        self.answers = Some(raw()?);
        Ok(())
    }

    /// Sends a datagram from an address that need not be this host's. One that cannot leave is
    /// dropped, as on any way.
    pub(super) fn send(&mut self, from: SocketAddrV4, to: SocketAddrV4, data: &[u8]) {
        self.send_packet(*to.ip(), &packet::datagram(from, to, data));
    }

    /// Sends the first packet of a connection on into this host, where it is accepted.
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

    /// Resets the connection that this packet would begin.
    pub(super) fn reset(&mut self, packet: &[u8]) {
        if let (Some(call), Some(reset)) = (packet::call(packet), packet::call_refused(packet)) {
            self.send_packet(*call.from.ip(), &reset);
        }
    }

    /// A descriptor that stands where a client's will be.
    pub(super) fn placeholder(&self) -> Option<OwnedFd> {
        self.answers.as_ref()?.try_clone().ok()
    }

    /// Tells a task that nobody takes datagrams there.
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
    /// Opens the sockets that are not open, of this proxy or the one before it. Without them published
    /// ports go on, and each new table is a new try: a program of the host may have held the port.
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
                // Of an earlier try.
                Ok(()) | Err(Errno::EEXIST) => {}
                Err(errno) => log::error!("cannot watch what tasks send: {errno}"),
            }
        }
    }

    /// The next proxy goes on with them.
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
            // It may have gone by now.
            let (Ok(from), Ok(to)) = (from, to) else { continue };
            let (from, to) = (SocketAddrV4::from(from), SocketAddrV4::from(to));
            if to == self.redirect.resolver() {
                self.dns_accept(client, *from.ip());
                continue;
            }
            let Some(client) = self.join((from, to), client) else { continue };
            // The task that had taken its call is gone.
            match self.reachable(*from.ip(), to) {
                Some(target) if !self.has_enough(*from.ip()) => {
                    self.begin(target, client, Some(*from.ip()), None);
                }
                _ => sockets::reset(client),
            }
        }
    }

    /// What a task reaches at an address: only what is on a network with it.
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

    /// What begins: first packets of connections, or datagrams that were not answered yet and pings.
    fn begun(&mut self, way: Way) {
        let mut buffer = vec![0; held::HEARD_BYTES_MAX];
        for _ in 0..TURN_MAX {
            let Redirect { calls, begun, .. } = &self.redirect;
            let Some(fd) = (if way == Way::Calls { calls } else { begun }) else { return };
            match recv(fd.as_raw_fd(), &mut buffer, MsgFlags::empty()) {
                Ok(length) => {
                    held::packets(&buffer[..length]).for_each(|packet| self.begins(packet))
                }
                // Some were lost: who sent them repeats them.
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

/// One datagram, where it came from and where it was to go.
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
