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

use crate::node::{SKEP, Said};

/// Interval between process scans.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// How long a slot may still run twice after a partition heals. The node must reconnect, receive
/// its assignments and stop the surplus task.
const GRACE: Duration = Duration::from_secs(12);

/// Runs `skep` against a socket.
pub(super) fn ask(socket: &Path, words: &[&str]) -> Said {
    let mut command = Command::new(SKEP);
    command.args(words).env("SKEP_HOST", format!("unix://{}", socket.display()));
    Said::of(command.stdin(Stdio::null()).output().expect("skep"))
}

/// The results of one writer.
#[derive(Debug, Default)]
pub(super) struct Told {
    /// Services whose creation was acknowledged.
    pub(super) created: Vec<String>,
    /// The highest acknowledged value of the label.
    pub(super) counted: u64,
    /// The highest number that it tried to write.
    pub(super) tried: u64,
    /// The number of errors and timeouts.
    pub(super) refused: usize,
    /// The longest time without an acknowledgement.
    pub(super) longest: Duration,
    /// Reads that returned less than a previously acknowledged value.
    pub(super) stale: Vec<String>,
}

/// A thread that writes until it is stopped.
#[derive(Debug)]
pub(super) struct Writer {
    name: String,
    stop: Arc<AtomicBool>,
    thread: JoinHandle<Told>,
}

impl Writer {
    /// Starts a writer that uses the managers' `sockets`.
    pub(super) fn start(n: usize, sockets: Arc<Mutex<Vec<PathBuf>>>) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let (own, name) = (Arc::clone(&stop), format!("count{n}"));
        let counter = name.clone();
        let thread = thread::spawn(move || write(n, &counter, &sockets, &own));
        Self { name, stop, thread }
    }

    /// Stops the writer. Returns the name of its counter service and its results.
    pub(super) fn finish(self) -> (String, Told) {
        self.stop.store(true, Ordering::Relaxed);
        (self.name, self.thread.join().expect("writer"))
    }
}

fn write(n: usize, counter: &str, sockets: &Mutex<Vec<PathBuf>>, stop: &AtomicBool) -> Told {
    let mut told = Told::default();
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
            let words =
                ["service", "create", "-q", "-d", "--replicas", "0", "--name", &name, "skep/hello"];
            if ask(&socket(), &words).code == 0 {
                told.created.push(name);
                acknowledged = true;
            }
        } else {
            told.tried += 1;
            let label = format!("v={}", told.tried);
            let words = ["service", "update", "-q", "-d", "--label-add", &label, counter];
            if ask(&socket(), &words).code == 0 {
                told.counted = told.tried;
                acknowledged = true;
            }
            let words = ["service", "inspect", "--format", "{{.Spec.Labels.v}}", counter];
            let read = ask(&socket(), &words);
            let seen = read.out.trim().parse::<u64>();
            if read.code == 0 && seen.as_ref().is_ok_and(|seen| *seen < told.counted) {
                told.stale.push(format!("{} after {} was written", read.out.trim(), told.counted));
            }
        }
        if acknowledged {
            told.longest = told.longest.max(last.elapsed());
            last = Instant::now();
            // Unpaced writers use every core, which starves the tests that run in parallel.
            if !crate::effort::soak() {
                thread::sleep(LOOK_EVERY);
            }
        } else {
            told.refused += 1;
            thread::sleep(LOOK_EVERY);
        }
    }
    told.longest = told.longest.max(last.elapsed());
    told
}

/// The host index and ID of each task that has a live container.
type Seen = BTreeSet<(usize, String)>;

/// A thread that polls the hosts' processes.
#[derive(Debug)]
pub(super) struct Watch {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<Vec<(Instant, Seen)>>,
}

impl Watch {
    /// Starts watching the hosts with these `exec_roots`.
    pub(super) fn start(exec_roots: Vec<PathBuf>) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let own = Arc::clone(&stop);
        let thread = thread::spawn(move || {
            let mut all = Vec::new();
            while !own.load(Ordering::Relaxed) {
                all.push((Instant::now(), look(&exec_roots)));
                thread::sleep(LOOK_EVERY);
            }
            all
        });
        Self { stop, thread }
    }

    /// Stops the watcher and returns its samples.
    pub(super) fn finish(self) -> Vec<(Instant, Seen)> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("watch")
    }
}

/// The tasks whose shim has a live child.
pub(super) fn look(exec_roots: &[PathBuf]) -> Seen {
    let mut shims = BTreeMap::new();
    let mut parents = BTreeSet::new();
    for entry in fs::read_dir("/proc").expect("/proc").flatten() {
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse::<i32>().ok()) else {
            continue;
        };
        let line = fs::read(entry.path().join("cmdline")).unwrap_or_default();
        let words: Vec<&str> = line
            .split(|byte| *byte == 0)
            .filter_map(|word| std::str::from_utf8(word).ok())
            .collect();
        if words.get(1) == Some(&"shim") {
            // One of its arguments is a path below EXEC_ROOT/tasks/ID.
            let of = |root: &PathBuf| {
                words.iter().find_map(|word| {
                    let below = Path::new(word).strip_prefix(root.join("tasks")).ok()?;
                    Some(below.iter().next()?.to_str()?.to_owned())
                })
            };
            let found = exec_roots.iter().enumerate().find_map(|(n, root)| Some((n, of(root)?)));
            if let Some(found) = found {
                shims.insert(pid, found);
                continue;
            }
        }
        let stat = fs::read_to_string(entry.path().join("stat")).unwrap_or_default();
        let mut rest = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
        let (state, parent) = (rest.next(), rest.next().and_then(|text| text.parse::<i32>().ok()));
        // runc is also a child while it creates the container.
        let is_runc = words.first().is_some_and(|word| word.ends_with("runc"));
        if !matches!(state, None | Some("Z" | "X")) && !is_runc {
            parents.extend(parent);
        }
    }
    shims.into_iter().filter(|(pid, _)| parents.contains(pid)).map(|(_, it)| it).collect()
}

/// A period in which a host was unreachable.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cut {
    pub(super) machine: usize,
    pub(super) from: Instant,
    pub(super) to: Option<Instant>,
}

/// Finds slots that ran on two hosts at once while neither was partitioned, with at most one line
/// per pair of tasks. `slots` maps tasks to slots; tasks no longer known have none.
pub(super) fn doubles(
    seen: &[(Instant, Seen)],
    slots: &BTreeMap<String, String>,
    cuts: &[Cut],
) -> Vec<String> {
    let excused = |machine: usize, at: Instant| {
        cuts.iter().any(|cut| {
            cut.machine == machine && cut.from <= at && cut.to.is_none_or(|to| at <= to + GRACE)
        })
    };
    let begun = seen.first().map(|(at, _)| *at);
    let mut told = BTreeMap::new();
    for (at, tasks) in seen {
        let mut by_slot: BTreeMap<&String, Vec<&(usize, String)>> = BTreeMap::new();
        for task in tasks {
            if let Some(slot) = slots.get(&task.1) {
                by_slot.entry(slot).or_default().push(task);
            }
        }
        for (slot, tasks) in by_slot {
            if tasks.len() > 1 && !tasks.iter().any(|(machine, _)| excused(*machine, *at)) {
                let since = begun.map(|begun| at.duration_since(begun)).unwrap_or_default();
                told.entry(tasks.clone())
                    .or_insert_with(|| format!("{since:?}: two in slot {slot}: {tasks:?}"));
            }
        }
    }
    told.into_values().collect()
}

#[test]
fn duplicate_slots_are_detected_unless_partitioned() {
    let now = Instant::now();
    let at = |seconds| now + Duration::from_secs(seconds);
    let task = |machine: usize, id: &str| (machine, id.to_owned());
    let slots = BTreeMap::from([("a", "web.1"), ("b", "web.1"), ("c", "web.2")]);
    let slots = slots.into_iter().map(|(a, b)| (a.to_owned(), b.to_owned())).collect();
    let two = BTreeSet::from([task(0, "a"), task(1, "b"), task(2, "c")]);
    let seen = vec![(at(0), BTreeSet::from([task(0, "a"), task(2, "c")])), (at(19), two)];
    let cut = |machine, from, to: Option<u64>| Cut { machine, from: at(from), to: to.map(at) };
    assert_eq!(doubles(&seen, &slots, &[]).len(), 1);
    assert_eq!(doubles(&seen, &slots, &[cut(2, 0, None)]).len(), 1, "another host's partition");
    assert_eq!(doubles(&seen, &slots, &[cut(1, 1, Some(3))]).len(), 1, "too long ago");
    assert!(doubles(&seen, &slots, &[cut(1, 1, Some(8))]).is_empty());
    assert!(doubles(&seen, &slots, &[cut(0, 8, None)]).is_empty());
}
