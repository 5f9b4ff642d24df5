//! Compares durable proposals per second with etcd. Runs three members of each on this machine, on
//! the same disk, with real sockets and fdatasync. See `tests/bench/proposals.sh`.
//!
//! A member runs the production manager and log in an event loop
//! like the daemon's, without TLS or the HTTP API. etcd also runs without TLS, and is measured
//! through both gRPC and its JSON gateway.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::unwrap_used,
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "benchmark: performs I/O, prints results and panics on errors"
)]

mod baseline;
mod cluster;
mod grpc;
mod json;
mod load;
mod log;
mod member;
mod wire;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use self::cluster::{Cluster, MEMBERS, Usage};
use self::load::{LoadResult, Protocol};

/// Number of samples for the latency lower bound.
const BASELINE_SAMPLES: usize = 500;

/// Maximum retries of a failed run, for example after a leader change on a busy machine.
const RETRIES_MAX: usize = 3;

/// Kernel ticks in a second (`getconf CLK_TCK`), the same on every Linux.
const TICKS_PER_SECOND: f64 = 100.0;

const USAGE: &str = "usage: proposals run DIR ETCD|- ROUNDS SECONDS IDLE_SECONDS CLIENTS…\n       proposals member ID DIR CLIENTS PEER…";

/// Benchmark parameters.
struct Plan {
    dir: PathBuf,
    /// Path of the etcd binary, or `-` to skip etcd.
    etcd: String,
    rounds: usize,
    duration: Duration,
    idle: Duration,
    clients: Vec<usize>,
}

/// One run.
struct Run {
    rate: f64,
    p50: u32,
    p99: u32,
    /// For each put, of all three members together.
    cpu_micros: f64,
    disk_bytes: f64,
    log_bytes: f64,
    syncs: f64,
}

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let argv: Vec<&str> = args.iter().map(String::as_str).collect();
    let result = match argv.as_slice() {
        ["member", id, dir, clients, peers @ ..] => {
            let id = id.parse().unwrap();
            member::run(&member::Options {
                id,
                bootstraps: id == 1,
                dir: PathBuf::from(dir),
                clients: clients.parse().unwrap(),
                peers: peers.iter().map(|it| it.parse().unwrap()).collect(),
            })
        }
        ["run", dir, etcd, rounds, seconds, idle, clients @ ..] => measure(&Plan {
            dir: PathBuf::from(dir),
            etcd: (*etcd).to_owned(),
            rounds: rounds.parse().unwrap(),
            duration: Duration::from_secs(seconds.parse().unwrap()),
            idle: Duration::from_secs(idle.parse().unwrap()),
            clients: clients.iter().map(|it| it.parse().unwrap()).collect(),
        }),
        _ => Err(USAGE.to_owned()),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

fn measure(plan: &Plan) -> Result<(), String> {
    let mut clusters = vec![Cluster::skep(&plan.dir)?];
    if plan.etcd != "-" {
        clusters.push(Cluster::etcd(&plan.etcd, &plan.dir)?);
    }
    let mut runs: BTreeMap<(usize, Protocol), Vec<Run>> = BTreeMap::new();
    let mut baselines = Vec::new();
    for round in 1..=plan.rounds {
        baselines.push(baseline::measure(&plan.dir, BASELINE_SAMPLES));
        println!("round {round}: {:?} (µs)", baselines[round - 1]);
        for &count in &plan.clients {
            for cluster in &clusters {
                for &protocol in cluster.protocols() {
                    let run = run(cluster, protocol, count, plan.duration)?;
                    println!(
                        "round {round}: {count:>3} clients  {protocol:<6?}  {:>6.0} puts/s  p50 {:>6} µs  p99 {:>6} µs",
                        run.rate, run.p50, run.p99
                    );
                    runs.entry((count, protocol)).or_default().push(run);
                }
            }
        }
    }
    report(&runs, &baselines);
    for cluster in &clusters {
        println!(
            "{:?}: resident memory, current and peak: {}",
            cluster.protocols()[0],
            memory(cluster)?
        );
    }
    if !plan.idle.is_zero() {
        for cluster in &clusters {
            idle(cluster, plan.idle)?;
        }
    }
    Ok(())
}

fn run(
    cluster: &Cluster,
    protocol: Protocol,
    count: usize,
    duration: Duration,
) -> Result<Run, String> {
    let mut tries = 0;
    let (load, usage) = loop {
        let before = cluster.usage()?;
        match load::run(protocol, cluster.leader()?, count, duration) {
            Ok(load) => break (load, cluster.usage()?.since(before)),
            Err(error) if tries < RETRIES_MAX => println!("retrying: {error}"),
            Err(error) => return Err(error),
        }
        tries += 1;
    };
    let LoadResult { seconds, micros } = load;
    let puts = to_f64(micros.len());
    if micros.is_empty() {
        return Err(format!("{protocol:?}: no put completed in {seconds} s"));
    }
    // The cost includes the warm-up.
    let all = puts * 1.1;
    let percentile = |percent: usize| micros[(micros.len() * percent / 100).min(micros.len() - 1)];
    let Usage { ticks, disk_bytes, log_bytes, syncs } = usage;
    let per_put = |sum: u64| sum as f64 / all;
    Ok(Run {
        rate: puts / seconds,
        p50: percentile(50),
        p99: percentile(99),
        cpu_micros: per_put(ticks) / TICKS_PER_SECOND * 1e6,
        disk_bytes: per_put(disk_bytes),
        log_bytes: per_put(log_bytes),
        syncs: per_put(syncs),
    })
}

fn to_f64(count: usize) -> f64 {
    count as f64
}

fn median(runs: &[Run], of: impl Fn(&Run) -> f64) -> f64 {
    let mut all: Vec<f64> = runs.iter().map(of).collect();
    all.sort_by(f64::total_cmp);
    all[all.len() / 2]
}

/// Prints the medians over all rounds and compares skep with etcd.
fn report(runs: &BTreeMap<(usize, Protocol), Vec<Run>>, baselines: &[baseline::Baseline]) {
    let baseline_median =
        |of: fn(&baseline::Baseline) -> u32| baseline::median(baselines.iter().map(of).collect());
    let (two, round_trip) =
        (baseline_median(|it| it.two_syncs), baseline_median(|it| it.round_trip));
    println!(
        "\nmedians of {} rounds; CPU, bytes and fsyncs are those of all {MEMBERS} members for each put",
        baselines.len()
    );
    println!("clients  proto    puts/s  p50 ms  p99 ms  CPU µs  disk bytes  log bytes  fsyncs");
    for ((count, protocol), runs) in runs {
        let of = |of: fn(&Run) -> f64| median(runs, of);
        println!(
            "{count:>7}  {:<6} {:>8.0} {:>7.2} {:>7.2} {:>7.0} {:>11.0} {:>10.0} {:>7.2}",
            format!("{protocol:?}"),
            of(|it| it.rate),
            of(|it| f64::from(it.p50)) / 1e3,
            of(|it| f64::from(it.p99)) / 1e3,
            of(|it| it.cpu_micros),
            of(|it| it.disk_bytes),
            of(|it| it.log_bytes),
            of(|it| it.syncs),
        );
    }
    for ((count, protocol), etcd_runs) in
        runs.iter().filter(|((_, protocol), _)| *protocol != Protocol::Frames)
    {
        let ratio = median(&runs[&(*count, Protocol::Frames)], |it| it.rate)
            / median(etcd_runs, |it| it.rate);
        let goal = if *count == 1 { 3 } else { 2 };
        println!("{count} clients: {ratio:.2} times etcd by {protocol:?} (goal {goal})");
    }
    println!(
        "floor: one fdatasync {} µs; the later of two at once {two} µs; the second of three at once {} µs; a round trip {round_trip} µs",
        baseline_median(|it| it.single_sync),
        baseline_median(|it| it.three_syncs),
    );
    if let Some(skep_runs) = runs.get(&(1, Protocol::Frames)) {
        let p50 = median(skep_runs, |it| f64::from(it.p50));
        println!(
            "1 client: p50 is {:.2} times the floor (fdatasync on two at once and one round trip, {} µs)",
            p50 / f64::from(two + round_trip),
            two + round_trip
        );
    }
}

fn memory(cluster: &Cluster) -> Result<String, String> {
    let all = cluster.memory()?;
    let text: Vec<String> = all
        .iter()
        .map(|(now, peak)| format!("{:.1} / {:.1}", *now as f64 / 1024.0, *peak as f64 / 1024.0))
        .collect();
    Ok(format!("{} MiB", text.join(", ")))
}

fn idle(cluster: &Cluster, duration: Duration) -> Result<(), String> {
    let before = cluster.usage()?;
    std::thread::sleep(duration);
    let Usage { ticks, disk_bytes, log_bytes, syncs } = cluster.usage()?.since(before);
    println!(
        "{:?}: idle for {} s, all {MEMBERS} members: {disk_bytes} bytes to the disk, of the log {log_bytes} bytes and {syncs} fsyncs, {:.2} % of a processor",
        cluster.protocols()[0],
        duration.as_secs(),
        100.0 * ticks as f64 / TICKS_PER_SECOND / duration.as_secs_f64(),
    );
    Ok(())
}
