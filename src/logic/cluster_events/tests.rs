//! Writes entries to a store and checks the derived events.

use skep_base::id::SecretId;
use skep_base::time::Wall;
use skep_model::entry::{Change, Entry};
use skep_model::node::{Availability, Role};
use skep_model::object::Object;
use skep_model::payload::Secret;
use skep_model::service::{UpdateState, UpdateStatus};

use super::*;
use crate::fixture;
use crate::store::INTERNAL_REQUEST;

const LOCAL: NodeId = NodeId::new(1);
const OTHER: NodeId = NodeId::new(2);

struct Harness {
    store: Store,
    feed: Feed,
    events: ClusterEvents,
    /// Entries of the log that are not applied yet.
    unapplied: u64,
    leader: Option<NodeId>,
    other_state: NodeState,
}

impl Harness {
    fn starting() -> Self {
        let (store, events) = (Store::default(), ClusterEvents::new(LOCAL));
        let (feed, other_state) = (Feed::new(&store), NodeState::Unknown);
        Self { store, feed, events, unapplied: 0, leader: None, other_state }
    }

    /// The manager `n1`, which has caught up, and the worker `n2`.
    fn running() -> Self {
        let mut harness = Self::starting();
        harness.write(vec![node(1, |_| {}), node(2, |_| {})]);
        assert_eq!(harness.poll(), "");
        harness
    }

    fn write(&mut self, changes: Vec<Change>) {
        let entry =
            Entry { request: INTERNAL_REQUEST, time: Wall(1), preconditions: Vec::new(), changes };
        let index = self.store.index() + 1;
        self.feed.record(index, &self.store.apply(index, &entry));
    }

    /// The new events, without IDs and container labels, separated by `; `.
    fn poll(&mut self) -> String {
        let other_state = self.other_state;
        let events = self.events.poll(Context {
            store: &self.store,
            feed: &self.feed,
            last_index: self.store.index() + self.unapplied,
            leader: self.leader,
            node_state: &|id| if id == OTHER { other_state } else { NodeState::Ready },
        });
        assert!(!format!("{events:?}").contains("hunter2"));
        let line = |event: &Event| {
            let is_container = event.kind == Kind::Container;
            assert_eq!(event.scope, if is_container { Scope::Remote } else { Scope::Swarm });
            let shown = event.attributes.iter().filter(|it| !is_container || it.0 == "exitCode");
            let attributes: String = shown.map(|(key, value)| format!(" {key}={value}")).collect();
            format!("{} {}{attributes}", event.kind.as_str(), event.action)
        };
        events.iter().map(line).collect::<Vec<_>>().join("; ")
    }

    fn check(&mut self, table: Vec<(Change, &str)>) {
        for (row, (change, expected)) in table.into_iter().enumerate() {
            self.write(vec![change]);
            assert_eq!(self.poll(), expected, "row {row}");
        }
    }
}

fn node(id: u128, edit: impl FnOnce(&mut Node)) -> Change {
    let mut node = fixture::node(id);
    node.description.hostname = format!("n{id}");
    node.manager = (node.id == LOCAL).then(String::new);
    edit(&mut node);
    Change::Put(Object::Node(Box::new(node)))
}

fn service(replicas: u64, image: &str, state: Option<UpdateState>) -> Change {
    let mut service = fixture::service(7, "web");
    service.spec = fixture::spec("web", image, replicas);
    service.spec.task.container.env = vec!["PASSWORD=hunter2".to_owned()];
    let (started, completed, message) = Default::default();
    service.update_status =
        state.map(|state| UpdateStatus { state, started, completed, message, ..<_>::default() });
    Change::Put(Object::Service(Box::new(service)))
}

fn task(id: u128, node: NodeId, state: TaskState, exit_code: Option<i32>) -> Change {
    let mut task = fixture::task(id, 7);
    task.spec.container.env = vec!["PASSWORD=hunter2".to_owned()];
    (task.node, task.status.state, task.status.exit_code) = (Some(node), state, exit_code);
    Change::Put(Object::Task(Box::new(task)))
}

fn remove_task(id: u128) -> Change {
    Change::Remove(ObjectId::Task(fixture::task(id, 7).id))
}

#[test]
fn objects_have_dockers_actions_and_attributes() {
    let (meta, labels, templating) = Default::default();
    let (id, name, data) = (SecretId::new(3), "key".to_owned(), b"hunter2".to_vec());
    let secret = Secret {
        as_written: Default::default(),
        id,
        meta,
        name,
        annotations: skep_model::payload::Annotations { labels, ..<_>::default() },
        data,
        templating,
    };
    let network = fixture::network(4, "front", 24);
    let drain = |node: &mut Node| node.spec.availability = Availability::Drain;
    Harness::running().check(vec![
        (service(1, "a", None), "service create name=web"),
        (service(3, "a", None), "service update name=web replicas.new=3 replicas.old=1"),
        (service(3, "b", None), "service update image.new=b image.old=a name=web"),
        (
            service(3, "b", Some(UpdateState::Updating)),
            "service update name=web updatestate.new=updating",
        ),
        (
            service(3, "b", Some(UpdateState::Paused)),
            "service update name=web updatestate.new=paused updatestate.old=updating",
        ),
        (
            Change::Remove(ObjectId::Service(fixture::service(7, "web").id)),
            "service remove name=web",
        ),
        (node(2, drain), "node update availability.new=drain availability.old=active name=n2"),
        (
            node(3, |_| {}),
            "node create name=n3; node update name=n3 state.new=ready state.old=unknown",
        ),
        (
            node(3, |node| node.spec.role = Role::Manager),
            "node update name=n3 role.new=manager role.old=worker",
        ),
        (Change::Put(Object::Secret(Box::new(secret))), "secret create name=key"),
        (Change::Remove(ObjectId::Secret(id)), "secret remove name=key"),
        (Change::Put(Object::Network(Box::new(network))), "network create name=front"),
        (Change::Put(Object::Cluster(Box::new(fixture::cluster(5)))), ""),
    ]);
}

#[test]
fn tasks_of_other_nodes_start_and_die() {
    use TaskState::{Complete, Failed, Orphaned, Ready, Rejected, Running};
    Harness::running().check(vec![
        (task(1, LOCAL, Running, None), ""),
        (task(2, OTHER, Ready, None), ""),
        (task(2, OTHER, Running, None), "container start"),
        (task(2, OTHER, Running, None), ""),
        (task(2, OTHER, Failed, Some(3)), "container die exitCode=3"),
        (task(2, OTHER, Failed, Some(3)), ""),
        (remove_task(2), ""),
        (task(3, OTHER, Complete, Some(0)), "container start; container die exitCode=0"),
        (task(4, OTHER, Rejected, None), ""),
        (task(5, OTHER, Running, None), "container start"),
        (remove_task(5), "container die"),
        (task(6, OTHER, Running, None), "container start"),
        (task(6, OTHER, Orphaned, None), "container die"),
    ]);
}

#[test]
fn node_states_and_leaders_are_reported_when_they_change() {
    use NodeState::{Down, Ready, Unknown};
    let mut harness = Harness::running();
    for (leader, state, expected) in [
        (Some(LOCAL), Ready, ""),
        (Some(LOCAL), Down, "node update name=n2 state.new=down state.old=ready"),
        (None, Unknown, ""),
        (Some(LOCAL), Down, ""),
        (Some(LOCAL), Ready, "node update name=n2 state.new=ready state.old=down"),
        (
            Some(OTHER),
            Ready,
            "node update leader.new=false leader.old=true name=n1; \
             node update leader.new=true leader.old=false name=n2",
        ),
    ] {
        (harness.leader, harness.other_state) = (leader, state);
        assert_eq!(harness.poll(), expected);
    }
    let mut harness = Harness::running();
    harness.other_state = Down;
    assert_eq!(harness.poll(), "node update name=n2 state.new=down state.old=unknown");
}

#[test]
fn replayed_entries_give_no_events() {
    let mut restarted = Harness::starting();
    restarted.unapplied = 3;
    assert_eq!(restarted.poll(), "");
    restarted.check(vec![
        (node(1, |_| {}), ""),
        (service(1, "a", None), ""),
        (service(2, "a", None), ""),
        (service(3, "a", None), "service update name=web replicas.new=3 replicas.old=2"),
    ]);
    let mut promoted = Harness::starting();
    assert_eq!(promoted.poll(), "");
    promoted.check(vec![
        (node(1, |node| node.manager = None), ""),
        (service(1, "a", None), ""),
        (node(1, |_| {}), ""),
        (service(2, "a", None), "service update name=web replicas.new=2 replicas.old=1"),
    ]);
}

#[test]
fn changes_that_the_feed_evicted_are_still_reported() {
    let mut harness = Harness::running();
    harness.write(vec![service(1, "a", None), task(1, OTHER, TaskState::Running, None)]);
    assert_eq!(harness.poll(), "service create name=web; container start");
    harness.write(vec![service(600, "a", None), remove_task(1)]);
    harness.write((10..610).map(|id| task(id, OTHER, TaskState::Assigned, None)).collect());
    assert!(harness.feed.since(harness.events.index).is_err());
    let expected = "service update name=web replicas.new=600 replicas.old=1; container die";
    assert_eq!(harness.poll(), expected);
    assert_eq!(harness.poll(), "");
}
