//! Container health checks, with Docker's semantics (moby `daemon/health.go`).
//!
//! A probe is one process in the container. It starts one interval after the container starts or
//! the previous probe ends; during the start period, the start interval applies. One success makes
//! the container healthy, and `retries` consecutive failures make it unhealthy. Failures during the
//! start period do not count unless the container was already healthy. A probe that could not be
//! run is ignored.
//!
//! **Effects.** A task stays `Starting`, out of the load balancer rotation, until it is healthy. An
//! unhealthy task leaves the rotation, is stopped normally, is marked as failed when it exits, and
//! is then replaced. An unhealthy container never becomes healthy again.
//!
//! **After a daemon restart** the count resets. A task that the manager considers running, or that
//! no manager has assigned yet, stays in the rotation until it is found unhealthy, so that a
//! restart does not interrupt service.
//!
//! **Jitter.** Tasks that start together do not probe together. The first probe runs up to a
//! quarter of its interval early, or anywhere in the interval after a daemon restart. The offset
//! derives from the task id and is the same in every run.
//!
//! **Invariants:** a task has at most one probe in progress. No probe starts before the container
//! runs or once it is stopping.

use super::Worker;
use super::io::{Probe, Probed};
use super::machine::{Host, Machine};
use crate::base::id::TaskId;
use crate::base::time::{Now, Span, Time};
use crate::model::service;
use crate::model::task::TaskState;

/// Docker's default probe interval and timeout.
const INTERVAL: Span = Span::from_secs(30);
const TIMEOUT: Span = Span::from_secs(30);

/// Docker's default probe interval during the start period.
const START_INTERVAL: Span = Span::from_secs(5);

/// Docker's default number of consecutive failures.
const RETRIES: u32 = 3;

/// Maximum characters of the last line of probe output to report.
const LINE_CHARS_MAX: usize = 120;

/// An enabled health check with all defaults filled in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Check {
    argv: Vec<String>,
    interval: Span,
    timeout: Span,
    start_period: Span,
    start_interval: Span,
    retries: u32,
}

impl Check {
    /// Merges the service's health check over the image's (moby `daemon/commit.go` `merge`).
    /// Returns `None` if there is no check, it is disabled (`NONE`), or Docker would not run its
    /// type either.
    #[must_use]
    pub fn resolve(
        spec: Option<&service::Health>,
        image: Option<&service::Health>,
    ) -> Option<Self> {
        let (spec, image) = (spec.cloned().unwrap_or_default(), image.cloned().unwrap_or_default());
        let test = if spec.test.is_empty() { image.test } else { spec.test };
        let mut words = test.into_iter();
        let argv: Vec<String> = match words.next()?.as_str() {
            "CMD" => words.collect(),
            "CMD-SHELL" => {
                ["/bin/sh".to_owned(), "-c".to_owned()].into_iter().chain(words).collect()
            }
            _ => return None,
        };
        let time = |own: Option<Span>, image: Option<Span>, usual| own.or(image).unwrap_or(usual);
        (!argv.is_empty()).then(|| Self {
            argv,
            interval: time(spec.interval, image.interval, INTERVAL),
            timeout: time(spec.timeout, image.timeout, TIMEOUT),
            start_period: time(spec.start_period, image.start_period, Span::ZERO),
            start_interval: time(spec.start_interval, image.start_interval, START_INTERVAL),
            retries: spec.retries.or(image.retries).unwrap_or(RETRIES),
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Starting,
    Healthy,
    Unhealthy,
}

/// The health state of one container.
#[derive(Clone, Debug)]
pub(super) struct Health {
    check: Check,
    state: State,
    /// Assumed healthy until found unhealthy.
    trusted: bool,
    /// When the container was started or recovered.
    since: Time,
    /// Consecutive counted failures.
    failures: u32,
    /// When the next probe starts.
    due: Time,
    /// When the probe in progress started.
    begun: Option<Time>,
    /// Why the last probe failed.
    why: String,
}

impl Health {
    /// State for a container that just started.
    fn started(check: Check, now: Time, task: TaskId) -> Self {
        let first = check.first();
        let sooner = part(task, Span(first.0 / 4));
        Self::new(check, now, now + first - sooner)
    }

    /// State for a container that was found running at startup.
    fn found(check: Check, now: Time, task: TaskId) -> Self {
        let due = now + part(task, check.interval);
        Self { trusted: true, ..Self::new(check, now, due) }
    }

    const fn new(check: Check, since: Time, due: Time) -> Self {
        Self {
            check,
            state: State::Starting,
            trusted: false,
            since,
            failures: 0,
            due,
            begun: None,
            why: String::new(),
        }
    }

    fn is_good(&self) -> bool {
        match self.state {
            State::Starting => self.trusted,
            State::Healthy => true,
            State::Unhealthy => false,
        }
    }

    /// Whether `at` is in the start period, where failures do not count.
    fn is_early(&self, at: Time) -> bool {
        self.state == State::Starting && !self.trusted && at < self.since + self.check.start_period
    }

    fn took(&mut self, now: Time, probed: &Probed) {
        let Some(begun) = self.begun.take() else { return };
        self.count(begun, probed);
        let early = self.is_early(now);
        self.due = now + if early { self.check.start_interval } else { self.check.interval };
    }

    fn count(&mut self, begun: Time, probed: &Probed) {
        match probed {
            Probed::NotRun => return,
            Probed::Exited { code: 0, .. } => {
                (self.state, self.failures) = (State::Healthy, 0);
                return;
            }
            Probed::Exited { code, output } => {
                let line = output.lines().rev().find(|line| !line.trim().is_empty());
                let line: String =
                    line.unwrap_or_default().trim().chars().take(LINE_CHARS_MAX).collect();
                let colon = if line.is_empty() { "" } else { ": " };
                self.why = format!("its health check exited with {code}{colon}{line}");
            }
            Probed::Late => {
                let seconds = self.check.timeout.0 as f64 / 1e6;
                self.why = format!("its health check took more than {seconds} s");
            }
        }
        if !self.is_early(begun) {
            self.failures = self.failures.saturating_add(1);
        }
        if self.failures >= self.check.retries {
            self.state = State::Unhealthy;
        }
    }
}

impl Check {
    /// Delay from container start to the first probe.
    fn first(&self) -> Span {
        if self.start_period > Span::ZERO {
            self.start_interval.min(self.interval)
        } else {
            self.interval
        }
    }
}

/// A deterministic fraction of `of`, derived from the task id.
fn part(task: TaskId, of: Span) -> Span {
    let low = u64::try_from(task.0.0 & u128::from(u64::MAX)).unwrap_or(0);
    let mixed = low.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40;
    // Scale by a 24-bit fraction.
    Span(of.0 / (1 << 24) * mixed + of.0 % (1 << 24) * mixed / (1 << 24))
}

impl Machine {
    /// Resets the health state for a container that just started.
    pub(super) fn watch_from_start(&mut self, now: Time) {
        let check = self.check.clone();
        self.health = check.map(|check| Health::started(check, now, self.task.id));
    }

    /// Starts health checking for a container that was found running.
    pub(super) fn watch_from_now(&mut self, now: Time) {
        let check = self.check.clone();
        self.health = check.map(|check| Health::found(check, now, self.task.id));
    }

    /// Stops assuming that a recovered container is healthy, because it was never known to be.
    pub(super) fn distrust(&mut self) {
        if let Some(health) = &mut self.health {
            health.trusted = false;
        }
    }

    /// Whether the task is healthy, is assumed healthy or has no health check.
    pub(super) fn is_good(&self) -> bool {
        self.health.as_ref().is_none_or(Health::is_good)
    }

    pub(super) fn is_unhealthy(&self) -> bool {
        self.health.as_ref().is_some_and(|health| health.state == State::Unhealthy)
    }

    /// The error for a task that was stopped as unhealthy and exited with `code` (swarmkit
    /// `agent/exec`, dockerd's `ErrContainerUnhealthy`).
    pub(super) fn unhealthy_err(&self, code: i32) -> String {
        let exit =
            if code == 0 { String::new() } else { format!("task: non-zero exit ({code}): ") };
        let why = self.health.as_ref().map_or("", |health| health.why.as_str());
        format!("{exit}dockerexec: unhealthy container ({why})")
    }

    /// When the next probe starts.
    pub(super) fn probe_at(&self) -> Option<Time> {
        let runs = self.assigned && self.host == Host::Running && self.stopping.is_none();
        let health = self.health.as_ref().filter(|health| runs && health.begun.is_none())?;
        Some(health.due)
    }

    /// Starts the next probe if it is due.
    pub(super) fn probe(&mut self, now: Time) -> Option<Probe> {
        if self.probe_at().is_none_or(|at| now < at) {
            return None;
        }
        let health = self.health.as_mut()?;
        health.begun = Some(now);
        Some(Probe { argv: health.check.argv.clone(), timeout: health.check.timeout })
    }
}

impl Worker {
    /// Handles a probe result.
    pub(super) fn probed(&mut self, now: Now, id: TaskId, probed: &Probed) {
        let Some(machine) = self.tasks.get_mut(&id) else { return };
        let was_good = machine.is_good();
        let Some(health) = &mut machine.health else { return };
        health.took(now.mono, probed);
        let lives = machine.host == Host::Running && machine.stopping.is_none();
        if lives && !was_good && machine.is_good() {
            machine.serves(now);
        }
    }

    /// Issues the probes that are due and schedules each task's wake-up for its next one.
    pub(super) fn probe(&mut self, now: Now, out: &mut Vec<super::io::Output>) {
        for (id, machine) in &mut self.tasks {
            if let Some(probe) = machine.probe(now.mono) {
                out.push(super::io::Output::Probe { task: *id, probe });
            }
            machine.wake = machine.wake.into_iter().chain(machine.probe_at()).min();
        }
    }
}

/// The state to report for a container that was found running.
pub(super) const fn state_found(good: bool) -> TaskState {
    if good { TaskState::Running } else { TaskState::Starting }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::service::Health as Spec;

    fn spec(test: &[&str]) -> Spec {
        Spec { test: test.iter().map(|word| (*word).to_owned()).collect(), ..Spec::default() }
    }

    #[test]
    fn service_overrides_the_image_per_field() {
        let second = Span::from_secs(1);
        let image = Spec {
            interval: Some(second),
            retries: Some(9),
            start_period: Some(Span::from_secs(7)),
            ..spec(&["CMD", "look", "here"])
        };
        let alone = Check::resolve(None, Some(&image)).expect("a check");
        assert_eq!(alone.argv, ["look", "here"]);
        assert_eq!((alone.interval, alone.timeout, alone.retries), (second, TIMEOUT, 9));
        assert_eq!(
            (alone.start_period, alone.start_interval),
            (Span::from_secs(7), START_INTERVAL)
        );
        let own = Spec { retries: Some(2), timeout: Some(second), ..Spec::default() };
        let both = Check::resolve(Some(&own), Some(&image)).expect("a check");
        assert_eq!(both, Check { retries: 2, timeout: second, ..alone });
        let shell = Check::resolve(Some(&spec(&["CMD-SHELL", "a || b"])), Some(&image));
        let shell = shell.expect("a check");
        assert_eq!(
            (shell.argv, shell.retries),
            (["/bin/sh", "-c", "a || b"].map(str::to_owned).into(), 9)
        );
        let plain = Check::resolve(Some(&spec(&["CMD", "x"])), None).expect("a check");
        assert_eq!((plain.interval, plain.retries, plain.start_period), (INTERVAL, 3, Span::ZERO));
    }

    #[test]
    fn disabled_or_unknown_tests_resolve_to_none() {
        let image = spec(&["CMD", "x"]);
        assert_eq!(Check::resolve(None, None), None);
        assert_eq!(Check::resolve(Some(&spec(&["NONE"])), Some(&image)), None);
        assert_eq!(Check::resolve(None, Some(&spec(&["NONE"]))), None);
        for strange in [spec(&["CMD"]), spec(&["WAT", "x"])] {
            assert_eq!(Check::resolve(Some(&strange), Some(&image)), None);
        }
        // Settings alone are not a check if the image has no test either.
        assert_eq!(Check::resolve(Some(&Spec { retries: Some(1), ..Spec::default() }), None), None);
    }

    #[test]
    fn twenty_tasks_that_start_together_do_not_probe_together() {
        let of = Span::from_secs(10);
        let mut parts: Vec<u64> = (1..=20).map(|n| part(TaskId::new(n), of).0).collect();
        parts.sort_unstable();
        assert!(parts.iter().all(|part| *part < of.0), "{parts:?}");
        // The offsets are distinct and span most of the interval.
        assert!(parts.windows(2).all(|two| two[1] - two[0] > 10_000), "{parts:?}");
        assert!(parts[19] - parts[0] > of.0 / 2, "{parts:?}");
        assert!(part(TaskId::new(u128::MAX), Span(u64::MAX)) < Span(u64::MAX), "no overflow");
    }
}
