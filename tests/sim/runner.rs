//! Runs seeds, reports the results and shrinks failing runs.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io::Write as _;
use std::panic::AssertUnwindSafe;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use skep_base::time::Span;

use crate::faults::{Counts, count};
use crate::{known_failures, trace};

/// Maximum number of runs spent on shrinking one failing seed.
const SHRINK_RUNS_MAX: usize = 120;

/// A test stops after this many failing seeds. `FAILURES` overrides it.
const FAILURES_MAX: u64 = 5;

/// Number of trace lines to print.
const TRACE_LINES: usize = 150;

/// Input of a run.
#[derive(Clone, Debug)]
pub(crate) struct RunOptions {
    pub seed: u64,
    /// Indexes of the planned faults to inject. `None` means all.
    pub faults: Option<BTreeSet<usize>>,
}

impl RunOptions {
    /// Whether the fault with this index is injected.
    pub(crate) fn includes_fault(&self, fault: usize) -> bool {
        self.faults.as_ref().is_none_or(|faults| faults.contains(&fault))
    }
}

/// Statistics of a finished run.
#[derive(Clone, Debug, Default)]
pub(crate) struct RunStats {
    pub span: Span,
    pub counts: Counts,
}

thread_local! {
    /// Panic message of this thread's run.
    static PANIC_MESSAGE: RefCell<Option<String>> = const { RefCell::new(None) };
    /// Number of faults in the plan of this thread's run.
    static PLANNED_FAULTS: RefCell<usize> = const { RefCell::new(0) };
}

/// Records the length of the fault plan, for shrinking.
pub(crate) fn set_planned_faults(faults: usize) {
    PLANNED_FAULTS.set(faults);
}

/// Installs a panic hook that stores the message instead of printing it.
pub(crate) fn catch_panics() {
    std::panic::set_hook(Box::new(|info| {
        let text = info.payload_as_str().unwrap_or("(no text)");
        let location = info.location().map(ToString::to_string).unwrap_or_default();
        PANIC_MESSAGE.set(Some(format!("{text} ({location})")));
    }));
}

/// Runs one seed. Returns the panic message on failure.
pub(crate) fn try_run(
    run: fn(&RunOptions) -> RunStats,
    options: &RunOptions,
) -> Result<RunStats, String> {
    PANIC_MESSAGE.take();
    std::panic::catch_unwind(AssertUnwindSafe(|| run(options)))
        .map_err(|_panic| PANIC_MESSAGE.take().unwrap_or_default())
}

pub(crate) fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().expect("a number"))
}

/// Prints a line to stderr, bypassing output capture.
pub(crate) fn print_line(text: &str) {
    writeln!(std::io::stderr(), "{text}").expect("standard error");
}

/// The invariant name at the start of a message. Failures with the same name count as the same.
fn invariant_name(reason: &str) -> &str {
    reason.trim_start_matches("assertion `left == right` failed: ").split(':').next().unwrap_or("")
}

fn parse_faults(text: &str) -> BTreeSet<usize> {
    let numbers = text.split(',').filter(|item| !item.is_empty());
    numbers.map(|item| item.parse().expect("a number")).collect()
}

/// Fault plans that reach a rare exception to an invariant, or a rare required event.
const EXCEPTION_PLANS: &[&str] = &[
    // A disconnected worker restarts a task whose assignment a forced new cluster discards.
    "swarm_quorum_loss SEED=13000257",
    // A standby fails over from a read-only disk.
    "swarm_standbys SEED=20",
    // A move's target restarts before it reports the copy that replaced the files at a bind's path.
    "swarm_standbys SEED=6902775 FAULTS=1,2,3,5",
    // A move's target loses its disk before the source's copy is set aside.
    "swarm_standbys SEED=6901989",
    // The unclaimed image volume of a service with no replicas is to move to an unsuitable node.
    "swarm_accidents SEED=1088",
    // A node fails before it reports an image volume that replaces a removed one.
    "swarm_accidents SEED=6902347 FAULTS=0,1,2,3,4,7,8,9,10,11,12,13,14,16,17",
    // A disk image brings a lost generation back after its node's first merge.
    "swarm_accidents SEED=8800374 FAULTS=0,3,4,5,7,8,9,13,15,16,19,21",
    // A held service runs on another node, and files on the deploying one refuse each deploy.
    "swarm_accidents SEED=8800433",
    // Another manager deploys again before the first task's node has reported its image volume.
    "swarm_accidents SEED=8800479 FAULTS=",
    // A drain crosses the start of the first task with an image volume.
    "swarm_accidents SEED=1773 FAULTS=",
    // A removed member waits for its reads to time out.
    "raft_churn SEED=660207",
];

/// The fault plans that `test` always replays. Their lines are `TEST SEED=n FAULTS=a,b`.
fn regressions(test: &str) -> Vec<RunOptions> {
    let lines =
        include_str!("../data/sim/sabotage.txt").lines().chain(EXCEPTION_PLANS.iter().copied());
    let plans: BTreeSet<&str> =
        lines.filter_map(|it| it.strip_prefix(test)?.strip_prefix(" SEED=")).collect();
    let parse = |plan: &str| {
        let (seed, faults) =
            plan.split_once(" FAULTS=").map_or((plan, None), |it| (it.0, Some(it.1)));
        RunOptions { seed: seed.parse().expect("a seed"), faults: faults.map(parse_faults) }
    };
    plans.into_iter().map(parse).collect()
}

fn runs(test: &str, default_count: u64) -> Vec<RunOptions> {
    let faults = std::env::var("FAULTS").ok().as_deref().map(parse_faults);
    let options = |seed| RunOptions { seed, faults: faults.clone() };
    if let Some(seed) = env_number("SEED") {
        return vec![options(seed)];
    }
    let (start, mut runs) =
        env_number("SEED_START").map_or_else(|| (0, regressions(test)), |it| (it, Vec::new()));
    runs.extend((start..start + env_number("SEEDS").unwrap_or(default_count)).map(options));
    runs
}

/// Runs all seeds of a test on all cores. Fails if any seed fails, apart from [`known_failures`].
pub(crate) fn run_seeds(
    test: &str,
    default_count: u64,
    run: fn(&RunOptions) -> RunStats,
) -> Result<(), String> {
    run_seeds_with_events(test, default_count, run, &[])
}

/// Like [`run_seeds`], but also fails if one of the `required` events occurred in no seed. The
/// replay of a single seed does not require them.
pub(crate) fn run_seeds_with_events(
    test: &str,
    default_count: u64,
    run: fn(&RunOptions) -> RunStats,
    required: &[&str],
) -> Result<(), String> {
    let mut runs = runs(test, default_count);
    // A seed that is requested by itself fails with its trace, even if the failure is known.
    let known = if env_number("SEED").is_some() {
        Ok(())
    } else {
        known_failures::replay(test, run, &mut runs)
    };
    let next = AtomicU64::new(0);
    let total = Mutex::new((RunStats::default(), 0u64, Vec::new()));
    let failures_max = usize::try_from(env_number("FAILURES").unwrap_or(FAILURES_MAX)).unwrap();
    // `STOP_AT` stops the test at the first failure with a matching message.
    let stop_at = std::env::var("STOP_AT").ok();
    let should_stop = |reason: &str| {
        stop_at
            .as_ref()
            .is_some_and(|fields| fields.split('|').any(|pattern| reason.contains(pattern)))
    };
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..cores {
            scope.spawn(|| {
                loop {
                    let at = usize::try_from(next.fetch_add(1, Ordering::Relaxed)).unwrap();
                    let Some(options) = runs.get(at).cloned() else { return };
                    let stats = try_run(run, &options);
                    let mut total = total.lock().unwrap();
                    total.1 += 1;
                    match stats {
                        Ok(stats) => {
                            total.0.span = total.0.span + stats.span;
                            for (name, times) in stats.counts {
                                count(&mut total.0.counts, name, times);
                            }
                        }
                        Err(_) if total.2.len() >= failures_max => return,
                        Err(reason) => {
                            if should_stop(&reason) {
                                next.fetch_add(u64::from(u32::MAX), Ordering::Relaxed);
                            }
                            total.2.push((options, reason));
                        }
                    }
                }
            });
        }
    });
    let (stats, seeds, mut failed) = total.into_inner().unwrap();
    failed.sort_by_key(|(options, _)| options.seed);
    for (options, reason) in &failed {
        shrink_and_report(test, run, options, reason);
    }
    let failed: Vec<u64> = failed.iter().map(|(options, _)| options.seed).collect();
    let failed_text =
        if failed.is_empty() { "nothing".to_owned() } else { format!("seeds {failed:?}") };
    print_line(&format!("{test}: {}; failed: {failed_text}", summary(seeds, stats.span)));
    if std::env::var_os("COUNTERS").is_some() {
        for (event, times) in &stats.counts {
            print_line(&format!("  {times:>9} {event}"));
        }
    }
    let missing: Vec<_> = required.iter().filter(|it| !stats.counts.contains_key(**it)).collect();
    let mut totals = TOTALS.lock().unwrap();
    totals.seeds += seeds;
    totals.span = totals.span + stats.span;
    if !failed.is_empty() {
        return Err(format!("{} seeds failed", failed.len()));
    }
    known?;
    if missing.is_empty() || seeds <= 1 { Ok(()) } else { Err(format!("no seed had {missing:?}")) }
}

/// Totals over all tests in this process.
struct Totals {
    seeds: u64,
    span: Span,
}

static TOTALS: Mutex<Totals> = Mutex::new(Totals { seeds: 0, span: Span::ZERO });

/// Prints the final line, with the totals and the failed tests.
pub(crate) fn print_totals(failed: &[&str]) {
    let totals = TOTALS.lock().unwrap();
    let failed = if failed.is_empty() { "nothing".to_owned() } else { failed.join(", ") };
    print_line(&format!("all: {}; failed: {failed}", summary(totals.seeds, totals.span)));
}

fn summary(seeds: u64, span: Span) -> String {
    let hours = span.0 as f64 / 3.6e9;
    format!("{seeds} seeds, {hours:.1} simulated hours")
}

/// Shrinks a failure by dropping unneeded faults, and prints how to reproduce it.
pub(crate) fn shrink_and_report(
    test: &str,
    run: fn(&RunOptions) -> RunStats,
    options: &RunOptions,
    reason: &str,
) {
    print_line(&format!("{test}: seed {} FAILED: {reason}", options.seed));
    let mut shrunk = options.clone();
    let mut runs = 0;
    if try_run(run, &shrunk).is_err() && std::env::var_os("NO_SHRINK").is_none() {
        let all = shrunk.faults.clone().unwrap_or_else(|| (0..PLANNED_FAULTS.take()).collect());
        let mut remaining: Vec<usize> = all.into_iter().collect();
        let mut chunk = remaining.len();
        while chunk > 0 && runs < SHRINK_RUNS_MAX {
            let mut at = 0;
            while at < remaining.len() && runs < SHRINK_RUNS_MAX {
                let end = (at + chunk).min(remaining.len());
                let fewer = remaining[..at].iter().chain(&remaining[end..]).copied().collect();
                let candidate = RunOptions { seed: options.seed, faults: Some(fewer) };
                runs += 1;
                match try_run(run, &candidate) {
                    Err(other) if invariant_name(&other) == invariant_name(reason) => {
                        remaining.drain(at..end);
                        shrunk = candidate;
                    }
                    Err(_) | Ok(_) => at = end,
                }
            }
            chunk /= 2;
        }
    }
    trace::start();
    let rerun = try_run(run, &shrunk);
    let lines = trace::stop();
    let line_count = env_number("TRACE_LINES").map_or(TRACE_LINES, |n| usize::try_from(n).unwrap());
    for line in &lines[lines.len().saturating_sub(line_count)..] {
        print_line(line);
    }
    match rerun {
        Err(reason) => print_line(&format!("{reason}\n(after {runs} runs of shrinking)")),
        Ok(_) => {
            print_line("the same seed passed when it was repeated: the run is not deterministic")
        }
    }
    let faults = shrunk.faults.map_or(String::new(), |faults| {
        let numbers: Vec<String> = faults.iter().map(ToString::to_string).collect();
        format!("FAULTS={} ", numbers.join(","))
    });
    print_line(&format!(
        "repeat with: SEED={} {faults}cargo test -p skep-sim -- --exact {test}",
        options.seed
    ));
}

/// Runs one test and converts a panic into an error.
pub(crate) fn run_test(test: fn() -> Result<(), String>) -> Result<(), String> {
    PANIC_MESSAGE.take();
    std::panic::catch_unwind(test)
        .unwrap_or_else(|_panic| Err(PANIC_MESSAGE.take().unwrap_or_default()))
}

/// Checks that running a seed twice produces identical traces.
pub(crate) fn check_determinism(
    test: &str,
    run: fn(&RunOptions) -> RunStats,
) -> Result<(), String> {
    for seed in 1_000..1_004 {
        let options = RunOptions { seed, faults: None };
        let trace = || {
            trace::start();
            let stats = try_run(run, &options).map(|stats| (stats.span, stats.counts));
            (stats, trace::stop())
        };
        let (first, rerun) = (trace(), trace());
        if first != rerun {
            return Err(format!("{test}: seed {seed} is not deterministic"));
        }
    }
    Ok(())
}
