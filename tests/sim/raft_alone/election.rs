//! Measures election latency and spurious elections. Run by `tests/bench/election.sh`.

use skep_base::time::Span;

use super::World;
use crate::net::{LAN, LinkQuality};
use crate::random::Stream;
use crate::runner::print_line;

/// Number of leader crashes per disk speed.
const SEEDS: u64 = 1_000;

const HOURS: u64 = 24;

impl World {
    fn elections(&self) -> u64 {
        self.counts.get("elections").copied().unwrap_or(0)
    }

    /// Runs until a leader has committed a proposal.
    fn run_until_leader(&mut self) -> usize {
        for _ in 0..1_000 {
            self.run_until(self.now + Span::from_millis(100));
            if let Some(leader) = self.leader().filter(|_| self.checker.acknowledged > 0) {
                return leader;
            }
        }
        panic!("liveness: no leader: {}", self.describe());
    }
}

/// Measures the time from a leader crash to the next accepted write.
fn failover(seed: u64, fsync: Span) -> Span {
    let mut world = World::fault_free(seed, 3, LAN, fsync);
    let leader = world.run_until_leader();
    let extra = world.random.below(Stream::Outages, 1_000_000);
    world.run_until(world.now + Span(extra));
    let (crashed_at, before) = (world.now, world.checker.committed_index());
    world.crash(leader, true, Span::from_secs(10_000));
    let term = world.nodes.iter().filter_map(|it| it.raft.as_ref()).map(|it| it.term()).max();
    let acknowledged = world.checker.acknowledged;
    while world.checker.acknowledged <= acknowledged.max(before) {
        world.run_until(world.now + Span::from_millis(1));
        if let Some(leader) = world.leader() {
            world.propose(leader);
        }
        assert!(
            world.now.since(crashed_at) < Span::from_secs(60),
            "liveness: {}",
            world.describe()
        );
    }
    let new_term = world.nodes.iter().filter_map(|it| it.raft.as_ref()).map(|it| it.term()).max();
    assert!(new_term > term, "a new leader has a new term");
    world.now.since(crashed_at)
}

/// Reports the p50, p99 and maximum failover time in milliseconds.
pub(crate) fn measure_failover() -> Result<(), String> {
    for (name, fsync) in
        [("0.3", Span(300)), ("20", Span::from_millis(20)), ("60", Span::from_millis(60))]
    {
        let mut all: Vec<u64> = (0..SEEDS).map(|seed| failover(seed, fsync).0 / 1_000).collect();
        all.sort_unstable();
        let percentile = |per_mille: usize| all[(all.len() - 1) * per_mille / 1_000];
        print_line(&format!(
            "election, fsync {name} ms, {SEEDS} leader crashes: p50 {} ms, p99 {} ms, max {} ms",
            percentile(500),
            percentile(990),
            percentile(1_000)
        ));
        if percentile(990) > 1_000 {
            return Err(format!("p99 is above a second with an fsync of {name} ms"));
        }
    }
    Ok(())
}

/// A day with 5% loss and 50 ± 30 ms of delay causes no election.
pub(crate) fn no_elections_on_lossy_network() -> Result<(), String> {
    let quality = LinkQuality {
        delay_min: Span::from_millis(20),
        jitter: Span::from_millis(60),
        loss: 50,
        ..LAN
    };
    let mut world = World::fault_free(1, 3, quality, Span(300));
    world.run_until_leader();
    let before = world.elections();
    for _ in 0..HOURS * 4 {
        world.run_until(world.now + Span::from_secs(900));
    }
    let extra = world.elections() - before;
    print_line(&format!(
        "election, {HOURS} h with 5 % loss and 50 ± 30 ms of delay: {extra} elections"
    ));
    if extra == 0 { Ok(()) } else { Err(format!("{extra} elections")) }
}

/// A 5 s disk stall causes no election, on a follower or on the leader.
pub(crate) fn stalled_disk_causes_no_election() -> Result<(), String> {
    let mut failures = 0;
    for seed in 0..100 {
        for on_leader in [false, true] {
            let mut world = World::fault_free(seed, 3, LAN, Span(300));
            let leader = world.run_until_leader();
            world.run_until(world.now + Span::from_secs(1));
            let before = world.elections();
            let node = if on_leader { leader } else { (leader + 1) % 3 };
            world.nodes[node].disk.stalled_until = world.now + Span::from_secs(5);
            world.run_until(world.now + Span::from_secs(10));
            let extra = world.elections() - before;
            failures += u64::from(extra != 0);
        }
    }
    print_line(&format!("election, 5 s without an fsync: {failures} of 200 runs failed"));
    if failures == 0 { Ok(()) } else { Err(format!("{failures} runs")) }
}
