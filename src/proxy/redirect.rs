//! Receives the task traffic that the netfilter rules (`host::net`) redirect to the proxy: DNS, and
//! all cluster traffic except that between tasks on the same network and node, by address or on the
//! direct path.
//!
//! TCP is accepted with TPROXY, so the socket's local address is the original destination. UDP
//! carries the destination in a control message. The rules drop packets whose source address does not
//! belong to the sending interface, so the source identifies the task.
//!
//! The first packets of a flow are only copied to the proxy through netfilter log groups, so a host
//! firewall cannot drop them. One group delivers SYNs, and the other delivers pings, port
//! unreachable errors, and datagrams of flows without a response yet. This module answers pings to
//! reachable addresses itself.
//!
//! While no proxy is running, packets are dropped and their senders retransmit. The next proxy
//! inherits the sockets.

use std::io::IoSliceMut;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use nix::errno::Errno;
use nix::libc;
use nix::sys::epoll::EpollFlags;
use nix::sys::socket::{
    ControlMessageOwned, MsgFlags, SockaddrIn, getpeername, getsockname, recv, recvmsg,
};
use skep_host::net::Names;
use skep_host::netlink::nflog;
use skep_model::protocol::route::ListenKey;
use skep_model::protocol::tunnel::MESH_PORT;
use skep_model::service::Protocol;

use crate::context::Context;
use crate::net::{packet, socket};
use crate::poller::{RedirectSocket, Tag};

/// Packets or connections handled before yielding to other events.
const BATCH_MAX: usize = 64;

const PACKET_BYTES_MAX: usize = 65_536;

/// The port and protocol that identify each [`RedirectSocket`] in a takeover. Nothing listens on
/// the last two.
const TAKEOVER_KEYS: [(u16, Protocol); 4] = [
    (MESH_PORT, Protocol::Tcp),
    (MESH_PORT, Protocol::Udp),
    (MESH_PORT + 1, Protocol::Udp),
    (MESH_PORT + 2, Protocol::Udp),
];

/// Traffic from a local task.
#[derive(Debug)]
pub(super) enum Traffic<'a> {
    /// A SYN packet that the rules hold back.
    Syn(&'a [u8]),
    Connection(OwnedFd),
    /// The payload of a datagram.
    Datagram(&'a [u8]),
    /// The task has no socket for a datagram that went in the opposite direction.
    PortUnreachable,
}

/// The sockets that receive redirected traffic.
#[derive(Debug)]
pub(super) struct Redirect {
    names: Option<Names>,
    /// Indexed by [`RedirectSocket`].
    sockets: [Option<OwnedFd>; 4],
    /// Why the last attempt to open the sockets failed.
    error: Option<Errno>,
}

impl Redirect {
    /// `names` holds the daemon's gateway address, packet mark and log groups. Without it nothing
    /// is redirected.
    pub(super) fn new(cx: &mut Context, names: Option<Names>) -> Self {
        cx.gateway = names.as_ref().map_or(Ipv4Addr::UNSPECIFIED, |names| names.gateway);
        Self { names, sockets: Default::default(), error: None }
    }

    fn takeover_keys(&self) -> Option<[ListenKey; 4]> {
        let ip = Some(self.names.as_ref()?.gateway.into());
        Some(TAKEOVER_KEYS.map(|(port, protocol)| ListenKey { ip, port, protocol }))
    }

    /// Adopts a socket from the previous proxy. Returns it if it is not a redirect socket.
    pub(super) fn adopt(&mut self, key: ListenKey, socket: OwnedFd) -> Option<OwnedFd> {
        let Some(index) = self.takeover_keys().into_iter().flatten().position(|other| other == key)
        else {
            return Some(socket);
        };
        self.sockets[index] = Some(socket);
        None
    }

    /// The sockets to hand to the next proxy.
    pub(super) fn sockets(&self) -> impl Iterator<Item = (ListenKey, BorrowedFd<'_>)> {
        let sockets = self.takeover_keys().into_iter().flatten().zip(&self.sockets);
        sockets.filter_map(|(key, socket)| Some((key, socket.as_ref()?.as_fd())))
    }

    /// Opens the missing sockets and registers all with epoll. After a failure, published ports
    /// still work. Each new table retries, since a host program may have released the port.
    pub(super) fn open(&mut self, cx: &mut Context) {
        if cx.injector.is_open() || cx.draining {
            return;
        }
        let error = self.open_missing(cx).err();
        if let Some(errno) = error.filter(|_| self.error != error) {
            let address = SocketAddrV4::new(cx.gateway, MESH_PORT);
            log::error!("tasks cannot reach services, {address} cannot be opened: {errno}");
        }
        self.error = error;
        for (kind, socket) in RedirectSocket::ALL.into_iter().zip(&self.sockets) {
            let Some(socket) = socket else { continue };
            let is_tcp = kind == RedirectSocket::Tcp;
            let flags = if is_tcp { cx.admission.client_interest() } else { EpollFlags::EPOLLIN };
            match cx.poller.add(socket, flags, Tag::Redirect(kind)) {
                // Already registered by an earlier attempt.
                Ok(()) | Err(Errno::EEXIST) => {}
                Err(errno) => log::error!("cannot poll a socket for task traffic: {errno}"),
            }
        }
    }

    fn open_missing(&mut self, cx: &mut Context) -> nix::Result<()> {
        let Some(names) = &self.names else { return Ok(()) };
        let address = SocketAddrV4::new(names.gateway, MESH_PORT);
        for (kind, slot) in RedirectSocket::ALL.into_iter().zip(&mut self.sockets) {
            if slot.is_none() {
                *slot = Some(match kind {
                    RedirectSocket::Tcp => socket::open_transparent(address, Protocol::Tcp)?,
                    RedirectSocket::Udp => socket::open_transparent(address, Protocol::Udp)?,
                    RedirectSocket::DatagramLog => nflog::listen(names.udp_log_group)?,
                    RedirectSocket::SynLog => nflog::listen(names.syn_log_group)?,
                });
            }
        }
        cx.injector.open(names.mark)
    }

    /// Closes the sockets. The next proxy has its own copies.
    pub(super) fn close(&mut self, cx: &Context) {
        self.sockets
            .iter_mut()
            .filter_map(Option::take)
            .for_each(|socket| cx.poller.remove(socket));
    }

    /// Pauses or resumes accepting.
    pub(super) fn update_interest(&self, cx: &Context) {
        let kind = RedirectSocket::Tcp;
        if let Some(listener) = &self.sockets[kind as usize]
            && let Err(errno) =
                cx.poller.modify(listener, cx.admission.client_interest(), Tag::Redirect(kind))
        {
            log::error!("cannot poll the listener for task connections: {errno}");
        }
    }

    /// Reads a ready socket, and passes each item to `handle` with its source and destination.
    pub(super) fn on_event(
        &self,
        cx: &mut Context,
        kind: RedirectSocket,
        handle: impl FnMut(&mut Context, SocketAddrV4, SocketAddrV4, Traffic<'_>),
    ) {
        let Some(socket) = &self.sockets[kind as usize] else { return };
        match kind {
            RedirectSocket::Tcp => accept_connections(cx, socket, handle),
            RedirectSocket::Udp => read_datagrams(cx, socket, handle),
            RedirectSocket::DatagramLog | RedirectSocket::SynLog => read_log(cx, socket, handle),
        }
    }
}

fn accept_connections(
    cx: &mut Context,
    listener: &OwnedFd,
    mut handle: impl FnMut(&mut Context, SocketAddrV4, SocketAddrV4, Traffic<'_>),
) {
    for _ in 0..BATCH_MAX {
        if cx.admission.pause_if_full(cx.now) {
            return;
        }
        let client = match socket::accept(listener.as_fd()) {
            Ok(client) => client,
            Err(errno) if cx.admission.should_retry_accept(errno, cx.now) => continue,
            Err(_) => return,
        };
        let fd = client.as_raw_fd();
        // These fail if the client has already disconnected.
        if let (Ok(from), Ok(to)) = (getpeername::<SockaddrIn>(fd), getsockname::<SockaddrIn>(fd)) {
            handle(cx, from.into(), to.into(), Traffic::Connection(client));
        }
    }
}

fn read_datagrams(
    cx: &mut Context,
    socket: &OwnedFd,
    mut handle: impl FnMut(&mut Context, SocketAddrV4, SocketAddrV4, Traffic<'_>),
) {
    let mut buffer = vec![0; PACKET_BYTES_MAX];
    let mut control = nix::cmsg_space!(libc::sockaddr_in);
    for _ in 0..BATCH_MAX {
        match receive(socket, &mut buffer, &mut control) {
            Ok(Some((length, from, to))) => {
                handle(cx, from, to, Traffic::Datagram(&buffer[..length]))
            }
            Ok(None) | Err(Errno::EINTR) => {}
            Err(_) => return,
        }
    }
}

/// Reads initial packets from a log group: SYNs, or new datagrams and ICMP messages.
fn read_log(
    cx: &mut Context,
    socket: &OwnedFd,
    mut handle: impl FnMut(&mut Context, SocketAddrV4, SocketAddrV4, Traffic<'_>),
) {
    let mut buffer = vec![0; nflog::DATAGRAM_BYTES_MAX];
    for _ in 0..BATCH_MAX {
        let length = match recv(socket.as_raw_fd(), &mut buffer, MsgFlags::empty()) {
            Ok(length) => length,
            // Packets were lost; their senders will retransmit.
            Err(Errno::EINTR | Errno::ENOBUFS) => continue,
            Err(_) => return,
        };
        for packet in nflog::packets(&buffer[..length]) {
            if let Some((from, to, data)) = packet::parse_udp(packet) {
                handle(cx, from, to, Traffic::Datagram(data));
            } else if let Some(syn) = packet::parse_syn(packet) {
                handle(cx, syn.from, syn.to, Traffic::Syn(packet));
            } else if let Some((sender, task)) = packet::parse_port_unreachable(packet) {
                handle(cx, task, sender, Traffic::PortUnreachable);
            } else if let Some((from, to)) = packet::parse_echo_request(packet)
                && cx.routes.reachable(from, SocketAddrV4::new(to, 0)).is_some()
                && let Some(reply) = packet::echo_reply(packet)
            {
                cx.injector.send(from, &reply);
            }
        }
    }
}

/// Receives one datagram with its source and original destination.
fn receive(
    socket: &OwnedFd,
    buffer: &mut [u8],
    control: &mut [u8],
) -> nix::Result<Option<(usize, SocketAddrV4, SocketAddrV4)>> {
    let mut iov = [IoSliceMut::new(buffer)];
    let message =
        recvmsg::<SockaddrIn>(socket.as_raw_fd(), &mut iov, Some(control), MsgFlags::empty())?;
    let to = message.cmsgs()?.find_map(|cmsg| match cmsg {
        ControlMessageOwned::Ipv4OrigDstAddr(to) => Some(SocketAddrV4::from(SockaddrIn::from(to))),
        _ => None,
    });
    Ok(message.address.zip(to).map(|(from, to)| (message.bytes, SocketAddrV4::from(from), to)))
}
