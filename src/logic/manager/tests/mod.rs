//! Scripted manager tests: each file under `tests/data/logic` holds commands and their expected
//! output.
//!
//! A line that begins with `> ` is a command, the lines after it are what it printed;
//! `UPDATE_EXPECT=1` regenerates them. Commands (`S.N` is the newest desired task of slot N, or
//! with `old S.N` the newest one that is to stop):
//!
//! ```text
//! create S replicas=2 image=i port=80 hostport=90 ports=N|80-90 delay=5 attempts=3 condition=none|on-failure
//!        parallelism=1 order=start-first action=pause|continue|rollback constraint=a==b memory=N
//!        retried=true mode=global env=K=V
//! update S … | scale S N | rollback S | rm S
//! run all | run S.N | early S.N | prepared S.N | crash S.N (nothing is cleaned) | cleaned all
//! fail S.N text | reject S.N text | exit S.N | stop S.N | gone all
//! advance SECONDS | ps S | service S | full | space | restart | leases
//! history LIMIT [stale|rebalance] (with a stale version; with rebalancing enabled)
//! ```

mod binds;
mod boards;
pub(super) mod bootstrap;
mod containers;
mod data_guards;
mod delivery;
mod disk_full;
mod disk_full_cluster;
mod feature_level;
mod final_exit;
mod floating_ip;
mod local_data;
mod mesh;
mod move_coordinator;
mod networks;
mod older_store;
mod problems;
mod projects;
mod refusals;
mod replacement;
mod standby;
mod standby_destination;
mod standby_history;
mod standby_images;
mod standby_lease;
mod standby_planned;
mod stopped;
mod takeover;
mod volume_moves;
mod wire;

use std::collections::BTreeMap;
use std::fmt::Write as _;

use expect_test::expect_file;
use skep_base::encoding::OLDEST_LEVEL;
use skep_base::encoding::wire::HardState;
use skep_base::id::{ClusterId, NodeId, RequestId, TaskId};
use skep_base::time::{Now, Span, Time, Wall};
use skep_model::cluster::Fence;
use skep_model::name::Name;
use skep_model::node::NodeDescription;
use skep_model::service::{
    FailureAction, Mode, PublishMode, RestartCondition, ServiceSpec, UpdateOrder,
};
use skep_model::task::{Task, TaskState, TaskStatus};
use skep_raft::io::{Entry, Recovered, Ticket, Timing, Write};

use super::Manager;
use super::io::{Config, Input, Output};
use crate::command::Command;
use crate::fixture;
use crate::task_status::status;
use crate::worker_protocol::Report;

const NODE: NodeId = NodeId::new(7);

struct Harness {
    manager: Manager,
    now: Time,
    log: Vec<Entry>,
    hard_state: HardState,
    disk_full: bool,
    requests: u128,
    text: String,
    /// The last fence that each node received.
    fences: BTreeMap<NodeId, Fence>,
    claims: BTreeMap<NodeId, skep_model::volume_copy::Claims>,
}

fn description() -> NodeDescription {
    NodeDescription { hostname: "pi".to_owned(), memory_bytes: 1 << 30, ..Default::default() }
}

fn manager(log: &[Entry], hard_state: HardState, now: Now) -> Manager {
    manager_at_level(OLDEST_LEVEL, log, hard_state, now)
}

fn manager_at_level(feature_level: u32, log: &[Entry], hard_state: HardState, now: Now) -> Manager {
    let config = Config {
        node: NODE,
        cluster: ClusterId::new(1),
        // A restarted manager must not generate the same ids.
        seed: [u8::try_from(log.len()).unwrap_or(0); 32],
        report_batch: Span::from_millis(100),
        snapshot_after_bytes: 1 << 20,
        advertise: "10.1.2.3:2377".to_owned(),
        feature_level,
        timing: Timing::default(),
    };
    let recovered = Recovered { hard_state, entries: log.to_vec(), ..Recovered::default() };
    Manager::new(config, recovered, now).unwrap()
}

impl Harness {
    fn new() -> Self {
        let now = Time(0);
        let hard_state = HardState::default();
        let manager = manager(&[], hard_state, Now { mono: now, wall: Wall(0) });
        let (log, text) = (Vec::new(), String::new());
        let mut harness = Self {
            manager,
            now,
            log,
            hard_state,
            disk_full: false,
            requests: 0,
            text,
            fences: BTreeMap::new(),
            claims: BTreeMap::new(),
        };
        let mut out = Vec::new();
        harness.manager.bootstrap(harness.wall(), description(), &mut out);
        harness.handle_outputs(out);
        harness.join_own_worker();
        harness.text.clear();
        harness
    }

    fn join_own_worker(&mut self) {
        let (description, feature_level) = (description(), OLDEST_LEVEL);
        self.step(Input::WorkerJoined { node: NODE, description, feature_level });
    }

    fn wall(&self) -> Now {
        Now { mono: self.now, wall: Wall(1_000_000_000 + self.now.0) }
    }

    fn step(&mut self, input: Input) {
        let mut out = Vec::new();
        self.manager.step(self.wall(), input, &mut out);
        self.handle_outputs(out);
    }

    fn handle_outputs(&mut self, out: Vec<Output>) {
        let mut next = None;
        for output in out {
            match output {
                Output::Persist { ticket, write, .. } => {
                    let Write::Log { hard_state, entries, .. } = write else {
                        unreachable!("no snapshot is sent in this test")
                    };
                    writeln!(self.text, "persist {}", entries.len()).unwrap();
                    let reason = "no space left on device".to_owned();
                    next = Some(if self.disk_full {
                        Input::PersistFailed { ticket, reason }
                    } else {
                        self.hard_state = hard_state.unwrap_or(self.hard_state);
                        if let Some(first) = entries.first() {
                            self.log.retain(|entry| entry.index < first.index);
                        }
                        self.log.extend(entries);
                        Input::Persisted { ticket }
                    });
                }
                Output::SaveSnapshot { snapshot } => {
                    writeln!(self.text, "snapshot {}", snapshot.index).unwrap();
                }
                Output::Reply { reply, .. } => match reply {
                    Ok(_) => self.text.push_str("ok\n"),
                    Err(error) => writeln!(self.text, "error: {error}").unwrap(),
                },
                Output::Assign { node, assignments } => {
                    self.fences.insert(node, assignments.fence);
                    self.claims.extend(assignments.claims.clone().map(|it| (node, it)));
                    let all = if assignments.complete { " all" } else { "" };
                    let mut names: Vec<String> =
                        assignments.tasks.iter().map(|t| name(t)).collect();
                    names.sort();
                    let removed = assignments.removed.len();
                    writeln!(self.text, "assign{all} {names:?} removed {removed}").unwrap();
                }
                Output::Leader { .. } | Output::Mesh { .. } => {}
                Output::Send { .. } | Output::Removed | Output::Fatal { .. } => {
                    panic!("unexpected for a single manager: {output:?}")
                }
            }
        }
        if let Some(input) = next {
            self.step(input);
        }
    }

    fn advance(&mut self, seconds: u64) {
        let end = self.now + Span::from_secs(seconds);
        for _ in 0..1_000 {
            let Some(at) = self.manager.deadline().filter(|at| *at <= end) else { break };
            self.now = self.now.max(at);
            let before = self.text.len();
            self.step(Input::Tick);
            if self.text.len() > before {
                let at = format!("[{:.1} s] ", self.now.0 as f64 / 1e6);
                self.text.insert_str(before, &at);
            }
        }
        self.now = end;
    }

    fn tasks(&self, service: &str) -> Vec<Task> {
        let name = Name::new(service).unwrap();
        let tasks = self.manager.view().tasks;
        let mut tasks: Vec<Task> = tasks
            .iter()
            .filter(|task| task.service_name == name)
            .map(|task| task.as_ref().clone())
            .collect();
        tasks.sort_by_key(|task| {
            (task.slot, std::cmp::Reverse((task.meta.created, task.not_before)))
        });
        tasks
    }

    /// `S.N` or `old S.N`.
    fn task(&self, text: &str) -> Task {
        let (old, text) = match text.strip_prefix("old ") {
            Some(text) => (true, text),
            None => (false, text),
        };
        let (service, slot) = text.split_once('.').expect("service.slot");
        let slot: u64 = slot.parse().unwrap();
        let is_terminal = |task: &Task| task.status.state.is_terminal();
        let is_match = |task: &&Task| {
            task.slot == slot && !is_terminal(task) && (task.desired > TaskState::Running) == old
        };
        self.tasks(service)
            .iter()
            .find(is_match)
            .unwrap_or_else(|| panic!("no task {text} {:#?}", self.tasks(service)))
            .clone()
    }

    fn report_status(&mut self, id: TaskId, state: TaskState, message: &str, err: &str) {
        let mut status: TaskStatus = status(state, self.wall().wall, message);
        status.err = err.into();
        let cleaned = if state.is_terminal() { vec![id] } else { Vec::new() };
        self.send_report(Report { statuses: vec![(id, status)], cleaned, ..Report::default() });
    }

    fn send_report(&mut self, report: Report) {
        self.step(Input::Report { node: NODE, report });
        self.now = self.now + Span::from_millis(100);
        self.step(Input::Tick);
    }

    fn send_command(&mut self, command: Command) {
        self.requests += 1;
        let request = RequestId::new(self.requests);
        self.step(Input::Command { request, command });
    }

    fn update_service(&mut self, service: &str, change: impl Fn(&mut ServiceSpec)) {
        let name = Name::new(service).unwrap();
        let service = self.manager.store().service_named(&name).expect("a service").clone();
        let mut spec = service.spec.clone();
        change(&mut spec);
        let spec = Some(Box::new(spec.validate().unwrap()));
        let (id, version) = (service.id, service.meta.version);
        self.send_command(Command::UpdateService { id, version, spec });
    }

    fn run(&mut self, line: &str) {
        let (verb, rest) = line.split_once(' ').unwrap_or((line, ""));
        let (target, text) = match rest.strip_prefix("old ") {
            Some(old) => {
                let (target, text) = old.split_once(' ').unwrap_or((old, ""));
                (format!("old {target}"), text)
            }
            None => {
                let (target, text) = rest.split_once(' ').unwrap_or((rest, ""));
                (target.to_owned(), text)
            }
        };
        match (verb, target.as_str()) {
            ("create", name) => {
                let mut spec = fixture::spec(name, "image", 1);
                apply_options(&mut spec, text);
                let spec = Box::new(spec.validate().unwrap());
                self.send_command(Command::CreateService { spec: spec.clone() });
                if text.contains("retried=true") {
                    self.requests -= 1;
                    self.send_command(Command::CreateService { spec });
                }
            }
            ("update", name) => self.update_service(name, |spec| apply_options(spec, text)),
            ("scale", name) => {
                self.update_service(name, |spec| apply_options(spec, &format!("replicas={text}")))
            }
            ("rollback" | "rm", name) => {
                let name = Name::new(name).unwrap();
                let service = self.manager.store().service_named(&name).expect("a service");
                let (id, version) = (service.id, service.meta.version);
                self.send_command(match verb {
                    "rm" => Command::RemoveService { id },
                    _ => Command::UpdateService { id, version, spec: None },
                });
            }
            ("advance", seconds) => self.advance(seconds.parse().unwrap()),
            ("ps", name) => self.ps(name),
            ("service", name) => {
                let name = Name::new(name).unwrap();
                let service = self.manager.store().service_named(&name).expect("a service");
                let (image, status) = (&service.spec.task.container.image, &service.update_status);
                let status = status.as_ref().map(|it| (it.state, &it.message));
                writeln!(self.text, "{image} {status:?} {:?}", service.spec.mode).unwrap();
            }
            ("history", limit) => {
                let cluster = self.manager.store().cluster().expect("a cluster");
                let version = cluster.meta.version - u64::from(text == "stale");
                let mut spec = cluster.spec();
                spec.task_history_limit = limit.parse().unwrap();
                spec.rebalance |= text == "rebalance";
                self.send_command(Command::UpdateCluster { version, spec: Box::new(spec) });
            }
            ("full", _) => self.disk_full = true,
            ("space", _) => self.disk_full = false,
            ("restart", _) => {
                self.manager = manager(&self.log, self.hard_state, self.wall());
                self.join_own_worker();
            }
            ("deadline", _) => {
                let left = self.manager.deadline().map(|at| at.since(self.now).0 / 1_000);
                writeln!(self.text, "{left:?} ms").unwrap();
            }
            ("leases", _) => {
                let leases = self.manager.store().tasks().map(|task| task.addresses.len());
                writeln!(self.text, "{}", leases.sum::<usize>()).unwrap();
            }
            _ => assert!(self.run_worker_command(verb, &target, text), "unknown command {line:?}"),
        }
    }

    /// Runs a command that simulates a worker report. Returns false for any other command.
    fn run_worker_command(&mut self, verb: &str, target: &str, text: &str) -> bool {
        match (verb, target) {
            ("run", "all") => self.run_all(),
            ("gone", "all") => self.report_all_removed(),
            ("prepared", task) => {
                self.report_status(self.task(task).id, TaskState::Ready, "prepared", "")
            }
            ("early", task) => self.report(task, TaskState::Preparing, "preparing", ""),
            ("crash", task) => {
                let status = status(TaskState::Failed, self.wall().wall, "started");
                let statuses = vec![(self.task(task).id, status)];
                self.send_report(Report { statuses, ..Report::default() });
            }
            ("cleaned", "all") => {
                let tasks = self.manager.view().tasks;
                let ended = tasks.iter().filter(|task| task.status.state.is_terminal());
                let cleaned = ended.map(|task| task.id).collect();
                self.send_report(Report { cleaned, ..Report::default() });
            }
            ("run", task) => self.report(task, TaskState::Running, "started", ""),
            ("fail", task) => self.report(task, TaskState::Failed, "started", text),
            ("reject", task) => self.report(task, TaskState::Rejected, "preparing", text),
            ("exit", task) => self.report(task, TaskState::Complete, "finished", ""),
            ("stop", task) => self.report(task, TaskState::Shutdown, "shutdown", ""),
            _ => return false,
        }
        true
    }

    fn run_all(&mut self) {
        for task in self.manager.view().tasks {
            if task.desired == TaskState::Running && task.status.state < TaskState::Running {
                self.report_status(task.id, TaskState::Running, "started", "");
            }
        }
    }

    fn report_all_removed(&mut self) {
        let tasks = self.manager.view().tasks;
        let removed = tasks.iter().filter(|task| task.desired == TaskState::Remove);
        let removed = removed.map(|task| task.id).collect();
        let report = Report { removed, ..Report::default() };
        self.step(Input::Report { node: NODE, report });
        self.advance(1);
    }

    fn report(&mut self, task: &str, state: TaskState, message: &str, err: &str) {
        let id = self.task(task).id;
        self.report_status(id, state, message, err);
    }

    fn ps(&mut self, service: &str) {
        for task in self.tasks(service) {
            let (state, image) = (task.status.state.as_str(), &task.spec.container.image);
            let desired = task.desired.as_str();
            let line = format!("{} {image} wanted {desired} is {state}", name(&task));
            let err = if task.status.err.is_empty() { "" } else { ": " };
            writeln!(self.text, "{line}, {}{err}{}", task.status.message, task.status.err).unwrap();
        }
    }
}

fn name(task: &Task) -> String {
    format!("{}.{}", task.service_name, task.slot)
}

fn apply_options(spec: &mut ServiceSpec, text: &str) {
    for option in text.split_whitespace() {
        let (key, value) = option.split_once('=').expect("key=value");
        let number = || value.parse::<u64>().expect("a number");
        let mut update = spec.update.unwrap_or_default();
        match key {
            "image" => value.clone_into(&mut spec.task.container.image),
            "replicas" => spec.mode = Mode::Replicated { replicas: number() },
            "mode" => spec.mode = Mode::Global,
            "port" | "hostport" => {
                let host = key == "hostport";
                let mode = if host { PublishMode::Host } else { PublishMode::Ingress };
                let published = value.parse().expect("a port");
                spec.endpoint.ports = vec![fixture::port(published, mode)];
            }
            "ports" => {
                // Either a number of ports starting at 1000, or a range.
                let number = |text: &str| text.parse::<u16>().expect("a port");
                let (first, last) = match value.split_once('-') {
                    Some((first, last)) => (number(first), number(last)),
                    None => (1_000, 999 + number(value)),
                };
                let publish = |published| fixture::port(published, PublishMode::Ingress);
                spec.endpoint.ports = (first..=last).map(publish).collect();
            }
            "delay" => spec.task.restart.delay = Span::from_secs(number()),
            "attempts" => spec.task.restart.max_attempts = number(),
            "condition" if value == "none" => spec.task.restart.condition = RestartCondition::None,
            "condition" => spec.task.restart.condition = RestartCondition::OnFailure,
            "constraint" => spec.task.placement.constraints = vec![value.to_owned()],
            "memory" => spec.task.resources.reserve_memory_bytes = number(),
            "env" => spec.task.container.env.push(value.to_owned()),
            "parallelism" => update.parallelism = number(),
            "order" => update.order = UpdateOrder::StartFirst,
            "action" => {
                update.on_failure = match value {
                    "pause" => FailureAction::Pause,
                    "continue" => FailureAction::Continue,
                    _ => FailureAction::Rollback,
                }
            }
            "retried" => {}
            _ => panic!("unknown key {key}"),
        }
        if matches!(key, "parallelism" | "order" | "action") {
            spec.update = Some(update);
        }
    }
}

fn check(script: &str, file: &expect_test::ExpectFile) {
    let mut harness = Harness::new();
    let mut all = String::new();
    for line in script.lines() {
        if let Some(command) = line.strip_prefix("> ") {
            harness.text.clear();
            harness.run(command);
            writeln!(all, "{line}\n{}", harness.text.trim_end()).unwrap();
            if harness.text.is_empty() {
                all.pop();
            }
        } else if line.is_empty() || line.starts_with('#') {
            writeln!(all, "{line}").unwrap();
        }
    }
    file.assert_eq(&all);
}

macro_rules! scripts {
    ($($name:ident),* $(,)?) => { $(
        #[test]
        fn $name() {
            let path = concat!("../../../../tests/data/logic/", stringify!($name), ".txt");
            check(include_str!(concat!("../../../../tests/data/logic/", stringify!($name), ".txt")), &expect_file![path]);
        }
    )* };
}

scripts! { service, restart, update, placement, disk_full, states, cluster }

#[test]
fn address_exhaustion_is_reported_and_freed_addresses_go_to_waiting_tasks() {
    let mut harness = Harness::new();
    harness.run("create web replicas=253 port=80 condition=none");
    assert!(harness.tasks("web").iter().all(|task| task.status.state == TaskState::Assigned));
    harness.run("create other port=81");
    harness.run("create inside");
    let state = |harness: &Harness, name: &str| {
        let status = harness.tasks(name)[0].status.clone();
        (status.state, status.err.to_string())
    };
    let full = "no address is free in network ingress".to_owned();
    assert_eq!(state(&harness, "other"), (TaskState::New, full));
    assert_eq!(state(&harness, "inside"), (TaskState::Assigned, String::new()), "another network");
    assert_eq!(harness.manager.deadline(), None, "allocation is not polled");
    harness.run("crash web.1");
    harness.run("advance 6");
    assert_eq!(
        state(&harness, "other").0,
        TaskState::New,
        "an exited task still holds its address"
    );
    harness.run("cleaned all");
    assert_eq!(state(&harness, "other"), (TaskState::Assigned, String::new()));
    let mut addresses: Vec<_> =
        harness.manager.store().tasks().flat_map(|task| task.addresses.clone()).collect();
    addresses.sort_by_key(|lease| (lease.network, lease.address));
    addresses.dedup();
    assert_eq!(addresses.len(), 254, "each has one holder, and all are leased");
}

#[test]
fn commands_are_refused_at_the_in_flight_limit() {
    let mut harness = Harness::new();
    let (mut replies, mut last) = (Vec::new(), Ticket::default());
    let now = harness.wall();
    let mut step = |harness: &mut Harness, input| {
        let mut out = Vec::new();
        harness.manager.step(now, input, &mut out);
        for output in out {
            match output {
                Output::Persist { ticket, .. } => last = ticket,
                Output::Reply { reply, .. } => replies.push(reply.map(|_| ())),
                _ => {}
            }
        }
        last
    };
    let request_count = 1_200;
    for n in 1..=request_count {
        let spec = fixture::spec(&format!("s{n}"), "image", 0);
        let command = Command::CreateService { spec: Box::new(spec.validate().unwrap()) };
        step(&mut harness, Input::Command { request: RequestId::new(n), command });
    }
    let ticket = step(&mut harness, Input::Tick);
    step(&mut harness, Input::Persisted { ticket });
    let busy = "too many writes are waiting for the disk; try again in a moment";
    let refused = replies.iter().filter_map(|reply| reply.as_ref().err());
    let refused: Vec<String> = refused.map(ToString::to_string).collect();
    assert_eq!(refused, vec![busy; 1_200 - 1_024]);
    assert_eq!(replies.len(), 1_200);
    assert_eq!(harness.manager.store().services().count(), 1_024);
    assert_eq!(harness.manager.deadline(), None);
}
