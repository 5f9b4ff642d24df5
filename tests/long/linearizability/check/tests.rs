//! Tests the model and the checker on small histories.

use std::time::Duration;

use super::{Verdict, check};
use crate::history::{Operation, Outcome};

/// The start, the end and the outcome of an operation.
type Step = (i64, i64, Outcome);

const TIMEOUT: Duration = Duration::from_secs(60);

const fn read(version: u64, value: u64) -> Outcome {
    Outcome::Read { version, value }
}

const fn written(version: u64, value: u64) -> Outcome {
    Outcome::Written { version, value }
}

const fn refused(version: u64, value: u64) -> Outcome {
    Outcome::Refused { version, value }
}

const fn unknown(version: u64, value: u64) -> Outcome {
    Outcome::Unknown { version, value }
}

/// Puts a read of the initial value at version 10 before the steps.
fn history(steps: &[Step]) -> Vec<Operation> {
    let steps = [(0, 1, read(10, 0))].into_iter().chain(steps.iter().copied());
    steps
        .enumerate()
        .map(|(client, (start, end, outcome))| Operation { client, config: 0, start, end, outcome })
        .collect()
}

fn is_linearizable(steps: &[Step]) -> bool {
    check(&history(steps), TIMEOUT).unwrap() == Verdict::Linearizable
}

#[test]
fn a_read_may_return_the_old_value_only_until_the_write_has_returned() {
    assert!(is_linearizable(&[(2, 5, written(10, 1)), (4, 6, read(10, 0))]));
    assert!(!is_linearizable(&[(2, 3, written(10, 1)), (4, 6, read(10, 0))]));
}

#[test]
fn reads_do_not_go_back_during_a_write() {
    assert!(is_linearizable(&[(2, 9, written(10, 1)), (3, 4, read(10, 0)), (5, 6, read(11, 1))]));
    assert!(!is_linearizable(&[(2, 9, written(10, 1)), (3, 4, read(11, 1)), (5, 6, read(10, 0))]));
}

#[test]
fn each_value_has_one_version_that_is_above_the_previous_one() {
    assert!(!is_linearizable(&[(2, 3, written(10, 1)), (4, 5, read(10, 1))]));
    assert!(!is_linearizable(&[(2, 3, read(11, 0))]));
}

#[test]
fn only_one_write_of_a_version_succeeds() {
    assert!(is_linearizable(&[(2, 5, written(10, 1)), (2, 5, refused(10, 2))]));
    assert!(!is_linearizable(&[(2, 5, written(10, 1)), (2, 5, written(10, 2))]));
}

#[test]
fn a_refusal_shows_that_the_version_has_changed() {
    assert!(!is_linearizable(&[(2, 3, refused(10, 1))]));
    let (slow_write, refusal) = ((2, 9, written(10, 1)), (3, 4, refused(10, 2)));
    assert!(is_linearizable(&[slow_write, refusal, (5, 6, read(11, 1))]));
    assert!(!is_linearizable(&[slow_write, refusal, (5, 6, read(10, 0))]));
}

#[test]
fn an_unknown_write_takes_effect_at_any_later_time_or_never() {
    let write = (4, 5, unknown(10, 1));
    assert!(is_linearizable(&[write, (6, 7, read(10, 0))]));
    assert!(is_linearizable(&[write, (6, 7, read(10, 0)), (8, 9, read(11, 1))]));
    assert!(!is_linearizable(&[write, (2, 3, read(11, 1))]));
    assert!(!is_linearizable(&[write, (6, 7, written(10, 2)), (8, 9, read(12, 1))]));
}

#[test]
fn a_failed_or_refused_write_never_takes_effect() {
    for outcome in [Outcome::WriteFailed { version: 10, value: 1 }, refused(10, 1)] {
        assert!(!is_linearizable(&[(2, 3, outcome), (4, 5, read(11, 1))]));
    }
}

#[test]
fn a_report_shows_the_write_and_the_stale_read() {
    let steps = [(2, 3, written(10, 1)), (4, 5, read(10, 0)), (6, 7, read(11, 1))];
    let report = "The history of config 0 is not linearizable.
The longest valid order ends with:
  0.000000 to 0.000001 s, client 0: read value 0 at version 10
  0.000002 to 0.000003 s, client 1: write value 1 if the version is 10: written
None of these can be next:
  0.000004 to 0.000005 s, client 2: read value 0 at version 10
";
    assert_eq!(check(&history(&steps), TIMEOUT).unwrap(), Verdict::Violation(report.to_owned()));
}

#[test]
fn an_empty_history_and_a_timeout_are_errors() {
    assert_eq!(check(&[], TIMEOUT).unwrap_err().to_string(), "the history is empty");
    // The search tries every subset of the concurrent reads before it rejects the last read.
    let mut steps = vec![(2, 3, read(10, 0)); 60];
    steps.push((4, 5, read(11, 1)));
    let error = check(&history(&steps), Duration::from_millis(10)).unwrap_err();
    assert_eq!(error.to_string(), "the check of config 0 has timed out");
}
