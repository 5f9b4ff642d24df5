//! Measures gossip overhead and latency, with each member in its own process on a loopback address.
//! `tests/bench/gossip.sh` runs it: `gossip run DIR ROUNDS SECONDS COUNT…`.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::unwrap_used,
    clippy::print_stdout,
    reason = "benchmark: performs I/O, prints results and panics on errors"
)]

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;
use std::time::{Duration, Instant};

use skep_base::rng::Rng;
use skep_host::gossip::{Config, Counter, Gossip, Key, Keys};
use skep_os::clock::Clock;

/// Timeout for each step of the benchmark.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
/// Size of the UDP and IP headers, in bytes.
const HEADER_BYTES: f64 = 28.0;

fn main() {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    match args[..] {
        ["member", dir, host] => run_member(Path::new(dir), host.parse().unwrap()),
        ["run", dir, rounds, seconds, ref counts @ ..] => {
            println!(
                "| N | converged s | value spread s | last heartbeat s | dead seen s | rejoined s | \
                 CPU % | datagrams/s | bytes/s | with headers | PSS KiB |\n|{}",
                "---|".repeat(11)
            );
            for count in counts {
                let (rounds, seconds) = (rounds.parse().unwrap(), seconds.parse().unwrap());
                run(Path::new(dir), count.parse().unwrap(), rounds, seconds);
            }
        }
        _ => panic!("usage: gossip run DIR ROUNDS SECONDS COUNT…"),
    }
}

fn address(host: u8) -> SocketAddr {
    ([127, 0, 9, host], 7946).into()
}

/// An id as long as a real one.
fn name(host: u8) -> String {
    let mut rng = Rng::new(u64::from(host));
    let digit = |_| char::from_digit(u32::try_from(rng.below(36)).unwrap(), 36).unwrap();
    (0..25).map(digit).collect()
}

/// Runs one member. It reads commands from stdin and reports to stdout.
fn run_member(dir: &Path, host: u8) {
    let clock = Clock::new();
    let config = Config {
        node: name(host),
        cluster: "bench".into(),
        listen: address(host),
        advertise: address(host),
        seeds: vec![address(1)],
        state_dir: dir.join(host.to_string()),
        clock,
    };
    let keys = Keys { primary: Key { number: 1, secret: [1; 32] }, secondary: None };
    let gossip = Arc::new(Gossip::start(config, keys).unwrap());
    gossip.set("addr", "10.0.0.1:2377").unwrap();
    gossip.set("load", "0.25 412 1024").unwrap();
    let watched = Arc::clone(&gossip);
    thread::spawn(move || print_members(&watched));
    for line in std::io::stdin().lines() {
        match line.unwrap().split_once(' ') {
            Some(("set", value)) => gossip.set("bench", value).unwrap(),
            Some(("last-seen", node)) => {
                let members = gossip.members();
                let last_seen = members.iter().find(|peer| peer.node == node);
                let last_seen = last_seen.and_then(|peer| peer.last_seen);
                let since =
                    last_seen.map_or(0, |last_seen| clock.mono().since(last_seen).0 / 1_000);
                println!("last-seen {since}");
            }
            Some(_) | None => {
                let sent = gossip.counters().get(Counter::Sent);
                println!("sent {sent} {}", gossip.counters().get(Counter::SentBytes));
            }
        }
    }
}

/// Prints the live members after each membership change.
fn print_members(gossip: &Gossip) {
    let changes = gossip.changes();
    while changes.recv_blocking().is_ok() {
        let members = gossip.members();
        let alive = members.iter().filter(|peer| peer.alive);
        let seen: Vec<String> = alive
            .map(|peer| {
                let value = peer.values.get("bench").map_or("-", String::as_str);
                format!("{}={value}", peer.node)
            })
            .collect();
        println!("seen {}", seen.join(" "));
    }
}

/// The members, as the driver sees them.
struct Cluster {
    dir: PathBuf,
    members: BTreeMap<u8, (Child, ChildStdin)>,
    lines: Receiver<(u8, String)>,
    sender: Sender<(u8, String)>,
    /// For each member, the peers it considers alive and their values.
    views: BTreeMap<u8, BTreeMap<String, String>>,
}

impl Cluster {
    fn new(dir: PathBuf) -> Self {
        let (sender, lines) = channel();
        Self { dir, members: BTreeMap::new(), lines, sender, views: BTreeMap::new() }
    }

    fn start(&mut self, host: u8) {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["member", self.dir.to_str().unwrap(), &host.to_string()])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let (stdin, stdout) = (child.stdin.take().unwrap(), child.stdout.take().unwrap());
        let sender = self.sender.clone();
        thread::spawn(move || {
            for line in BufReader::new(stdout).lines().map_while(Result::ok) {
                if sender.send((host, line)).is_err() {
                    return;
                }
            }
        });
        self.members.insert(host, (child, stdin));
    }

    fn send(&mut self, host: u8, line: &str) {
        writeln!(self.members.get_mut(&host).unwrap().1, "{line}").unwrap();
    }

    /// Reads member reports until `done` holds. Returns the elapsed seconds.
    fn wait(&mut self, step: &str, done: impl Fn(&Self) -> bool) -> f64 {
        let start = Instant::now();
        while !done(self) {
            let remaining =
                STEP_TIMEOUT.checked_sub(start.elapsed()).unwrap_or_else(|| panic!("{step}"));
            let Ok((host, line)) = self.lines.recv_timeout(remaining) else { panic!("{step}") };
            if let Some(seen) = line.strip_prefix("seen ") {
                let seen = seen.split_whitespace().filter_map(|entry| entry.split_once('='));
                let seen = seen.map(|(node, value)| (node.to_owned(), value.to_owned()));
                self.views.insert(host, seen.collect());
            }
        }
        start.elapsed().as_secs_f64()
    }

    /// Sends a command to a member and parses the numbers in its response.
    fn request(&mut self, host: u8, line: &str, prefix: &str) -> Vec<f64> {
        self.send(host, line);
        loop {
            let (_, line) = self.lines.recv_timeout(STEP_TIMEOUT).unwrap();
            if let Some(numbers) = line.strip_prefix(prefix) {
                return numbers.split_whitespace().map(|number| number.parse().unwrap()).collect();
            }
        }
    }

    fn all_see(&self, test: impl Fn(u8, &BTreeMap<String, String>) -> bool) -> bool {
        let empty = BTreeMap::new();
        self.members.keys().all(|host| test(*host, self.views.get(host).unwrap_or(&empty)))
    }

    fn pid(&self, host: u8) -> u32 {
        self.members[&host].0.id()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for (child, _) in self.members.values_mut() {
            child.kill().unwrap();
            child.wait().unwrap();
        }
    }
}

/// Seconds of processor time, and KiB of memory, of a process.
fn usage(pid: u32) -> (f64, f64) {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).unwrap();
    let all: f64 = threads
        .map(|thread| {
            let stat = fs::read_to_string(thread.unwrap().path().join("schedstat")).unwrap();
            stat.split_whitespace().next().unwrap().parse::<f64>().unwrap()
        })
        .sum();
    let memory = fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).unwrap();
    let pss = memory.lines().find_map(|line| line.strip_prefix("Pss:")).unwrap();
    let pss = pss.split_whitespace().next().unwrap().parse().unwrap();
    (all / 1e9, pss)
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

fn run(dir: &Path, count: u8, rounds: u32, seconds: u64) {
    let mut cluster = Cluster::new(dir.join(format!("of-{count}")));
    let others = usize::from(count) - 1;
    for host in 1..=count {
        cluster.start(host);
    }
    let converged = cluster.wait("membership did not converge", |cluster| {
        cluster.all_see(|_, seen| seen.len() == others)
    });
    // Measure idle cost before killing a member, because dead members are gossiped for a while.
    let measured: Vec<u8> = (1..count).collect();
    let snapshot = |cluster: &mut Cluster| -> Vec<(f64, f64, f64, f64)> {
        let one = |host: &u8| {
            let sent = cluster.request(*host, "sent", "sent ");
            let (cpu, pss) = usage(cluster.pid(*host));
            (sent[0], sent[1], cpu, pss)
        };
        measured.iter().map(one).collect()
    };
    thread::sleep(Duration::from_secs(3));
    let before = snapshot(&mut cluster);
    thread::sleep(Duration::from_secs(seconds));
    let after = snapshot(&mut cluster);
    let (nodes, time) = (measured.len() as f64, seconds as f64);
    let mean = |part: fn(&(f64, f64, f64, f64)) -> f64| {
        let all = before.iter().zip(&after).map(|(before, after)| part(after) - part(before));
        all.sum::<f64>() / nodes / time
    };
    let (datagrams, bytes, cpu) = (mean(|it| it.0), mean(|it| it.1), mean(|it| it.2));
    let pss = median(after.iter().map(|it| it.3).collect());
    let (mut spread, mut stopped, mut dead, mut rejoined) = (vec![], vec![], vec![], vec![]);
    let victim = count;
    let (first, name) = (name(1), name(victim));
    for round in 0..rounds {
        let value = format!("v{round}");
        cluster.send(1, &format!("set {value}"));
        spread.push(cluster.wait("the value did not spread", |cluster| {
            cluster.all_see(|host, seen| host == 1 || seen.get(&first) == Some(&value))
        }));
        let (mut child, _) = cluster.members.remove(&victim).unwrap();
        child.kill().unwrap();
        let died = Instant::now();
        child.wait().unwrap();
        cluster.views.remove(&victim);
        dead.push(cluster.wait("failure not detected", |cluster| {
            cluster.all_see(|_, seen| !seen.contains_key(&name))
        }));
        let since = cluster.request(1, &format!("last-seen {name}"), "last-seen ")[0] / 1_000.0;
        stopped.push((died.elapsed().as_secs_f64() - since).max(0.0));
        cluster.start(victim);
        rejoined.push(
            cluster.wait("no rejoin", |cluster| cluster.all_see(|_, seen| seen.len() == others)),
        );
    }
    println!(
        "| {count} | {converged:.2} | {:.2} | {:.2} | {:.2} | {:.2} | {:.2} | {datagrams:.1} | \
         {bytes:.0} | {:.0} | {pss:.0} |",
        median(spread),
        median(stopped),
        median(dead),
        median(rejoined),
        cpu * 100.0,
        bytes + datagrams * HEADER_BYTES,
    );
}
