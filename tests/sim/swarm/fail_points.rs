//! Crashes a host before and after every fail point, regardless of what the random plans cover.

use std::cell::Cell;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use skep_base::time::{Span, Time};

use super::{FAIL_POINTS, run};
use crate::faults::{FailPoint, Fault};
use crate::runner::{RunOptions, env_number, print_line, shrink_and_report, try_run};

/// Fail points that the random plans do not use.
const EXTRA_FAIL_POINTS: &[&str] = &[
    "send read",
    "send read reply",
    "removed",
    "probe",
    "cancel prepare",
    "forward",
    "create log",
    "delete log",
    "reseal",
];

/// Has no "before" variant: the disk has already saved the snapshot, and "save snapshot" covers the
/// time before.
const AFTER_ONLY_POINT: &str = "save";

/// Maximum number of seeds tried to reach a fail point.
const SEEDS_MAX: u64 = 200;

thread_local! {
    /// The fail point chosen for this thread's run.
    static CHOSEN: Cell<Option<FailPoint>> = const { Cell::new(None) };
}

/// Makes every host crash once at the chosen fail point, if any.
pub(super) fn arm(plan: &mut Vec<(Time, Fault)>, machines: usize) {
    let Some(point) = CHOSEN.get() else { return };
    plan.retain(|(_, fault)| !matches!(fault, Fault::CrashAt { .. }));
    for node in 0..machines {
        let (power_loss, downtime) = (node % 2 == 0, Span::from_secs(2));
        plan.push((Time(0), Fault::CrashAt { node, point, times: 1, power_loss, downtime }));
    }
}

/// Runs the simulation for each fail point if `SEED` or `SEEDS` is set, or else for every seventh.
pub(crate) fn run_all() -> Result<(), String> {
    let all = FAIL_POINTS.iter().chain(EXTRA_FAIL_POINTS);
    let all = all.flat_map(|name| [false, true].map(|after| FailPoint { after, name }));
    let step = if env_number("SEED").or(env_number("SEEDS")).is_some() { 1 } else { 7 };
    let all: Vec<FailPoint> =
        all.filter(|it| it.after || it.name != AFTER_ONLY_POINT).step_by(step).collect();
    let (next, failed) = (AtomicUsize::new(0), Mutex::new(Vec::new()));
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..cores {
            scope.spawn(|| {
                while let Some(point) = all.get(next.fetch_add(1, Ordering::Relaxed)) {
                    CHOSEN.set(Some(*point));
                    if let Err(reason) = crash_at(*point) {
                        failed.lock().unwrap().push(reason);
                    }
                }
            });
        }
    });
    let failed = failed.into_inner().unwrap();
    print_line(&format!("swarm_fail_points: {} fail points, {} failed", all.len(), failed.len()));
    if failed.is_empty() { Ok(()) } else { Err(failed.join("; ")) }
}

/// Runs seeds until one crashes a host at `point`.
fn crash_at(point: FailPoint) -> Result<(), String> {
    let seeds = env_number("SEED").map_or(0..SEEDS_MAX, |seed| seed..seed + 1);
    for seed in seeds {
        let options = RunOptions { seed, faults: None };
        match try_run(run, &options) {
            Ok(stats) if stats.counts.contains_key("fail point crashes") => return Ok(()),
            Ok(_) => {}
            Err(reason) => {
                shrink_and_report("swarm_fail_points", run, &options, &reason);
                return Err(format!("{point:?}: {reason}"));
            }
        }
    }
    Err(format!("{point:?}: no run reached this fail point"))
}
