//! Builds the proxy's route table from the local tasks and the leader's mesh records, and sends it
//! when it changes.
//!
//! A port is bound as soon as a task that publishes it is prepared, so that a conflict is detected
//! before the task starts. Tasks of one service share its ports.
//!
//! A task leaves the table before it stops. It gets its stop signal once the proxy has acknowledged
//! that table and its connections have closed, after a timeout, or immediately if its lease expires.
//! Remaining connections stay open until the task closes them, so it can finish its responses within
//! the grace period.
//!
//! A rebuild takes time in proportion to the table, so one rebuild per change would make the cost of
//! a large deploy quadratic. Rebuilds for changes that can wait are therefore rate-limited
//! ([`Urgency`]). The limit allows bursts, so it does not delay a single change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_base::id::{NetworkId, NodeId, TaskId};
use skep_base::time::{Now, Span, Time};
use skep_model::network::{Connectivity, Network};
use skep_model::problem::Problem;
use skep_model::protocol::route::{ListenKey, Listener, OverlayRoute, RouteTable};
use skep_model::service::{Port, PublishMode};
use skep_model::task::{Address, TaskState};

use super::chain::RestartChain;
use super::io::{Config, Output, RefusedPort};
use super::next_step::INTERFACE_TIMEOUT;
use super::task_machine::{Desired, HostState, TaskMachine};
use crate::allocator::EPHEMERAL_PORTS;
use crate::mesh::{
    self, InterfaceAddresses, LocalTask, MeshRecord, MeshRecords, PublishedPort, Update,
};
use crate::template::Context;

/// A task is rejected after this many dynamically assigned port numbers were refused.
pub(crate) const DYNAMIC_PORT_ATTEMPTS_MAX: u32 = 8;

/// The time between rate-limited rebuilds, for each route of the table.
const REBUILD_INTERVAL_PER_ROUTE: Span = Span::from_nanos(200_000);

/// The longest time between rate-limited rebuilds, and so the longest delay of a change.
pub(super) const REBUILD_INTERVAL_MAX: Span = Span::from_millis(250);

/// Rebuilds are not delayed until their intervals add up to this.
const REBUILD_BURST: Span = Span::from_secs(1);

/// How soon the table must be rebuilt.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Urgency {
    /// The table is current.
    #[default]
    None,
    /// A service has changed, or a local task that has no traffic yet. A task that starts or stops
    /// causes an immediate rebuild, which includes these changes.
    RateLimited,
    Immediate,
}

impl Urgency {
    fn of_record(record: &MeshRecord, local_node: NodeId) -> Self {
        match record {
            // The table takes this node's tasks from the worker.
            MeshRecord::Task { node, .. } if *node == local_node => Self::None,
            MeshRecord::Service { .. } => Self::RateLimited,
            MeshRecord::Task { .. } | MeshRecord::Node { .. } | MeshRecord::FloatingIp(_) => {
                Self::Immediate
            }
        }
    }

    fn of_local_tasks(old: &[LocalTask], new: &[LocalTask]) -> Self {
        // Dynamic host ports are chosen among those that the table lacks.
        let is_urgent = |task: &&LocalTask| {
            let has_host_port = task.ports.iter().any(|port| port.mode == PublishMode::Host);
            task.serving || task.fallback || !task.attached.is_empty() || has_host_port
        };
        if old == new {
            Self::None
        } else if old.iter().filter(is_urgent).eq(new.iter().filter(is_urgent)) {
            Self::RateLimited
        } else {
            Self::Immediate
        }
    }
}

/// The route table, its inputs and the generation that the proxy applied.
#[derive(Debug, Default)]
pub(super) struct Routes {
    generation: u64,
    applied: u64,
    table: Arc<RouteTable>,
    /// The local tasks from which the table was built.
    locals: Vec<LocalTask>,
    records: MeshRecords,
    interfaces: InterfaceAddresses,
    /// The worker has a session with a leader.
    connected: bool,
    /// The most urgent change of an input since the table was built.
    pending: Urgency,
    /// The end of the intervals of all earlier rebuilds.
    intervals_end: Time,
    /// The next table is sent even if it is unchanged. The proxy may hold a table of an earlier run,
    /// or a task may wait for the next generation.
    stale: bool,
}

impl Routes {
    /// `stale` is true if the proxy may still have a table of an earlier run; `records` are that
    /// run's mesh records.
    pub(super) fn new(stale: bool, records: MeshRecords) -> Self {
        let pending = if stale { Urgency::Immediate } else { Urgency::None };
        Self { stale, pending, records, ..Self::default() }
    }

    pub(super) const fn records(&self) -> &MeshRecords {
        &self.records
    }

    /// The first generation that includes the inputs of the last [`Self::update`].
    pub(super) fn generation(&self) -> u64 {
        self.generation + u64::from(self.stale)
    }

    /// When a delayed rebuild is due.
    pub(super) fn deadline(&self) -> Option<Time> {
        (self.pending != Urgency::None).then(|| self.intervals_end - REBUILD_BURST)
    }

    /// Whether the pending changes need a rebuild now.
    pub(super) fn is_due(&self, now: Time) -> bool {
        self.pending == Urgency::Immediate || self.deadline().is_some_and(|at| at <= now)
    }

    pub(super) const fn applied(&self) -> u64 {
        self.applied
    }

    pub(super) fn has_peers(&self) -> bool {
        self.table.overlays().any(|route| matches!(route, OverlayRoute::Peer { .. }))
    }

    /// The services' ingress ports, without addresses. Empty until the proxy has applied a table
    /// that was built from the current records.
    pub(super) fn applied_ingress_ports(&self) -> Vec<ListenKey> {
        let mut keys = Vec::new();
        let is_current = self.pending == Urgency::None && self.applied == self.generation;
        for record in self.records.iter().filter(|_| is_current) {
            if let MeshRecord::Service { ports, .. } = record {
                keys.extend(ports.iter().map(|port| ListenKey { ip: None, ..port.key }));
            }
        }
        keys
    }

    /// Records that the proxy applied a table.
    pub(super) fn mark_applied(&mut self, generation: u64) {
        self.applied = self.applied.max(generation.min(self.generation));
    }

    /// Applies a mesh update from the leader.
    pub(super) fn apply_mesh_update(&mut self, update: Update, local_node: NodeId) {
        let keys = update.put.iter().map(MeshRecord::key).chain(update.removed.iter().copied());
        for record in keys.filter_map(|key| self.records.get(key)).chain(&update.put) {
            self.pending = self.pending.max(Urgency::of_record(record, local_node));
        }
        if update.complete {
            self.pending = Urgency::Immediate;
        } else if !update.left_networks.is_empty() {
            self.pending = self.pending.max(Urgency::RateLimited);
        }
        self.records.apply(update);
    }

    /// Sets the addresses of the host's interfaces.
    pub(super) fn set_interfaces(&mut self, interfaces: InterfaceAddresses) {
        if interfaces != self.interfaces {
            self.pending = Urgency::Immediate;
        }
        self.interfaces = interfaces;
    }

    /// Sets whether the worker has a session, which only the route of a floating IP depends on.
    pub(super) fn set_connected(&mut self, connected: bool) {
        if connected != self.connected && self.records.floating_ip().is_some() {
            self.pending = Urgency::Immediate;
        }
        self.connected = connected;
    }

    /// The addresses on which this node listens for a task.
    pub(super) fn keys(&self, state: &TaskMachine) -> Vec<ListenKey> {
        ports(state).flat_map(|port| port.keys(&self.interfaces).collect::<Vec<_>>()).collect()
    }

    /// Makes a task wait while the interface of a host-mode port has no address, since the port
    /// cannot be bound. Running tasks are unaffected, and ingress ports stay reachable through the
    /// nodes that have the interface.
    pub(super) fn await_interface(&self, state: &mut TaskMachine, now: Now) {
        let is_starting = state.ports_generation.is_none() && state.host != HostState::Running;
        let unbindable = if is_starting { self.unbindable_port(state) } else { None };
        let Some(PublishedPort { key, interface, .. }) = unbindable else {
            if state.awaiting_interface_since.take().is_some() {
                state.status.err = Problem::default();
            }
            return;
        };
        let key = ListenKey { ip: None, ..key };
        let err = Problem::new(format!(
            "cannot publish port {key}: this node has no address on interface {interface}"
        ));
        // Reject at once if the interface is missing, as another node may have it. After a reboot
        // it existed before, so wait.
        let may_appear = state.rebooted || self.interfaces.contains_key(&interface);
        let since = *state.awaiting_interface_since.get_or_insert(now.mono);
        if may_appear && now.mono < since + INTERFACE_TIMEOUT {
            state.status.err = err;
        } else {
            state.set_state(TaskState::Rejected, now.wall, "preparing", err);
        }
    }

    /// The task's first host-mode port that has no address to listen on.
    fn unbindable_port(&self, state: &TaskMachine) -> Option<PublishedPort> {
        let mut host_mode = ports(state).filter(|port| port.mode == PublishMode::Host);
        host_mode.find(|port| port.keys(&self.interfaces).next().is_none())
    }

    /// Rebuilds the table if that is due, and sends it if it differs.
    pub(super) fn update(
        &mut self,
        now: Time,
        config: &Config,
        tasks: &BTreeMap<TaskId, TaskMachine>,
        networks: &BTreeMap<NetworkId, Arc<Network>>,
        chains: &BTreeMap<TaskId, RestartChain>,
        out: &mut Vec<Output>,
    ) {
        let states = tasks.values().filter(|it| holds_ports(it) || it.host == HostState::Running);
        let of_chain =
            |(base, chain): (&TaskId, &RestartChain)| chain.newest().map(|newest| (newest, *base));
        let advertised: BTreeMap<TaskId, TaskId> = chains.iter().filter_map(of_chain).collect();
        let locals: Vec<LocalTask> = states
            .map(|state| {
                let advertised = advertised.get(&state.task.id).copied();
                local_task(state, advertised.unwrap_or(state.task.id), networks, config)
            })
            .collect();
        self.pending = self.pending.max(Urgency::of_local_tasks(&self.locals, &locals));
        if !self.is_due(now) {
            self.stale = self.pending != Urgency::None;
            return;
        }
        self.pending = Urgency::None;
        let floating_ip = self.records.floating_ip();
        let floating_ip =
            floating_ip.and_then(|it| it.route(config.node, self.connected, &self.interfaces));
        let interfaces = floating_ip.as_ref().map_or(&self.interfaces, |(_, extended)| extended);
        let (mut table, mut first_error) =
            mesh::table(config.node, interfaces, &locals, &self.records);
        if let Some((route, _)) = floating_ip {
            first_error =
                first_error.or(table.insert_overlay(OverlayRoute::FloatingIp(route)).err());
        }
        self.locals = locals;
        let routes = u64::try_from(table.route_count()).unwrap_or(u64::MAX);
        let interval = Span(REBUILD_INTERVAL_PER_ROUTE.0.saturating_mul(routes));
        self.intervals_end =
            self.intervals_end.clamp(now, now + REBUILD_BURST) + interval.min(REBUILD_INTERVAL_MAX);
        if std::mem::take(&mut self.stale) || table != *self.table {
            self.generation += 1;
            self.table = Arc::new(table);
            let (generation, table) = (self.generation, Arc::clone(&self.table));
            out.push(Output::Routes { generation, table, first_error });
        }
    }

    /// Ends the wait for the connections of each stopping task whose service has no other task in
    /// rotation. The wait would only prolong the service's outage.
    pub(super) fn skip_needless_draining(
        &self,
        local_node: NodeId,
        tasks: &mut BTreeMap<TaskId, TaskMachine>,
    ) {
        let is_draining = |state: &TaskMachine| {
            state.stopping.is_some_and(|it| it.check_connections_at.is_some())
        };
        if !tasks.values().any(is_draining) {
            return;
        }
        let local = tasks.values().filter(|it| it.in_rotation()).map(|it| it.task.service);
        let remote = self.records.iter().filter_map(|record| match record {
            MeshRecord::Task { service, node, serving: true, .. } if *node != local_node => {
                Some(*service)
            }
            _ => None,
        });
        let served: BTreeSet<_> = local.chain(remote).collect();
        let unserved = tasks.values_mut().filter(|it| !served.contains(&it.task.service));
        for stopping in unserved.filter_map(|it| it.stopping.as_mut()) {
            stopping.check_connections_at = None;
        }
    }

    /// Assigns a number to each dynamic port that has none. The choice is deterministic per task,
    /// so that a restarted daemon requests the port that the proxy already holds.
    pub(super) fn assign_dynamic_ports(&self, state: &mut TaskMachine) {
        for (index, port) in state.task.ports.iter().enumerate() {
            if !is_dynamic(port)
                || state.dynamic_ports.iter().any(|(port_index, _)| *port_index == index)
            {
                continue;
            }
            let span = u64::from(*EPHEMERAL_PORTS.end() - *EPHEMERAL_PORTS.start()) + 1;
            let seed = [
                u64::try_from(state.task.id.0.0 & u128::from(u64::MAX)).unwrap_or(0),
                u64::try_from(index).unwrap_or(0),
                u64::from(state.dynamic_port_attempts),
            ];
            let mix = |hash: u64, value: u64| (hash ^ value).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            let hash = seed.into_iter().fold(0, mix) >> 16;
            let free = (0..span)
                .filter_map(|n| u16::try_from((hash.wrapping_add(n)) % span).ok())
                .map(|n| *EPHEMERAL_PORTS.start() + n)
                .find(|number| {
                    let taken = |listener: &Listener| {
                        listener.key.port == *number && listener.key.protocol == port.protocol
                    };
                    !self.table.listeners().any(taken)
                });
            state.dynamic_ports.extend(free.map(|number| (index, number)));
        }
    }
}

impl TaskMachine {
    /// Restores the dynamically assigned port numbers from the task's status.
    pub(super) fn restore_dynamic_ports(&mut self) {
        for (index, port) in self.task.ports.iter().enumerate() {
            let same = |reported: &&Port| {
                reported.target == port.target
                    && reported.protocol == port.protocol
                    && reported.published != 0
            };
            if is_dynamic(port)
                && let Some(reported) = self.status.ports.iter().find(same)
            {
                self.dynamic_ports.retain(|(other, _)| *other != index);
                self.dynamic_ports.push((index, reported.published));
            }
        }
    }

    /// The published number of a port on this node, or 0 if none is assigned yet.
    pub(super) fn published(&self, index: usize, port: &Port) -> u16 {
        let dynamic = self.dynamic_ports.iter().find(|(port_index, _)| *port_index == index);
        dynamic.map_or(port.published, |(_, number)| *number)
    }

    pub(super) fn host_ports(&self) -> Vec<Port> {
        let ports = self.task.ports.iter().enumerate();
        let host = ports.filter(|(_, port)| port.mode == PublishMode::Host);
        host.map(|(index, port)| Port { published: self.published(index, port), ..port.clone() })
            .collect()
    }
}

/// A host-mode port whose number the node picks.
fn is_dynamic(port: &Port) -> bool {
    port.mode == PublishMode::Host && port.published == 0
}

/// A task holds its ports from preparation until it should stop.
pub(super) fn holds_ports(state: &TaskMachine) -> bool {
    state.desired() >= Desired::Ready && !state.is_terminal()
}

/// The ports of a task on this node.
fn ports(state: &TaskMachine) -> impl Iterator<Item = PublishedPort> {
    state.task.ports.iter().enumerate().filter_map(|(index, port)| {
        let published = state.published(index, port);
        (published != 0).then(|| PublishedPort::new(port, published))
    })
}

/// Describes a local task for the mesh table.
fn local_task(
    state: &TaskMachine,
    advertised_id: TaskId,
    networks: &BTreeMap<NetworkId, Arc<Network>>,
    config: &Config,
) -> LocalTask {
    let is_running = state.host == HostState::Running;
    let attached_network = |address: &Address| {
        let network = networks
            .get(&address.network)
            .filter(|it| it.connectivity() != Connectivity::ExternalOnly)?;
        is_running.then(|| (*address, network.name.clone()))
    };
    let is_internal = |id| networks.get(&id).is_some_and(|network| network.internal);
    let dns = state.task.spec.container.dns.as_ref();
    let context =
        Context { task: &state.task, node: config.node, description: &config.description };
    LocalTask {
        hostname: mesh::task_hostname(&context),
        task: Arc::clone(&state.task),
        advertised_id,
        has_external_access: !state.task.is_internal_only(is_internal),
        servers: mesh::name_servers(dns),
        ports: if holds_ports(state) { ports(state).collect() } else { Vec::new() },
        attached: state.task.addresses.iter().filter_map(attached_network).collect(),
        serving: state.in_rotation(),
        fallback: state.is_fallback(),
    }
}

/// The error message for a task whose port could not be bound.
pub(super) fn bind_error(port: &RefusedPort) -> String {
    let ListenKey { port: published, protocol, .. } = port.key;
    let key = ListenKey::any(published, protocol);
    format!("cannot publish port {key}: {}", port.reason)
}
