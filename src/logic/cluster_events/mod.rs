//! Derives a manager's events from the changes of its store, of node states and of the leader.
//!
//! Store changes come from the change feed, so their cost does not depend on the size of the store.
//! If the feed has evicted some, or a snapshot has replaced the store, the store is compared with
//! the last seen version of each object instead. Successive changes of one object then give one
//! event.
//!
//! A manager that replays its log, or receives the log after a promotion, reports nothing until it
//! has caught up.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use skep_base::id::NodeId;
use skep_model::event::{Event, Kind, Scope};
use skep_model::node::{Node, NodeState};
use skep_model::object::ObjectId;
use skep_model::object::Stored;
use skep_model::service::{Mode, Service};
use skep_model::task::{Task, TaskState};

use crate::store::{Feed, Store};

/// The current state of a manager.
#[derive(Clone, Copy)]
pub(crate) struct Context<'a> {
    pub store: &'a Store,
    pub feed: &'a Feed,
    /// The last index of the Raft log, committed or not.
    pub last_index: u64,
    pub leader: Option<NodeId>,
    pub node_state: &'a dyn Fn(NodeId) -> NodeState,
}

/// The cluster state at the last poll. It is kept without a subscriber too, because `since` replays
/// earlier events. The objects are shared with the store.
#[derive(Debug)]
pub(crate) struct ClusterEvents {
    local: NodeId,
    /// The last index of the log at startup. `None` once the manager has caught up.
    replay_until: Option<u64>,
    index: u64,
    objects: BTreeMap<ObjectId, Stored>,
    /// The last known state of each node. A node that existed at startup has no entry at first.
    states: BTreeMap<NodeId, NodeState>,
    leader: Option<NodeId>,
}

impl ClusterEvents {
    /// Creates the state for the manager on node `local`, which is about to start.
    pub(crate) fn new(local: NodeId) -> Self {
        let (objects, states) = (BTreeMap::new(), BTreeMap::new());
        Self { local, replay_until: Some(u64::MAX), index: 0, objects, states, leader: None }
    }

    /// Returns the events since the previous call.
    pub(crate) fn poll(&mut self, cx: Context<'_>) -> Vec<Event> {
        let mut events = Vec::new();
        if let Some(until) = self.replay_until {
            // A new leader may truncate the log.
            let until = until.min(cx.last_index);
            let is_manager = cx.store.node(self.local).is_some_and(|node| node.manager.is_some());
            self.replay_until = (cx.store.index() < until || !is_manager).then_some(until);
            if self.replay_until.is_some() {
                return events;
            }
            (self.index, self.objects) = (cx.store.index(), objects(cx.store));
        }
        self.poll_store(cx, &mut events);
        self.poll_node_states(cx, &mut events);
        self.poll_leader(cx, &mut events);
        events
    }

    fn poll_store(&mut self, cx: Context<'_>, events: &mut Vec<Event>) {
        let index = std::mem::replace(&mut self.index, cx.store.index());
        if let Ok(changes) = cx.feed.since(index) {
            for change in changes {
                self.apply(change.before.as_ref(), change.after.as_ref(), events);
            }
            return;
        }
        let mut previous = std::mem::take(&mut self.objects);
        for (id, after) in objects(cx.store) {
            match previous.remove(&id) {
                Some(before) if before.meta() == after.meta() => self.objects.extend([(id, after)]),
                before => self.apply(before.as_ref(), Some(&after), events),
            }
        }
        for before in previous.values() {
            self.apply(Some(before), None, events);
        }
    }

    /// Records one change of an object and appends its events.
    fn apply(&mut self, before: Option<&Stored>, after: Option<&Stored>, events: &mut Vec<Event>) {
        let Some(object) = after.or(before) else { return };
        match after {
            Some(after) => self.objects.insert(after.id(), after.clone()),
            None => self.objects.remove(&object.id()),
        };
        match (before, after) {
            (None, Some(Stored::Node(node))) => self.states.extend([(node.id, NodeState::Unknown)]),
            (Some(Stored::Node(node)), None) => self.states.retain(|id, _| *id != node.id),
            _ => {}
        }
        match object {
            Stored::Task(task) if task.node.is_some_and(|node| node != self.local) => {
                let before = match before {
                    Some(Stored::Task(before)) => before.status.state,
                    _ => TaskState::New,
                };
                remote_container_events(task, before, after.is_none(), events);
            }
            _ => events.extend(object_event(before, after)),
        }
    }

    /// Reports nodes that went down or came back. Every election makes the states unknown for a
    /// moment, which is not reported.
    fn poll_node_states(&mut self, cx: Context<'_>, events: &mut Vec<Event>) {
        for node in cx.store.nodes() {
            let new = (cx.node_state)(node.id);
            if new == NodeState::Unknown {
                continue;
            }
            let old = match self.states.insert(node.id, new) {
                None if new == NodeState::Down => NodeState::Unknown,
                Some(old) if old != new => old,
                None | Some(_) => continue,
            };
            let event = node_event("update", node).with_change("state", old.as_str(), new.as_str());
            events.push(match node.manager {
                Some(_) => event.with_change(
                    "reachability",
                    old.reachability().as_str(),
                    new.reachability().as_str(),
                ),
                None => event,
            });
        }
    }

    fn poll_leader(&mut self, cx: Context<'_>, events: &mut Vec<Event>) {
        let Some(new) = cx.leader else { return };
        let Some(old) = self.leader.replace(new).filter(|old| *old != new) else { return };
        for (id, leads) in [(old, false), (new, true)] {
            let event = cx.store.node(id).map(|node| node_event("update", node));
            events.extend(event.map(|event| event.with_change("leader", !leads, leads)));
        }
    }
}

/// The objects that have events.
fn objects(store: &Store) -> BTreeMap<ObjectId, Stored> {
    let nodes = store.nodes().cloned().map(Stored::Node);
    let all = nodes
        .chain(store.networks().cloned().map(Stored::Network))
        .chain(store.services().cloned().map(Stored::Service))
        .chain(store.tasks().cloned().map(Stored::Task))
        .chain(store.secrets().cloned().map(Stored::Secret))
        .chain(store.configs().cloned().map(Stored::Config));
    all.map(|object| (object.id(), object)).collect()
}

/// The `create`, `update` or `remove` event of an object, if Docker has events for its type.
fn object_event(before: Option<&Stored>, after: Option<&Stored>) -> Option<Event> {
    let action = match (before, after) {
        (None, _) => "create",
        (Some(_), Some(_)) => "update",
        (Some(_), None) => "remove",
    };
    let named = |kind, id: &dyn ToString, name: &str| {
        Event::new(kind, Scope::Swarm, action, id).with("name", name)
    };
    let event = match after.or(before)? {
        Stored::Node(it) => node_event(action, it),
        Stored::Network(it) => named(Kind::Network, &it.id, &it.name),
        Stored::Service(it) => named(Kind::Service, &it.id, it.spec.name.as_str()),
        Stored::Secret(it) => named(Kind::Secret, &it.id, &it.name),
        Stored::Config(it) => named(Kind::Config, &it.id, &it.name),
        Stored::Cluster(_) | Stored::Task(_) | Stored::Resource(_) => return None,
    };
    Some(match (before, after) {
        (Some(Stored::Service(old)), Some(Stored::Service(new))) => service_update(event, old, new),
        (Some(Stored::Node(old)), Some(Stored::Node(new))) => {
            let (old, new) = (&old.spec, &new.spec);
            event
                .with_change("availability", old.availability.as_str(), new.availability.as_str())
                .with_change("role", old.role.as_str(), new.role.as_str())
        }
        _ => event,
    })
}

fn node_event(action: &str, node: &Node) -> Event {
    Event::new(Kind::Node, Scope::Swarm, action, &node.id).with("name", &node.description.hostname)
}

/// Adds the attributes that describe a change of a service.
fn service_update(mut event: Event, old: &Service, new: &Service) -> Event {
    if let (Mode::Replicated { replicas: old }, Mode::Replicated { replicas: new }) =
        (old.spec.mode, new.spec.mode)
    {
        event = event.with_change("replicas", old, new);
    }
    let state = |service: &Service| service.update_status.as_ref().map(|it| it.state.as_str());
    event = match (state(old), state(new)) {
        (Some(old), Some(new)) => event.with_change("updatestate", old, new),
        (None, Some(new)) => event.with("updatestate.new", new),
        (_, None) => event,
    };
    event.with_change("image", &old.spec.task.container.image, &new.spec.task.container.image)
}

/// Appends `start` and `die` for the container of a task on another node. The task was in the state
/// `before`. A worker does not report the exit of a task that is being removed, so the removal
/// produces the `die` event.
fn remote_container_events(task: &Task, before: TaskState, removed: bool, events: &mut Vec<Event>) {
    let (state, exit_code) = (task.status.state, task.status.exit_code);
    let starts = before < TaskState::Running
        && !removed
        && (state == TaskState::Running || exit_code.is_some());
    if starts {
        events.push(Event::container(Scope::Remote, "start", task));
    }
    if (starts || before == TaskState::Running) && (removed || state.is_terminal()) {
        let die = Event::container(Scope::Remote, "die", task);
        events.push(exit_code.iter().fold(die, |die, code| die.with("exitCode", code)));
    }
}
