//! UDP between tasks, which keeps the sender's address and port.
//!
//! The proxy injects each datagram into the receiving task as a raw packet. A socket could not be
//! bound to the sender's port while a program on the host holds that port on all addresses.
//!
//! The receiver's replies are ordinary datagrams to a task address. If a session has injected
//! datagrams with the reverse endpoints, a reply returns through it, and so comes from the address
//! that the client sent to, which may be a virtual IP. If there are several such sessions, the one
//! that injected last takes the reply. Any other datagram starts a session of its own, so the
//! receiver can write to the sender from any socket and at any time.
//!
//! A reply therefore comes from the task's own address if the task replies from another port, or if
//! the session has expired. Datagrams may have 0 to 65,507 bytes. The clients of published ports do
//! not keep their source port.

use std::net::{IpAddr, SocketAddr, SocketAddrV4};

use super::Udp;
use super::listener::Origin;
use super::session::{Endpoints, Session, Transport};
use crate::context::Context;
use crate::routing::{BackendSlot, Target};
use crate::slab::Key;
use crate::tcp::{IncomingDatagrams, Tcp};
use crate::tunnel::Tunnels;

impl Udp {
    /// Forwards a datagram that a local task sent to a cluster network address.
    pub(crate) fn on_redirected(
        &mut self,
        cx: &mut Context,
        tcp: &mut Tcp,
        tunnels: &mut Tunnels,
        from: SocketAddrV4,
        to: SocketAddrV4,
        datagram: &[u8],
    ) {
        let Some(target) = cx.routes.reachable(*from.ip(), to) else { return };
        if let Some(key) = self.reply_session(cx, Endpoints { client: to, task: from }) {
            return self.send_to_client(cx, key, datagram);
        }
        self.send_from_task(cx, tcp, tunnels, target, (from, to), datagram);
    }

    /// Sends a local task's datagram to `target`. The replies come from the address of `to`.
    pub(crate) fn send_from_task(
        &mut self,
        cx: &mut Context,
        tcp: &mut Tcp,
        tunnels: &mut Tunnels,
        target: Target,
        (from, to): (SocketAddrV4, SocketAddrV4),
        datagram: &[u8],
    ) {
        let session = self.session_for(cx, tcp, tunnels, target, origin(from, to));
        if !session.is_some_and(|key| self.send_to_task(cx, key, datagram)) {
            cx.injector.reject_udp(from, to);
        }
    }

    /// Handles a local task's report that it has no socket for a datagram from `sender`.
    pub(crate) fn on_port_unreachable(
        &mut self,
        cx: &mut Context,
        task: SocketAddrV4,
        sender: SocketAddrV4,
    ) {
        if let Some(key) = self.reply_session(cx, Endpoints { client: sender, task }) {
            self.fail(cx, key);
        } else if let Some(target) = cx.routes.reachable(*task.ip(), sender)
            && let Some(key) = self.by_client.get(&(target, origin(task, sender))).copied()
        {
            // The datagram was a reply. The sender's next one starts a session, and is refused.
            self.close(cx, key);
        } else if cx.routes.local_tasks().contains(*sender.ip())
            && let Some(vip) = cx.routes.service_of(*task.ip())
        {
            // The datagram took the direct path, and the error quotes the task's own address.
            cx.injector.reject_udp(sender, SocketAddrV4::new(vip, task.port()));
        }
    }

    /// Starts a session for a client on another node. Dropping `incoming` closes its stream.
    pub(crate) fn add_incoming(&mut self, cx: &mut Context, incoming: IncomingDatagrams) {
        let IncomingDatagrams { socket, target, client } = incoming;
        let Target::Address { network, address, port } = target else { return };
        let client_task = cx.routes.task_at(network, *client.ip(), client.port());
        let Some(node) = client_task.and_then(|task| task.node).filter(|_| !cx.draining) else {
            return;
        };
        let endpoints = Endpoints { client, task: SocketAddrV4::new(address, port) };
        let transport = Transport::Incoming { endpoints, socket, node };
        self.evict_if_full(cx, IpAddr::V4(*client.ip()));
        let origin = origin(client, endpoints.task);
        self.insert(cx, Session::new(target, BackendSlot(0), origin, transport));
    }

    /// Closes the sessions that inject packets, because their replies now go to the next proxy.
    pub(crate) fn close_injected(&mut self, cx: &mut Context) {
        for key in self.sessions.keys() {
            if self.sessions.get(key).and_then(Session::injected_endpoints).is_some() {
                self.close(cx, key);
            }
        }
    }

    /// The session that takes the replies to the packets injected with these endpoints.
    fn reply_session(&mut self, cx: &mut Context, endpoints: Endpoints) -> Option<Key> {
        let key = self.by_endpoints.get(&endpoints).copied()?;
        if self.sessions.get(key)?.is_stale(&cx.routes) {
            self.close(cx, key);
            return None;
        }
        Some(key)
    }
}

const fn origin(from: SocketAddrV4, to: SocketAddrV4) -> Origin {
    Origin { client: SocketAddr::V4(from), local: IpAddr::V4(*to.ip()), interface: 0 }
}

/// The endpoints of the packets for the local task at `task`, if the client is another task.
pub(super) fn local_endpoints(
    cx: &Context,
    target: Target,
    client: SocketAddr,
    task: SocketAddr,
) -> Option<Endpoints> {
    let (Target::Address { .. }, SocketAddr::V4(task)) = (target, task) else { return None };
    let source = cx.source_address(target, client.ip(), task.into())?;
    Some(Endpoints { client: SocketAddrV4::new(source, client.port()), task })
}
