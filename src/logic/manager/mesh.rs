//! Sends service discovery and routing records (`MeshRecord`s) to each node: a full set when it joins,
//! then incremental changes.
//!
//! Each node gets the records of the networks it is on. Records are therefore stored once, and a
//! session tracks only its networks. Changes come from committed entries and node state changes.
//! There is no batching here, because reports are already committed in batches and each entry
//! yields at most one message per node.

use std::collections::{BTreeMap, BTreeSet};

use skep_base::id::{NetworkId, NodeId, ServiceId, TaskId};
use skep_model::network::{Connectivity, Network};
use skep_model::node::Node;
use skep_model::object::ObjectId;
use skep_model::object::Stored;
use skep_model::service::Service;
use skep_model::task::{Task, TaskState};
use skep_model::{dispatcher, rollout};

use super::io::Output;
use crate::mesh::{
    FloatingIpRecord, MeshRecord, MeshRecords, NodeAccess, PublishedPort, RecordKey, Update,
    task_hostname,
};
use crate::store::{Applied, Effect, Store};
use crate::template::Context;

/// What has been sent to one node.
#[derive(Debug, Default)]
struct Session {
    /// The node needs the full set.
    needs_full_sync: bool,
    networks: BTreeSet<NetworkId>,
}

/// The mesh records and the sessions that receive them.
#[derive(Debug, Default)]
pub(super) struct Mesh {
    sessions: BTreeMap<NodeId, Session>,
    records: MeshRecords,
    /// Objects whose records may have changed.
    nodes: BTreeSet<NodeId>,
    services: BTreeSet<ServiceId>,
    cluster_changed: bool,
    rollout_changed: bool,
    /// Tasks, paired with each current or former network.
    tasks: BTreeSet<(TaskId, NetworkId)>,
    /// Nodes whose set of networks may have changed.
    stale_subscriptions: BTreeSet<NodeId>,
    /// Some session needs the full set.
    has_pending_full_sync: bool,
}

impl Mesh {
    /// Starts a node's session. It gets the full set.
    pub(super) fn join(&mut self, node: NodeId) {
        self.sessions.insert(node, Session { needs_full_sync: true, ..Session::default() });
        self.has_pending_full_sync = true;
    }

    /// A node's session ended.
    pub(super) fn leave(&mut self, node: NodeId) {
        self.sessions.remove(&node);
    }

    /// Recomputes and resends all records when this manager starts leading.
    pub(super) fn resync_all(&mut self, store: &Store) {
        self.sessions.values_mut().for_each(|session| session.needs_full_sync = true);
        self.has_pending_full_sync = true;
        self.records = MeshRecords::default();
        self.nodes = store.nodes().map(|node| node.id).collect();
        self.services = store.services().map(|service| service.id).collect();
        self.tasks = store.tasks().flat_map(|task| task_networks(task)).collect();
    }

    /// A node went down, or came back.
    pub(super) fn state_changed(&mut self, store: &Store, node: NodeId) {
        self.tasks.extend(store.tasks_of_node(node).flat_map(|task| task_networks(task)));
    }

    /// An entry is committed.
    pub(super) fn on_commit(&mut self, applied: &Applied) {
        for old in applied.before.iter().flatten() {
            if let Stored::Task(task) = old {
                self.stale_subscriptions.extend(task.node);
                self.tasks.extend(task_networks(task));
            }
        }
        for effect in &applied.effects {
            match effect {
                Effect::Put(Stored::Node(node)) => {
                    self.nodes.insert(node.id);
                }
                Effect::Put(Stored::Service(service)) => {
                    self.services.insert(service.id);
                }
                Effect::Put(Stored::Task(task)) => {
                    self.tasks.extend(task_networks(task));
                    self.stale_subscriptions.extend(task.node);
                }
                Effect::Put(Stored::Network(_)) => {
                    self.stale_subscriptions.extend(self.sessions.keys())
                }
                Effect::Remove(ObjectId::Network(id)) => {
                    self.records.apply(Update { left_networks: vec![*id], ..Update::default() });
                    self.stale_subscriptions.extend(self.sessions.keys());
                }
                Effect::Remove(ObjectId::Node(id)) => {
                    self.nodes.insert(*id);
                }
                Effect::Remove(ObjectId::Service(id)) => {
                    self.services.insert(*id);
                }
                Effect::Put(Stored::Cluster(_)) => self.cluster_changed = true,
                Effect::Put(Stored::Resource(it)) if it.kind == dispatcher::RESOURCE_KIND => {
                    self.cluster_changed = true;
                }
                Effect::Put(Stored::Resource(it)) if it.kind == rollout::RESOURCE_KIND => {
                    self.rollout_changed = true;
                }
                Effect::Put(_) | Effect::Remove(_) => {}
            }
        }
    }

    /// Sends each node its pending changes.
    pub(super) fn flush(
        &mut self,
        store: &Store,
        is_down: impl Fn(NodeId) -> bool,
        out: &mut Vec<Output>,
    ) {
        let changed = self.refresh_records(store, is_down);
        let stale_subscriptions = std::mem::take(&mut self.stale_subscriptions);
        if !std::mem::take(&mut self.has_pending_full_sync)
            && changed.is_empty()
            && stale_subscriptions.is_empty()
        {
            return;
        }
        for (node, session) in &mut self.sessions {
            let complete = std::mem::take(&mut session.needs_full_sync);
            if !complete && changed.is_empty() && !stale_subscriptions.contains(node) {
                continue;
            }
            let mut update = Update { complete, ..Update::default() };
            if complete {
                session.networks.clear();
                update.put.extend(self.records.nodes().cloned());
                update.put.extend(self.records.get(RecordKey::FloatingIp(())).cloned());
            } else {
                let is_subscribed =
                    |key: &RecordKey| key.network().is_none_or(|it| session.networks.contains(&it));
                for key in changed.iter().filter(|key| is_subscribed(key)) {
                    match self.records.get(*key) {
                        Some(record) => update.put.push(record.clone()),
                        None => update.removed.push(*key),
                    }
                }
            }
            if complete || stale_subscriptions.contains(node) {
                let networks = networks_of(store, *node);
                for network in networks.difference(&session.networks) {
                    update.put.extend(self.records.in_network(*network).cloned());
                }
                update.left_networks = session.networks.difference(&networks).copied().collect();
                session.networks = networks;
            }
            if !update.is_empty() {
                out.push(Output::Mesh { node: *node, update });
            }
        }
    }

    /// Updates the records and returns the keys that were added, changed or removed.
    fn refresh_records(
        &mut self,
        store: &Store,
        is_down: impl Fn(NodeId) -> bool,
    ) -> Vec<RecordKey> {
        let mut changed = Vec::new();
        let records = &mut self.records;
        let mut set = |key: RecordKey, record: Option<MeshRecord>| {
            if records.set(key, record) {
                changed.push(key);
            }
        };
        if self.cluster_changed {
            // The feature level and the heartbeat period decide which workers are metered.
            self.nodes.extend(store.nodes().map(|node| node.id));
        }
        if std::mem::take(&mut self.cluster_changed) || !self.nodes.is_empty() {
            let record = FloatingIpRecord::from_store(store).map(MeshRecord::FloatingIp);
            set(RecordKey::FloatingIp(()), record);
        }
        if !self.nodes.is_empty() {
            // The first or last outbound-only worker changes the record of every manager.
            let needs_relays = store.nodes().any(|node| node.description.outbound_only.is_some());
            self.nodes.extend(store.nodes().filter(|it| it.manager.is_some()).map(|it| it.id));
            for id in std::mem::take(&mut self.nodes) {
                set(
                    RecordKey::Node(id),
                    store.node(id).and_then(|it| node_record(store, it, needs_relays)),
                );
            }
        }
        if std::mem::take(&mut self.rollout_changed) {
            self.services.extend(store.services().map(|service| service.id));
        }
        for id in std::mem::take(&mut self.services) {
            for network in store.networks() {
                let record = store.service(id).and_then(|it| service_record(store, network, it));
                set(RecordKey::Service(network.id, id), record);
            }
        }
        let borrowers = self
            .tasks
            .iter()
            .filter_map(|it| store.task(it.0))
            .filter(|it| it.takes_service_addresses());
        let successors = borrowers.flat_map(|it| store.tasks_of_slot(it.service, it.slot));
        let successors: Vec<_> = successors.flat_map(|it| task_networks(it)).collect();
        self.tasks.extend(successors);
        for (id, network_id) in std::mem::take(&mut self.tasks) {
            let up = |node| !is_down(node);
            let task = store.task(id).filter(|task| task.node.is_some_and(up));
            let record = store
                .network(network_id)
                .zip(task)
                .and_then(|(network, task)| task_record(store, network, task));
            set(RecordKey::Task(network_id, id), record);
        }
        changed
    }
}

fn node_record(store: &Store, node: &Node, needs_relays: bool) -> Option<MeshRecord> {
    let access = match node.description.outbound_only {
        Some(lan) => NodeAccess::OutboundOnly(lan),
        None if needs_relays && node.manager.is_some() => NodeAccess::Relay,
        None => NodeAccess::Direct,
    };
    let (address, ping_interval) = (node.address.parse().ok()?, store.metered_ping_interval(node));
    Some(MeshRecord::Node { node: node.id, address, access, ping_interval })
}

/// A task with each of its networks.
fn task_networks(task: &Task) -> impl Iterator<Item = (TaskId, NetworkId)> {
    task.addresses.iter().map(|address| (task.id, address.network))
}

/// The networks whose records a node receives: ingress, and those of its tasks.
fn networks_of(store: &Store, node: NodeId) -> BTreeSet<NetworkId> {
    let live = store.tasks_of_node(node).filter(|task| !task.status.state.is_terminal());
    let attached = live.flat_map(|task| &task.addresses).map(|address| address.network);
    let attached: BTreeSet<NetworkId> = attached.collect();
    let is_subscribed = |it: &&std::sync::Arc<Network>| it.ingress || attached.contains(&it.id);
    store.networks().filter(is_subscribed).map(|network| network.id).collect()
}

fn service_record(store: &Store, network: &Network, service: &Service) -> Option<MeshRecord> {
    let ports = match network.ingress && !service.spec.stopped {
        true => PublishedPort::ingress_ports(&service.ports),
        false => Vec::new(),
    };
    let attached = service.spec.task.networks.iter().find(|it| it.network == network.id);
    if ports.is_empty() && (network.ingress || attached.is_none()) {
        return None;
    }
    let vip = service.vips.iter().find(|vip| vip.network == network.id);
    Some(MeshRecord::Service {
        network: network.id,
        service: service.id,
        name: service.spec.name.to_string(),
        aliases: attached.map(|it| it.aliases.clone()).unwrap_or_default(),
        vip: vip.map(|vip| vip.address),
        ports,
        holds_clients: store.rollout_of(&service.spec).is_some_and(|it| it.state.holds_clients),
    })
}

/// A task's record on a network. On ingress, only serving and fallback tasks have one. Elsewhere,
/// starting and stopping tasks do too, because peers that they call may look them up.
fn task_record(store: &Store, network: &Network, task: &Task) -> Option<MeshRecord> {
    let address = task.addresses.iter().find(|address| address.network == network.id)?;
    let state = task.status.state;
    if task.status.is_stopped_locally() {
        return None;
    }
    let serves = state == TaskState::Running && task.should_run() && !task.status.is_unhealthy();
    let fallback =
        !serves && task.may_be_fallback() && task.is_active() && state >= TaskState::Starting;
    let ports = PublishedPort::ingress_ports(&task.ports);
    // A waiting successor needs its record, because its node may start it without a manager.
    let is_taken = || {
        store
            .tasks_of_slot(task.service, task.slot)
            .any(|it| it.id != task.id && !it.status.state.is_terminal())
    };
    // A task that will never start must not keep the virtual IP from the tasks that serve.
    let keeps_borrowed_address = || {
        (task.desired > TaskState::Ready || !is_taken())
            && (task.should_run() || state >= TaskState::Starting)
    };
    let has_record = match network.ingress {
        true => (serves || fallback) && !ports.is_empty() && !task.is_closed(),
        false => {
            network.connectivity() != Connectivity::ExternalOnly
                && state >= TaskState::Assigned
                && !state.is_terminal()
                && (!task.borrows(address) || keeps_borrowed_address())
        }
    };
    // A replacement that waits for its turn must not take the hostname from its predecessor.
    let is_named = !network.ingress && task.desired > TaskState::Ready;
    let node = task.node.and_then(|node| store.node(node)).filter(|_| is_named);
    let context = node.map(|node| Context { task, node: node.id, description: &node.description });
    has_record.then_some(MeshRecord::Task {
        network: network.id,
        task: task.id,
        service: task.service,
        slot: task.slot,
        node: task.node?,
        address: address.address,
        serving: serves,
        fallback,
        ports: if network.ingress { ports } else { Vec::new() },
        hostname: context.as_ref().map(task_hostname).unwrap_or_default(),
    })
}
