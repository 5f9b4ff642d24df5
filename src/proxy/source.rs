//! Chooses the source address that a task sees: its gateway's or the client's.
//!
//! Published ports use the gateway unless the service configures otherwise. Task-to-task traffic
//! keeps the sender's address, as when the kernel routes it directly.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd};

use nix::sys::socket::{MsgFlags, send};

use crate::model::protocol::route::Source;
use crate::proxy::engine::Engine;
use crate::proxy::header;
use crate::proxy::slab::Key;
use crate::proxy::socket;
use crate::proxy::target::Target;

impl Engine {
    /// The address to dial a flow's task from; `None` is the gateway's.
    pub(super) fn flow_source(&mut self, key: Key, task: SocketAddr) -> Option<Ipv4Addr> {
        let flow = self.flows.get(key)?;
        let target = flow.target;
        if self.source(target) != Source::Client {
            return None;
        }
        let client = self.client_address(key)?;
        self.borrowed(target, client.ip(), task)
    }

    /// The address of a flow's client, even while its SYN is held.
    pub(super) fn client_address(&self, key: Key) -> Option<SocketAddr> {
        let flow = self.flows.get(key)?;
        if let Some(client) = &flow.datagrams {
            return Some(**client);
        }
        match (flow.held, &flow.client) {
            (Some((from, _)), _) => Some(from.into()),
            (None, Some(client)) => socket::peer(client.as_fd()),
            (None, None) => self.hop.links.get(flow.link?)?.client,
        }
    }

    /// The address that a flow's client dialled.
    pub(super) fn asked_address(&self, key: Key) -> Option<SocketAddr> {
        let flow = self.flows.get(key)?;
        let Some(client) = &flow.client else { return self.hop.links.get(flow.link?)?.asked };
        let mut asked = socket::own(client.as_fd())?;
        if let Target::Listener(port) = flow.target
            && let Some(port) = self.ports.get(port)
        {
            asked.set_port(port.key.port);
        }
        Some(asked)
    }

    /// Sends the PROXY header to a local task if its service is configured for one. Returns false
    /// on failure.
    pub(super) fn introduce(&mut self, key: Key) -> bool {
        let Some(target) = self.flows.get(key).map(|flow| flow.target) else { return false };
        let version = match self.source(target) {
            Source::Gateway | Source::Client => return true,
            Source::ProxyV1 => header::version_1,
            Source::ProxyV2 => header::version_2,
        };
        let (from, to) = (self.client_address(key), self.asked_address(key));
        let Some(flow) = self.flows.get(key) else { return false };
        // A remote task gets the header from its own proxy, and UDP has none.
        let Some(server) = flow.server.as_ref().filter(|_| flow.datagrams.is_none()) else {
            return true;
        };
        let (Some(from), Some(to)) = (from, to) else { return false };
        // This is the first write, so the send buffer has space.
        let header = version(from, to);
        send(server.as_raw_fd(), &header, MsgFlags::MSG_NOSIGNAL) == Ok(header.len())
    }

    pub(super) fn source(&mut self, target: Target) -> Source {
        match target {
            Target::Listener(_) => {
                self.listener(target).map_or(Source::Gateway, |port| port.source)
            }
            Target::Address { .. } => Source::Client,
        }
    }

    /// The source address of a UDP session to a task of this node; `None` is the gateway's.
    ///
    /// A task on several networks that reaches itself through a virtual IP sees that IP as the
    /// client. It would reply to the gateway from its address on its last network, which need not
    /// be the address that the session is connected to.
    pub(super) fn datagram_source(
        &mut self,
        target: Target,
        client: IpAddr,
        task: SocketAddr,
    ) -> Option<Ipv4Addr> {
        self.borrowed(target, client, task).or_else(|| match (target, client) {
            (Target::Address { address, .. }, IpAddr::V4(client)) => {
                (self.locals.networks(client).len() > 1).then_some(address)
            }
            _ => None,
        })
    }

    /// The address to dial a task of this node from; `None` is the gateway's.
    pub(super) fn borrowed(
        &mut self,
        target: Target,
        client: IpAddr,
        task: SocketAddr,
    ) -> Option<Ipv4Addr> {
        // Without the netfilter rules, responses would not return to the proxy.
        let brought_back = self.source(target) == Source::Client && self.redirect.is_open();
        let client = brought_back.then(|| can_be_borrowed(client)).flatten()?;
        let IpAddr::V4(task) = task.ip().to_canonical() else { return None };
        // A task drops packets whose source is its own address.
        (!self.locals.are_one(client, task)).then_some(client)
    }
}

/// Tasks have no IPv6, and their responses to a loopback address would not reach the proxy.
fn can_be_borrowed(client: IpAddr) -> Option<Ipv4Addr> {
    match client.to_canonical() {
        IpAddr::V4(ip) if !ip.is_loopback() && !ip.is_unspecified() => Some(ip),
        _ => None,
    }
}
