//! Rates the health of nodes, services and tasks. No I/O.
//!
//! The dashboard and `check --cluster` both report a problem if [`Health::is_problem`] holds, or if a
//! standby has a [warning](skep_model::engine::standby::Standby::warning).
//!
//! **Invariant:** a reason quotes no environment value or secret, because the browser receives it.

mod crash_loop;
pub(super) mod node;
pub(super) mod service;
pub(super) mod task;

use skep_base::duration::human_duration;

use crate::node_warnings::sanitize;
use crate::output::age::parse_micros;
use skep_model::problem::Problem;

use crate::text::capitalize;

/// Times in this module are Unix microseconds.
const SECOND: i64 = 1_000_000;
const MINUTE: i64 = 60 * SECOND;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Level {
    Bad,
    Warn,
    Busy,
    Ok,
    Idle,
}

impl Level {
    pub(super) const fn as_str(self) -> &'static str {
        match self {
            Self::Bad => "bad",
            Self::Warn => "warn",
            Self::Busy => "busy",
            Self::Ok => "ok",
            Self::Idle => "idle",
        }
    }
}

#[derive(Clone, Debug)]
pub(super) struct Health {
    pub(super) level: Level,
    /// One or two words, such as `Low disk`.
    pub(super) label: String,
    /// One line of bounded length. It may be empty.
    pub(super) reason: String,
}

impl Health {
    fn new(level: Level, label: &str, reason: &str) -> Self {
        Self { level, label: capitalize(label), reason: sanitize(reason) }
    }

    pub(super) const fn is_problem(&self) -> bool {
        matches!(self.level, Level::Bad | Level::Warn)
    }
}

/// An RFC 3339 time, or 0 if it is unset.
fn micros(time: &str) -> i64 {
    parse_micros(time).unwrap_or(0)
}

/// Whether `time` is less than `window` from `now`. A node's clock may be ahead.
fn is_within(window: i64, time: &str, now: i64) -> bool {
    (now - micros(time)).abs() < window
}

/// For example `5 minutes`. `None` if `time` has passed.
fn time_until(time: &str, now: i64) -> Option<String> {
    let remaining = u64::try_from(micros(time) - now).ok()?;
    Some(human_duration(remaining.div_ceil(SECOND.unsigned_abs())).to_lowercase())
}

fn sentences(problems: &mut dyn Iterator<Item = &Problem>) -> String {
    problems.map(|problem| capitalize(&problem.to_string()) + ".").collect::<Vec<_>>().join(" ")
}
