//! Crashes a host before and after every fail point, regardless of what the random plans cover.

use std::cell::Cell;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use skep::base::time::{Span, Time};

use super::{POINTS, run};
use crate::faults::{FailPoint, Fault};
use crate::runner::{Options, attempt, explain, number, say};

/// Fail points that the random plans do not use.
const MORE_POINTS: &[&str] = &["send read", "send read reply", "removed", "probe", "unwanted"];

/// Has no "before" variant: the disk has already saved the snapshot, and "save snapshot" covers the
/// time before.
const NOT_BEFORE: &str = "save";

/// Maximum number of seeds tried to reach a fail point.
const TRIES: u64 = 200;

thread_local! {
    /// The fail point chosen for this thread's run.
    static CHOSEN: Cell<Option<FailPoint>> = const { Cell::new(None) };
}

/// Makes every host crash once at the chosen fail point, if any.
pub(super) fn arm(plan: &mut Vec<(Time, Fault)>, machines: usize) {
    let Some(point) = CHOSEN.get() else { return };
    plan.retain(|(_, fault)| !matches!(fault, Fault::CrashAt { .. }));
    for node in 0..machines {
        let (power, down) = (node % 2 == 0, Span::from_secs(2));
        plan.push((Time(0), Fault::CrashAt { node, point, times: 1, power, down }));
    }
}

/// Runs the simulation for each fail point.
pub(crate) fn each() -> Result<(), String> {
    let all = POINTS.iter().chain(MORE_POINTS);
    let all = all.flat_map(|what| [false, true].map(|after| FailPoint { after, what }));
    let all: Vec<FailPoint> = all.filter(|it| it.after || it.what != NOT_BEFORE).collect();
    let (next, failed) = (AtomicUsize::new(0), Mutex::new(Vec::new()));
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..cores {
            scope.spawn(|| {
                while let Some(point) = all.get(next.fetch_add(1, Ordering::Relaxed)) {
                    CHOSEN.set(Some(*point));
                    if let Err(reason) = die_at(*point) {
                        failed.lock().unwrap().push(reason);
                    }
                }
            });
        }
    });
    let failed = failed.into_inner().unwrap();
    say(&format!("swarm_points: {} fail points, {} failed", all.len(), failed.len()));
    if failed.is_empty() { Ok(()) } else { Err(failed.join("; ")) }
}

/// Runs seeds until one crashes a host at `point`.
fn die_at(point: FailPoint) -> Result<(), String> {
    let seeds = number("SEED").map_or(0..TRIES, |seed| seed..seed + 1);
    for seed in seeds {
        let options = Options { seed, faults: None };
        match attempt(run, &options) {
            Ok(ran) if ran.counts.contains_key("fail point crashes") => return Ok(()),
            Ok(_) => {}
            Err(reason) => {
                explain("swarm_points", run, &options, &reason);
                return Err(format!("{point:?}: {reason}"));
            }
        }
    }
    Err(format!("{point:?}: no run reached this fail point"))
}
