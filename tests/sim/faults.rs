//! Fault plans. A plan depends only on the seed, so faults can be omitted without changing the
//! rest.

use std::collections::BTreeMap;

use skep_base::rng::Rng;
use skep_base::time::{Span, Time, Wall};
use skep_raft::io::Body;

use crate::clock::DRIFT_PPM_MAX;
use crate::net::{LinkQuality, Partition};

/// Occurrences of each kind of fault.
pub(crate) type Counts = BTreeMap<&'static str, u64>;

/// Adds `by` to the counter `name`.
pub(crate) fn count(counts: &mut Counts, name: &'static str, by: u64) {
    if by > 0 {
        *counts.entry(name).or_default() += by;
    }
}

/// A point at which a host may crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FailPoint {
    /// Crash just after the action instead of just before it.
    pub after: bool,
    /// Name of the action.
    pub name: &'static str,
}

/// A pending crash at a fail point.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ArmedCrash {
    pub point: FailPoint,
    pub times: u64,
    pub power_loss: bool,
    pub downtime: Span,
}

/// Name of the fail point for sending `body`.
pub(crate) const fn send_fail_point(body: &Body) -> &'static str {
    match body {
        Body::Vote { .. } => "send vote",
        Body::VoteReply { .. } => "send vote reply",
        Body::Append { .. } => "send append",
        Body::AppendOk { .. } => "send append ok",
        Body::AppendRejected { .. } => "send append rejected",
        Body::Heartbeat { .. } => "send heartbeat",
        Body::HeartbeatReply { .. } => "send heartbeat reply",
        Body::Snapshot { .. } => "send snapshot",
        Body::SnapshotReply { .. } => "send snapshot reply",
        Body::Read { .. } => "send read",
        Body::ReadReply { .. } => "send read reply",
        Body::TimeoutNow => "send timeout now",
        Body::StaleEpoch => "send stale epoch",
    }
}

/// An injected fault.
#[derive(Clone, Debug)]
pub(crate) enum Fault {
    /// A host crashes now and stays down for `downtime`.
    Crash { node: usize, power_loss: bool, downtime: Span },
    /// A host crashes when it reaches `point` for the `times`-th time.
    CrashAt { node: usize, point: FailPoint, times: u64, power_loss: bool, downtime: Span },
    /// A temporary network partition.
    Partition { partition: Partition, span: Span },
    /// A partition that repeatedly forms and heals.
    Flap { partition: Partition, period: Span, times: u64 },
    /// Temporarily degraded network quality.
    DegradedNetwork { quality: LinkQuality, span: Span },
    /// A disk is full for a while.
    DiskFull { node: usize, span: Span },
    /// A disk's fdatasync takes this long for a while.
    SlowDisk { node: usize, fsync: Span, span: Span },
    /// A disk completes no writes for a while.
    DiskStall { node: usize, span: Span },
    /// A host crashes and loses the last acknowledged entries of its log.
    LoseTail { node: usize, entries: u64, vote: bool, downtime: Span },
    /// A host crashes with an unreadable log and rejoins as a new member.
    LoseDisk { node: usize, downtime: Span },
    /// A wall clock jumps.
    WallJump { node: usize, wall: Wall },
    /// A monotonic clock changes its rate.
    Drift { node: usize, ppm: i64 },
    /// A process is paused for a while. Messages to it are queued.
    Freeze { node: usize, span: Span },
}

impl Fault {
    /// The key of this fault in `Counts`.
    pub(crate) const fn name(&self) -> &'static str {
        match self {
            Self::Crash { power_loss: false, .. } => "kill",
            Self::Crash { power_loss: true, .. } => "power loss",
            Self::CrashAt { .. } => "crash at a fail point",
            Self::Partition { partition: Partition::Halves { .. }, .. } => "two-way partition",
            Self::Partition { partition: Partition::OneWay { .. }, .. } => "one-way partition",
            Self::Partition { partition: Partition::Ring, .. } => "ring partition",
            Self::Flap { .. } => "flapping",
            Self::DegradedNetwork { .. } => "bad network",
            Self::DiskFull { .. } => "full disk",
            Self::SlowDisk { .. } => "slow disk",
            Self::DiskStall { .. } => "disk stall",
            Self::LoseTail { .. } => "lost tail",
            Self::LoseDisk { .. } => "lost disk",
            Self::WallJump { .. } => "wall jump",
            Self::Drift { .. } => "clock drift",
            Self::Freeze { .. } => "frozen process",
        }
    }
}

/// Parameters for generating a plan.
#[derive(Clone, Debug)]
pub(crate) struct PlanConfig {
    /// Number of hosts with a Raft log. They have the lowest indexes.
    pub managers: usize,
    /// Total number of hosts.
    pub hosts: usize,
    /// Available fail points.
    pub points: &'static [&'static str],
    /// Start of the fault window.
    pub from: Span,
    /// End of the fault window.
    pub to: Span,
    /// Maximum number of faults.
    pub faults: u64,
}

/// Generates a fault plan.
pub(crate) fn plan(rng: &mut Rng, config: &PlanConfig) -> Vec<(Time, Fault)> {
    // Each run enables a random subset of fault kinds, so that some are tested in isolation.
    let kinds = rng.next_u64() | rng.next_u64();
    let mut plan = Vec::new();
    for _ in 0..config.faults {
        let at = Time(config.from.0 + rng.below(config.to.0 - config.from.0));
        let kind = rng.below(FAULT_KINDS);
        if kinds >> kind & 1 == 1 {
            plan.push((at, random_fault(rng, kind, config)));
        }
    }
    plan.sort_by_key(|(at, _)| *at);
    plan
}

const FAULT_KINDS: u64 = 15;

fn log_uniform_span(rng: &mut Rng, from: u64, to: u64) -> Span {
    // Long spans are rarer than short ones.
    let from = from.max(1);
    let ratio = to as f64 / from as f64;
    let chance = rng.below(1_000) as f64 / 1_000.0;
    Span::from_millis((from as f64 * ratio.powf(chance)) as u64)
}

fn random_host_set(rng: &mut Rng, hosts: usize) -> u32 {
    let all = (1u64 << hosts) - 1;
    let one = 1u64 << rng.below(hosts as u64);
    let set = if rng.one_in(2) { one } else { rng.below(all) | one };
    u32::try_from(set).unwrap()
}

fn random_link_quality(rng: &mut Rng) -> LinkQuality {
    LinkQuality {
        delay_min: log_uniform_span(rng, 1, 30),
        jitter: log_uniform_span(rng, 1, 100),
        loss: rng.below(200),
        duplication: rng.below(100),
        late: rng.below(50),
    }
}

fn random_fault(rng: &mut Rng, kind: u64, config: &PlanConfig) -> Fault {
    let node = usize::try_from(rng.below(config.hosts as u64)).unwrap();
    let manager = usize::try_from(rng.below(config.managers as u64)).unwrap();
    let downtime = log_uniform_span(rng, 50, 20_000);
    match kind {
        0 | 1 => Fault::Crash { node, power_loss: rng.one_in(2), downtime },
        2 | 3 => {
            let name =
                config.points[usize::try_from(rng.below(config.points.len() as u64)).unwrap()];
            let point = FailPoint { after: rng.one_in(2), name };
            let times = 1 + rng.below(3);
            Fault::CrashAt { node, point, times, power_loss: rng.one_in(2), downtime }
        }
        4 | 5 => {
            let side = random_host_set(rng, config.hosts);
            Fault::Partition {
                partition: Partition::Halves { side },
                span: log_uniform_span(rng, 200, 30_000),
            }
        }
        6 => {
            let mute = random_host_set(rng, config.hosts);
            Fault::Partition {
                partition: Partition::OneWay { mute },
                span: log_uniform_span(rng, 200, 30_000),
            }
        }
        7 if rng.one_in(2) => Fault::Partition {
            partition: Partition::Ring,
            span: log_uniform_span(rng, 500, 20_000),
        },
        7 => {
            let side = random_host_set(rng, config.hosts);
            let period = log_uniform_span(rng, 50, 2_000);
            let partition = match period.0 / 1_000 % 4 {
                0 => Partition::Ring,
                1 => Partition::OneWay { mute: side },
                _ => Partition::Halves { side },
            };
            Fault::Flap { partition, period, times: 2 + rng.below(8) }
        }
        8 => {
            let quality = random_link_quality(rng);
            Fault::DegradedNetwork { quality, span: log_uniform_span(rng, 1_000, 30_000) }
        }
        9 => Fault::DiskFull { node: manager, span: log_uniform_span(rng, 500, 20_000) },
        10 => {
            let fsync = log_uniform_span(rng, 20, 500);
            Fault::SlowDisk { node: manager, fsync, span: log_uniform_span(rng, 1_000, 20_000) }
        }
        11 => Fault::DiskStall { node: manager, span: log_uniform_span(rng, 500, 5_000) },
        12 => Fault::Freeze { node, span: log_uniform_span(rng, 50, 5_000) },
        13 if rng.one_in(2) => {
            let at = rng.below(1 << 51);
            // One jump in four goes to 1970.
            Fault::WallJump { node, wall: Wall(if at.is_multiple_of(4) { at >> 30 } else { at }) }
        }
        13 => {
            let ppm = i64::try_from(rng.below(20_001)).unwrap() - DRIFT_PPM_MAX;
            Fault::Drift { node, ppm }
        }
        _ if rng.one_in(2) => Fault::LoseDisk { node: manager, downtime },
        _ => {
            let (entries, vote) = (1 + rng.below(4), rng.one_in(2));
            Fault::LoseTail { node: manager, entries, vote, downtime }
        }
    }
}
