//! Whose address a task sees: its gateway's, or the client's own.
//!
//! A published port keeps to the gateway unless its service wants otherwise. What tasks send to each
//! other has the sender's address, as between tasks that the kernel connects straight.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd};

use nix::sys::socket::{MsgFlags, send};

use crate::model::route::Source;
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

    /// Who the client of a flow is, also one that is held back.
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

    /// What the client of a flow connected to.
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

    /// Says to a task of this node who its client is, where its service wants that; false when the task
    /// did not take it.
    pub(super) fn introduce(&mut self, key: Key) -> bool {
        let Some(target) = self.flows.get(key).map(|flow| flow.target) else { return false };
        let version = match self.source(target) {
            Source::Gateway | Source::Client => return true,
            Source::ProxyV1 => header::version_1,
            Source::ProxyV2 => header::version_2,
        };
        let (from, to) = (self.client_address(key), self.asked_address(key));
        let Some(flow) = self.flows.get(key) else { return false };
        // The proxy of the task's node does it, and there is none for datagrams.
        let Some(server) = flow.server.as_ref().filter(|_| flow.datagrams.is_none()) else {
            return true;
        };
        let (Some(from), Some(to)) = (from, to) else { return false };
        // It is the first that is written: there is room for it.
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
        // Without the packet rules no answer would come back.
        let brought_back = self.source(target) == Source::Client && self.redirect.is_open();
        let client = brought_back.then(|| can_be_borrowed(client)).flatten()?;
        let IpAddr::V4(task) = task.ip().to_canonical() else { return None };
        // To itself a task would seem to talk with its own voice: it drops that.
        (!self.locals.are_one(client, task)).then_some(client)
    }
}

/// Tasks have no IPv6, and nobody outside answers to a loopback address.
fn can_be_borrowed(client: IpAddr) -> Option<Ipv4Addr> {
    match client.to_canonical() {
        IpAddr::V4(ip) if !ip.is_loopback() && !ip.is_unspecified() => Some(ip),
        _ => None,
    }
}
