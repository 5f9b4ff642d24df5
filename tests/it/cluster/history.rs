//! Records a swarm's behaviour under faults, for checking afterwards.
//!
//! Writers use all managers in turn. Each creates uniquely named services and increments a label,
//! which it reads back from another manager. A watcher polls the hosts' processes to see where each
//! task has a live container, independently of the managers.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crate::node::{CommandOutput, SKEP};

/// Interval between process scans.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long a slot may still run twice after a partition heals. The node must reconnect, receive
/// its assignments and stop the surplus task.
const HEAL_GRACE_PERIOD: Duration = Duration::from_secs(12);

/// Runs `skep` against a socket.
pub(crate) fn run_skep(socket: &Path, args: &[&str]) -> CommandOutput {
    let mut command = Command::new(SKEP);
    command.args(args).env("SKEP_HOST", format!("unix://{}", socket.display()));
    CommandOutput::from_output(command.stdin(Stdio::null()).output().expect("skep"))
}

/// The results of one writer.
#[derive(Debug, Default)]
pub(crate) struct WriterResults {
    /// Services whose creation was acknowledged.
    pub(crate) created: Vec<String>,
    /// The highest acknowledged value of the label.
    pub(crate) acked_value: u64,
    /// The highest number that it tried to write.
    pub(crate) attempted_value: u64,
    /// The number of errors and timeouts.
    pub(crate) failures: usize,
    /// The longest time without an acknowledgement.
    pub(crate) longest_gap: Duration,
    /// Reads that returned less than a previously acknowledged value.
    pub(crate) stale_reads: Vec<String>,
}

/// A thread that writes until it is stopped.
#[derive(Debug)]
pub(crate) struct Writer {
    name: String,
    stop: Arc<AtomicBool>,
    thread: JoinHandle<WriterResults>,
}

impl Writer {
    /// Starts a writer that uses the managers' `sockets`.
    pub(crate) fn start(n: usize, sockets: Arc<Mutex<Vec<PathBuf>>>) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let (thread_stop, name) = (Arc::clone(&stop), format!("count{n}"));
        let counter = name.clone();
        let thread = thread::spawn(move || write(n, &counter, &sockets, &thread_stop));
        Self { name, stop, thread }
    }

    /// Stops the writer. Returns the name of its counter service and its results.
    pub(crate) fn finish(self) -> (String, WriterResults) {
        self.stop.store(true, Ordering::Relaxed);
        (self.name, self.thread.join().expect("writer"))
    }
}

fn write(
    n: usize,
    counter: &str,
    sockets: &Mutex<Vec<PathBuf>>,
    stop: &AtomicBool,
) -> WriterResults {
    let mut results = WriterResults::default();
    let mut last = Instant::now();
    let mut turn = n;
    let mut socket = || {
        turn += 1;
        let sockets = sockets.lock().expect("sockets");
        sockets[turn % sockets.len()].clone()
    };
    let mut round = 0_u64;
    while !stop.load(Ordering::Relaxed) {
        round += 1;
        let mut acknowledged = false;
        if round.is_multiple_of(4) {
            let name = format!("w{n}x{round}");
            let args =
                ["service", "create", "-q", "-d", "--replicas", "0", "--name", &name, "skep/hello"];
            if run_skep(&socket(), &args).code == 0 {
                results.created.push(name);
                acknowledged = true;
            }
        } else {
            results.attempted_value += 1;
            let label = format!("v={}", results.attempted_value);
            let args = ["service", "update", "-q", "-d", "--label-add", &label, counter];
            if run_skep(&socket(), &args).code == 0 {
                results.acked_value = results.attempted_value;
                acknowledged = true;
            }
            let args = ["service", "inspect", "--format", "{{.Spec.Labels.v}}", counter];
            let read = run_skep(&socket(), &args);
            let value = read.out.trim().parse::<u64>();
            if read.code == 0 && value.as_ref().is_ok_and(|value| *value < results.acked_value) {
                results.stale_reads.push(format!(
                    "{} after {} was written",
                    read.out.trim(),
                    results.acked_value
                ));
            }
        }
        if acknowledged {
            results.longest_gap = results.longest_gap.max(last.elapsed());
            last = Instant::now();
            // Unpaced writers use every core, which starves the tests that run in parallel.
            if !crate::budgets::is_soak() {
                thread::sleep(POLL_INTERVAL);
            }
        } else {
            results.failures += 1;
            thread::sleep(POLL_INTERVAL);
        }
    }
    results.longest_gap = results.longest_gap.max(last.elapsed());
    results
}

/// The host index and ID of each task that has a live container.
type LiveTasks = BTreeSet<(usize, String)>;

/// A thread that polls the hosts' processes.
#[derive(Debug)]
pub(crate) struct ProcessWatcher {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<Vec<(Instant, LiveTasks)>>,
}

impl ProcessWatcher {
    /// Starts watching the hosts with these `exec_roots`.
    pub(crate) fn start(exec_roots: Vec<PathBuf>) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let thread_stop = Arc::clone(&stop);
        let thread = thread::spawn(move || {
            let mut all = Vec::new();
            while !thread_stop.load(Ordering::Relaxed) {
                all.push((Instant::now(), scan_live_tasks(&exec_roots)));
                thread::sleep(POLL_INTERVAL);
            }
            all
        });
        Self { stop, thread }
    }

    /// Stops the watcher and returns its samples.
    pub(crate) fn finish(self) -> Vec<(Instant, LiveTasks)> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("watch")
    }
}

/// The tasks whose shim has a live child.
pub(crate) fn scan_live_tasks(exec_roots: &[PathBuf]) -> LiveTasks {
    let mut shims = BTreeMap::new();
    let mut parents = BTreeSet::new();
    for entry in fs::read_dir("/proc").expect("/proc").flatten() {
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse::<i32>().ok()) else {
            continue;
        };
        let line = fs::read(entry.path().join("cmdline")).unwrap_or_default();
        let args: Vec<&str> =
            line.split(|byte| *byte == 0).filter_map(|arg| std::str::from_utf8(arg).ok()).collect();
        if args.get(1) == Some(&"shim") {
            // One of its arguments is a path below EXEC_ROOT/tasks/ID.
            let task_under = |root: &PathBuf| {
                args.iter().find_map(|arg| {
                    let below = Path::new(arg).strip_prefix(root.join("tasks")).ok()?;
                    Some(below.iter().next()?.to_str()?.to_owned())
                })
            };
            let found =
                exec_roots.iter().enumerate().find_map(|(n, root)| Some((n, task_under(root)?)));
            if let Some(found) = found {
                shims.insert(pid, found);
                continue;
            }
        }
        let stat = fs::read_to_string(entry.path().join("stat")).unwrap_or_default();
        let mut rest = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
        let (state, parent) = (rest.next(), rest.next().and_then(|text| text.parse::<i32>().ok()));
        // runc is also a child while it creates the container.
        let is_runc = args.first().is_some_and(|arg| arg.ends_with("runc"));
        if !matches!(state, None | Some("Z" | "X")) && !is_runc {
            parents.extend(parent);
        }
    }
    shims.into_iter().filter(|(pid, _)| parents.contains(pid)).map(|(_, it)| it).collect()
}

/// A period in which a host was unreachable.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Partition {
    pub(crate) host: usize,
    pub(crate) from: Instant,
    pub(crate) to: Option<Instant>,
}

/// Finds slots that ran on two hosts at once while neither was partitioned, with at most one line
/// per pair of tasks. `slots` maps tasks to slots; tasks no longer known have none.
pub(crate) fn find_duplicate_slots(
    samples: &[(Instant, LiveTasks)],
    slots: &BTreeMap<String, String>,
    partitions: &[Partition],
) -> Vec<String> {
    let is_partitioned = |host: usize, at: Instant| {
        partitions.iter().any(|partition| {
            partition.host == host
                && partition.from <= at
                && partition.to.is_none_or(|to| at <= to + HEAL_GRACE_PERIOD)
        })
    };
    let start = samples.first().map(|(at, _)| *at);
    let mut violations = BTreeMap::new();
    for (at, tasks) in samples {
        let mut by_slot: BTreeMap<&String, Vec<&(usize, String)>> = BTreeMap::new();
        for task in tasks {
            if let Some(slot) = slots.get(&task.1) {
                by_slot.entry(slot).or_default().push(task);
            }
        }
        for (slot, tasks) in by_slot {
            if tasks.len() > 1 && !tasks.iter().any(|(host, _)| is_partitioned(*host, *at)) {
                let since = start.map(|start| at.duration_since(start)).unwrap_or_default();
                violations
                    .entry(tasks.clone())
                    .or_insert_with(|| format!("{since:?}: two in slot {slot}: {tasks:?}"));
            }
        }
    }
    violations.into_values().collect()
}

#[test]
fn duplicate_slots_are_detected_unless_partitioned() {
    let now = Instant::now();
    let at = |seconds| now + Duration::from_secs(seconds);
    let task = |host: usize, id: &str| (host, id.to_owned());
    let slots = BTreeMap::from([("a", "web.1"), ("b", "web.1"), ("c", "web.2")]);
    let slots = slots.into_iter().map(|(a, b)| (a.to_owned(), b.to_owned())).collect();
    let two = BTreeSet::from([task(0, "a"), task(1, "b"), task(2, "c")]);
    let samples = vec![(at(0), BTreeSet::from([task(0, "a"), task(2, "c")])), (at(19), two)];
    let partition =
        |host, from, to: Option<u64>| Partition { host, from: at(from), to: to.map(at) };
    assert_eq!(find_duplicate_slots(&samples, &slots, &[]).len(), 1);
    assert_eq!(
        find_duplicate_slots(&samples, &slots, &[partition(2, 0, None)]).len(),
        1,
        "another host's partition"
    );
    assert_eq!(
        find_duplicate_slots(&samples, &slots, &[partition(1, 1, Some(3))]).len(),
        1,
        "too long ago"
    );
    assert!(find_duplicate_slots(&samples, &slots, &[partition(1, 1, Some(8))]).is_empty());
    assert!(find_duplicate_slots(&samples, &slots, &[partition(0, 8, None)]).is_empty());
}
