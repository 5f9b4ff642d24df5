//! Script-driven tests of the worker. Each file in `tests/data/logic/worker` holds commands and
//! their expected output.
//!
//! A line that starts with `> ` is a command, and the following lines are its output, which
//! `UPDATE_EXPECT=1` regenerates. Each task has a one-letter name and its own slot; `a+2` is the
//! second successor of `a` that the worker creates. The harness keeps the manager's copy of each
//! task, so reported statuses appear in the next assignment. Initially a session is open and the
//! last contact with the leader was at time 0. Commands:
//!
//! ```text
//! assign T desired=ready port=80 hostport=8080 link=eth0 open=1 net=9 grace=3 env=K=V state=orphaned slot=2 volume=NAME
//!          health=INTERVAL,TIMEOUT,RETRIES[,START PERIOD] leased=1 restart=none|on-interruption|on-failure|any delay=5 attempts=3 window=60
//!          bind=PATH claims=PATH unhealthy=keep failover=SECONDS
//! decided T key=value…          the same, but not yet sent to the worker
//! all [T…]                     sends a complete assignment set (default: all tasks)
//! removed T (no manager has it on this node) | fence [[EPOCH.]TERM.]INDEX (of the assignments that follow)
//! adopt T                      the last report's chain becomes history, its newest is assigned
//! lost                         | heartbeat [alone]
//! did T prepared|started|clients|no-clients|signalled|cleaned|removed|persisted|late
//! failed T text                | temporary T text | nostart T text (while it is prepared)
//! exited T CODE [oom|lost|cut|stopped]  | applied N [PORT text]
//! probed T CODE [text]|late|notrun
//! mesh T PORT NODE | unmesh T   adds or removes a mesh record (the local node is 7)
//! links NAME=ADDRESS NAME=…     sets the host's interfaces
//! advance SECONDS              | deadline | shims (how long they let leased tasks run)
//! restart T=none|created|running|exited:CODE[:cut|stopped] [rebooted]   restarts from the records
//! ```

mod claims;
mod fake_host;
mod files;
mod networks;
mod property;
mod rate_limit;
mod script_helpers;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::Ipv4Addr;
use std::sync::Arc;

use expect_test::expect_file;
use skep_base::id::{NetworkId, NodeId, TaskId};
use skep_base::time::{Now, Span, Time, Wall};
use skep_model::cluster::Fence;
use skep_model::network::Network;
use skep_model::node::NodeDescription;
use skep_model::protocol::route::{ListenKey, RouteTable};
use skep_model::service::{Protocol, PublishMode};
use skep_model::task::{Address, Task, TaskState, TaskStatus};

use self::script_helpers::{apply_options, format_action, format_listener, parse_interface};
use super::io::{
    Action, Config, Exit, Input, Outcome, Output, PersistedTask, Prepare, Probe, ProbeResult,
    RecoveredContainer, RecoveredTask, RefusedPort,
};
use super::{HealthCheck, Worker};
use crate::fixture;
use crate::mesh::{MeshRecord, PublishedPort, RecordKey, Update};
use crate::worker_protocol::Adopted;
use crate::worker_protocol::Assignments;
use crate::worker_protocol::Report;

const NETWORK: NetworkId = NetworkId::new(1);

struct Harness {
    worker: Worker,
    now: Time,
    /// The manager's copy of each task.
    tasks: BTreeMap<TaskId, Task>,
    fence: Fence,
    records: BTreeMap<TaskId, PersistedTask>,
    /// The last reported chains, by base task.
    chains: BTreeMap<TaskId, Adopted>,
    /// Tasks that are no longer assigned to this node.
    unassigned: BTreeSet<TaskId>,
    actions_in_progress: BTreeSet<TaskId>,
    generation: u64,
    /// The last route table sent.
    table: Arc<RouteTable>,
    /// The lease published to the shims, if any. It survives worker restarts.
    lease: Option<Option<Time>>,
    output: String,
}

pub(super) fn config(recovered: Vec<RecoveredTask>, fence: Fence) -> Config {
    let description = NodeDescription { hostname: "pi".to_owned(), ..Default::default() };
    let (node, single_manager, previous_mesh) = (NodeId::new(7), false, None);
    Config {
        node,
        description,
        seed: [0; 32],
        recovered,
        fence,
        single_manager,
        previous_mesh,
        local_stops: <_>::default(),
        claims: Default::default(),
        sealed: Default::default(),
    }
}

pub(super) fn fence(index: u64) -> Fence {
    Fence { epoch: 1, term: 1, index }
}

/// The only network.
pub(super) fn network() -> Network {
    fixture::network(1, "ingress", 24)
}

/// A task on this node, with an address.
pub(super) fn task(n: u8) -> Task {
    let mut task = fixture::task(u128::from(n), 1);
    task.node = Some(NodeId::new(7));
    task.slot = u64::from(n);
    task.addresses = vec![Address { network: NETWORK, address: Ipv4Addr::new(10, 0, 0, n) }];
    task.status.state = TaskState::Assigned;
    task
}

fn id(name: &str) -> TaskId {
    let mut parts = name.split('+');
    let letter = parts.next().and_then(|letter| letter.bytes().next()).expect("a name");
    let base = TaskId::new(u128::from(letter - b'a' + 1));
    parts.fold(base, |task, n| task.successor(n.parse().unwrap()))
}

pub(super) fn name(id: TaskId) -> String {
    let letters: Vec<String> = (b'a'..=b'z').map(|it| char::from(it).to_string()).collect();
    let next = |name: &String| (1..20).map(|n| format!("{name}+{n}")).collect::<Vec<_>>();
    let successors: Vec<String> = letters.iter().flat_map(next).collect();
    let after: Vec<String> = successors.iter().flat_map(next).collect();
    let mut all = letters.into_iter().chain(successors).chain(after);
    all.find(|name| self::id(name) == id).expect("a name")
}

impl Harness {
    fn new() -> Self {
        let mut harness = Self {
            worker: Worker::new(config(Vec::new(), Fence::default()), Now::default()),
            now: Time(0),
            tasks: BTreeMap::new(),
            fence: fence(0),
            records: BTreeMap::new(),
            chains: BTreeMap::new(),
            unassigned: BTreeSet::new(),
            actions_in_progress: BTreeSet::new(),
            generation: 0,
            table: Arc::default(),
            lease: None,
            output: String::new(),
        };
        harness.assign(true, &[], Vec::new());
        harness
    }

    fn now(&self) -> Now {
        Now { mono: self.now, wall: Wall(1_000_000_000 + self.now.0) }
    }

    fn step(&mut self, input: Input) {
        let mut out = Vec::new();
        let now = self.now();
        self.worker.step(now, input, &mut out);
        for output in out {
            match output {
                Output::RunAction { task, action, record } => {
                    assert!(
                        self.actions_in_progress.insert(task),
                        "two actions of task {}",
                        name(task)
                    );
                    write!(self.output, "{}: {}", name(task), format_action(&action)).unwrap();
                    if let Some(record) = record {
                        let task = &record.task;
                        let (desired, state) = (task.desired.as_str(), task.status.state.as_str());
                        write!(self.output, " (record: wanted {desired}, {state}").unwrap();
                        self.output.push_str(if record.chain_index.is_some() {
                            ", own)"
                        } else {
                            ")"
                        });
                        self.records.insert(task.id, *record);
                    }
                    if let Action::Prepare(prepare) = action {
                        let Prepare { task, networks, chain_index, fence, .. } = *prepare;
                        self.records
                            .insert(task.id, PersistedTask { task, networks, chain_index, fence });
                    }
                    self.output.push('\n');
                }
                Output::Probe { task, probe } => {
                    let Probe { argv, timeout } = probe;
                    let (name, seconds) = (name(task), timeout.0 as f64 / 1e6);
                    writeln!(self.output, "{name}: probe {argv:?} for {seconds} s").unwrap();
                }
                Output::CancelPrepare { task } => {
                    writeln!(self.output, "{}: unwanted", name(task)).unwrap();
                }
                Output::RunHooks { .. } => unreachable!("no task here is in a rollout"),
                Output::Claims(_) => unreachable!("no assignment here has claims"),
                Output::Seal(_) | Output::Waiting { .. } => unreachable!("no task here has files"),
                Output::PersistFence { fence } => {
                    writeln!(self.output, "keep fence {}.{}", fence.epoch, fence.term).unwrap();
                }
                Output::Routes { generation, table, first_error } => {
                    assert!(generation > self.generation, "generations must increase");
                    let unchanged = generation > 1 && table == self.table;
                    assert!(!unchanged, "an unchanged table was sent");
                    assert_eq!(first_error, None);
                    let listeners: Vec<String> = table.listeners().map(format_listener).collect();
                    writeln!(self.output, "routes {generation}: {}", listeners.join(", ")).unwrap();
                    (self.generation, self.table) = (generation, table);
                }
                Output::Report(report) => self.report(report),
                Output::Lease { until } => self.lease = Some(until),
            }
        }
    }

    fn report(&mut self, report: Report) {
        for (id, status) in report.statuses {
            let (state, message) = (status.state.as_str(), &status.message);
            write!(self.output, "{} is {state}, {message}", name(id)).unwrap();
            if !status.err.is_empty() {
                write!(self.output, ": {}", status.err).unwrap();
            }
            if status.pid != 0 {
                write!(self.output, " (pid {})", status.pid).unwrap();
            }
            for port in &status.ports {
                write!(self.output, " (port {} is {})", port.target, port.published).unwrap();
            }
            self.output.push('\n');
            if let Some(task) = self.tasks.get_mut(&id) {
                assert!(status.state >= task.status.state, "reported state moved backwards");
                task.status = status;
            }
        }
        for chain in report.adopted {
            let format_status =
                |status: &TaskStatus| format!("{}: {}", status.state.as_str(), status.err);
            write!(self.output, "chain of {}", name(chain.base)).unwrap();
            write!(
                self.output,
                " ({})",
                chain.status.as_ref().map(format_status).unwrap_or_default()
            )
            .unwrap();
            for (id, status) in &chain.ended {
                write!(self.output, ", {} ({})", name(*id), format_status(status)).unwrap();
            }
            let (task, status) = (name(chain.task.id), &chain.task.status);
            writeln!(self.output, ", {task} is {}, {}", format_status(status), status.message)
                .unwrap();
            self.chains.insert(chain.base, chain);
        }
        for id in report.cleaned {
            writeln!(self.output, "{}: address is free", name(id)).unwrap();
            self.tasks.get_mut(&id).expect("a stored task").addresses.clear();
        }
        for id in report.removed {
            writeln!(self.output, "{} is gone", name(id)).unwrap();
            self.tasks.remove(&id);
        }
    }

    fn assign(&mut self, complete: bool, tasks: &[TaskId], removed: Vec<TaskId>) {
        let tasks = tasks.iter().map(|id| Arc::new(self.tasks[id].clone())).collect();
        let networks = vec![Arc::new(network()), Arc::new(fixture::network(2, "back", 24))];
        let fence = self.fence;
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

    /// Adopts a chain as a manager does in one entry: terminated members become history and the
    /// newest becomes the slot's task.
    fn adopt(&mut self, base: TaskId) {
        let chain = self.chains[&base].clone();
        let mut ids = vec![base, chain.task.id];
        let stored = self.tasks.get_mut(&base).expect("a stored task");
        stored.status = chain.status.expect("the base's final status");
        stored.desired = TaskState::Shutdown;
        stored.addresses.clear();
        for (id, status) in chain.ended {
            let (desired, addresses) = (TaskState::Shutdown, Vec::new());
            let task = Task { id, status, desired, addresses, ..chain.task.clone() };
            self.tasks.insert(id, task);
            ids.push(id);
        }
        self.tasks.insert(chain.task.id, chain.task);
        self.assign(false, &ids, Vec::new());
    }

    fn finish_action(&mut self, task: TaskId, outcome: Outcome) {
        self.actions_in_progress.remove(&task);
        self.step(Input::ActionFinished { task, outcome });
    }

    fn advance(&mut self, end: Time) {
        for _ in 0..100 {
            let Some(at) = self.worker.deadline().filter(|at| *at <= end) else {
                self.now = end;
                return;
            };
            self.now = self.now.max(at);
            let before = self.output.len();
            self.step(Input::Tick);
            if self.output.len() > before {
                let at = format!("[{:.1} s] ", self.now.0 as f64 / 1e6);
                self.output.insert_str(before, &at);
            }
        }
        panic!("the worker does not converge: {}", self.output);
    }

    fn restart(&mut self, args: &str) {
        let rebooted = args.contains("rebooted");
        let mut recovered = Vec::new();
        for (task_name, detail) in
            args.split_whitespace().filter_map(|keyword| keyword.split_once('='))
        {
            let PersistedTask { task, networks, chain_index, .. } =
                self.records[&id(task_name)].clone();
            let container = match detail.split_once(':').unwrap_or((detail, "0")) {
                ("created", _) => RecoveredContainer::Created,
                ("running", _) => RecoveredContainer::Running { pid: 100 },
                ("exited", code) => {
                    let (code, detail) = code.split_once(':').unwrap_or((code, ""));
                    RecoveredContainer::Exited(self.exit(code, detail))
                }
                _ => RecoveredContainer::None,
            };
            let health_check = HealthCheck::resolve(task.spec.container.health.as_ref(), None);
            recovered.push(RecoveredTask {
                task,
                networks,
                chain_index,
                container,
                rebooted,
                check: health_check,
            });
        }
        self.worker = Worker::new(config(recovered, self.worker.fence()), self.now());
        self.actions_in_progress.clear();
        (self.generation, self.table) = (0, Arc::default());
    }

    fn exit(&self, code: &str, detail: &str) -> Exit {
        let (oom, shim_lost) = (detail == "oom", detail == "lost");
        let (lease_expired, was_stopped) = (detail == "cut", detail == "stopped");
        Exit {
            code: code.parse().unwrap(),
            oom,
            shim_lost,
            lease_expired,
            was_stopped,
            at: self.now().wall,
        }
    }

    fn complete_action(&mut self, task: TaskId, text: &str) {
        let outcome = match text {
            "prepared" => {
                let stored = self.tasks.get(&task);
                let health = stored.and_then(|task| task.spec.container.health.as_ref());
                Outcome::Prepared { check: HealthCheck::resolve(health, None) }
            }
            "started" => Outcome::Started { pid: 42 },
            "clients" => Outcome::ConnectionsChecked { has_clients: true },
            "no-clients" => Outcome::ConnectionsChecked { has_clients: false },
            "signalled" => Outcome::Signalled,
            "cleaned" => Outcome::Cleaned,
            "removed" => Outcome::Removed,
            "persisted" => Outcome::Persisted,
            "late" => Outcome::LeaseExpired,
            "unmounted" => {
                Outcome::AwaitsMount { point: "/usb".to_owned(), err: "waiting for /usb".into() }
            }
            _ => panic!("unknown outcome {text:?}"),
        };
        let is_unknown = outcome == Outcome::Removed && self.unassigned.remove(&task);
        self.finish_action(task, outcome);
        if is_unknown {
            self.tasks.remove(&task);
        }
    }

    /// Sends a mesh record of a serving task. `text` is its port and node.
    fn send_mesh_record(&mut self, id: TaskId, text: &str) {
        let (port, node) = text.split_once(' ').expect("port and node");
        let port = fixture::port(port.parse().unwrap(), PublishMode::Ingress);
        let ports = vec![PublishedPort::new(&port, port.published)];
        let task = task(u8::try_from(id.0.0).unwrap());
        let record = MeshRecord::Task {
            fallback: false,
            network: NETWORK,
            task: task.id,
            service: task.service,
            slot: task.slot,
            node: NodeId::new(node.parse().unwrap()),
            address: task.addresses[0].address,
            serving: true,
            ports,
            hostname: String::new(),
        };
        self.step(Input::Mesh(Update { put: vec![record], ..Update::default() }));
    }

    fn finish_probe(&mut self, task: TaskId, text: &str) {
        let (code, output) = text.split_once(' ').unwrap_or((text, ""));
        let result = match code {
            "late" => ProbeResult::TimedOut,
            "notrun" => ProbeResult::NotRun,
            code => ProbeResult::Exited { code: code.parse().unwrap(), output: output.to_owned() },
        };
        self.step(Input::ProbeFinished { task, result });
    }

    fn unassign(&mut self, task: TaskId) {
        self.tasks.remove(&task);
        self.assign(false, &[], vec![task]);
    }

    /// Prints the remaining time of the shims' lease.
    fn print_shim_lease(&mut self) {
        let remaining = match self.lease {
            None => "nothing".to_owned(),
            Some(None) => "for ever".to_owned(),
            Some(Some(until)) => format!("{} ms", until.since(self.now).0 / 1_000),
        };
        writeln!(self.output, "{remaining}").unwrap();
    }

    fn run(&mut self, line: &str) {
        let (keyword, rest) = line.split_once(' ').unwrap_or((line, ""));
        let (target, text) = rest.split_once(' ').unwrap_or((rest, ""));
        match keyword {
            "assign" => {
                let id = id(target);
                let new = || task(u8::try_from(id.0.0).unwrap());
                apply_options(self.tasks.entry(id).or_insert_with(new), text);
                self.assign(false, &[id], Vec::new());
            }
            "decided" => apply_options(self.tasks.get_mut(&id(target)).expect("a task"), text),
            "all" => {
                let named: Vec<TaskId> = rest.split_whitespace().map(id).collect();
                let all = self.tasks.keys().copied().collect();
                let tasks = if named.is_empty() { all } else { named };
                let others = self.tasks.keys().filter(|id| !tasks.contains(id));
                self.unassigned = others.copied().collect();
                self.assign(true, &tasks, Vec::new());
            }
            "removed" => self.unassign(id(target)),
            "fence" => {
                let mut parts = target.rsplit('.').map(|part| part.parse().unwrap());
                let [index, term, epoch] = [0, 1, 1].map(|or| parts.next().unwrap_or(or));
                self.fence = Fence { epoch, term, index };
            }
            "adopt" => self.adopt(id(target)),
            "lost" => self.step(Input::SessionLost),
            "out" => self.step(Input::Removed),
            "heartbeat" => {
                let before = self.output.len();
                self.step(Input::LeaderResponded { at: self.now, single_manager: rest == "alone" });
                assert_eq!(self.output.len(), before, "a ping must cause no output");
            }
            "did" => self.complete_action(id(target), text),
            "failed" | "temporary" | "nostart" => {
                let (err, temporary) = (text.into(), keyword == "temporary");
                let starting = keyword == "nostart";
                self.finish_action(id(target), Outcome::Failed { err, temporary, starting });
            }
            "mounted" => self.step(Input::Mounted { task: id(target) }),
            "exited" => {
                let (code, detail) = text.split_once(' ').unwrap_or((text, ""));
                let exit = self.exit(code, detail);
                self.step(Input::Exited { task: id(target), exit });
            }
            "probed" => self.finish_probe(id(target), text),
            "applied" => self.apply_routes(target.parse().unwrap(), text),
            "mesh" => self.send_mesh_record(id(target), text),
            "unmesh" => {
                let removed = vec![RecordKey::Task(NETWORK, id(target))];
                self.step(Input::Mesh(Update { removed, ..Update::default() }));
            }
            "interfaces" => {
                self.step(Input::Interfaces(rest.split_whitespace().map(parse_interface).collect()))
            }
            "advance" => self.advance(self.now + Span::from_secs(target.parse().unwrap())),
            "deadline" => {
                let remaining_ms = self.worker.deadline().map(|at| at.since(self.now).0 / 1_000);
                writeln!(self.output, "{remaining_ms:?} ms").unwrap();
            }
            "shims" => self.print_shim_lease(),
            "restart" => self.restart(rest),
            _ => panic!("unknown command {line:?}"),
        }
    }

    /// Confirms a route table. `text` may have a refused port and the reason.
    fn apply_routes(&mut self, generation: u64, text: &str) {
        let refused = text.split_once(' ').map(|(port, reason)| RefusedPort {
            key: ListenKey::any(port.parse().unwrap(), Protocol::Tcp),
            reason: reason.into(),
            is_temporary: false,
        });
        self.step(Input::RoutesApplied { generation, refused: Vec::from_iter(refused) });
    }
}

fn run_script(script: &str, file: &expect_test::ExpectFile) {
    let mut harness = Harness::new();
    let mut all = String::new();
    for line in script.lines() {
        if let Some(command) = line.strip_prefix("> ") {
            harness.output.clear();
            harness.run(command);
            writeln!(all, "{line}").unwrap();
            all.push_str(&harness.output);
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
            let path = concat!("../../../../tests/data/logic/worker/", stringify!($name), ".txt");
            run_script(include_str!(concat!("../../../../tests/data/logic/worker/", stringify!($name), ".txt")), &expect_file![path]);
        }
    )* };
}

scripts! {
    adopt, backoff, chain, cutoff, exits, fencing, health, health_found, health_kept, lease, life, mesh, mounts, offline, on_interruption, once, policy, ports, removed, replaced,
    retries, draining, standby_lease, stop, writers, writers_of_binds
}

#[test]
fn refused_dynamic_port_is_retried_with_new_numbers_up_to_the_limit() {
    let mut harness = Harness::new();
    harness.run("assign a open=1");
    let mut numbers = BTreeSet::new();
    let first =
        |harness: &Harness| harness.table.listeners().next().map(|listener| listener.key.port);
    while let Some(port) = first(&harness) {
        assert!(crate::allocator::EPHEMERAL_PORTS.contains(&port));
        assert!(numbers.insert(port), "{port} was refused before");
        harness.run(&format!("applied {} {port} is taken", harness.generation));
    }
    let tries = usize::try_from(super::DYNAMIC_PORT_ATTEMPTS_MAX).unwrap();
    assert_eq!(numbers.len(), tries + 1);
    assert!(harness.output.contains("a is rejected"), "{}", harness.output);
}

impl Harness {
    /// Runs commands separated by `; ` and returns their output.
    fn run_all(&mut self, commands: &str) -> String {
        self.output.clear();
        for command in commands.split("; ") {
            self.run(command);
        }
        self.output.clone()
    }

    /// Task `a` failed while the worker was disconnected, and the worker reported its successor.
    fn with_reported_successor() -> Self {
        let mut harness = Self::new();
        harness.run_all("assign a delay=1; did a prepared; did a started; lost; exited a 1");
        harness.run_all("did a cleaned; advance 5; did a+1 prepared; did a+1 started; all");
        harness
    }
}

#[test]
fn an_address_is_released_only_after_the_predecessors_record_is_persisted() {
    let releases = [
        ("exited a+1 1; did a+1 cleaned; did a+1 persisted", "a+1: address is free"),
        (
            "assign a+1 desired=remove; did a+1 signalled; exited a+1 0; did a+1 removed",
            "a+1 is gone",
        ),
    ];
    // The write to the record of `a` hangs or fails, and then succeeds.
    let writes = [
        ("adopt a", "did a persisted"),
        ("adopt a; temporary a disk full", "advance 1; did a persisted"),
        ("adopt a; temporary a disk full; removed a; advance 1", "did a removed"),
        ("restart a=exited:1 a+1=running; all; adopt a", "did a cleaned; did a persisted"),
    ];
    for (end, release) in releases {
        for (setup, finish) in writes {
            let mut harness = Harness::with_reported_successor();
            let before = harness.run_all(&format!("{setup}; did a+1 persisted; {end}"));
            assert!(!before.contains(release), "released too early ({setup}):\n{before}");
            let after = harness.run_all(finish);
            assert!(after.contains(release), "not released ({setup}):\n{before}{after}");
        }
    }
}

#[test]
fn an_address_reassigned_to_a_wanted_task_does_not_block_a_removal() {
    let mut harness = Harness::new();
    harness.run_all("assign a net=9; did a prepared; did a started; exited a 1; did a cleaned");
    // The manager sent the removal before it received the release of the address.
    harness.run_all("did a persisted; assign a net=9 desired=remove");
    assert!(harness.run_all("assign b net=9").contains("b: prepare"));
    assert!(harness.run_all("did a removed").contains("a is gone"));
}

#[test]
fn a_task_that_is_stopped_during_a_power_cut_keeps_its_container_as_history() {
    let mut harness = Harness::new();
    harness.run_all("assign a; did a prepared; did a started; decided a desired=shutdown");
    harness.run_all("restart a=none rebooted; all; did a cleaned");
    let containers = harness.worker.containers().containers;
    assert_eq!(containers.iter().find_map(|it| Some(it.exit?.code)), Some(255));
}

#[test]
fn a_task_that_runs_once_is_not_repeated_if_its_container_vanishes_without_a_reboot() {
    let mut harness = Harness::new();
    harness.run_all("assign a restart=none; did a prepared; did a started");
    let output = harness.run_all("restart a=none; all");
    assert!(output.contains("a is failed") && !output.contains("a: prepare"), "{output}");
}
