//! What each node is told of the cluster's services: everything when it joins, then what changed.
//!
//! All sessions are told the same facts, each those of the networks that it is on: so they are kept
//! once, and of a session only its networks. What may have changed is known from what was committed
//! and from which nodes went down or came back. Nothing waits here: reports are committed in batches,
//! so a storm of tasks is as many messages as entries.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::io::Output;
use crate::base::id::{NetworkId, NodeId, ServiceId, TaskId};
use crate::logic::mesh::{Fact, Facts, Key, Published, Update};
use crate::logic::store::{Applied, Effect, Store, Stored};
use crate::model::network::{Network, Reach};
use crate::model::object::ObjectId;
use crate::model::service::Service;
use crate::model::task::{Task, TaskState};

/// What a node knows.
#[derive(Debug, Default)]
struct Session {
    /// Joined and not yet told.
    fresh: bool,
    networks: BTreeSet<NetworkId>,
}

/// What all nodes know together.
#[derive(Debug, Default)]
pub(super) struct Mesh {
    sessions: BTreeMap<NodeId, Session>,
    facts: Facts,
    /// To be looked at.
    nodes: BTreeSet<NodeId>,
    services: BTreeSet<ServiceId>,
    /// With each network that they are on, or were.
    tasks: BTreeSet<(TaskId, NetworkId)>,
    /// Nodes that a task came to or left.
    moved: BTreeSet<NodeId>,
    /// Somebody has joined and is not yet told.
    has_fresh: bool,
}

impl Mesh {
    /// A node began a session: it is told everything.
    pub(super) fn join(&mut self, node: NodeId) {
        self.sessions.insert(node, Session { fresh: true, ..Session::default() });
        self.has_fresh = true;
    }

    /// A node's session ended.
    pub(super) fn leave(&mut self, node: NodeId) {
        self.sessions.remove(&node);
    }

    /// Everything is looked at and told anew: this manager has just begun to decide.
    pub(super) fn begin_again(&mut self, store: &Store) {
        self.sessions.values_mut().for_each(|session| session.fresh = true);
        self.has_fresh = true;
        self.facts = Facts::default();
        self.nodes = store.nodes().map(|node| node.id).collect();
        self.services = store.services().map(|service| service.id).collect();
        self.tasks = store.tasks().flat_map(|task| places(task)).collect();
    }

    /// A node went down, or came back.
    pub(super) fn state_changed(&mut self, store: &Store, node: NodeId) {
        self.tasks.extend(store.tasks_of_node(node).flat_map(|task| places(task)));
    }

    /// An entry is committed.
    pub(super) fn note(&mut self, applied: &Applied) {
        for old in applied.before.iter().flatten() {
            if let Stored::Task(task) = old {
                self.moved.extend(task.node);
                self.tasks.extend(places(task));
            }
        }
        for effect in &applied.effects {
            match effect {
                Effect::Node(node) => {
                    self.nodes.insert(node.id);
                }
                Effect::Service(service) => {
                    self.services.insert(service.id);
                }
                Effect::Task(task) => {
                    self.tasks.extend(places(task));
                    self.moved.extend(task.node);
                }
                Effect::Network(_) => self.moved.extend(self.sessions.keys()),
                Effect::Remove(ObjectId::Network(id)) => {
                    self.facts.take(Update { left: vec![*id], ..Update::default() });
                    self.moved.extend(self.sessions.keys());
                }
                Effect::Remove(ObjectId::Node(id)) => {
                    self.nodes.insert(*id);
                }
                Effect::Remove(ObjectId::Service(id)) => {
                    self.services.insert(*id);
                }
                Effect::Cluster(_)
                | Effect::Secret(_)
                | Effect::Config(_)
                | Effect::Resource(_)
                | Effect::Remove(
                    ObjectId::Cluster(_)
                    | ObjectId::Task(_)
                    | ObjectId::Secret(_)
                    | ObjectId::Config(_)
                    | ObjectId::Resource(_),
                ) => {}
            }
        }
    }

    /// Tells each node what it does not know yet.
    pub(super) fn flush(
        &mut self,
        store: &Store,
        is_down: impl Fn(NodeId) -> bool,
        out: &mut Vec<Output>,
    ) {
        let changed = self.look(store, is_down);
        let moved = std::mem::take(&mut self.moved);
        if !std::mem::take(&mut self.has_fresh) && changed.is_empty() && moved.is_empty() {
            return;
        }
        for (node, session) in &mut self.sessions {
            let complete = std::mem::take(&mut session.fresh);
            if !complete && changed.is_empty() && !moved.contains(node) {
                continue;
            }
            let mut update = Update { complete, ..Update::default() };
            if complete {
                session.networks.clear();
                update.put.extend(self.facts.nodes().cloned());
            } else {
                let known =
                    |key: &Key| key.network().is_none_or(|it| session.networks.contains(&it));
                for key in changed.iter().filter(|key| known(key)) {
                    match self.facts.get(*key) {
                        Some(fact) => update.put.push(fact.clone()),
                        None => update.gone.push(*key),
                    }
                }
            }
            if complete || moved.contains(node) {
                let networks = networks_of(store, *node);
                for network in networks.difference(&session.networks) {
                    update.put.extend(self.facts.of(*network).cloned());
                }
                update.left = session.networks.difference(&networks).copied().collect();
                session.networks = networks;
            }
            if !update.is_empty() {
                out.push(Output::Mesh { node: *node, update });
            }
        }
    }

    /// Brings the facts up to date; which of them are new, differ or are gone.
    fn look(&mut self, store: &Store, is_down: impl Fn(NodeId) -> bool) -> Vec<Key> {
        let mut changed = Vec::new();
        let facts = &mut self.facts;
        let mut set = |key: Key, fact: Option<Fact>| {
            if facts.set(key, fact) {
                changed.push(key);
            }
        };
        for id in std::mem::take(&mut self.nodes) {
            let address = store.node(id).and_then(|node| node.address.parse::<IpAddr>().ok());
            set(Key::Node(id), address.map(|address| Fact::Node { node: id, address }));
        }
        for id in std::mem::take(&mut self.services) {
            for network in store.networks() {
                let fact = store.service(id).and_then(|service| of_service(network, service));
                set(Key::Service(network.id, id), fact);
            }
        }
        for (id, on) in std::mem::take(&mut self.tasks) {
            let up = |node| !is_down(node);
            let task = store.task(id).filter(|task| task.node.is_some_and(up));
            let fact = store.network(on).zip(task).and_then(|(on, task)| of_task(on, task));
            set(Key::Task(on, id), fact);
        }
        changed
    }
}

/// A task with each of its networks.
fn places(task: &Task) -> impl Iterator<Item = (TaskId, NetworkId)> {
    task.addresses.iter().map(|address| (task.id, address.network))
}

/// The networks that a node is told of: the ingress network, and those of its tasks.
fn networks_of(store: &Store, node: NodeId) -> BTreeSet<NetworkId> {
    let live = store.tasks_of_node(node).filter(|task| !task.status.state.is_terminal());
    let attached = live.flat_map(|task| &task.addresses).map(|address| address.network);
    let attached: BTreeSet<NetworkId> = attached.collect();
    let told = |it: &&std::sync::Arc<Network>| it.ingress || attached.contains(&it.id);
    store.networks().filter(told).map(|network| network.id).collect()
}

fn of_service(network: &Network, service: &Service) -> Option<Fact> {
    let ports = match network.ingress {
        true => Published::on_every_node(&service.ports),
        false => Vec::new(),
    };
    let attached = service.spec.task.networks.iter().find(|it| it.network == network.id);
    if ports.is_empty() && (network.ingress || attached.is_none()) {
        return None;
    }
    let vip = service.vips.iter().find(|vip| vip.network == network.id);
    Some(Fact::Service {
        network: network.id,
        service: service.id,
        name: service.spec.name.to_string(),
        aliases: attached.map(|it| it.aliases.clone()).unwrap_or_default(),
        vip: vip.map(|vip| vip.address),
        ports,
    })
}

/// On the ingress network what serves is told. On others also what starts or stops: others may be
/// called by it, and ask who it is.
fn of_task(network: &Network, task: &Task) -> Option<Fact> {
    let address = task.addresses.iter().find(|address| address.network == network.id)?;
    let state = task.status.state;
    let serves = state == TaskState::Running && task.is_wanted();
    let ports = Published::on_every_node(&task.ports);
    let told = match network.ingress {
        true => serves && !ports.is_empty(),
        false => {
            network.reach() != Reach::Apart && state >= TaskState::Assigned && !state.is_terminal()
        }
    };
    told.then_some(Fact::Task {
        network: network.id,
        task: task.id,
        service: task.service,
        slot: task.slot,
        node: task.node?,
        address: address.address,
        serves,
        ports: if network.ingress { ports } else { Vec::new() },
    })
}
