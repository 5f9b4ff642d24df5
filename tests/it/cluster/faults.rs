//! Injects faults into three managers while clients write and containers run.
//!
//! `SEED=` selects the fault schedule, `FAULT_ROUNDS=` the number of faults, and `STOP_SECONDS=`
//! the longest leader pause (`tests/long.sh faults` raises both). Afterwards, `history` checks for
//! lost acknowledged writes, stale reads and slots that ran twice without cause.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use skep_base::rng::Rng;

use super::history::{
    Partition, ProcessWatcher, Writer, WriterResults, find_duplicate_slots, run_skep,
    scan_live_tasks,
};
use super::{Cluster, address, run_checked};
use crate::budgets::rounds;
use crate::node::{Node, WAIT_TIMEOUT, kill_leftovers, pause};
use crate::security::trust::Clocks;

/// Replicas of the service whose containers are watched.
const REPLICAS: usize = 6;

/// Bytes of a disk that a test fills.
const SMALL_DISK: u64 = 400 << 20;

/// After this long without a heartbeat, a node may be marked down and its tasks replaced.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(10);

/// A swarm under fault injection.
struct FaultTest {
    cluster: Cluster,
    sockets: Arc<Mutex<Vec<PathBuf>>>,
    writers: Vec<Writer>,
    watch: ProcessWatcher,
    partitions: Vec<Partition>,
    /// The hosts' clocks, if they can be set.
    clocks: Option<Clocks>,
    rng: Rng,
}

/// A fault to inject.
#[derive(Clone, Copy, Debug)]
enum Fault {
    /// A host's interface goes down.
    LinkDown,
    /// A host can receive but not send.
    DropOutbound,
    /// A host can send but not receive.
    DropInbound,
    /// Every host is isolated.
    PartitionAll,
    /// kill -9 of one daemon.
    Kill,
    /// kill -9 of all daemons at once.
    KillAll,
    /// The leader's daemon is paused.
    PauseLeader,
    /// A host's clock is a day ahead, or a day behind.
    ClockJump,
    /// A host's disk is full.
    DiskFull,
    /// All hosts lose power and restart in any order.
    PowerLoss,
}

/// The faults that need no special disk.
const FAULTS: [Fault; 9] = [
    Fault::LinkDown,
    Fault::DropOutbound,
    Fault::DropInbound,
    Fault::PartitionAll,
    Fault::Kill,
    Fault::KillAll,
    Fault::PauseLeader,
    Fault::ClockJump,
    Fault::PowerLoss,
];

fn seed() -> u64 {
    let seed = std::env::var("SEED").ok().and_then(|text| text.parse().ok());
    let seed = seed.unwrap_or(1);
    eprintln!("SEED={seed}");
    seed
}

fn fault_rounds() -> Option<usize> {
    std::env::var("FAULT_ROUNDS").ok().and_then(|text| text.parse().ok())
}

/// The longest leader pause, in milliseconds.
fn pause_max_ms() -> u64 {
    let secs = std::env::var("STOP_SECONDS").ok().and_then(|text| text.parse::<u64>().ok());
    secs.unwrap_or(5) * 1_000
}

fn sockets(cluster: &Cluster) -> Vec<PathBuf> {
    cluster.nodes.iter().map(Node::socket).collect()
}

impl FaultTest {
    fn start(cluster: Cluster, seed: u64) -> Self {
        let managers = cluster.nodes.len();
        Self::start_with(cluster, seed, managers)
    }

    /// The first `managers` hosts are managers; the others are not in a swarm yet.
    fn start_with(cluster: Cluster, seed: u64, managers: usize) -> Self {
        let first = &cluster.nodes[0];
        let all = REPLICAS.to_string();
        let web = ["service", "create", "-d", "--name", "web", "--replicas", &all, "skep/hello"];
        first.ok(&web);
        for n in 0..2 {
            let name = format!("count{n}");
            let args =
                ["service", "create", "-d", "--replicas", "0", "--label", "v=0", "--name", &name];
            first.ok(&[&args[..], &["skep/hello"]].concat());
        }
        first.wait_running("web", REPLICAS);
        let exec_roots = cluster.nodes.iter().map(Node::exec_root).collect();
        let sockets = sockets(&cluster)[..managers].to_vec();
        let sockets = Arc::new(Mutex::new(sockets));
        let writers = (0..2).map(|n| Writer::start(n, Arc::clone(&sockets))).collect();
        let watch = ProcessWatcher::start(exec_roots);
        let (partitions, clocks, rng) = (Vec::new(), None, Rng::new(seed));
        let test = Self { cluster, sockets, writers, watch, partitions, clocks, rng };
        test.wait_voters(0, managers);
        test
    }

    fn random_below(&mut self, end: u64) -> u64 {
        self.rng.next_u64() % end
    }

    /// The leader half of the time, else any.
    fn pick_victim(&mut self) -> usize {
        let any =
            usize::try_from(self.random_below(self.cluster.nodes.len() as u64)).expect("small");
        if self.random_below(2) == 0 { self.leader().unwrap_or(any) } else { any }
    }

    fn leader(&self) -> Option<usize> {
        let count = self.cluster.nodes.len();
        (0..count).find(|n| {
            let args = ["node", "inspect", "--format", "{{.ManagerStatus.Leader}}", "self"];
            run_skep(&self.cluster.nodes[*n].socket(), &args).out.trim() == "true"
        })
    }

    /// Injects faults in random order: three, each once with `SOAK`, or `FAULT_ROUNDS` in total.
    fn inject_all(&mut self, faults: &[Fault]) {
        let mut remaining = Vec::new();
        for _round in 0..fault_rounds().unwrap_or(rounds(faults.len().min(3), faults.len())) {
            if remaining.is_empty() {
                remaining = faults.to_vec();
            }
            let next = usize::try_from(self.random_below(remaining.len() as u64)).expect("small");
            self.inject(remaining.swap_remove(next));
        }
    }

    /// Injects a fault, reverts it, and waits for the swarm to recover.
    fn inject(&mut self, fault: Fault) {
        let mut victim = self.pick_victim();
        let mut duration = Duration::from_millis(1_000 + self.random_below(4_000));
        if let Fault::PauseLeader = fault {
            victim = self.leader().unwrap_or(victim);
            duration = Duration::from_millis(1_000 + self.random_below(pause_max_ms() - 1_000));
        }
        eprintln!("{fault:?} on host {victim} for {duration:?}");
        match fault {
            Fault::LinkDown => {
                self.partition(&[victim], duration, |cluster, n| cluster.set_link(n, "down"));
                self.cluster.set_link(victim, "up");
            }
            Fault::DropOutbound | Fault::DropInbound | Fault::PartitionAll => {
                self.drop_frames(fault, victim, duration)
            }
            Fault::Kill => {
                self.cluster.nodes[victim].kill_daemon();
                thread::sleep(duration / 2);
                self.cluster.nodes[victim].start_daemon();
            }
            Fault::KillAll => {
                self.cluster.nodes.iter_mut().for_each(Node::kill_daemon);
                thread::sleep(duration / 4);
                self.cluster.nodes.iter_mut().for_each(|node| node.spawn_daemon(&[]));
                self.cluster.nodes.iter_mut().for_each(Node::wait_ready);
            }
            Fault::PauseLeader => {
                let pid = Pid::from_raw(self.cluster.nodes[victim].daemon_pid());
                kill(pid, Signal::SIGSTOP).expect("stop");
                if duration < HEARTBEAT_TIMEOUT {
                    thread::sleep(duration);
                } else {
                    self.partition(&[victim], duration, |_, _| {});
                }
                kill(pid, Signal::SIGCONT).expect("resume");
            }
            Fault::ClockJump => {
                let days = if self.random_below(2) == 0 { 1 } else { -1 };
                let clocks = self.clocks.as_ref().expect("clocks that can be set");
                clocks.set(victim, days);
                // Keep the workload running while the clock is wrong.
                thread::sleep(duration);
                self.wait_recovered();
                clocks.set(victim, 0);
            }
            Fault::DiskFull => {
                let node = &self.cluster.nodes[victim];
                let ballast = node.data_root().join("ballast");
                node.fill_disk(&ballast);
                thread::sleep(duration);
                fs::remove_file(ballast).expect("ballast");
            }
            Fault::PowerLoss => {
                for node in &mut self.cluster.nodes {
                    node.kill_daemon();
                    kill_leftovers(&node.dir);
                    fs::remove_dir_all(node.exec_root()).expect("exec root");
                }
                let first = usize::try_from(self.random_below(3)).expect("small");
                for n in 0..3 {
                    self.cluster.nodes[(first + n) % 3].spawn_daemon(&[]);
                    thread::sleep(duration / 4);
                }
                self.cluster.nodes.iter_mut().for_each(Node::wait_ready);
            }
        }
        self.wait_recovered();
    }

    /// Isolates hosts for a while and records the partition.
    fn partition(
        &mut self,
        hosts: &[usize],
        duration: Duration,
        isolate: impl Fn(&Cluster, usize),
    ) {
        let from = Instant::now();
        hosts.iter().for_each(|n| isolate(&self.cluster, *n));
        thread::sleep(duration);
        let to = Some(Instant::now());
        self.partitions.extend(hosts.iter().map(|host| Partition { host: *host, from, to }));
    }

    /// Frames are dropped on the bridge.
    fn drop_frames(&mut self, fault: Fault, victim: usize, duration: Duration) {
        let port = format!("\"p{victim}\"");
        let (isolated, rule) = match fault {
            Fault::DropOutbound => (vec![victim], format!("iifname {port} drop")),
            Fault::DropInbound => (vec![victim], format!("oifname {port} drop")),
            _all => (vec![0, 1, 2], "drop".to_owned()),
        };
        let rules = format!(
            "table bridge cut {{ chain c {{ type filter hook forward priority 0; {rule}; }}; }}"
        );
        let nft = |args: &[&str]| {
            let bridge = format!("--net=/run/netns/{}", self.cluster.bridge);
            run_checked(Command::new("nsenter").args([&bridge, "--", "nft"]).args(args));
        };
        nft(&[&rules]);
        self.partition(&isolated, duration, |_, _| {});
        let bridge = format!("--net=/run/netns/{}", self.cluster.bridge);
        run_checked(Command::new("nsenter").args([
            &bridge,
            "--",
            "nft",
            "delete table bridge cut",
        ]));
    }

    /// Waits until every manager shows all nodes ready and every replica running, once.
    fn wait_recovered(&self) {
        let managers = self.managers();
        for node in self.cluster.nodes.iter().filter(|node| managers.contains(&node.socket())) {
            node.wait(&format!("{} reports a recovered swarm", node.netns), || {
                let nodes = run_skep(&node.socket(), &["node", "ls", "--format", "{{.Status}}"]);
                let all = nodes.out.lines().filter(|state| *state == "Ready").count();
                let args = ["service", "ls", "--filter", "name=web", "--format", "{{.Replicas}}"];
                let replicas = run_skep(&node.socket(), &args);
                (all == self.cluster.nodes.len()
                    && replicas.out.trim() == format!("{REPLICAS}/{REPLICAS}"))
                .then_some(())
            });
        }
    }

    fn managers(&self) -> Vec<PathBuf> {
        self.sockets.lock().expect("sockets").clone()
    }

    /// Directs client requests to these hosts.
    fn set_managers(&self, hosts: impl Iterator<Item = usize>) {
        let sockets = hosts.map(|n| self.cluster.nodes[n].socket()).collect();
        *self.sockets.lock().expect("sockets") = sockets;
    }

    /// Waits until node `observer` reports `count` voting managers.
    fn wait_voters(&self, observer: usize, count: usize) {
        self.cluster.nodes[observer].wait(&format!("{count} managers have a vote"), || {
            let args = ["node", "ls", "--format", "{{.ManagerStatus}}"];
            let all = run_skep(&self.cluster.nodes[observer].socket(), &args).out;
            let voters = all.lines().filter(|it| ["Leader", "Reachable"].contains(it)).count();
            let listed = all.lines().filter(|it| !it.is_empty()).count();
            (voters == count && listed == count).then_some(())
        });
    }

    /// Stops the workload and checks the recorded history.
    fn verify(self) {
        self.wait_recovered();
        let sockets = self.managers();
        let results: Vec<(String, WriterResults)> =
            self.writers.into_iter().map(Writer::finish).collect();
        let samples = self.watch.finish();
        let manager = self.cluster.nodes.iter().find(|node| node.socket() == sockets[0]);
        let manager = manager.expect("a manager");
        let slots = slots(manager);
        let mut violations = find_duplicate_slots(&samples, &slots, &self.partitions);
        for (counter, results) in &results {
            eprintln!(
                "{counter}: {} changes and {} services acknowledged, {} refused, longest gap {:?}",
                results.acked_value,
                results.created.len(),
                results.failures,
                results.longest_gap
            );
            violations
                .extend(results.stale_reads.iter().map(|stale| format!("{counter}: read {stale}")));
            if results.acked_value == 0 || results.created.is_empty() {
                violations.push(format!("{counter}: nothing was ever acknowledged"));
            }
        }
        for socket in &sockets {
            let services = run_skep(socket, &["service", "ls", "--format", "{{.Name}}"]).out;
            let existing: Vec<&str> = services.lines().collect();
            for (counter, results) in &results {
                let lost = results.created.iter().filter(|name| !existing.contains(&name.as_str()));
                violations.extend(lost.map(|name| format!("{name} was acknowledged and is lost")));
                let args = ["service", "inspect", "--format", "{{.Spec.Labels.v}}", counter];
                let value = run_skep(socket, &args).out;
                let value = value.trim().parse::<u64>();
                if !value
                    .as_ref()
                    .is_ok_and(|it| (results.acked_value..=results.attempted_value).contains(it))
                {
                    violations.push(format!(
                        "{counter} is {value:?}; {} was acknowledged, {} tried",
                        results.acked_value, results.attempted_value
                    ));
                }
            }
        }
        let exec_roots: Vec<PathBuf> = self.cluster.nodes.iter().map(Node::exec_root).collect();
        violations.extend(check_container_count(manager, &exec_roots));
        assert!(violations.is_empty(), "{}", violations.join("\n"));
    }
}

/// Waits for exactly one container per replica, since a surplus one may still be stopping. On
/// timeout, describes what is running.
fn check_container_count(manager: &Node, exec_roots: &[PathBuf]) -> Option<String> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let (task_slots, now) = (slots(manager), scan_live_tasks(exec_roots));
        let running = now.iter().filter(|(_, task)| task_slots.contains_key(task)).count();
        if running == REPLICAS {
            return None;
        }
        if Instant::now() > deadline {
            return Some(format!("{running} containers run and not {REPLICAS}: {now:?}"));
        }
        pause();
    }
}

/// The slot of each task of the watched service.
fn slots(node: &Node) -> BTreeMap<String, String> {
    let filter = "%7B%22service%22%3A%5B%22web%22%5D%7D";
    let tasks = node.api(&format!("/tasks?filters={filter}"));
    let tasks = tasks.as_array().cloned().unwrap_or_default();
    let slot = |task: &serde_json::Value| {
        Some((task["ID"].as_str()?.to_owned(), format!("web.{}", task["Slot"].as_i64()?)))
    };
    tasks.iter().filter_map(slot).collect()
}

/// Three managers that retain the full task history.
fn three_managers(cluster: Cluster) -> Cluster {
    let first = &cluster.nodes[0];
    first.ok(&["init", "--advertise-addr", &address(0), "--task-history-limit", "1000"]);
    let token = first.ok(&["join-token", "-q", "manager"]);
    for node in &cluster.nodes[1..] {
        node.ok(&["join", "--token", &token, &address(0)]);
    }
    cluster
}

#[test]
fn faults_lose_no_write_and_duplicate_no_slot() {
    let seed = seed();
    let (clocks, nodes) = Clocks::new(3, "faults");
    let mut test = FaultTest::start(three_managers(Cluster::from_nodes(nodes)), seed);
    test.clocks = Some(clocks);
    test.inject_all(&FAULTS);
    test.verify();
}

#[test]
fn full_disks_lose_no_write() {
    let seed = seed();
    let nodes = (0..3).map(|_| Node::start_on_small_disk(SMALL_DISK)).collect();
    let mut test = FaultTest::start(three_managers(Cluster::from_nodes(nodes)), seed);
    test.inject_all(&[
        Fault::DiskFull,
        Fault::Kill,
        Fault::DiskFull,
        Fault::LinkDown,
        Fault::DiskFull,
    ]);
    test.verify();
}

/// The number of hosts that join at once; 20 in `tests/long.sh faults`.
fn concurrent_joins() -> usize {
    std::env::var("STORM").ok().and_then(|text| text.parse().ok()).unwrap_or(5)
}

#[test]
fn managers_come_and_go_under_load() {
    let seed = seed();
    let cluster = Cluster::new(5);
    let first = &cluster.nodes[0];
    first.ok(&["init", "--advertise-addr", &address(0), "--task-history-limit", "1000"]);
    let test = FaultTest::start_with(cluster, seed, 1);
    let nodes = &test.cluster.nodes;
    let token = nodes[0].ok(&["join-token", "-q", "manager"]);
    for (from, to) in [(1, 3), (3, 5)] {
        for node in &nodes[from..to] {
            node.ok(&["join", "--token", &token, &address(0)]);
        }
        test.wait_voters(0, to);
        test.set_managers(0..to);
    }
    // The leader is among the demoted managers.
    for (from, remaining) in [(0, 3), (2, 1)] {
        let ids: Vec<String> = (from..from + 2).map(|n| test.cluster.id(n)).collect();
        test.set_managers(from + 2..5);
        for id in &ids {
            nodes[4].wait(&format!("{id} is demoted"), || {
                let output = nodes[4].skep(&["node", "demote", id]);
                (output.code == 0 || output.err.contains("already a worker")).then_some(())
            });
        }
        test.wait_voters(4, remaining);
    }
    test.verify();
}

#[test]
fn many_concurrent_joins() {
    let cluster = Cluster::new(1 + concurrent_joins());
    let first = &cluster.nodes[0];
    first.ok(&["init", "--advertise-addr", &address(0)]);
    let token = first.ok(&["join-token", "-q", "worker"]);
    thread::scope(|scope| {
        for node in &cluster.nodes[1..] {
            scope.spawn(|| node.ok(&["join", "--token", &token, &address(0)]));
        }
    });
    let ids: BTreeSet<String> = (0..cluster.nodes.len()).map(|n| cluster.id(n)).collect();
    assert_eq!(ids.len(), cluster.nodes.len(), "node IDs must be unique");
    let ready = ids.into_iter().map(|id| (id, "ready".to_owned())).collect::<BTreeSet<_>>();
    first.wait("all are ready", || {
        let nodes = first.api("/nodes").as_array().cloned().unwrap_or_default();
        let text = |value: &serde_json::Value| value.as_str().unwrap_or_default().to_owned();
        let now = nodes.iter().map(|node| (text(&node["ID"]), text(&node["Status"]["State"])));
        (now.collect::<BTreeSet<_>>() == ready).then_some(())
    });
}
