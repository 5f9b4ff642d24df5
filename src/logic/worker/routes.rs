//! Builds the proxy's route table from the local tasks and the leader's mesh records, and sends it
//! when it changes.
//!
//! A port is bound as soon as a task that publishes it is prepared, so that a conflict is detected
//! before the task starts. Tasks of one service share its ports.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::chain::Chain;
use super::io::{Output, RefusedPort};
use super::machine::{Host, Machine, Wanted};
use super::next::LINK_WAIT;
use crate::base::id::{NetworkId, NodeId, TaskId};
use crate::base::time::Now;
use crate::logic::mesh::{self, Facts, Links, Local, Published, Update};
use crate::model::network::{Network, Reach};
use crate::model::route::{ListenKey, Listener, RouteTable};
use crate::model::service::{Port, PublishMode};
use crate::model::task::{Address, TaskState};

/// The range for dynamically assigned host-mode ports (the kernel's ephemeral range).
pub const OPEN_PORTS: std::ops::RangeInclusive<u16> = 32_768..=60_999;

/// A task is rejected after this many dynamically assigned port numbers were refused.
pub const OPEN_PORTS_TRIES_MAX: u32 = 8;

/// The route table, its inputs and the generation that the proxy applied.
#[derive(Debug, Default)]
pub(super) struct Routes {
    generation: u64,
    applied: u64,
    table: Arc<RouteTable>,
    /// The local tasks from which the table was built.
    locals: Vec<Local>,
    facts: Facts,
    links: Links,
    /// `facts` or `links` changed since the table was built.
    told: bool,
    /// The proxy may hold a table of an earlier run.
    stale: bool,
}

impl Routes {
    /// `stale` is true if the proxy may still have a table of an earlier run; `facts` are that
    /// run's mesh records.
    pub(super) fn new(stale: bool, facts: Facts) -> Self {
        Self { stale, facts, ..Self::default() }
    }

    pub(super) const fn facts(&self) -> &Facts {
        &self.facts
    }

    pub(super) const fn generation(&self) -> u64 {
        self.generation
    }

    pub(super) const fn applied(&self) -> u64 {
        self.applied
    }

    /// Records that the proxy applied a table.
    pub(super) fn note_applied(&mut self, generation: u64) {
        self.applied = self.applied.max(generation.min(self.generation));
    }

    /// Applies a mesh update from the leader.
    pub(super) fn hear(&mut self, update: Update) {
        self.facts.take(update);
        self.told = true;
    }

    /// Sets the addresses of the host's interfaces.
    pub(super) fn set_links(&mut self, links: Links) {
        self.told |= links != self.links;
        self.links = links;
    }

    /// The addresses on which this node listens for a task.
    pub(super) fn keys(&self, machine: &Machine) -> Vec<ListenKey> {
        ports(machine).flat_map(|port| port.keys(&self.links).collect::<Vec<_>>()).collect()
    }

    /// Makes a task wait while the interface of a host-mode port has no address, since the port
    /// cannot be bound. Running tasks are unaffected, and ingress ports stay reachable through the
    /// nodes that have the interface.
    pub(super) fn await_link(&self, machine: &mut Machine, now: Now) {
        let starts = machine.ports_in.is_none() && machine.host != Host::Running;
        let lacking = if starts { self.lacking(machine) } else { None };
        let Some(Published { key, interface, .. }) = lacking else {
            if machine.no_link.take().is_some() {
                machine.status.err.clear();
            }
            return;
        };
        let key = ListenKey { ip: None, ..key };
        let err =
            format!("cannot publish port {key}: this node has no address on interface {interface}");
        // Reject at once if the interface is missing, as another node may have it. After a reboot
        // it existed before, so wait.
        let may_come = machine.rebooted || self.links.contains_key(&interface);
        let since = *machine.no_link.get_or_insert(now.mono);
        if may_come && now.mono < since + LINK_WAIT {
            machine.status.err = err;
        } else {
            machine.set(TaskState::Rejected, now.wall, "preparing", err);
        }
    }

    /// The task's first host-mode port that has no address to listen on.
    fn lacking(&self, machine: &Machine) -> Option<Published> {
        let mut own = ports(machine).filter(|port| port.mode == PublishMode::Host);
        own.find(|port| port.keys(&self.links).next().is_none())
    }

    /// Rebuilds the table if its inputs changed, and sends it if it differs.
    pub(super) fn update(
        &mut self,
        own: NodeId,
        tasks: &BTreeMap<TaskId, Machine>,
        networks: &BTreeMap<NetworkId, Arc<Network>>,
        chains: &BTreeMap<TaskId, Chain>,
        out: &mut Vec<Output>,
    ) {
        let machines = tasks.values().filter(|it| holds_ports(it) || it.host == Host::Running);
        let of_chain =
            |(base, chain): (&TaskId, &Chain)| chain.newest().map(|newest| (newest, *base));
        let known: BTreeMap<TaskId, TaskId> = chains.iter().filter_map(of_chain).collect();
        let locals: Vec<Local> = machines
            .map(|machine| {
                let known = known.get(&machine.task.id).copied();
                local(machine, known.unwrap_or(machine.task.id), networks)
            })
            .collect();
        let stale = std::mem::take(&mut self.stale);
        if !std::mem::take(&mut self.told) && !stale && locals == self.locals {
            return;
        }
        let (table, left_out) = mesh::table(own, &self.links, &locals, &self.facts);
        self.locals = locals;
        if stale || table != *self.table {
            self.generation += 1;
            self.table = Arc::new(table);
            let (generation, table) = (self.generation, Arc::clone(&self.table));
            out.push(Output::Routes { generation, table, left_out });
        }
    }

    /// Assigns a number to each dynamic port that has none. The choice is deterministic per task,
    /// so that a restarted daemon requests the port that the proxy already holds.
    pub(super) fn take_open_ports(&self, machine: &mut Machine) {
        for (at, port) in machine.task.ports.iter().enumerate() {
            if !is_open(port) || machine.open_ports.iter().any(|(place, _)| *place == at) {
                continue;
            }
            let span = u64::from(*OPEN_PORTS.end() - *OPEN_PORTS.start()) + 1;
            let seed = [
                u64::try_from(machine.task.id.0.0 & u128::from(u64::MAX)).unwrap_or(0),
                u64::try_from(at).unwrap_or(0),
                u64::from(machine.open_ports_tried),
            ];
            let mix = |hash: u64, word: u64| (hash ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            let hash = seed.into_iter().fold(0, mix) >> 16;
            let free = (0..span)
                .filter_map(|n| u16::try_from((hash.wrapping_add(n)) % span).ok())
                .map(|n| *OPEN_PORTS.start() + n)
                .find(|number| {
                    let taken = |listener: &Listener| {
                        listener.key.port == *number && listener.key.protocol == port.protocol
                    };
                    !self.table.listeners().any(taken)
                });
            machine.open_ports.extend(free.map(|number| (at, number)));
        }
    }
}

impl Machine {
    /// Restores the dynamically assigned port numbers from the task's status.
    pub(super) fn keep_open_ports(&mut self) {
        for (at, port) in self.task.ports.iter().enumerate() {
            let same = |told: &&Port| {
                told.target == port.target && told.protocol == port.protocol && told.published != 0
            };
            if is_open(port)
                && let Some(told) = self.status.ports.iter().find(same)
            {
                self.open_ports.retain(|(other, _)| *other != at);
                self.open_ports.push((at, told.published));
            }
        }
    }

    /// The published number of a port on this node, or 0 if none is assigned yet.
    pub(super) fn published(&self, at: usize, port: &Port) -> u16 {
        let open = self.open_ports.iter().find(|(place, _)| *place == at);
        open.map_or(port.published, |(_, number)| *number)
    }

    pub(super) fn host_ports(&self) -> Vec<Port> {
        let ports = self.task.ports.iter().enumerate();
        let host = ports.filter(|(_, port)| port.mode == PublishMode::Host);
        host.map(|(at, port)| Port { published: self.published(at, port), ..port.clone() })
            .collect()
    }
}

/// A host-mode port whose number the node picks.
fn is_open(port: &Port) -> bool {
    port.mode == PublishMode::Host && port.published == 0
}

/// A task holds its ports from preparation until it should stop.
pub(super) fn holds_ports(machine: &Machine) -> bool {
    machine.wanted() >= Wanted::Ready && !machine.is_over()
}

/// The ports of a task on this node.
fn ports(machine: &Machine) -> impl Iterator<Item = Published> {
    machine.task.ports.iter().enumerate().filter_map(|(at, port)| {
        let published = machine.published(at, port);
        (published != 0).then(|| Published::new(port, published))
    })
}

/// Describes a local task for the mesh table.
fn local(machine: &Machine, known: TaskId, networks: &BTreeMap<NetworkId, Arc<Network>>) -> Local {
    let runs = machine.host == Host::Running;
    let joined = |address: &Address| {
        let network = networks.get(&address.network).filter(|it| it.reach() != Reach::Apart)?;
        runs.then(|| (*address, network.name.clone()))
    };
    let is_internal =
        |own: &Address| networks.get(&own.network).is_some_and(|network| network.internal);
    let dns = machine.task.spec.container.dns.as_ref();
    let own = machine.task.addresses.iter().filter_map(|own| networks.get(&own.network));
    Local {
        task: Arc::clone(&machine.task),
        known,
        outside: !machine.task.addresses.iter().all(is_internal),
        servers: mesh::name_servers(dns, own.map(Arc::as_ref)),
        ports: if holds_ports(machine) { ports(machine).collect() } else { Vec::new() },
        attached: machine.task.addresses.iter().filter_map(joined).collect(),
        serves: machine.in_rotation(),
    }
}

/// The error message for a task whose port could not be bound.
pub(super) fn refusal(port: &RefusedPort) -> String {
    let ListenKey { port: published, protocol, .. } = port.key;
    let key = ListenKey::any(published, protocol);
    format!("cannot publish port {key}: {}", port.reason)
}
