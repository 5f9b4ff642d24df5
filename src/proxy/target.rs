//! The target of a connection, and the choice of a task for it.
//!
//! Each flow has a target, whose tasks share one [`Balance`]. Access control happens before a flow
//! starts, not here.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};

use crate::base::id::{NetworkId, TaskId};
use crate::model::protocol::route::{OverlayKey, OverlayRoute, RouteTable};
use crate::proxy::balance::{BackendSlot, Balance, Picked};
use crate::proxy::engine::{Engine, Port};
use crate::proxy::slab::Key;

/// What a client wants to reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Target {
    /// A published port.
    Listener(Key),
    /// A service or a task by its address on one of the cluster's own networks.
    Address { network: NetworkId, address: Ipv4Addr, port: u16 },
}

/// The tasks behind each service address.
#[derive(Debug, Default)]
pub(super) struct Services {
    by_address: BTreeMap<Ipv4Addr, Balance>,
}

impl Services {
    /// Applies the services that differ between `before` and `table`. Remaining tasks keep their
    /// connection counts.
    pub(super) fn update(&mut self, before: &RouteTable, table: &RouteTable) {
        let is_there = |address: &Ipv4Addr| table.overlay(&OverlayKey::Service(*address)).is_some();
        self.by_address.retain(|address, _| is_there(address));
        for route in table.overlays() {
            if let OverlayRoute::Service { address, backends, .. } = route
                && before.overlay(&route.key()) != Some(route)
            {
                self.by_address.entry(*address).or_default().update(backends);
            }
        }
    }

    /// Whether a client that dialled `asked` may connect to `task`. A service sends no new
    /// connections to a task that is out of rotation.
    pub(super) fn permits(&self, asked: Option<SocketAddr>, task: TaskId) -> bool {
        let Some(SocketAddr::V4(asked)) = asked else { return true };
        self.by_address.get(asked.ip()).is_none_or(|balance| balance.lists(task))
    }
}

impl Engine {
    /// Picks a task of `target` that is not in `tried`, and counts a connection to it.
    pub(super) fn pick(&mut self, target: Target, tried: &[BackendSlot]) -> Option<Picked> {
        let now = self.now;
        let Target::Address { network, address, port } = target else {
            return self.balance(target)?.pick(tried, now);
        };
        if let Some(OverlayRoute::Service { network: on, .. }) =
            self.table.overlay(&OverlayKey::Service(address))
        {
            if *on != network {
                return None;
            }
            let mut picked = self.balance(target)?.pick(tried, now)?;
            picked.addr.set_port(port);
            return Some(picked);
        }
        match self.table.overlay(&OverlayKey::Task(address))? {
            OverlayRoute::Task { network: on, task, node, .. }
                if *on == network && tried.is_empty() =>
            {
                let addr = SocketAddr::from((address, port));
                Some(Picked { place: BackendSlot(0), task: *task, addr, node: *node, last: true })
            }
            _ => None,
        }
    }

    /// Whether a client assigned to this task may keep using it.
    pub(super) fn is_listed(&mut self, target: Target, place: BackendSlot) -> bool {
        match target {
            Target::Address { address, .. } if !self.services.by_address.contains_key(&address) => {
                let task = self.table.overlay(&OverlayKey::Task(address));
                matches!(task, Some(OverlayRoute::Task { .. }))
            }
            _ => self.balance(target).is_some_and(|balance| balance.is_listed(place)),
        }
    }

    /// The target's load balancer. A task's own address has none.
    pub(super) fn balance(&mut self, target: Target) -> Option<&mut Balance> {
        match target {
            Target::Listener(_) => self.listener(target).map(|port| &mut port.balance),
            Target::Address { address, .. } => self.services.by_address.get_mut(&address),
        }
    }

    /// The published port that a flow came through, if it is still there.
    pub(super) fn listener(&mut self, target: Target) -> Option<&mut Port> {
        match target {
            Target::Listener(port) => self.ports.get_mut(port),
            Target::Address { .. } => None,
        }
    }
}
