//! Randomized tests of the worker, with arbitrary host events and session loss. Checks the
//! invariants after each step, and that nothing remains once all tasks are removed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use proptest::prelude::*;
use skep_base::id::TaskId;
use skep_base::time::{Now, Span, Time, Wall};
use skep_model::protocol::route::ListenKey;
use skep_model::service::{Health, OnDisconnect, Protocol, PublishMode};
use skep_model::task::{LEASE, LEASE_GRACE_MAX, Task, TaskState};

use super::fake_host::{Container, TaskDir};
use super::{config, fence, network, task};
use crate::fixture;
use crate::worker::Worker;
use crate::worker::io::{Action, Input, Output, PersistedTask, Prepare, RefusedPort};
use crate::worker::session::LOCAL_RESTART_DELAY;
use crate::worker_protocol::Adopted;
use crate::worker_protocol::Assignments;
use crate::worker_protocol::Report;

/// A random event. A task number refers to the newest member of its chain.
#[derive(Clone, Debug)]
enum Event {
    Assign { task: u8, desired: usize },
    Removed { task: u8 },
    ActionFinished { task: u8, result: Result<(), bool> },
    Exited { task: u8, code: i32 },
    ProbeFinished { task: u8, healthy: bool },
    Applied { refused: bool },
    Advance { seconds: u64 },
    SessionLost,
    LeaderResponded,
    Connect,
    Decide { task: u8, adopt: bool },
    Restart { rebooted: bool, crash_before_mkdir: bool, stay_disconnected: bool },
}

const DESIRED: [TaskState; 4] =
    [TaskState::Ready, TaskState::Running, TaskState::Shutdown, TaskState::Remove];

pub(super) struct World {
    pub(super) worker: Worker,
    pub(super) now: Time,
    pub(super) index: u64,
    /// The manager's copy of each task; `sent` has the desired states last sent to this run of the
    /// daemon.
    pub(super) tasks: BTreeMap<TaskId, Task>,
    pub(super) sent: BTreeMap<TaskId, TaskState>,
    pub(super) chains: BTreeMap<TaskId, Adopted>,
    /// Probes in progress.
    pub(super) probes: BTreeSet<TaskId>,
    pub(super) task_dirs: BTreeMap<TaskId, TaskDir>,
    /// Successors that the worker created.
    pub(super) local_successors: BTreeSet<TaskId>,
    /// Tasks reported as terminated by or to this run of the daemon.
    pub(super) terminated: BTreeSet<TaskId>,
    pub(super) session_open: bool,
    pub(super) lost_at: Time,
    pub(super) last_contact: Time,
    /// The lease published to the shims.
    pub(super) lease: Time,
    pub(super) boot: u32,
    pub(super) generation: u64,
    pub(super) route_count: usize,
    pub(super) ticks: u32,
}

impl World {
    fn new() -> Self {
        let mut world = Self {
            worker: Worker::new(config(Vec::new(), fence(0)), Now::default()),
            now: Time(0),
            index: 1,
            tasks: BTreeMap::new(),
            sent: BTreeMap::new(),
            chains: BTreeMap::new(),
            probes: BTreeSet::new(),
            task_dirs: BTreeMap::new(),
            local_successors: BTreeSet::new(),
            terminated: BTreeSet::new(),
            session_open: false,
            lost_at: Time(0),
            last_contact: Time(0),
            lease: Time(0),
            boot: 0,
            generation: 0,
            route_count: 0,
            ticks: 0,
        };
        world.connect();
        world
    }

    pub(super) fn now(&self) -> Now {
        Now { mono: self.now, wall: Wall(1_000_000_000 + self.now.0) }
    }

    pub(super) fn step(&mut self, input: Input) {
        let mut out = Vec::new();
        let now = self.now();
        self.worker.step(now, input, &mut out);
        for output in out {
            match output {
                Output::RunAction { task, action, record } => {
                    self.start_action(task, action);
                    if let (Some(record), Some(dir)) = (record, self.task_dirs.get_mut(&task)) {
                        dir.record = *record;
                    }
                }
                Output::Routes { generation, table, first_error } => {
                    assert_eq!(first_error, None);
                    assert!(generation > self.generation, "generations must increase");
                    (self.generation, self.route_count) = (generation, table.len());
                    for backend in table.listeners().flat_map(|listener| &listener.backends) {
                        let is_backend = |dir: &TaskDir| {
                            let mut addresses = dir.record.task.addresses.iter();
                            dir.container == Container::Running
                                && addresses.any(|addresses| {
                                    IpAddr::V4(addresses.address) == backend.addr.ip()
                                })
                        };
                        let found = self.task_dirs.iter().find(|(_, dir)| is_backend(dir));
                        let Some((task, dir)) = found else { panic!("{backend:?} does not run") };
                        assert!(!dir.unhealthy, "unhealthy task in rotation: {dir:#?}");
                        let sent = self.sent.get(task);
                        assert!(sent.is_none_or(|it| *it <= TaskState::Running), "{dir:#?}");
                    }
                }
                Output::Report(report) => self.report(report),
                Output::RunHooks { .. } => unreachable!("no task here is in a rollout"),
                Output::Probe { task, .. } => self.probe(task),
                // No preparation in this test waits for an image.
                Output::CancelPrepare { .. } => {}
                Output::Claims(_) => unreachable!("no assignment here has claims"),
                Output::Seal(_) | Output::Waiting { .. } => unreachable!("no task here has files"),
                Output::PersistFence { fence } => assert!(fence.term <= 1, "{fence:?}"),
                Output::Lease { until } => {
                    self.lease = until.expect("there are other managers");
                    assert!(
                        self.lease <= self.last_contact + LEASE,
                        "shim lease outlasts the worker's"
                    );
                }
            }
        }
        self.invariant_no_local_restart_in_session();
        self.invariant_one_running_task_per_chain();
        self.invariant_expired_lease_kills_task();
    }

    fn start_action(&mut self, task: TaskId, action: Action) {
        if let Action::Prepare(prepare) = &action {
            let is_stored = self.tasks.contains_key(&task);
            assert_eq!(is_stored, prepare.chain_index.is_none(), "{prepare:#?}");
            self.invariant_address_is_unique_on_host(prepare);
            let Prepare { task: assigned, networks, chain_index, fence, .. } =
                prepare.as_ref().clone();
            let boot = self.boot;
            let dir = self.task_dirs.entry(task).or_insert_with(|| TaskDir {
                record: PersistedTask {
                    task: assigned.clone(),
                    networks: Vec::new(),
                    chain_index,
                    fence,
                },
                container: Container::None,
                has_address: true,
                boot,
                exit_code: 0,
                current_action: None,
                signalled: false,
                unhealthy: false,
                killed: false,
            });
            (dir.has_address, dir.boot) = (true, boot);
            dir.record = PersistedTask { task: assigned, networks, chain_index, fence };
        }
        let sent = self.sent.get(&task).copied();
        let Some(dir) = self.task_dirs.get_mut(&task) else {
            assert!(matches!(action, Action::Remove), "{action:?} for a removed task");
            return;
        };
        assert!(dir.current_action.is_none(), "two actions at once: {dir:#?} {action:?}");
        let is_terminated = self.terminated.contains(&task);
        let container = dir.container;
        let is_valid = match &action {
            Action::Prepare(_) => container != Container::Running && !is_terminated,
            Action::Start { .. } => {
                let promoted = sent == Some(TaskState::Ready) && !self.session_open;
                let desired = sent.is_none() || sent == Some(TaskState::Running) || promoted;
                container == Container::Created && desired && !is_terminated
            }
            Action::SetGate(_) | Action::CheckConnections { .. } | Action::Stop | Action::Kill => {
                container == Container::Running
            }
            Action::Clean | Action::Remove => container != Container::Running,
            Action::Persist => true,
        };
        assert!(is_valid, "{action:?} is invalid for {dir:#?}");
        if matches!(action, Action::Start { .. }) && is_leased(&dir.record.task) {
            assert!(self.now < self.last_contact + LEASE, "a start without a lease: {dir:#?}");
            assert!(self.now < self.lease, "its shim would not start it: {dir:#?}");
        }
        dir.killed |= matches!(action, Action::Kill);
        dir.current_action = Some(action);
    }

    /// Checks the creation of a successor. Its preparation may wait until a session is open.
    fn invariant_no_local_restart_in_session(&mut self) {
        let is_autonomous = !self.session_open && self.now >= self.lost_at + LOCAL_RESTART_DELAY;
        for state in self.worker.tasks.values().filter(|it| it.chain_index.is_some()) {
            let is_new = self.local_successors.insert(state.task.id);
            assert!(!is_new || (is_autonomous && !is_leased(&state.task)), "{:#?}", state.task);
        }
    }

    fn invariant_address_is_unique_on_host(&self, prepare: &Prepare) {
        let mut others = self.task_dirs.iter().filter(|(id, _)| **id != prepare.task.id);
        let duplicate = others.find(|(_, other)| {
            other.has_address && prepare.task.addresses[0] == address_of(&other.record.task)
        });
        assert!(duplicate.is_none(), "{prepare:#?}\n{duplicate:#?}");
    }

    fn invariant_one_running_task_per_chain(&self) {
        let mut running = BTreeMap::new();
        for dir in self.task_dirs.values().filter(|it| it.container == Container::Running) {
            let task = &dir.record.task;
            let duplicate = running.insert(task.slot, task.id);
            assert!(duplicate.is_none(), "{duplicate:?} and {:?} run", task.id);
        }
    }

    /// After a lease expires, SIGKILL has been sent or waits only for the action in progress.
    fn invariant_expired_lease_kills_task(&self) {
        for dir in self.task_dirs.values().filter(|dir| is_leased(&dir.record.task)) {
            let is_running = dir.container == Container::Running && dir.current_action.is_none();
            let expired = is_running && self.now >= self.last_contact + LEASE;
            assert!(!expired || dir.killed, "{dir:#?}");
            let late = is_running && self.now >= self.last_contact + LEASE - LEASE_GRACE_MAX;
            assert!(!late || dir.signalled, "{dir:#?}");
        }
    }

    fn report(&mut self, report: Report) {
        assert!(self.session_open, "report without a session: {report:#?}");
        for (id, status) in report.statuses {
            let Some(task) = self.tasks.get_mut(&id) else { continue };
            let before = task.status.state;
            assert!(status.state >= before, "reported {:?} after {before:?}", status.state);
            let dead = status.state.is_terminal();
            assert!(!dead || status.pid == 0, "terminal status with a pid: {status:?}");
            self.terminated.extend(dead.then_some(id));
            task.status = status;
        }
        for id in report.cleaned {
            let task = &self.tasks[&id];
            assert!(task.status.state.is_terminal(), "{task:#?}");
            let holder = self.task_dirs.values().find(|dir| {
                dir.has_address && task.addresses.contains(&address_of(&dir.record.task))
            });
            assert!(holder.is_none(), "address reported free while in use: {holder:#?}");
        }
        for id in report.removed {
            self.tasks.remove(&id);
            self.sent.remove(&id);
            self.terminated.remove(&id);
            let left = self.task_dirs.get(&id);
            assert!(left.is_none(), "removed: {left:#?}");
        }
        for chain in report.adopted {
            let ended = chain.ended.iter().all(|(_, status)| status.state.is_terminal());
            assert!(ended && chain.task.adopted_from == Some(chain.base), "{chain:#?}");
            assert!(chain.ended.len() <= crate::worker_protocol::CHAIN_MAX, "{chain:#?}");
            self.chains.insert(chain.base, chain);
        }
    }

    fn assign(&mut self, complete: bool, tasks: &[TaskId], removed: Vec<TaskId>) {
        if !self.session_open {
            return;
        }
        self.index += 1;
        let tasks: Vec<Arc<Task>> =
            tasks.iter().filter_map(|id| self.tasks.get(id).cloned().map(Arc::new)).collect();
        self.sent.extend(tasks.iter().map(|task| (task.id, task.desired)));
        let is_terminated = tasks.iter().filter(|task| task.status.state.is_terminal());
        self.terminated.extend(is_terminated.map(|task| task.id));
        let networks = vec![Arc::new(network())];
        let fence = fence(self.index);
        let assignments = Assignments {
            fence,
            complete,
            tasks,
            removed,
            networks,
            delivery: Default::default(),
            claims: None,
        };
        self.step(Input::Assignments(assignments));
    }

    pub(super) fn connect(&mut self) {
        self.leader_responds();
        self.session_open = true;
        self.chains.clear();
        let all: Vec<TaskId> = self.tasks.keys().copied().collect();
        self.assign(true, &all, Vec::new());
    }

    fn leader_responds(&mut self) {
        self.last_contact = self.now;
        self.step(Input::LeaderResponded { at: self.now, single_manager: false });
    }

    fn disconnect(&mut self) {
        if std::mem::take(&mut self.session_open) {
            self.lost_at = self.now;
            self.step(Input::SessionLost);
        }
    }

    /// The manager adopts a reported chain, or rejects it by shutting down its base.
    fn decide(&mut self, base: TaskId, adopt: bool) {
        if !self.session_open {
            return;
        }
        let Some(chain) = self.chains.remove(&base) else { return };
        let Some(stored) = self.tasks.get_mut(&base) else { return };
        let desired = stored.desired <= TaskState::Running;
        stored.desired = stored.desired.max(TaskState::Shutdown);
        let mut ids = vec![base];
        if adopt && desired {
            stored.status = chain.status.expect("the base's final status");
            stored.addresses.clear();
            for (id, status) in chain.ended {
                let (desired, addresses) = (TaskState::Shutdown, Vec::new());
                let task = Task { id, status, desired, addresses, ..chain.task.clone() };
                self.tasks.insert(id, task);
                ids.push(id);
            }
            ids.push(chain.task.id);
            self.tasks.insert(chain.task.id, chain.task);
        }
        self.assign(false, &ids, Vec::new());
    }

    fn advance(&mut self, span: Span) {
        let end = self.now + span;
        while let Some(at) = self.worker.deadline().filter(|at| *at <= end) {
            assert!(at > self.now || self.ticks < 3, "the deadline does not advance");
            self.ticks = if at > self.now { 0 } else { self.ticks + 1 };
            self.now = self.now.max(at);
            self.step(Input::Tick);
        }
        self.now = end;
    }

    /// The newest member of a task's chain that has a directory.
    fn newest(&self, number: u8) -> TaskId {
        let base = id(number);
        let in_slot = |dir: &&TaskDir| dir.record.task.slot == u64::from(number);
        let busy = |dir: &&TaskDir| dir.container != Container::Exited || dir.has_address;
        let mut dirs = self.task_dirs.values().filter(in_slot).filter(busy);
        dirs.next_back().map_or(base, |dir| dir.record.task.id)
    }

    fn apply_event(&mut self, event: Event) {
        match event {
            Event::Assign { task: number, desired } => {
                // An address is reused only when no other task holds it.
                let slot = u64::from(number);
                let mut others = self.tasks.values().filter(|task| task.id != id(number));
                if others.any(|task| task.slot == slot) {
                    return;
                }
                let stored = self.tasks.entry(id(number)).or_insert_with(|| new_task(number));
                stored.desired = stored.desired.max(DESIRED[desired]);
                self.assign(false, &[id(number)], Vec::new());
            }
            Event::Removed { task } => {
                if let Some(stored) = self.tasks.get_mut(&id(task)) {
                    stored.desired = TaskState::Remove;
                    self.assign(false, &[], vec![id(task)]);
                }
            }
            Event::ActionFinished { task, result } => self.finish_action(self.newest(task), result),
            Event::Exited { task, code } => self.exit_container(self.newest(task), code),
            Event::ProbeFinished { task, healthy } => self.finish_probe(self.newest(task), healthy),
            Event::Applied { refused } => {
                let key = ListenKey::any(80, Protocol::Tcp);
                let port = RefusedPort { key, reason: "taken".into(), is_temporary: false };
                let refused = if refused { vec![port] } else { Vec::new() };
                self.step(Input::RoutesApplied { generation: self.generation, refused });
            }
            Event::Advance { seconds } => self.advance(Span::from_secs(seconds)),
            Event::SessionLost => self.disconnect(),
            Event::LeaderResponded => self.leader_responds(),
            Event::Connect => self.connect(),
            Event::Decide { task, adopt } => self.decide(id(task), adopt),
            Event::Restart { rebooted, crash_before_mkdir, stay_disconnected } => {
                self.restart(rebooted, crash_before_mkdir, stay_disconnected)
            }
        }
    }

    /// Removes all tasks, with every action succeeding, and checks that nothing remains.
    fn remove_all_and_check(&mut self) {
        for task in self.tasks.values_mut() {
            task.desired = TaskState::Remove;
        }
        self.connect();
        for _ in 0..40 {
            self.step(Input::RoutesApplied { generation: self.generation, refused: Vec::new() });
            let ids: Vec<TaskId> =
                self.task_dirs.keys().chain(self.tasks.keys()).copied().collect();
            for id in ids {
                self.finish_action(id, Ok(()));
                if self.task_dirs.get(&id).is_some_and(|dir| dir.signalled) {
                    self.exit_container(id, 143);
                }
            }
            self.advance(Span::from_secs(2));
        }
        assert!(self.tasks.is_empty(), "{:#?}", self.tasks);
        assert!(self.task_dirs.is_empty(), "{:#?}", self.task_dirs);
        assert_eq!((self.route_count, self.worker.deadline()), (0, None));
    }
}

fn id(number: u8) -> TaskId {
    TaskId::new(u128::from(number))
}

/// Tasks 1 and 2 share a port and have health checks, 3 has its own port and 4 has none. Task 2 is
/// leased.
fn new_task(number: u8) -> Task {
    let mut task = task(number);
    task.desired = TaskState::New;
    let port = |number| fixture::port(number, PublishMode::Ingress);
    let published = [vec![], vec![port(80)], vec![port(80)], vec![port(81)]];
    task.ports = published[usize::from(number % 4)].clone();
    if number <= 2 {
        let (test, retries) = (vec!["CMD".to_owned(), "look".to_owned()], Some(1));
        let interval = Some(Span::from_secs(u64::from(number)));
        task.spec.container.health = Some(Health { test, retries, interval, ..Health::default() });
    }
    if number == 2 {
        task.spec.on_disconnect = OnDisconnect::Stop;
    }
    task
}

fn is_leased(task: &Task) -> bool {
    task.spec.on_disconnect == OnDisconnect::Stop
}

fn address_of(task: &Task) -> skep_model::task::Address {
    let last = u8::try_from(task.slot).unwrap();
    skep_model::task::Address { network: network().id, address: [10, 0, 0, last].into() }
}

fn event() -> impl Strategy<Value = Event> {
    let task = || 1..5u8;
    let result = prop_oneof![6 => Just(Ok(())), 1 => any::<bool>().prop_map(Err)];
    prop_oneof![
        6 => (task(), 0..4usize).prop_map(|(task, desired)| Event::Assign { task, desired }),
        1 => task().prop_map(|task| Event::Removed { task }),
        20 => (task(), result).prop_map(|(task, result)| Event::ActionFinished { task, result }),
        5 => (task(), 0..2i32).prop_map(|(task, code)| Event::Exited { task, code }),
        4 => (task(), any::<bool>()).prop_map(|(task, healthy)| Event::ProbeFinished { task, healthy }),
        5 => proptest::bool::weighted(0.1).prop_map(|refused| Event::Applied { refused }),
        4 => (0..20u64).prop_map(|seconds| Event::Advance { seconds }),
        2 => Just(Event::SessionLost),
        2 => Just(Event::LeaderResponded),
        1 => Just(Event::Connect),
        2 => (task(), any::<bool>()).prop_map(|(task, adopt)| Event::Decide { task, adopt }),
        1 => (any::<bool>(), any::<bool>(), any::<bool>())
            .prop_map(|(rebooted, crash_before_mkdir, stay_disconnected)| Event::Restart { rebooted, crash_before_mkdir, stay_disconnected }),
    ]
}

#[test]
fn a_recovered_task_enters_the_rotation_after_a_failed_extra_probe() {
    let mut world = World::new();
    for event in [
        Event::Assign { task: 1, desired: 1 },
        Event::Applied { refused: false },
        Event::ActionFinished { task: 1, result: Ok(()) },
        Event::ActionFinished { task: 1, result: Ok(()) },
        Event::Restart { rebooted: false, crash_before_mkdir: false, stay_disconnected: false },
        Event::Advance { seconds: 1 },
        Event::ProbeFinished { task: 1, healthy: false },
        Event::ProbeFinished { task: 1, healthy: true },
        Event::Advance { seconds: 1 },
    ] {
        world.apply_event(event);
    }
    assert_eq!(world.tasks[&id(1)].status.state, TaskState::Running);
}

proptest! {
    #[test]
    fn invariants_hold_under_random_events_and_cleanup_completes(
        events in proptest::collection::vec(event(), 0..120)
    ) {
        let mut world = World::new();
        for event in events {
            world.apply_event(event);
        }
        world.remove_all_and_check();
    }
}
