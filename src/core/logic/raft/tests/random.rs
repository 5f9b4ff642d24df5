//! Randomized cluster simulation with message loss, duplication and reordering, crashes during
//! writes, truncated logs, failed writes, membership changes, snapshots and leadership transfers.

use super::member::id;
use super::simulation::{NODES, Oracle, Simulation};
use crate::base::time::Span;
use crate::logic::raft::io::MemberChange;

fn run(seed: u64, verbose: bool) -> [u64; 4] {
    let mut sim = Simulation::new(seed, NODES, verbose);
    sim.faults = false;
    sim.run(Span::from_millis(200));
    for number in 2..=(if seed.is_multiple_of(2) { 3 } else { NODES }) {
        sim.change(id(1), MemberChange::Add(id(number)));
        sim.run(Span::from_millis(800));
    }
    sim.faults = true;
    sim.run(Span::from_secs(10));
    sim.heal();
    let Oracle { reads_ready, stuck, committed, leaders, .. } = sim.oracle;
    [reads_ready, committed.len() as u64, leaders.len() as u64, stuck]
}

#[test]
fn random_faults_preserve_safety() {
    let mut sum = [0; 4];
    for seed in seeds() {
        let done = std::panic::catch_unwind(|| run(seed, false));
        let counts = done.unwrap_or_else(|_| {
            println!("seed {seed}, replaying:");
            run(seed, true)
        });
        sum = std::array::from_fn(|at| sum[at] + counts[at]);
    }
    let [reads, entries, leaders, stuck] = sum;
    println!("{reads} reads, {entries} entries, {leaders} leaders, {stuck} stuck");
    // Check that the runs did meaningful work.
    assert!(reads > 800 && entries > 5_000 && leaders > 400, "{sum:?}");
    assert!(stuck * 100 < reads, "truncation rarely blocks an election: {sum:?}");
}

/// To run other seeds, set `RAFT_SEED_START` and `RAFT_SEEDS` at compile time.
fn seeds() -> std::ops::Range<u64> {
    let number = |text: Option<&str>| text.and_then(|text| text.parse().ok());
    let start = number(option_env!("RAFT_SEED_START")).unwrap_or(0);
    start..start + number(option_env!("RAFT_SEEDS")).unwrap_or(200)
}

/// Measures the time from a leader crash to the next commit, with 1 ms links and several disk
/// latencies.
#[test]
#[ignore = "a measurement: 300 elections of three members for each disk"]
fn election_times() {
    for disk in [300, 20_000, 60_000] {
        let mut times: Vec<u64> = (0..300).map(|seed| election_time(seed, disk)).collect();
        times.sort_unstable();
        println!("fsync {disk} µs: p50 {} ms, p99 {} ms", times[150] / 1_000, times[297] / 1_000);
        assert!(times[297] < 1_100_000);
    }
}

fn election_time(seed: u64, disk: u64) -> u64 {
    let mut sim = Simulation::new(seed, NODES, false);
    (sim.faults, sim.disk_latency) = (false, Some(disk));
    sim.run(Span::from_secs(1));
    for number in 2..=3 {
        sim.change(id(1), MemberChange::Add(id(number)));
        sim.run(Span::from_millis(1_500));
        sim.change(id(1), MemberChange::Promote(id(number)));
        sim.run(Span::from_millis(500));
    }
    sim.run(Span(sim.sequence % 97 * 1_000));
    let (died, before) = (sim.now, sim.oracle.committed.len());
    sim.members.get_mut(&id(1)).expect("a member").raft = None;
    while sim.oracle.committed.len() == before {
        assert!(sim.run_next_event(died + Span::from_secs(20)), "a leader is found");
    }
    sim.now.since(died).0
}
