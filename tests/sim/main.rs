//! Deterministic simulation of a whole swarm. The production state machines run against simulated
//! time, network, disks, clocks and containers.
//!
//! `SEED=n cargo test --test sim NAME` replays one seed, `SEED_START=a SEEDS=n` runs n seeds from
//! a, and `FAULTS=1,4` keeps only those faults of a seed's plan. The last output line reports the
//! number of runs, their length and any failures. `tests/it` covers real disks and containers.

#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    clippy::print_stdout,
    clippy::exit,
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "test code: a panic fails the test, and seeds come from the environment"
)]

extern crate skep_sim as skep;

mod clock;
mod disk;
mod faults;
mod net;
mod queue;
mod raft_alone;
mod runner;
mod swarm;
mod trace;

/// Default number of seeds for the Raft-only simulation.
const RAFT_SEEDS: u64 = 150;

/// Default number of seeds for the swarm simulation.
const SWARM_SEEDS: u64 = 40;

/// Default number of seeds for each of the rarer swarm scenarios.
const MORE_SEEDS: u64 = 20;

type Test = (&'static str, fn() -> Result<(), String>);

const TESTS: &[Test] = &[
    ("clock", || {
        clock::the_deadline_of_a_drifting_clock_is_reached_and_not_before();
        Ok(())
    }),
    ("net", || {
        net::a_partition_cuts_what_its_name_says();
        Ok(())
    }),
    ("swarm_same", || runner::same_seed_same_run("swarm_same", swarm::run)),
    ("swarm", || runner::each_seed("swarm", SWARM_SEEDS, swarm::run)),
    ("swarm_moves", || runner::each_seed("swarm_moves", MORE_SEEDS, swarm::run_moving)),
    ("swarm_ruin", || runner::each_seed("swarm_ruin", MORE_SEEDS, swarm::run_ruined)),
    ("swarm_volumes", || runner::each_seed("swarm_volumes", MORE_SEEDS, swarm::run_with_volumes)),
    ("swarm_files", || runner::each_seed("swarm_files", MORE_SEEDS, swarm::run_with_files)),
    ("swarm_points", swarm::points::each),
    ("raft_same", || runner::same_seed_same_run("raft_same", raft_alone::run)),
    ("raft_alone", || runner::each_seed("raft_alone", RAFT_SEEDS, raft_alone::run)),
];

/// Measurements, which run only when requested by name.
const FIGURES: &[Test] = &[
    ("election_time", raft_alone::election::after_a_leaders_death),
    ("election_none", raft_alone::election::none_in_a_lossy_day),
    ("election_stall", raft_alone::election::a_stalled_disk_hands_over_once),
];

fn main() {
    runner::catch_panics();
    let words: Vec<String> = std::env::args().skip(1).collect();
    if words.iter().any(|word| word == "--list") {
        TESTS.iter().for_each(|(name, _)| println!("{name}: test"));
        return;
    }
    let names: Vec<&String> = words.iter().filter(|word| !word.starts_with('-')).collect();
    let exact = words.iter().any(|word| word == "--exact");
    let figures = FIGURES.iter().filter(|(name, _)| names.iter().any(|word| word == name));
    let chosen = TESTS.iter().filter(|(name, _)| {
        let said =
            |word: &&String| if exact { *word == name } else { name.contains(word.as_str()) };
        names.is_empty() || names.iter().any(said)
    });
    let mut failed = Vec::new();
    for (name, test) in chosen.chain(figures) {
        if let Err(reason) = runner::one(*test) {
            runner::say(&format!("{name} FAILED: {reason}"));
            failed.push(*name);
        }
    }
    runner::say_all(&failed);
    if !failed.is_empty() {
        std::process::exit(1);
    }
}
