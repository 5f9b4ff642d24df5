//! The server side of the tunnel, which authorizes incoming streams.
//!
//! Nodes that are not in the routes are refused. Any other node may reach tasks behind ingress
//! ports, because every node serves those. A task's network address is reachable only from nodes
//! with a task on that network. The task must be local and accept new connections according to this
//! node's routes; by its own address it is reachable as long as it runs.

use std::net::SocketAddr;

use super::link::Stage;
use crate::model::protocol::route::{ListenKey, OverlayKey, OverlayRoute};
use crate::model::protocol::tunnel::{ControlFrame, Open, RefusalReason, StreamTarget};
use crate::model::service::{Protocol, PublishMode};
use crate::proxy::balance::{BackendSlot, Picked};
use crate::proxy::engine::Engine;
use crate::proxy::slab::Key;
use crate::proxy::target::Target;

/// Interval for rechecking a peer's certificate, since a link may outlive it or its root.
pub(super) const JUDGED_US: u64 = 600_000_000;

impl Engine {
    /// Handles an OPEN request.
    pub(super) fn serve(&mut self, key: Key, open: Option<Open>) {
        if !self.judge_again(key) {
            // The peer reconnects with its current certificate.
            return self.lose(key);
        }
        let (client, asked) = open.map_or((None, None), |open| (open.client, open.destination));
        let found = match open {
            Some(open) => self.find_task(key, &open),
            None => Err(RefusalReason::Version),
        };
        let Some(link) = self.hop.links.get_mut(key) else { return };
        (link.ended_here, link.ended_there) = (false, false);
        (link.client, link.asked) = (client, asked);
        link.datagrams = open.is_some_and(|open| match open.target {
            StreamTarget::Port { protocol, .. } | StreamTarget::Network { protocol, .. } => {
                protocol == Protocol::Udp
            }
        });
        match found {
            Ok((target, picked)) => {
                link.stage = Stage::Opening;
                self.begin_for(key, target, picked);
            }
            Err(why) => link.tell(ControlFrame::Refused(why), &mut self.hop.tools),
        }
    }

    /// Rechecks the peer's certificate when due. Returns false if it is no longer valid.
    fn judge_again(&mut self, key: Key) -> bool {
        let Some(link) = self.hop.links.get_mut(key) else { return false };
        if self.now - link.judged < JUDGED_US {
            return true;
        }
        link.judged = self.now;
        self.hop.identity.as_ref().is_some_and(|own| own.member(&link.tls).is_some())
    }

    fn find_task(&mut self, key: Key, open: &Open) -> Result<(Target, Picked), RefusalReason> {
        let node =
            self.hop.links.get(key).and_then(|link| link.node).ok_or(RefusalReason::NoTask)?;
        let peer = self.hop.peers.get(&node).ok_or(RefusalReason::NotOnNetwork)?;
        if peer.address.is_none() {
            // The node was removed despite its valid certificate, or has just joined and will
            // retry.
            return Err(RefusalReason::NotOnNetwork);
        }
        if self.flows.len() >= self.limits.flows {
            return Err(RefusalReason::Full);
        }
        match open.target {
            StreamTarget::Port { port, protocol } => {
                let any = ListenKey::any(port, protocol);
                let others = self
                    .by_key
                    .keys()
                    .filter(|it| it.ip.is_some() && it.port == port && it.protocol == protocol);
                for key in std::iter::once(any).chain(others.copied()) {
                    let is_open = |it: &crate::model::protocol::route::Listener| {
                        it.mode == PublishMode::Ingress
                    };
                    let Some(port) = self.by_key.get(&key).copied() else { continue };
                    if !self.table.listener(&key).is_some_and(is_open) {
                        continue;
                    }
                    let balance = self.ports.get_mut(port).map(|port| &mut port.balance);
                    if let Some(picked) = balance.and_then(|it| it.take(open.task)) {
                        return Ok((Target::Listener(port), picked));
                    }
                }
                Err(RefusalReason::NoTask)
            }
            StreamTarget::Network { network, address, port, .. } => {
                if !self.hop.members.contains(&(network, node)) {
                    return Err(RefusalReason::NotOnNetwork);
                }
                match self.table.overlay(&OverlayKey::Task(address)) {
                    Some(OverlayRoute::Task { network: on, task, node: None, .. })
                        if *on == network
                            && *task == open.task
                            && port > 0
                            && self.services.permits(open.destination, *task) =>
                    {
                        let target = Target::Address { network, address, port };
                        let addr = SocketAddr::from((address, port));
                        let place = BackendSlot(0);
                        Ok((target, Picked { place, task: *task, addr, node: None, last: true }))
                    }
                    _ => Err(RefusalReason::NoTask),
                }
            }
        }
    }
}
