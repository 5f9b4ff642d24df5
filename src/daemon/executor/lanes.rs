//! Schedules the worker's actions in separate queues (lanes), so that one kind of work cannot block
//! another.
//!
//! There are three action lanes: container creation, signals (which do no disk I/O) and everything
//! else. A fourth lane pulls images. A task whose image is missing waits there without occupying a
//! thread, and one pull serves all tasks that need the image. A registry that accepts connections
//! but never responds therefore delays only its own tasks. Each lane is FIFO, except that pulls are
//! skipped while their registry is at its limit.
//!
//! This module spawns no threads. The worker has at most one action per task in flight, so the
//! queues are bounded by the number of tasks.

use std::collections::VecDeque;
use std::collections::{BTreeMap, BTreeSet};

use skep_base::id::TaskId;

/// Maximum concurrent container creations. Unpacking an image saturates a small core.
const CREATES_MAX: usize = 6;

/// Maximum concurrent other actions.
const OTHER_ACTIONS_MAX: usize = 6;

/// Maximum concurrent signals. An unresponsive shim blocks one for several seconds.
const SIGNALS_MAX: usize = 8;

/// Maximum concurrent pulls.
const PULLS_MAX: usize = 6;

/// Maximum concurrent pulls per registry, so that an unresponsive one leaves capacity for others.
const PULLS_PER_REGISTRY_MAX: usize = 3;

/// A lane of actions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LaneKind {
    Create,
    Other,
    Signal,
}

/// An image that must be pulled.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MissingImage {
    /// Host and port of its registry.
    pub(crate) registry: String,
    /// The image reference from the task's spec.
    pub(crate) name: String,
}

/// Work that may start now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Job<W> {
    Action(TaskId, W),
    Pull(MissingImage),
}

/// The queues. `W` is the work to perform on a task.
#[derive(Debug)]
pub(crate) struct Lanes<W> {
    creates: Lane<W>,
    others: Lane<W>,
    signals: Lane<W>,
    /// Running actions.
    in_flight: BTreeMap<TaskId, LaneKind>,
    /// Queued pulls.
    queued_pulls: VecDeque<MissingImage>,
    pulling: BTreeSet<MissingImage>,
    /// The tasks waiting for each queued or running pull.
    waiting: BTreeMap<MissingImage, Vec<(TaskId, W)>>,
}

#[derive(Debug)]
struct Lane<W> {
    running: usize,
    queue: VecDeque<(TaskId, W)>,
}

impl<W> Lanes<W> {
    pub(crate) fn new() -> Self {
        let lane = || Lane { running: 0, queue: VecDeque::new() };
        Self {
            creates: lane(),
            others: lane(),
            signals: lane(),
            in_flight: BTreeMap::new(),
            queued_pulls: VecDeque::new(),
            pulling: BTreeSet::new(),
            waiting: BTreeMap::new(),
        }
    }

    /// Queues an action.
    pub(crate) fn push(&mut self, kind: LaneKind, task: TaskId, work: W) {
        self.lane(kind).0.queue.push_back((task, work));
    }

    /// Returns the next work that may start and marks it as running. Call until it returns `None`.
    pub(crate) fn next_job(&mut self) -> Option<Job<W>> {
        for kind in [LaneKind::Signal, LaneKind::Other, LaneKind::Create] {
            let (lane, max) = self.lane(kind);
            if lane.running < max
                && let Some((task, work)) = lane.queue.pop_front()
            {
                lane.running += 1;
                self.in_flight.insert(task, kind);
                return Some(Job::Action(task, work));
            }
        }
        if self.pulling.len() >= PULLS_MAX {
            return None;
        }
        let has_capacity = |image: &MissingImage| {
            let same_registry =
                self.pulling.iter().filter(|other| other.registry == image.registry);
            same_registry.count() < PULLS_PER_REGISTRY_MAX
        };
        let index = self.queued_pulls.iter().position(has_capacity)?;
        let image = self.queued_pulls.remove(index)?;
        self.pulling.insert(image.clone());
        Some(Job::Pull(image))
    }

    /// Records that a task's action finished.
    pub(crate) fn action_finished(&mut self, task: TaskId) {
        if let Some(kind) = self.in_flight.remove(&task) {
            let (lane, _) = self.lane(kind);
            lane.running = lane.running.saturating_sub(1);
        }
    }

    /// Releases an action's thread and parks the action until `image` is pulled.
    pub(crate) fn wait_for_image(&mut self, image: MissingImage, task: TaskId, work: W) {
        self.action_finished(task);
        if !self.waiting.contains_key(&image) {
            self.queued_pulls.push_back(image.clone());
        }
        self.waiting.entry(image).or_default().push((task, work));
    }

    /// Stops a task from waiting for its image. Returns its work, and also the image if the pull is
    /// running and no other task needs it.
    pub(crate) fn cancel_wait(&mut self, task: TaskId) -> Option<(W, Option<MissingImage>)> {
        let locate = |(image, items): (&MissingImage, &Vec<(TaskId, W)>)| {
            let index = items.iter().position(|(waiting, _)| *waiting == task)?;
            Some((image.clone(), index))
        };
        let (image, index) = self.waiting.iter().find_map(locate)?;
        let items = self.waiting.get_mut(&image)?;
        let (_, work) = items.remove(index);
        if !items.is_empty() {
            return Some((work, None));
        }
        if self.pulling.contains(&image) {
            return Some((work, Some(image)));
        }
        self.waiting.remove(&image);
        self.queued_pulls.retain(|waiting| *waiting != image);
        Some((work, None))
    }

    /// The work of the task that most recently started waiting for `image`.
    pub(crate) fn newest_waiting(&self, image: &MissingImage) -> Option<&W> {
        self.waiting.get(image)?.last().map(|(_, work)| work)
    }

    /// Records that a pull succeeded or failed, and returns the tasks that waited for it.
    pub(crate) fn pull_finished(&mut self, image: &MissingImage) -> Vec<(TaskId, W)> {
        if self.pulling.remove(image) { self.waiting.remove(image) } else { None }
            .unwrap_or_default()
    }

    /// Discards queued work. Running work is unaffected.
    pub(crate) fn clear(&mut self) {
        for lane in [&mut self.creates, &mut self.others, &mut self.signals] {
            lane.queue.clear();
        }
        self.queued_pulls.clear();
        self.waiting.clear();
    }

    /// Whether no action or pull is running.
    pub(crate) fn is_idle(&self) -> bool {
        self.in_flight.is_empty() && self.pulling.is_empty()
    }

    fn lane(&mut self, kind: LaneKind) -> (&mut Lane<W>, usize) {
        match kind {
            LaneKind::Create => (&mut self.creates, CREATES_MAX),
            LaneKind::Other => (&mut self.others, OTHER_ACTIONS_MAX),
            LaneKind::Signal => (&mut self.signals, SIGNALS_MAX),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn task(n: u8) -> TaskId {
        TaskId::new(u128::from(n))
    }

    fn image(registry: &str, n: u8) -> MissingImage {
        MissingImage { registry: registry.to_owned(), name: format!("{registry}/i:{n}") }
    }

    /// Starts all work that may start and describes it as text.
    fn started(lanes: &mut Lanes<&'static str>) -> Vec<String> {
        let mut items = Vec::new();
        while let Some(job) = lanes.next_job() {
            items.push(match job {
                Job::Action(task, work) => format!("{work} {}", task.0.0),
                Job::Pull(image) => format!("pull {}", image.name),
            });
        }
        items
    }

    #[test]
    fn unresponsive_registry_does_not_block_other_work() {
        let mut lanes = Lanes::new();
        for n in 0..6 {
            lanes.push(LaneKind::Create, task(n), "create");
        }
        lanes.push(LaneKind::Create, task(6), "create");
        assert_eq!(started(&mut lanes).len(), CREATES_MAX, "the seventh waits for a thread");
        for n in 0..6 {
            lanes.wait_for_image(image("dead", n), task(n), "create");
        }
        assert_eq!(
            started(&mut lanes),
            ["create 6", "pull dead/i:0", "pull dead/i:1", "pull dead/i:2"],
            "the lane is free, and the registry is at its pull limit"
        );
        lanes.wait_for_image(image("live", 7), task(6), "create");
        assert_eq!(
            started(&mut lanes),
            ["pull live/i:7"],
            "a pull from another registry skips the queue"
        );
        assert_eq!(lanes.pull_finished(&image("live", 7)), [(task(6), "create")]);
        lanes.push(LaneKind::Create, task(6), "create again");
        assert_eq!(started(&mut lanes), ["create again 6"]);
        assert_eq!(lanes.pull_finished(&image("dead", 1)), [(task(1), "create")]);
        assert_eq!(started(&mut lanes), ["pull dead/i:3"]);
    }

    #[test]
    fn concurrent_pulls_are_bounded() {
        let mut lanes = Lanes::new();
        for n in 0..9 {
            lanes.wait_for_image(image(["a", "b", "c"][usize::from(n / 3)], n), task(n), "create");
        }
        assert_eq!(started(&mut lanes).len(), PULLS_MAX);
        lanes.pull_finished(&image("a", 0));
        assert_eq!(started(&mut lanes), ["pull c/i:6"]);
    }

    #[test]
    fn one_pull_serves_all_tasks_of_an_image() {
        let mut lanes = Lanes::new();
        lanes.wait_for_image(image("r", 1), task(1), "create");
        assert_eq!(started(&mut lanes), ["pull r/i:1"]);
        lanes.wait_for_image(image("r", 1), task(2), "create");
        assert_eq!(started(&mut lanes), Vec::<String>::new(), "it is being pulled");
        assert_eq!(lanes.pull_finished(&image("r", 1)), [(task(1), "create"), (task(2), "create")]);
        assert_eq!(lanes.pull_finished(&image("r", 1)), [], "a duplicate completion is ignored");
        lanes.wait_for_image(image("r", 1), task(3), "create");
        assert_eq!(started(&mut lanes), ["pull r/i:1"], "a later task starts a new pull");
    }

    #[test]
    fn pull_is_cancelled_when_no_task_waits_for_it() {
        let mut lanes = Lanes::new();
        for n in 1..=2 {
            lanes.wait_for_image(image("r", 1), task(n), "create");
        }
        lanes.wait_for_image(image("r", 2), task(3), "create");
        assert_eq!(lanes.cancel_wait(task(3)), Some(("create", None)), "the pull has not started");
        assert_eq!(started(&mut lanes), ["pull r/i:1"], "the cancelled pull never starts");
        assert_eq!(
            lanes.cancel_wait(task(1)),
            Some(("create", None)),
            "another task needs the image"
        );
        assert_eq!(lanes.cancel_wait(task(1)), None);
        assert_eq!(lanes.cancel_wait(task(2)), Some(("create", Some(image("r", 1)))));
        lanes.wait_for_image(image("r", 1), task(4), "create");
        assert_eq!(started(&mut lanes), Vec::<String>::new(), "the pull is still running");
        assert_eq!(lanes.pull_finished(&image("r", 1)), [(task(4), "create")]);
        lanes.wait_for_image(image("r", 1), task(4), "create");
        assert_eq!(started(&mut lanes), ["pull r/i:1"]);
    }

    #[test]
    fn lanes_are_independent() {
        let mut lanes = Lanes::new();
        for n in 0..20 {
            lanes.push(LaneKind::Create, task(n), "create");
            lanes.push(LaneKind::Other, task(n + 20), "clean");
            lanes.push(LaneKind::Signal, task(n + 40), "stop");
        }
        let count =
            |started: &[String], prefix| started.iter().filter(|it| it.starts_with(prefix)).count();
        let first = started(&mut lanes);
        assert_eq!(count(&first, "create"), CREATES_MAX);
        assert_eq!(count(&first, "clean"), OTHER_ACTIONS_MAX);
        assert_eq!(count(&first, "stop"), SIGNALS_MAX);
        lanes.action_finished(task(0));
        lanes.action_finished(task(0));
        assert_eq!(started(&mut lanes), ["create 6"], "a completion counts once");
    }

    #[test]
    fn clear_waits_only_for_running_work() {
        let mut lanes = Lanes::new();
        lanes.push(LaneKind::Other, task(1), "clean");
        lanes.wait_for_image(image("r", 1), task(2), "create");
        started(&mut lanes);
        lanes.wait_for_image(image("r", 1), task(3), "create");
        lanes.wait_for_image(image("r", 2), task(4), "create");
        lanes.clear();
        assert!(!lanes.is_idle());
        lanes.action_finished(task(1));
        assert!(!lanes.is_idle(), "a pull is running");
        assert_eq!(lanes.pull_finished(&image("r", 1)), [], "no task is waiting");
        assert!(lanes.is_idle());
        assert_eq!(started(&mut lanes), Vec::<String>::new());
    }
}
