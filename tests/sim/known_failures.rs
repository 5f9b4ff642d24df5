//! Seeds that fail because of a bug that is not fixed yet. [`FILE`] records them.
//!
//! Only the recorded seed is excused, and only while it fails with the recorded message. Another
//! seed that breaks the same invariant may have found another bug.

use crate::runner::{RunOptions, RunStats, print_line, try_run};

const FILE: &str = "tests/data/sim/known-failures.txt";

pub(crate) struct KnownFailure {
    pub test: &'static str,
    seed: u64,
    /// A part of the failure's message.
    message: &'static str,
    reason: String,
}

pub(crate) fn all() -> impl Iterator<Item = KnownFailure> {
    let paragraphs = include_str!("../data/sim/known-failures.txt").split("\n\n");
    paragraphs.filter_map(|paragraph| {
        let lines: Vec<_> =
            paragraph.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).collect();
        (!lines.is_empty())
            .then(|| parse(&lines).unwrap_or_else(|| panic!("{FILE}: invalid entry: {lines:?}")))
    })
}

fn parse(lines: &[&'static str]) -> Option<KnownFailure> {
    let [header, message, reason @ ..] = lines else { return None };
    let (test, seed) = header.split_once(" SEED=")?;
    let (seed, reason) = (seed.parse().ok()?, reason.join(" "));
    (!reason.is_empty()).then_some(KnownFailure { test, seed, message, reason })
}

/// Reports the known failures of `test`, and removes their seeds from `runs`. Fails if one of those
/// seeds no longer fails in the recorded way.
pub(crate) fn replay(
    test: &str,
    run: fn(&RunOptions) -> RunStats,
    runs: &mut Vec<RunOptions>,
) -> Result<(), String> {
    let mut result = Ok(());
    for KnownFailure { seed, message, reason, .. } in all().filter(|it| it.test == test) {
        runs.retain(|options| options.seed != seed);
        let outcome = match try_run(run, &RunOptions { seed, faults: None }) {
            Err(failure) if failure.contains(message) => {
                print_line(&format!("{test}: known bug, reached by seed {seed}: {reason}"));
                continue;
            }
            Err(failure) => format!("now fails with \"{failure}\""),
            Ok(_) => "now passes".to_owned(),
        };
        print_line(&format!("{test}: seed {seed} is recorded with \"{message}\", but {outcome}"));
        result = Err(format!("an entry of {FILE} is out of date: that file says what to do"));
    }
    result
}
