//! Lets a command that is under way outlast a short loss of the quorum.
//!
//! The daemon itself waits for an election. It reports a missing leader sooner if the other managers
//! are unreachable, and only for a request that has changed nothing. A command that finds no leader
//! at its start fails with that error. One that has had a leader repeats the request.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use skep_model::error_code::ErrorCode;

use crate::error::{CliError, error_line};

/// The paths at which a successful request proves that there is a leader.
const LEADER_PATHS: [&str; 7] = [
    "/services",
    "/tasks",
    "/nodes",
    "/secrets",
    "/configs",
    "/skep/standbys",
    "/skep/volume-moves",
];

/// How long a request is repeated. It outlasts the reboot of a switch.
const TIMEOUT: Duration = Duration::from_secs(60);

const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Shared by all clients of one command.
#[derive(Debug, Default)]
pub(super) struct LeaderWait {
    has_had_leader: AtomicBool,
}

impl LeaderWait {
    /// Calls `send`, which requests `path`, until its result is final.
    pub(super) fn retry(
        &self,
        path: &str,
        send: &dyn Fn() -> Result<String, CliError>,
    ) -> Result<String, CliError> {
        self.retry_until(Instant::now() + TIMEOUT, path, send)
    }

    fn retry_until(
        &self,
        deadline: Instant,
        path: &str,
        send: &dyn Fn() -> Result<String, CliError>,
    ) -> Result<String, CliError> {
        let must_retry = |result: &Result<String, CliError>| {
            result.as_ref().is_err_and(|error| error.code() == ErrorCode::NoLeader)
                && self.has_had_leader.load(Ordering::Relaxed)
                && Instant::now() < deadline
        };
        let mut result = send();
        if must_retry(&result) {
            error_line("skep: the swarm has no leader; waiting up to a minute for one")?;
        }
        while must_retry(&result) {
            std::thread::sleep(RETRY_DELAY);
            result = send();
        }
        if result.is_ok() && LEADER_PATHS.iter().any(|it| path.starts_with(it)) {
            self.has_had_leader.store(true, Ordering::Relaxed);
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn only_a_command_that_has_had_a_leader_waits_for_one() {
        // The earlier request, the error of the next one, the time left, and whether it is repeated.
        for (earlier, code, secs, is_repeated) in [
            ("/tasks?filters=x", ErrorCode::NoLeader, 600, true),
            ("/tasks", ErrorCode::NoLeader, 0, false),
            ("/tasks", ErrorCode::Other, 600, false),
            ("/info", ErrorCode::NoLeader, 600, false),
        ] {
            let wait = LeaderWait::default();
            wait.retry(earlier, &|| Ok(String::new())).unwrap();
            let failure =
                Cell::new(Some(CliError::Daemon { status: 503, code, problem: "".into() }));
            let send = || failure.take().map_or(Ok(String::new()), Err);
            let result = wait.retry_until(Instant::now() + Duration::from_secs(secs), "/x", &send);
            assert_eq!(result.is_ok(), is_repeated, "{earlier}, {code:?}, {secs} s");
        }
    }
}
