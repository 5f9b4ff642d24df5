//! The leader's log lines about tasks that failed or moved, derived from the store's change feed.

use std::collections::{BTreeMap, BTreeSet};

use log::Level;
use skep_base::id::{NodeId, ServiceId};
use skep_base::time::{Span, Time};
use skep_model::node::{Availability, Node};
use skep_model::object::Stored;
use skep_model::task::{Task, TaskState};
use skep_model::volume_move::VolumeMove;

use crate::data::moves::mounted_volume;
use crate::store::{Feed, Store};

/// Within one window, a slot gets one failure line and one move line per node.
const WINDOW: Span = Span::from_secs(60);

/// Lines per window. Further events are counted, and the count is logged when the window ends.
const LINES_MAX: usize = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Failed,
    Moved,
}

/// The position in the change feed and the state of the rate limit.
#[derive(Debug, Default)]
pub(super) struct TaskLog {
    index: u64,
    window_end: Time,
    logged: BTreeSet<(Kind, ServiceId, u64, Option<NodeId>)>,
    suppressed: u64,
}

impl TaskLog {
    /// Starts after the entry at `index`.
    pub(super) fn new(index: u64) -> Self {
        Self { index, ..Self::default() }
    }

    /// When the number of suppressed lines is due.
    pub(super) fn deadline(&self) -> Option<Time> {
        (self.suppressed > 0).then_some(self.window_end)
    }

    /// The lines for the entries that were committed since the last call.
    pub(super) fn lines(
        &mut self,
        now: Time,
        store: &Store,
        feed: &Feed,
        is_down: impl Fn(NodeId) -> bool,
    ) -> Vec<(Level, String)> {
        let mut lines = Vec::new();
        if self.window_end <= now {
            self.logged.clear();
            if let count @ 1.. = std::mem::take(&mut self.suppressed) {
                let text = format!(
                    "{count} more task failures or moves in the last minute; see 'skep service ps'"
                );
                lines.push((Level::Warn, text));
            }
        }
        let Ok(events) = feed.since(std::mem::replace(&mut self.index, store.index())) else {
            let text = "too many objects changed at once to log each task; see 'skep service ps'";
            lines.push((Level::Info, text.to_owned()));
            return lines;
        };
        let mut slots = BTreeMap::new();
        for event in events {
            let Some(task) = as_task(event.after.as_ref()) else { continue };
            let before = as_task(event.before.as_ref());
            if has_failed(task) && !before.is_some_and(has_failed) {
                if self.admit(now, Kind::Failed, task) {
                    lines.push((Level::Warn, failure(store, task)));
                }
            } else if task.slot != 0 && task.is_assigned() && !before.is_some_and(Task::is_assigned)
            {
                let slots =
                    slots.entry(task.service).or_insert_with(|| by_slot(store, task.service));
                let slot = slots.get(&task.slot).into_iter().flatten().copied();
                if let Some(old) = predecessor(slot, task).filter(|old| old.node != task.node)
                    && self.admit(now, Kind::Moved, old)
                {
                    lines.push((Level::Info, movement(store, old, task, &is_down)));
                }
            }
        }
        lines
    }

    /// Whether the rate limit allows a line about this task.
    fn admit(&mut self, now: Time, kind: Kind, task: &Task) -> bool {
        if self.logged.is_empty() {
            self.window_end = now + WINDOW;
        }
        let key = (kind, task.service, task.slot, task.node);
        let admitted = self.logged.len() < LINES_MAX && self.logged.insert(key);
        self.suppressed += u64::from(!admitted);
        admitted
    }
}

fn as_task(stored: Option<&Stored>) -> Option<&Task> {
    if let Some(Stored::Task(task)) = stored { Some(task) } else { None }
}

const fn has_failed(task: &Task) -> bool {
    matches!(task.status.state, TaskState::Failed | TaskState::Rejected)
}

/// The tasks of a service that were assigned to a node, by slot.
fn by_slot(store: &Store, service: ServiceId) -> BTreeMap<u64, Vec<&Task>> {
    let mut slots: BTreeMap<u64, Vec<&Task>> = BTreeMap::new();
    for task in store.tasks_of_service(service).filter(|task| task.is_assigned()) {
        slots.entry(task.slot).or_default().push(task);
    }
    slots
}

/// The task that `task` replaces. A slot that was scaled away or a job's earlier run has none.
fn predecessor<'a>(slot: impl Iterator<Item = &'a Task>, task: &Task) -> Option<&'a Task> {
    let is_earlier = |old: &&Task| {
        old.id != task.id
            && old.meta.created <= task.meta.created
            && old.desired != TaskState::Remove
            && old.job_iteration == task.job_iteration
    };
    slot.filter(is_earlier).max_by_key(|old| (old.is_active(), old.meta.created))
}

fn task_name(task: &Task) -> String {
    match task.slot {
        0 => task.service_name.to_string(),
        slot => format!("{}.{slot}", task.service_name),
    }
}

fn node_name(store: &Store, node: Option<NodeId>) -> String {
    let Some(id) = node else { return "no node".to_owned() };
    store.node(id).map_or_else(|| id.to_string(), |node| node.display_name())
}

fn failure(store: &Store, task: &Task) -> String {
    let status = &task.status;
    let what = if status.state == TaskState::Rejected { "was rejected" } else { "failed" };
    let cause = if status.err.is_empty() { status.message.clone() } else { status.err.to_string() };
    let node = node_name(store, task.node);
    format!("task {} ({}) {what} on {node}: {cause}", task_name(task), task.id)
}

fn movement(store: &Store, old: &Task, new: &Task, is_down: impl Fn(NodeId) -> bool) -> String {
    let (from, to) = (node_name(store, old.node), node_name(store, new.node));
    let is_drained = |node: &Node| node.spec.availability == Availability::Drain;
    let took_volume = |it: &VolumeMove| {
        let has_same_nodes = (old.node, new.node) == (Some(it.from), Some(it.to));
        has_same_nodes && mounted_volume(it, new).is_some()
    };
    let cause = match old.node.and_then(|id| store.node(id)) {
        None => format!("{from} was removed"),
        Some(node) if is_down(node.id) => format!("{from} is down"),
        Some(node) if is_drained(node) => format!("{from} is drained"),
        Some(_) if store.volume_moves().iter().any(took_volume) => "its volume moved".to_owned(),
        Some(_) if !old.status.err.is_empty() => old.status.err.to_string(),
        Some(_) if old.spec_version != new.spec_version => "the service was updated".to_owned(),
        Some(_) if old.is_active() => "rebalancing".to_owned(),
        Some(_) => "the previous task ended".to_owned(),
    };
    format!("task {} ({}) moves from {from} to {to}: {cause}", task_name(new), new.id)
}

#[cfg(test)]
mod tests {
    use skep_base::id::TaskId;
    use skep_base::time::Wall;
    use skep_model::entry::{Change, Entry};
    use skep_model::fixture as sample;
    use skep_model::name::Name;
    use skep_model::object::Object;

    use super::*;
    use crate::store::INTERNAL_REQUEST;

    /// Node 1 is down, node 2 is drained, nodes 3 and 4 are ready.
    struct Cluster {
        store: Store,
        feed: Feed,
        log: TaskLog,
        now: Time,
    }

    impl Cluster {
        fn new() -> Self {
            let store = Store::default();
            let mut cluster =
                Self { feed: Feed::new(&store), store, log: TaskLog::new(0), now: Time(0) };
            for id in 1..=4 {
                let mut node = Node { id: NodeId::new(id), ..sample::node() };
                node.description.hostname = format!("pi{id}");
                node.spec.availability =
                    if id == 2 { Availability::Drain } else { Availability::Active };
                cluster.commit(Object::Node(Box::new(node)));
            }
            cluster
        }

        fn commit(&mut self, object: Object) -> Vec<String> {
            let (index, changes) = (self.store.index() + 1, vec![Change::Put(object)]);
            let entry = Entry {
                request: INTERNAL_REQUEST,
                time: Wall(index),
                preconditions: vec![],
                changes,
            };
            self.feed.record(index, &self.store.apply(index, &entry));
            self.lines()
        }

        fn lines(&mut self) -> Vec<String> {
            let is_down = |node| node == NodeId::new(1);
            let lines = self.log.lines(self.now, &self.store, &self.feed, is_down);
            lines.into_iter().map(|(_, text)| text).collect()
        }

        /// Commits a task and returns the new lines without its ID.
        fn put(&mut self, id: u128, slot: u64, node: u128, state: TaskState) -> Vec<String> {
            let mut task = Task {
                id: TaskId::new(id),
                service_name: Name::new("web").unwrap(),
                slot,
                node: Some(NodeId::new(node)),
                desired: TaskState::Running,
                addresses: Vec::new(),
                ..sample::task()
            };
            task.status.state = state;
            task.status.err = if state == TaskState::Failed { "exit 1" } else { "" }.into();
            let id = format!(" ({})", task.id);
            let lines = self.commit(Object::Task(Box::new(task)));
            lines.iter().map(|line| line.replace(&id, "")).collect()
        }
    }

    const NOTHING: [&str; 0] = [];

    #[test]
    fn a_move_is_logged_once_with_its_cause() {
        for (from, state, cause) in [
            (1, TaskState::Running, "pi1 is down"),
            (2, TaskState::Running, "pi2 is drained"),
            (3, TaskState::Running, "rebalancing"),
            (3, TaskState::Failed, "exit 1"),
            (3, TaskState::Complete, "the previous task ended"),
        ] {
            let mut cluster = Cluster::new();
            assert_eq!(cluster.put(1, 7, from, TaskState::Assigned), NOTHING);
            cluster.put(1, 7, from, state);
            let line = format!("task web.7 moves from pi{from} to pi4: {cause}");
            assert_eq!(cluster.put(2, 7, 4, TaskState::Assigned), [line]);
            assert_eq!(cluster.put(2, 7, 4, TaskState::Running), NOTHING);
            assert_eq!(cluster.log.deadline(), None);
        }
    }

    #[test]
    fn a_crash_loop_logs_one_line_and_a_count_per_minute() {
        let mut cluster = Cluster::new();
        let line = "task web.1 failed on pi3: exit 1";
        assert_eq!(cluster.put(1, 1, 3, TaskState::Failed), [line]);
        for id in 2..=6 {
            assert_eq!(cluster.put(id, 1, 3, TaskState::Assigned), NOTHING, "same node");
            assert_eq!(cluster.put(id, 1, 3, TaskState::Failed), NOTHING);
            assert_eq!(cluster.put(id, 1, 3, TaskState::Failed), NOTHING);
        }
        cluster.now = cluster.log.deadline().unwrap();
        assert_eq!(cluster.now, Time(0) + WINDOW);
        let count = "5 more task failures or moves in the last minute; see 'skep service ps'";
        assert_eq!(cluster.lines(), [count]);
        assert_eq!(cluster.log.deadline(), None);
        assert_eq!(cluster.put(7, 1, 3, TaskState::Failed), [line]);
    }

    #[test]
    fn many_failing_slots_are_limited_too() {
        let mut cluster = Cluster::new();
        let lines = (1..=150).flat_map(|n| cluster.put(n.into(), n, 3, TaskState::Failed));
        assert_eq!(lines.count(), LINES_MAX);
        assert_eq!(cluster.log.suppressed, 50);
    }
}
