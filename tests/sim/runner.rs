//! Runs seeds, reports the results and shrinks failing runs.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io::Write as _;
use std::panic::AssertUnwindSafe;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use skep::base::time::Span;

use crate::faults::{Counts, count};
use crate::trace;

/// Maximum number of runs spent on shrinking one failing seed.
const SHRINK_RUNS_MAX: usize = 120;

/// A test stops after this many failing seeds. `FAILURES` overrides it.
const FAILURES_MAX: u64 = 5;

/// Number of trace lines to print.
const TRACE_LINES: usize = 150;

/// Input of a run.
#[derive(Clone, Debug)]
pub(crate) struct Options {
    pub seed: u64,
    /// Indexes of the planned faults to inject. `None` means all.
    pub faults: Option<BTreeSet<usize>>,
}

impl Options {
    /// Whether the fault with this index is injected.
    pub(crate) fn has(&self, fault: usize) -> bool {
        self.faults.as_ref().is_none_or(|faults| faults.contains(&fault))
    }
}

/// Statistics of a finished run.
#[derive(Clone, Debug, Default)]
pub(crate) struct Ran {
    pub span: Span,
    pub counts: Counts,
}

thread_local! {
    /// Panic message of this thread's run.
    static PANICKED: RefCell<Option<String>> = const { RefCell::new(None) };
    /// Number of faults in the plan of this thread's run.
    static PLANNED: RefCell<usize> = const { RefCell::new(0) };
}

/// Records the length of the fault plan, for shrinking.
pub(crate) fn planned(faults: usize) {
    PLANNED.set(faults);
}

/// Installs a panic hook that stores the message instead of printing it.
pub(crate) fn catch_panics() {
    std::panic::set_hook(Box::new(|info| {
        let text = info.payload_as_str().unwrap_or("(no text)");
        let place = info.location().map(ToString::to_string).unwrap_or_default();
        PANICKED.set(Some(format!("{text} ({place})")));
    }));
}

/// Runs one seed. Returns the panic message on failure.
pub(crate) fn attempt(run: fn(&Options) -> Ran, options: &Options) -> Result<Ran, String> {
    PANICKED.take();
    std::panic::catch_unwind(AssertUnwindSafe(|| run(options)))
        .map_err(|_panic| PANICKED.take().unwrap_or_default())
}

pub(crate) fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().expect("a number"))
}

/// Prints a line to stderr, bypassing output capture.
pub(crate) fn say(text: &str) {
    writeln!(std::io::stderr(), "{text}").expect("standard error");
}

/// The invariant name at the start of a message. Failures with the same name count as the same.
fn kind(reason: &str) -> &str {
    reason.split(':').next().unwrap_or("")
}

/// Regression seeds for `test`. Each line of the file is `TEST SEED REASON`.
fn regressions(test: &str) -> Vec<u64> {
    let text = include_str!("../data/sim/seeds.txt");
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    let words = lines.map(|line| line.split_whitespace().collect::<Vec<_>>());
    let of_test = words.filter(|words| words.first() == Some(&test));
    of_test.map(|words| words[1].parse().expect("a seed")).collect()
}

fn seeds(test: &str, usual: u64) -> Vec<u64> {
    if let Some(seed) = number("SEED") {
        return vec![seed];
    }
    let start = number("SEED_START").unwrap_or(0);
    let mut seeds = if start == 0 { regressions(test) } else { Vec::new() };
    seeds.extend(start..start + number("SEEDS").unwrap_or(usual));
    seeds
}

/// Runs all seeds of a test on all cores. Fails if any seed fails.
pub(crate) fn each_seed(test: &str, usual: u64, run: fn(&Options) -> Ran) -> Result<(), String> {
    let seeds = seeds(test, usual);
    let faults = std::env::var("FAULTS").ok().map(|text| {
        let numbers = text.split(',').filter(|number| !number.is_empty());
        numbers.map(|number| number.parse().expect("a number")).collect()
    });
    let next = AtomicU64::new(0);
    let total = Mutex::new((Ran::default(), 0u64, Vec::new()));
    let failures_max = usize::try_from(number("FAILURES").unwrap_or(FAILURES_MAX)).unwrap();
    // `STOP_AT` stops the test at the first failure with a matching message.
    let stop_at = std::env::var("STOP_AT").ok();
    let sought = |reason: &str| {
        stop_at.as_ref().is_some_and(|words| words.split('|').any(|word| reason.contains(word)))
    };
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..cores {
            scope.spawn(|| {
                loop {
                    let at = usize::try_from(next.fetch_add(1, Ordering::Relaxed)).unwrap();
                    let Some(seed) = seeds.get(at) else { return };
                    let options = Options { seed: *seed, faults: faults.clone() };
                    let ran = attempt(run, &options);
                    let mut total = total.lock().unwrap();
                    total.1 += 1;
                    match ran {
                        Ok(ran) => {
                            total.0.span = total.0.span + ran.span;
                            for (what, times) in ran.counts {
                                count(&mut total.0.counts, what, times);
                            }
                        }
                        Err(_) if total.2.len() >= failures_max => return,
                        Err(reason) => {
                            if sought(&reason) {
                                next.fetch_add(u64::from(u32::MAX), Ordering::Relaxed);
                            }
                            total.2.push((options, reason));
                        }
                    }
                }
            });
        }
    });
    let (ran, seeds, mut failed) = total.into_inner().unwrap();
    failed.sort_by_key(|(options, _)| options.seed);
    for (options, reason) in &failed {
        explain(test, run, options, reason);
    }
    let failed: Vec<u64> = failed.iter().map(|(options, _)| options.seed).collect();
    let said = if failed.is_empty() { "nothing".to_owned() } else { format!("seeds {failed:?}") };
    say(&format!("{test}: {}; failed: {said}", summary(seeds, &ran)));
    let mut all = ALL.lock().unwrap();
    all.0 += seeds;
    all.1.span = all.1.span + ran.span;
    for (what, times) in ran.counts {
        count(&mut all.1.counts, what, times);
    }
    if failed.is_empty() { Ok(()) } else { Err(format!("{} seeds failed", failed.len())) }
}

/// Totals over all tests in this process.
static ALL: Mutex<(u64, Ran)> = Mutex::new((0, Ran { span: Span::ZERO, counts: Counts::new() }));

/// Prints the final line, with the totals and the failed tests.
pub(crate) fn say_all(failed: &[&str]) {
    let (seeds, ran) = &*ALL.lock().unwrap();
    let failed = if failed.is_empty() { "nothing".to_owned() } else { failed.join(", ") };
    say(&format!("all: {}; failed: {failed}", summary(*seeds, ran)));
}

fn summary(seeds: u64, ran: &Ran) -> String {
    let counts: Vec<String> =
        ran.counts.iter().map(|(what, times)| format!("{what} {times}")).collect();
    let hours = ran.span.0 as f64 / 3.6e9;
    format!("{seeds} seeds, {hours:.1} simulated hours; faults: {}", counts.join(", "))
}

/// Shrinks a failure by dropping unneeded faults, and prints how to reproduce it.
pub(crate) fn explain(test: &str, run: fn(&Options) -> Ran, options: &Options, reason: &str) {
    say(&format!("{test}: seed {} FAILED: {reason}", options.seed));
    let mut small = options.clone();
    let mut runs = 0;
    if attempt(run, &small).is_err() && std::env::var_os("NO_SHRINK").is_none() {
        let all = small.faults.clone().unwrap_or_else(|| (0..PLANNED.take()).collect());
        let mut left: Vec<usize> = all.into_iter().collect();
        let mut chunk = left.len().div_ceil(2);
        while chunk > 0 && runs < SHRINK_RUNS_MAX {
            let mut at = 0;
            while at < left.len() && runs < SHRINK_RUNS_MAX {
                let end = (at + chunk).min(left.len());
                let fewer = left[..at].iter().chain(&left[end..]).copied().collect();
                let tried = Options { seed: options.seed, faults: Some(fewer) };
                runs += 1;
                match attempt(run, &tried) {
                    Err(other) if kind(&other) == kind(reason) => {
                        left.drain(at..end);
                        small = tried;
                    }
                    Err(_) | Ok(_) => at = end,
                }
            }
            chunk /= 2;
        }
    }
    trace::start();
    let again = attempt(run, &small);
    let lines = trace::stop();
    let shown = number("TRACE_LINES").map_or(TRACE_LINES, |n| usize::try_from(n).unwrap());
    for line in &lines[lines.len().saturating_sub(shown)..] {
        say(line);
    }
    match again {
        Err(reason) => say(&format!("{reason}\n(after {runs} runs of shrinking)")),
        Ok(_) => say("the same seed passed when it was repeated: the run is not deterministic"),
    }
    let faults = small.faults.map_or(String::new(), |faults| {
        let numbers: Vec<String> = faults.iter().map(ToString::to_string).collect();
        format!("FAULTS={} ", numbers.join(","))
    });
    say(&format!("repeat with: SEED={} {faults}cargo test --test sim {test}", options.seed));
}

/// Runs one test and converts a panic into an error.
pub(crate) fn one(test: fn() -> Result<(), String>) -> Result<(), String> {
    PANICKED.take();
    std::panic::catch_unwind(test).unwrap_or_else(|_panic| Err(PANICKED.take().unwrap_or_default()))
}

/// Checks that running a seed twice produces identical traces.
pub(crate) fn same_seed_same_run(test: &str, run: fn(&Options) -> Ran) -> Result<(), String> {
    for seed in 1_000..1_004 {
        let options = Options { seed, faults: None };
        let trace = || {
            trace::start();
            let ran = attempt(run, &options).map(|ran| (ran.span, ran.counts));
            (ran, trace::stop())
        };
        let (first, again) = (trace(), trace());
        if first != again {
            return Err(format!("{test}: seed {seed} is not deterministic"));
        }
    }
    Ok(())
}
