//! What `tests/long.sh` adds to the integration tests: whole sweeps, long loops and time budgets.

use std::time::Duration;

/// Whether `SOAK` is set: loops run at full length and load generators at full speed.
pub(crate) fn is_soak() -> bool {
    std::env::var_os("SOAK").is_some()
}

/// The length of a loop that repeats one scenario.
pub(crate) fn rounds(short: usize, full: usize) -> usize {
    if is_soak() { full } else { short }
}

/// Every `step`th case of a sweep, or all of them with `SOAK`.
pub(crate) fn sample<T>(
    step: usize,
    cases: impl IntoIterator<Item = T>,
) -> impl Iterator<Item = T> {
    cases.into_iter().step_by(rounds(step, 1))
}

/// Fails if `TIME_BUDGETS` is set and an operation exceeded its budget.
///
/// Elapsed time depends on the machine's load, so only `tests/long.sh timing` sets the variable.
/// The caller must also assert the outcome of the operation.
#[track_caller]
pub(crate) fn time_budget(elapsed: Duration, budget: Duration) {
    if std::env::var_os("TIME_BUDGETS").is_some() {
        assert!(elapsed < budget, "took {elapsed:?}, but the budget is {budget:?}");
    }
}
