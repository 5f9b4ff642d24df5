//! Deterministic simulation of a whole swarm. The production state machines run against simulated
//! time, network, disks, clocks and containers.
//!
//! `SEED=n cargo test -p skep-sim NAME` replays one seed, `SEED_START=a SEEDS=n` runs n seeds from
//! a, and `FAULTS=1,4` keeps only those faults of a seed's plan. `COUNTERS=1` also prints how often
//! each event occurred in a test, one line each. The last output line reports the number of runs,
//! their length and any failures. `tests/it` covers real disks and containers.

#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    clippy::print_stdout,
    clippy::exit,
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "test code: a panic fails the test, and seeds come from the environment"
)]

extern crate skep_base as skep;

mod clock;
mod disk;
mod faults;
mod known_failures;
mod net;
mod queue;
mod raft_alone;
mod random;
mod runner;
mod site;
mod swarm;
mod trace;

/// Default number of seeds for the Raft-only simulation.
const RAFT_SEEDS: u64 = 40;

/// Default number of seeds for each swarm scenario, besides its recorded fault plans.
const SWARM_SEEDS: u64 = 6;

/// Default number of seeds for the forming of a site, of which each takes milliseconds.
const SITE_SEEDS: u64 = 1_000;

/// A seed with rebalancing takes five times as long.
const REBALANCE_SEEDS: u64 = 2;

/// A seed has about six rollouts, and few of those meet a given fault.
const ROLLOUT_SEEDS: u64 = 10;

/// One seed for each kind of slow disk or link.
const JITTER_SEEDS: u64 = 4;

type Test = (&'static str, fn() -> Result<(), String>);

const TESTS: &[Test] = &[
    ("clock", || {
        clock::drifting_clock_deadline_is_exact();
        Ok(())
    }),
    ("net", || {
        net::partitions_block_the_expected_links();
        Ok(())
    }),
    ("random", || {
        random::extra_draws_leave_other_streams_unchanged();
        Ok(())
    }),
    ("swarm_determinism", || runner::check_determinism("swarm_determinism", swarm::run)),
    ("swarm", || runner::run_seeds("swarm", SWARM_SEEDS, swarm::run)),
    ("swarm_rebalance", || {
        runner::run_seeds("swarm_rebalance", REBALANCE_SEEDS, swarm::run_with_rebalancing)
    }),
    ("swarm_quorum_loss", || {
        runner::run_seeds("swarm_quorum_loss", SWARM_SEEDS, swarm::run_with_quorum_loss)
    }),
    ("swarm_volumes", || runner::run_seeds("swarm_volumes", SWARM_SEEDS, swarm::run_with_volumes)),
    ("swarm_moves", || runner::run_seeds("swarm_moves", SWARM_SEEDS, swarm::run_with_moves)),
    ("swarm_groups", || {
        let (run, required) = (swarm::run_with_groups, swarm::groups::REQUIRED_EVENTS);
        runner::run_seeds_with_events("swarm_groups", SWARM_SEEDS, run, required)
    }),
    ("swarm_standbys", || {
        let (run, required) = (swarm::run_with_standbys, swarm::standbys::REQUIRED_EVENTS);
        runner::run_seeds_with_events("swarm_standbys", SWARM_SEEDS, run, required)
    }),
    ("swarm_rollouts", || {
        let (run, required) = (swarm::rollouts::run, swarm::rollouts::REQUIRED_EVENTS);
        runner::run_seeds_with_events("swarm_rollouts", ROLLOUT_SEEDS, run, required)
    }),
    ("swarm_two_managers", || {
        use swarm::standbys::alone::{REQUIRED_EVENTS, run};
        runner::run_seeds_with_events("swarm_two_managers", SWARM_SEEDS, run, REQUIRED_EVENTS)
    }),
    ("swarm_standby_age", || {
        use swarm::standbys::age::{REQUIRED_EVENTS, run};
        runner::run_seeds_with_events("swarm_standby_age", SWARM_SEEDS, run, REQUIRED_EVENTS)
    }),
    ("swarm_replacement", || {
        use swarm::standbys::replacement::{REQUIRED_EVENTS, run};
        runner::run_seeds_with_events("swarm_replacement", SWARM_SEEDS, run, REQUIRED_EVENTS)
    }),
    ("swarm_accidents", || {
        let (run, required) = (swarm::run_with_accidents, swarm::accidents::REQUIRED_EVENTS);
        runner::run_seeds_with_events("swarm_accidents", SWARM_SEEDS, run, required)
    }),
    ("swarm_outages", || {
        let (run, required) = (swarm::outages::run, swarm::outages::REQUIRED_EVENTS);
        runner::run_seeds_with_events("swarm_outages", SWARM_SEEDS, run, required)
    }),
    ("swarm_cloud", || {
        let (run, required) = (swarm::cloud::run, swarm::cloud::REQUIRED_EVENTS);
        runner::run_seeds_with_events("swarm_cloud", SWARM_SEEDS, run, required)
    }),
    ("swarm_metered", || {
        let (run, required) = (swarm::metered::run, swarm::metered::REQUIRED_EVENTS);
        runner::run_seeds_with_events("swarm_metered", SWARM_SEEDS, run, required)
    }),
    ("swarm_files", || runner::run_seeds("swarm_files", SWARM_SEEDS, swarm::run_with_files)),
    ("swarm_rotations", || {
        runner::run_seeds("swarm_rotations", SWARM_SEEDS, swarm::run_with_rotations)
    }),
    ("swarm_jitter", || runner::run_seeds("swarm_jitter", JITTER_SEEDS, swarm::jitter::run)),
    ("swarm_slow_election", || {
        runner::run_seeds("swarm_slow_election", SWARM_SEEDS, swarm::jitter::run_slow_election)
    }),
    ("swarm_races", || runner::run_seeds("swarm_races", swarm::races::SEEDS, swarm::races::run)),
    ("swarm_fail_points", swarm::fail_points::run_all),
    ("site_forming", || {
        runner::run_seeds_with_events("site_forming", SITE_SEEDS, site::run, site::REQUIRED_EVENTS)
    }),
    ("raft_determinism", || runner::check_determinism("raft_determinism", raft_alone::run)),
    ("raft_alone", || runner::run_seeds("raft_alone", RAFT_SEEDS, raft_alone::run)),
    ("raft_churn", || {
        let (run, required) = (raft_alone::churn::run, raft_alone::churn::REQUIRED_EVENTS);
        runner::run_seeds_with_events("raft_churn", RAFT_SEEDS, run, required)
    }),
];

/// Measurements, which run only when requested by name.
const MEASUREMENTS: &[Test] = &[
    ("election_time", raft_alone::election::measure_failover),
    ("election_none", raft_alone::election::no_elections_on_lossy_network),
    ("election_stall", raft_alone::election::stalled_disk_causes_no_election),
];

fn main() {
    for known in known_failures::all() {
        let test = known.test;
        assert!(TESTS.iter().any(|it| it.0 == test), "a known failure names no test: {test}");
    }
    runner::catch_panics();
    let args: Vec<String> = std::env::args().skip(1).collect();
    if args.iter().any(|arg| arg == "--list") {
        TESTS.iter().for_each(|(name, _)| println!("{name}: test"));
        return;
    }
    let names: Vec<&String> = args.iter().filter(|arg| !arg.starts_with('-')).collect();
    let exact = args.iter().any(|arg| arg == "--exact");
    let measurements = MEASUREMENTS.iter().filter(|(name, _)| names.iter().any(|arg| arg == name));
    let chosen = TESTS.iter().filter(|(name, _)| {
        let matches =
            |arg: &&String| if exact { *arg == name } else { name.contains(arg.as_str()) };
        names.is_empty() || names.iter().any(matches)
    });
    let mut failed = Vec::new();
    for (name, test) in chosen.chain(measurements) {
        if let Err(reason) = runner::run_test(*test) {
            runner::print_line(&format!("{name} FAILED: {reason}"));
            failed.push(*name);
        }
    }
    runner::print_totals(&failed);
    if !failed.is_empty() {
        std::process::exit(1);
    }
}
