//! Scripted tests of one service on a few nodes: each file under `tests/data/logic/orchestrator`
//! holds commands and their expected output.
//!
//! Lines starting with `> ` are commands, followed by the changes they cause; `UPDATE_EXPECT=1`
//! regenerates these. Nodes are named by one letter, and tasks are numbered in creation order. The
//! service is reconciled after each command, and again whenever the manager would.
//!
//! ```text
//! nodes a b c | history N | network N | network N gone
//! node a active|pause|drain|small (memory)|gpu|tty|level12|label (disk=ssd)|ready|unknown|down|gone|orphan
//! service replicas=2 image=i mode=global condition=none|on-failure delay=5 attempts=3 window=60
//!         parallelism=1 wait=5 monitor=5 action=pause|continue|rollback ratio=50 (%) order=start-first
//!         back=pause|continue (action of a rollback) constraint=a==b max=1 arch=A memory=N gpu=N device=PATH port=N (of the node)
//!         volume=NAME[:ro|:unpinned|:shareable|:nfs][,NAME…] compose=PROJECT
//!         job=2/5 (concurrent/total) mode=global-job disconnect=stop network=N|none schedule=@hourly
//! adopt N failed running (task N failed and its successor, made by its worker, runs)
//! move N (to a better node) | unwanted N STATE (stopped without a successor, as by a merge)
//! load NODE AVAILABLE [LARGEST:SETTLED:STARTING] [full] | interrupt N NODE (returns after a reboot)
//! timeout (ends the wait for lost tasks, without advancing the clock)
//! rollback | remove | forget (what is held in memory) | clock SECONDS (wall clock, ahead or back)
//! workers SECONDS (how far their wall clocks are off)
//! is N… starting|running|complete|failed|rejected|shutdown | hold N… failed (its address is not yet free)
//! unhealthy N (it runs, and fails its health check)
//! claim VOLUME NODE (of another service) | release VOLUME | has NODE VOLUME|- [remote] | level N
//! prepare (all successors in an update) | run (all desired tasks) | stop (all undesired tasks) | advance SECONDS | ps
//! ```

mod args;
mod invariants;
mod overlap;
mod placement;
mod property;
mod spread;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use expect_test::expect_file;
use skep_base::encoding::FEATURE_LEVEL;
use skep_base::id::{NetworkId, NodeId, ServiceId, TaskId};
use skep_base::rng::Rng;
use skep_base::time::{Now, Span, Time, Wall};
use skep_model::entry::{Change, Entry};
use skep_model::load::NodeLoad;
use skep_model::node::{Availability, NodeState};
use skep_model::object::{Object, ObjectId};
use skep_model::resource::Generic;
use skep_model::service::{UpdateState, UpdateStatus};
use skep_model::task::{LEASE, Task, TaskState};

use self::args::{apply_options, parse_seconds, parse_state};
use super::{
    RestartChain, ServiceState, Transaction, adopt, final_status, job_status, move_task,
    orphan_all, reconcile, remove_all,
};
use crate::fixture;
use crate::scheduler::NodeTable;
use crate::store::{INTERNAL_REQUEST, Store};
use crate::task_status::status;

const SERVICE: ServiceId = ServiceId::new(1);

pub(super) struct Harness {
    pub(super) store: Store,
    states: BTreeMap<NodeId, NodeState>,
    /// The nodes' loads, in the order of their arrival.
    loads: Vec<(NodeId, NodeLoad)>,
    /// Running tasks complete immediately.
    pub(super) auto_complete: bool,
    /// Tasks that workers stopped on their own.
    self_stopped: BTreeSet<TaskId>,
    /// When each down node went down.
    down_since: BTreeMap<NodeId, Time>,
    rng: Rng,
    service_state: ServiceState,
    now: Time,
    wall: u64,
    worker_clock_offset: i64,
    wake: Option<Time>,
    pub(super) numbers: BTreeMap<TaskId, usize>,
    pub(super) output: String,
}

fn node_id(name: &str) -> NodeId {
    let letter = name.bytes().next().expect("a name");
    NodeId::new(u128::from(letter - b'a' + 1))
}

fn letter(id: NodeId) -> char {
    char::from(b'a' + u8::try_from(id.0.0).unwrap() - 1)
}

/// Whether this change makes the manager reconcile the service again (`manager::write`).
fn triggers_reconcile(change: &Change) -> bool {
    match change {
        Change::Put(Object::Task(task)) => {
            task.status.state.is_terminal() || task.addresses.is_empty()
        }
        Change::Put(_) | Change::Remove(_) => true,
    }
}

impl Harness {
    pub(super) fn new() -> Self {
        let objects = vec![
            Object::Cluster(Box::new(fixture::cluster(2))),
            Object::Network(Box::new(fixture::network(1, "ingress", 24))),
        ];
        Self {
            store: fixture::store(objects),
            states: BTreeMap::new(),
            loads: Vec::new(),
            auto_complete: false,
            self_stopped: BTreeSet::new(),
            down_since: BTreeMap::new(),
            rng: Rng::new(1),
            service_state: ServiceState::default(),
            now: Time(0),
            wall: 1_000_000_000,
            worker_clock_offset: 0,
            wake: None,
            numbers: BTreeMap::new(),
            output: String::new(),
        }
    }

    fn now(&self) -> Now {
        Now { mono: self.now, wall: Wall(self.wall + self.now.0) }
    }

    fn write(&mut self, changes: Vec<Change>) {
        let (request, time) = (INTERNAL_REQUEST, self.now().wall);
        let entry = Entry { request, time, preconditions: Vec::new(), changes };
        self.store.apply(self.store.index() + 1, &entry);
    }

    fn put(&mut self, object: Object) {
        self.write(vec![Change::Put(object)]);
    }

    /// Reconciles the service as often as the manager would.
    fn reconcile_until_idle(&mut self) {
        for _ in 0..20 {
            let now = self.now();
            let mut nodes = NodeTable::new(&self.store, &self.states);
            self.loads.iter().for_each(|(node, load)| _ = nodes.set_load(*node, load.clone()));
            let mut tx = Transaction::new(&self.store, &nodes, &mut self.rng, now);
            match self.store.service(SERVICE) {
                Some(service) => {
                    self.wake = reconcile(&mut tx, service, &mut self.service_state).wake.time();
                }
                None => {
                    remove_all(&mut tx, SERVICE, &mut <_>::default());
                    self.wake = None;
                }
            }
            let changes = tx.into_changes();
            if changes.is_empty() {
                return self.check_invariants();
            }
            self.log_changes(&changes);
            let due = self.wake.is_some_and(|at| at <= self.now);
            let needs_another_pass = due || changes.iter().any(triggers_reconcile);
            self.write(changes);
            if !needs_another_pass {
                return self.check_invariants();
            }
        }
        panic!("reconciliation does not converge: {}", self.output);
    }

    pub(super) fn is_worker_connected(&self, task: &Task) -> bool {
        is_worker_connected(&self.states, task)
    }

    pub(super) fn is_global(&self) -> bool {
        self.store.service(SERVICE).is_some_and(|service| service.spec.mode.is_global())
    }

    fn check_invariants(&self) {
        self.invariant_one_task_holds_a_slot();
        self.invariant_addresses_are_leased();
        self.invariant_jobs_are_bounded();
    }

    fn log_changes(&mut self, changes: &[Change]) {
        let mut tasks: Vec<&Task> = Vec::new();
        for change in changes {
            match change {
                Change::Put(Object::Task(task)) => tasks.push(task),
                Change::Put(Object::Service(service)) if service.runs().is_some() => {
                    let (job, next) = (service.job.unwrap(), service.next_run().unwrap());
                    let flags = [
                        ("running", job.runs.is_running),
                        ("overdue", job.runs.is_overdue),
                        ("failed", job.runs.has_failed),
                    ];
                    let flags: Vec<_> = flags.iter().filter(|it| it.1).map(|it| it.0).collect();
                    writeln!(
                        self.output,
                        "run {} [{}], next {next}",
                        job.iteration,
                        flags.join(" ")
                    )
                    .unwrap();
                }
                Change::Put(Object::Service(service)) => {
                    let Some(status) = &service.update_status else {
                        writeln!(self.output, "{} virtual addresses", service.vips.len()).unwrap();
                        continue;
                    };
                    let image = &service.spec.task.container.image;
                    let text = self.with_number(&status.message);
                    writeln!(self.output, "{:?} to {image}: {text}", status.state).unwrap();
                }
                Change::Remove(ObjectId::Task(id)) => {
                    writeln!(self.output, "-{}", self.numbers[id]).unwrap();
                }
                Change::Put(Object::Resource(record)) => self.log_claims(record),
                Change::Remove(ObjectId::Resource(id)) => {
                    let name = &self.store.resource(*id).unwrap().name;
                    writeln!(self.output, "volume {name}: no claims").unwrap();
                }
                other => panic!("the orchestrator does not write {other:?}"),
            }
        }
        tasks.sort_by_key(|task| (self.numbers.get(&task.id), task.slot, task.node, task.id));
        for task in tasks {
            let next = self.numbers.len() + 1;
            let number = *self.numbers.entry(task.id).or_insert(next);
            let line_text = format_task(number, task);
            writeln!(self.output, "{}{line_text}", if number == next { "+" } else { " " }).unwrap();
        }
    }

    /// Replaces the task id in a message with the task's number.
    fn with_number(&self, message: &str) -> String {
        let Some((before, rest)) = message.split_once("of task ") else {
            return message.to_owned();
        };
        let (id, after) = rest.split_at(rest.find(';').unwrap_or(rest.len()));
        format!("{before}of task {}{after}", self.numbers[&id.parse::<TaskId>().unwrap()])
    }

    fn apply_service(&mut self, text: &str) {
        let index = self.store.index() + 1;
        let Some(old) = self.store.service(SERVICE) else {
            let mut service = fixture::service(1, "web");
            service.spec_version = index;
            apply_options(&mut service.spec, text);
            service.ports.clone_from(&service.spec.endpoint.ports);
            service.job =
                job_status(&self.store, None, &service.spec, false, self.now().wall).unwrap();
            return self.put(Object::Service(Box::new(service)));
        };
        let mut service = old.as_ref().clone();
        apply_options(&mut service.spec, text);
        service.ports.clone_from(&service.spec.endpoint.ports);
        let (new, old) = (&service.spec, &old.spec);
        if new.differs_for_tasks(old) {
            service.spec_version = index;
        }
        if service.spec.mode.is_job() {
            service.spec_version = index;
            service.job = job_status(
                &self.store,
                self.store.service(SERVICE).map(AsRef::as_ref),
                &service.spec,
                false,
                self.now().wall,
            )
            .unwrap();
        }
        service.previous_spec = Some(Box::new(old.clone()));
        service.update_status = None;
        self.put(Object::Service(Box::new(service)));
    }

    fn rollback(&mut self) {
        let mut service = self.store.service(SERVICE).unwrap().as_ref().clone();
        service.spec = *service.previous_spec.take().expect("a previous spec");
        service.spec_version = self.store.index() + 1;
        service.update_status = Some(UpdateStatus {
            state: UpdateState::RollbackStarted,
            started: Some(self.now().wall),
            message: "manually requested rollback".to_owned(),
            ..UpdateStatus::default()
        });
        self.put(Object::Service(Box::new(service)));
    }

    fn apply_node(&mut self, name: &str, keyword: &str) {
        let id = node_id(name);
        let mut node = fixture::node(id.0.0);
        node.description.memory_bytes = 100;
        node.description.feature_level = Some(FEATURE_LEVEL);
        node.description.hostname = name.to_owned();
        node.description.volumes =
            self.store.node(id).and_then(|it| it.description.volumes.clone());
        node.spec.labels = [("name".to_owned(), name.to_owned())].into();
        match keyword {
            "gone" => return self.write(vec![Change::Remove(ObjectId::Node(id))]),
            "orphan" => {
                let now = self.now();
                let nodes = NodeTable::new(&self.store, &self.states);
                let mut tx = Transaction::new(&self.store, &nodes, &mut self.rng, now);
                orphan_all(&mut tx, id);
                let changes = tx.into_changes();
                self.log_changes(&changes);
                return self.write(changes);
            }
            "down" => {
                self.states.insert(id, NodeState::Down);
                self.down_since.entry(id).or_insert(self.now);
                return;
            }
            "unknown" => {
                self.states.insert(id, NodeState::Unknown);
                return self.mark_reconnected(id);
            }
            "ready" => {
                self.states.insert(id, NodeState::Ready);
                self.mark_reconnected(id);
                if self.store.node(id).is_some() {
                    return;
                }
            }
            "small" => node.description.memory_bytes = 10,
            "gpu" => {
                node.description.generic =
                    vec![Generic::Count { kind: "gpu".to_owned(), count: 1 }];
            }
            "tty" => node.description.devices = vec!["/dev/ttyUSB0".to_owned()],
            "label" => _ = node.spec.labels.insert("disk".to_owned(), "ssd".to_owned()),
            "pause" => node.spec.availability = Availability::Pause,
            "drain" => node.spec.availability = Availability::Drain,
            "active" => {}
            _ => panic!("unknown node change {keyword}"),
        }
        self.put(Object::Node(Box::new(node)));
    }

    /// Marks a node as back. If its lease expired, its worker has stopped the tasks that it had to.
    fn mark_reconnected(&mut self, id: NodeId) {
        if self.down_since.remove(&id).is_some_and(|since| self.now >= since + LEASE) {
            self.self_stopped.extend(self.store.tasks_of_node(id).map(|task| task.id));
        }
    }

    /// Reports a state for the selected tasks. Exited tasks release their addresses unless `keeps_addresses`.
    fn report_state(
        &mut self,
        selects: impl Fn(usize, &Task) -> bool,
        state: TaskState,
        keeps_addresses: bool,
    ) {
        let now = Wall(self.now().wall.0.saturating_add_signed(self.worker_clock_offset));
        let mut changes = Vec::new();
        for task in self.store.tasks().filter(|task| selects(self.numbers[&task.id], task)) {
            if state == TaskState::Running {
                self.invariant_leased_tasks_never_overlap(task);
                self.invariant_a_volume_has_one_writer_on_its_node(task);
            }
            let mut task = task.as_ref().clone();
            task.status = final_status(&task, status(state, now, "reported"));
            task.status.exit_code = (state == TaskState::Complete).then_some(0);
            if state.is_terminal() && !keeps_addresses {
                task.addresses.clear();
            }
            changes.push(Change::Put(Object::Task(Box::new(task))));
        }
        self.write(changes);
    }

    /// A container of Compose keeps running when its health check fails.
    fn report_unhealthy(&mut self, number: usize) {
        let task = self.store.tasks().find(|task| self.numbers[&task.id] == number);
        let mut task = task.expect("a task of that number").as_ref().clone();
        task.status = status(TaskState::Running, self.now().wall, "reported");
        task.status.set_condition(skep_model::status::Condition::Unhealthy);
        self.put(Object::Task(Box::new(task)));
    }

    fn advance(&mut self, end: Time) {
        for _ in 0..1_000 {
            let Some(at) = self.wake.filter(|at| *at <= end) else { break };
            self.now = self.now.max(at);
            let before = self.output.len();
            self.reconcile_until_idle();
            if self.output.len() > before {
                let at = format!("[{:.1} s]\n", self.now.0 as f64 / 1e6);
                self.output.insert_str(before, &at);
            }
        }
        assert!(self.wake.is_none_or(|at| at > end), "the wake-up time does not advance");
        self.now = end;
    }

    pub(super) fn run(&mut self, command: &str) {
        // Give each command a distinct timestamp.
        self.wall += 1;
        let (keyword, rest) = command.split_once(' ').unwrap_or((command, ""));
        match keyword {
            "nodes" => rest.split(' ').for_each(|name| self.apply_node(name, "ready")),
            "node" => {
                let (name, change) = rest.split_once(' ').expect("a node name and a change");
                self.apply_node(name, change);
            }
            "history" => {
                let limit = rest.parse().unwrap();
                self.put(Object::Cluster(Box::new(fixture::cluster(limit))));
            }
            "network" => match rest.split_once(' ') {
                Some((id, _gone)) => {
                    let id = NetworkId::new(id.parse().unwrap());
                    self.write(vec![Change::Remove(ObjectId::Network(id))]);
                }
                None => {
                    let network = fixture::network(rest.parse().unwrap(), rest, 24);
                    self.put(Object::Network(Box::new(network)));
                }
            },
            "service" => self.apply_service(rest),
            "rollback" => self.rollback(),
            "remove" => self.write(vec![Change::Remove(ObjectId::Service(SERVICE))]),
            "forget" => self.service_state = ServiceState::default(),
            "workers" => self.worker_clock_offset = parse_seconds(rest),
            "clock" => self.wall = self.wall.saturating_add_signed(parse_seconds(rest)),
            "unhealthy" => self.report_unhealthy(rest.parse().expect("a task's number")),
            "is" | "hold" => {
                let (numbers, state) = rest.rsplit_once(' ').expect("tasks and a state");
                let is_named =
                    |number: usize| numbers.split(' ').any(|it| it.parse() == Ok(number));
                self.report_state(|it, _| is_named(it), parse_state(state), keyword == "hold");
            }
            "run" => {
                let states = self.states.clone();
                let selects =
                    |_, task: &Task| should_start(task) && is_worker_connected(&states, task);
                self.report_state(selects, TaskState::Running, false);
                if self.auto_complete {
                    let runs = |task: &Task| task.status.state == TaskState::Running;
                    let selects = |_, task: &Task| runs(task) && is_worker_connected(&states, task);
                    self.report_state(selects, TaskState::Complete, false);
                }
            }
            "unwanted" => self.stop_without_successor(rest),
            "prepare" => self.prepare(),
            "timeout" => {
                self.service_state.return_deadlines.values_mut().for_each(|it| *it = self.now)
            }
            "load" => self.report_load(rest),
            "interrupt" => self.interrupt(rest),
            "claim" => self.claim(rest),
            "release" => self.release(rest),
            "has" => self.report_volume(rest),
            "stop" => {
                let states = self.states.clone();
                let selects =
                    |_, task: &Task| should_stop(task) && is_worker_connected(&states, task);
                self.report_state(selects, TaskState::Shutdown, false);
            }
            "adopt" => self.adopt(rest),
            "move" => self.move_task(rest.parse().unwrap()),
            "advance" => return self.advance(self.now + Span::from_secs(rest.parse().unwrap())),
            "ps" => return self.ps(),
            _ => panic!("unknown command {command:?}"),
        }
        self.reconcile_until_idle();
    }

    /// The workers report the successors in an update as prepared.
    fn prepare(&mut self) {
        let (states, store) = (self.states.clone(), self.store.clone());
        let selects = |_, task: &Task| {
            let mut slot = store.tasks().filter(|it| it.slot == task.slot);
            let succeeds = slot.any(|it| it.is_active() && it.desired > TaskState::Ready);
            let new = succeeds && task.status.state == TaskState::Assigned;
            new && task.desired == TaskState::Ready && is_worker_connected(&states, task)
        };
        self.report_state(selects, TaskState::Ready, false);
    }

    /// `a 200 80:2:0 full`: a node with 512 MiB has 200 available, this load of the service, and a
    /// full disk. The last two are optional.
    fn report_load(&mut self, text: &str) {
        let words: Vec<&str> = text.split(' ').collect();
        let service = words.iter().find(|it| it.contains(':')).map(|it| format!("{SERVICE}:{it}"));
        let is_full = u8::from(words.contains(&"full"));
        let load = format!("512 {} {is_full} {}", words[1], service.unwrap_or_default());
        self.loads.push((node_id(words[0]), load.parse().unwrap()));
    }

    /// `1 a`: node a returns, and the container of task 1 has restarted.
    fn interrupt(&mut self, text: &str) {
        let (number, node) = text.split_once(' ').expect("a task and its node");
        let task = self.numbers.iter().find(|(_, it)| it.to_string() == number);
        self.service_state.mark_interrupted(*task.expect("a task of that number").0);
        self.apply_node(node, "ready");
    }

    /// `3 failed running`: task 3 failed and its successor runs. Each further state adds a
    /// successor.
    fn adopt(&mut self, text: &str) {
        let mut args = text.split(' ');
        let number: usize = args.next().and_then(|keyword| keyword.parse().ok()).expect("a task");
        let entry = self.numbers.iter().find(|(_, it)| **it == number);
        let base = *entry.expect("a task of that number").0;
        let now = self.now();
        let mut states = args.map(|keyword| status(parse_state(keyword), now.wall, "reported"));
        let status = states.next();
        let mut exited: Vec<_> =
            (1..).zip(states).map(|(n, status)| (base.successor(n), status)).collect();
        let last = exited.pop().expect("a successor");
        let nodes = NodeTable::new(&self.store, &self.states);
        let mut tx = Transaction::new(&self.store, &nodes, &mut self.rng, now);
        if !adopt(&mut tx, &RestartChain { base, status, exited, last }) {
            self.output.push_str("not wanted\n");
        }
        let changes = tx.into_changes();
        self.log_changes(&changes);
        self.write(changes);
    }

    fn stop_without_successor(&mut self, args: &str) {
        let (number, state) = args.split_once(' ').expect("a number and a state");
        let task = self.store.tasks().find(|it| self.numbers[&it.id].to_string() == number);
        let mut task = Task { desired: TaskState::Shutdown, ..Task::clone(task.expect("a task")) };
        task.status.state = parse_state(state);
        self.write(vec![Change::Put(Object::Task(Box::new(task)))]);
    }

    fn move_task(&mut self, number: usize) {
        let entry = self.numbers.iter().find(|(_, it)| **it == number);
        let id = *entry.expect("a task of that number").0;
        let now = self.now();
        let service = self.store.service(SERVICE).expect("the service");
        let nodes = NodeTable::new(&self.store, &self.states);
        let mut tx = Transaction::new(&self.store, &nodes, &mut self.rng, now);
        if !move_task(&mut tx, service, &mut self.service_state, id) {
            self.output.push_str("not moved\n");
        }
        reconcile(&mut tx, service, &mut self.service_state);
        let changes = tx.into_changes();
        self.log_changes(&changes);
        self.write(changes);
    }

    fn ps(&mut self) {
        let mut tasks: Vec<(usize, String)> = Vec::new();
        for task in self.store.tasks() {
            let number = self.numbers[&task.id];
            tasks.push((number, format_task(number, task)));
        }
        tasks.sort();
        for (_, line_text) in tasks {
            writeln!(self.output, " {line_text}").unwrap();
        }
    }
}

/// Whether the task's worker is connected.
fn is_worker_connected(states: &BTreeMap<NodeId, NodeState>, task: &Task) -> bool {
    task.node.is_some_and(|node| states.get(&node) == Some(&NodeState::Ready))
}

fn should_start(task: &Task) -> bool {
    let placed = task.status.state >= TaskState::Assigned;
    let may_run = matches!(task.desired, TaskState::Running | TaskState::Complete);
    may_run && placed && task.status.state < TaskState::Running
}

fn should_stop(task: &Task) -> bool {
    !task.should_run() && !task.status.state.is_terminal()
}

fn format_task(number: usize, task: &Task) -> String {
    let (image, state) = (&task.spec.container.image, task.status.state.as_str());
    let on = task.node.map_or("nowhere".to_owned(), |node| format!("on {}", letter(node)));
    let mut line_text = format!("{number}: slot {} {on} {image}", task.slot);
    write!(line_text, ", wanted {}, {state}", task.desired.as_str()).unwrap();
    if !task.status.err.is_empty() {
        write!(line_text, ": {}", task.status.err).unwrap();
    }
    line_text
}

fn run_script(file: &expect_test::ExpectFile) {
    let script = file.data();
    let mut harness = Harness::new();
    let mut all = String::new();
    for line_text in script.lines() {
        if let Some(command) = line_text.strip_prefix("> ") {
            harness.output.clear();
            harness.run(command);
            writeln!(all, "{line_text}").unwrap();
            all.push_str(&harness.output);
        } else if line_text.is_empty() || line_text.starts_with('#') {
            writeln!(all, "{line_text}").unwrap();
        }
    }
    file.assert_eq(&all);
}

macro_rules! scripts {
    ($($name:ident),* $(,)?) => { $(
        #[test]
        fn $name() {
            let path = concat!("../../../../tests/data/logic/orchestrator/", stringify!($name), ".txt");
            run_script(&expect_file![path]);
        }
    )* };
}

scripts! {
    adoption, attempts, backoff, devices, drain, drain_lost, drain_start_first, failover, failure, global, history, home, global_port, host_port, jobs, jobs_paused, lease, load_disk, load_memory, nodes, returning, rollback, rollout, scale, schedule, update_health, update_unhealthy_pause, update_unhealthy_rollback,
    update_nodes, handover, unplaced, unwanted, update_failed, volumes, volumes_scale, volumes_shared, volumes_update
}
