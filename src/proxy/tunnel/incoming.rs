//! Authorizes the streams that other nodes request. This node decides from its own routes.
//!
//! This node refuses nodes that are not in its routes, such as removed ones. Any other node may
//! reach the tasks behind ingress ports, as it could through the port itself. A task's network
//! address is reachable only from nodes with a task on that network. The task must be local and
//! accept new connections. If the client dialled the task's own address, the task only needs to be
//! running.
//!
//! On a network, the task sees the client address in the request only if that is a task of the
//! requesting node on that network. This node refuses the address of another node's task or of a
//! service. It replaces any other address with the gateway's, so that a task whose route is late or
//! already removed can still connect. The client of a published port may have any address except
//! that of another node's task or of a service.
//!
//! A peer's certificate is verified at the handshake, and again at the first OPEN after ten
//! minutes.

use std::net::SocketAddr;

use skep_base::id::NodeId;
use skep_model::protocol::route::Source;
use skep_model::protocol::tunnel::{ControlFrame, Open, RefusalReason, StreamTarget};

use super::Tunnels;
use super::stream::{IncomingStream, Stream, StreamEvent};
use crate::context::Context;
use crate::routing::{Picked, Routes, Target};
use crate::slab::Key;

/// Interval for verifying a peer's certificate again, since a tunnel may outlive the certificate or
/// its root certificate.
pub(super) const VERIFY_INTERVAL_US: u64 = 600_000_000;

impl Tunnels {
    /// Handles an OPEN request on the tunnel `key`. `open` is `None` for an unsupported version.
    pub(super) fn on_open_request(&mut self, cx: &mut Context, key: Key, open: Option<Open>) {
        if !self.verify_if_due(cx, key) {
            // The peer reconnects with its current certificate.
            return self.close_tunnel(cx, key);
        }
        let node = self.tunnels.get(key).and_then(|tunnel| tunnel.node);
        let authorized = open.ok_or(RefusalReason::Version).and_then(|open| {
            let node = node.ok_or(RefusalReason::NoTask)?;
            let (target, backend) = self.authorize(cx, node, &open)?;
            let client = open.client.filter(|client| may_claim(&cx.routes, node, target, *client));
            Ok((Open { client, ..open }, (target, backend)))
        });
        let Some(tunnel) = self.tunnels.get_mut(key) else { return };
        match authorized {
            Ok((open, (target, backend))) => {
                let stream = self.streams.insert(Stream { owner: None, tunnel: Some(key) });
                tunnel.start_stream(stream, &open);
                (tunnel.client, tunnel.destination) = (open.client, open.destination);
                let request = IncomingStream { target, backend, datagrams: tunnel.datagrams };
                self.events.push_back((stream, StreamEvent::Incoming(request)));
            }
            Err(reason) => tunnel.send_frame(ControlFrame::Refused(reason), &mut self.buffers),
        }
    }

    /// Verifies the peer's certificate again if [`VERIFY_INTERVAL_US`] has passed. Returns false if
    /// the certificate is no longer valid.
    fn verify_if_due(&mut self, cx: &Context, key: Key) -> bool {
        let Some(tunnel) = self.tunnels.get_mut(key) else { return false };
        if cx.now - tunnel.verified_at < VERIFY_INTERVAL_US {
            return true;
        }
        tunnel.verified_at = cx.now;
        self.credentials
            .as_ref()
            .is_some_and(|credentials| credentials.authenticate(&tunnel.tls).is_some())
    }

    /// Finds the local task that `node` requests, and counts a connection to it.
    fn authorize(
        &self,
        cx: &mut Context,
        node: NodeId,
        open: &Open,
    ) -> Result<(Target, Picked), RefusalReason> {
        if self.peers.get(&node).is_none_or(|peer| peer.address.is_none()) {
            // The node was removed despite its valid certificate, or has just joined and will
            // retry.
            return Err(RefusalReason::NotOnNetwork);
        }
        if cx.is_full() {
            return Err(RefusalReason::Full);
        }
        match open.target {
            StreamTarget::Port { port, protocol } => {
                cx.routes.pick_local(port, protocol, open.task).ok_or(RefusalReason::NoTask)
            }
            StreamTarget::Network { network, address, port, .. } => {
                let is_foreign = |client: SocketAddr| cx.routes.is_foreign(client.ip(), node);
                let members = &self.network_members;
                let is_member =
                    members.is_current((network, node)) && !open.client.is_some_and(is_foreign);
                // A former member has no task whose address it may claim, so its claim is dropped.
                if !is_member && !members.has_just_left((network, node), cx.now) {
                    return Err(RefusalReason::NotOnNetwork);
                }
                let backend = cx.routes.task_at(network, address, port).filter(|backend| {
                    backend.node.is_none()
                        && backend.task == open.task
                        && port > 0
                        && cx.routes.is_in_rotation(open.destination, backend.task)
                });
                Ok((
                    Target::Address { network, address, port },
                    backend.ok_or(RefusalReason::NoTask)?,
                ))
            }
        }
    }
}

/// Whether the tasks of `target` may see `client` as the source of a stream from `node`.
fn may_claim(routes: &Routes, node: NodeId, target: Target, client: SocketAddr) -> bool {
    match (target, client) {
        (Target::Address { network, .. }, SocketAddr::V4(client)) => routes
            .task_at(network, *client.ip(), client.port())
            .is_some_and(|task| task.node == Some(node)),
        (Target::Address { .. }, SocketAddr::V6(_)) => false,
        (Target::Port(_), _) => {
            routes.source(target) != Source::Client || !routes.is_foreign(client.ip(), node)
        }
    }
}

#[cfg(test)]
mod tests {
    use skep_base::id::{NetworkId, TaskId};
    use skep_model::protocol::route::{OverlayRoute, RouteTable};

    use super::*;

    #[test]
    fn a_node_may_claim_only_its_own_tasks_on_the_network() {
        let (node, network) = (NodeId::new(1), NetworkId::new(1));
        let mut table = RouteTable::new();
        for (host, network, node) in [
            (1, network, Some(node)),
            (2, NetworkId::new(2), Some(node)),
            (3, network, Some(NodeId::new(2))),
            (4, network, None),
        ] {
            let (address, task) = ([10, 0, 0, host].into(), TaskId::new(host.into()));
            table.insert_overlay(OverlayRoute::Task { address, network, task, node }).unwrap();
        }
        let mut routes = Routes::default();
        routes.update(table, 1, 0);
        let target = Target::Address { network, address: [10, 0, 0, 4].into(), port: 53 };
        let is_allowed =
            |host: &u8| may_claim(&routes, node, target, ([10, 0, 0, *host], 9).into());
        assert_eq!((1..=5).filter(is_allowed).collect::<Vec<_>>(), [1]);
    }
}
