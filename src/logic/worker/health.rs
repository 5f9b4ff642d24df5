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
//! is then replaced.
//!
//! **With `keep_unhealthy`** a task is `Running` from its first verdict, and its status says whether
//! it is unhealthy. Probes continue, so it can recover. Until it is healthy, it is a fallback: it
//! receives traffic only if its service has no healthy task.
//!
//! **Extra probes** run between the regular ones until the first success, so that a long interval
//! does not delay a start. Their failures neither count nor move the regular schedule.
//!
//! **After a daemon restart** the count resets. A task that the manager considers running, or that
//! no manager has assigned yet, stays in the rotation until it is found unhealthy, so that a
//! restart does not interrupt service. A task whose status is unhealthy stays unhealthy.
//!
//! **Jitter.** Tasks that start together do not probe together. The first probe runs up to a
//! quarter of its interval early, or anywhere in the interval after a daemon restart. The offset
//! derives from the task id and is the same in every run.
//!
//! **Invariants:** a task has at most one probe in progress. No probe starts before the container
//! runs or once it is stopping.

use std::sync::Arc;

use skep_base::id::TaskId;
use skep_base::time::{Now, Span, Time, Wall};
use skep_model::service;
use skep_model::status::Condition;
use skep_model::task::TaskState;

use super::Worker;
use super::io::{Probe, ProbeResult};
use super::task_machine::{HostState, TaskMachine};

/// Docker's default probe interval and timeout.
const INTERVAL: Span = Span::from_secs(30);
const TIMEOUT: Span = Span::from_secs(30);

/// Docker's default probe interval during the start period.
const START_INTERVAL: Span = Span::from_secs(5);

/// Docker's default number of consecutive failures.
const RETRIES: u32 = 3;

/// The interval of extra probes. It doubles once the container has run for [`EXTRA_SLOW_AFTER`].
const EXTRA_INTERVAL: Span = Span::from_secs(1);
const EXTRA_SLOW_AFTER: Span = Span::from_secs(30);

/// A container that has run for this long without a success gets only regular probes.
const EXTRA_PERIOD_MAX: Span = Span::from_secs(300);

/// Maximum characters of the last line of probe output to report.
const LINE_CHARS_MAX: usize = 120;

/// An enabled health check with all defaults filled in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HealthCheck {
    argv: Vec<String>,
    interval: Span,
    timeout: Span,
    start_period: Span,
    start_interval: Span,
    retries: u32,
}

impl HealthCheck {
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
        let mut args = test.into_iter();
        let argv: Vec<String> = match args.next()?.as_str() {
            "CMD" => args.collect(),
            "CMD-SHELL" => {
                ["/bin/sh".to_owned(), "-c".to_owned()].into_iter().chain(args).collect()
            }
            _ => return None,
        };
        let merge = |service_value: Option<Span>, image: Option<Span>, default_value| {
            service_value.or(image).unwrap_or(default_value)
        };
        (!argv.is_empty()).then(|| Self {
            argv,
            interval: merge(spec.interval, image.interval, INTERVAL),
            timeout: merge(spec.timeout, image.timeout, TIMEOUT),
            start_period: merge(spec.start_period, image.start_period, Span::ZERO),
            start_interval: merge(spec.start_interval, image.start_interval, START_INTERVAL),
            retries: spec.retries.or(image.retries).unwrap_or(RETRIES),
        })
    }
}

/// Docker's health states.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HealthStatus {
    Starting,
    Healthy,
    Unhealthy,
}

/// A container's health, as the API shows it.
#[derive(Clone, Debug)]
pub struct HealthReport {
    pub status: HealthStatus,
    /// Consecutive counted failures.
    pub failures: u32,
    pub last_probe: Option<Arc<ProbeRecord>>,
}

/// A probe that has ended.
#[derive(Debug)]
pub struct ProbeRecord {
    pub started: Wall,
    pub ended: Wall,
    pub result: ProbeResult,
}

/// The health state of one container.
#[derive(Clone, Debug)]
pub(super) struct Health {
    check: HealthCheck,
    state: HealthStatus,
    /// Assumed healthy until found unhealthy.
    assumed_healthy: bool,
    /// When the container was started or recovered.
    since: Time,
    /// Consecutive counted failures.
    failures: u32,
    /// A probe has succeeded since `since`.
    has_succeeded: bool,
    /// When the next regular probe starts. A probe that starts earlier is an extra probe.
    next_probe_at: Time,
    /// When the next extra probe starts, if the container still needs one.
    extra_probe_at: Time,
    /// When the probe in progress started.
    probe_started_at: Option<Time>,
    /// Why the last probe failed.
    last_failure: String,
    last_probe: Option<Arc<ProbeRecord>>,
}

impl Health {
    /// State for a container that just started.
    fn started(check: HealthCheck, now: Time, task: TaskId) -> Self {
        let first = check.initial_delay();
        let offset = jitter(task, Span(first.0 / 4));
        let extra_probe_at = now + EXTRA_INTERVAL - jitter(task, Span(EXTRA_INTERVAL.0 / 4));
        Self { extra_probe_at, ..Self::new(check, now, now + first - offset) }
    }

    /// State for a container that was found running at startup.
    fn recovered(check: HealthCheck, now: Time, task: TaskId) -> Self {
        let next_probe_at = now + jitter(task, check.interval);
        Self { assumed_healthy: true, ..Self::new(check, now, next_probe_at) }
    }

    const fn new(check: HealthCheck, since: Time, next_probe_at: Time) -> Self {
        Self {
            check,
            state: HealthStatus::Starting,
            assumed_healthy: false,
            since,
            failures: 0,
            has_succeeded: false,
            next_probe_at,
            extra_probe_at: since,
            probe_started_at: None,
            last_failure: String::new(),
            last_probe: None,
        }
    }

    fn is_healthy(&self) -> bool {
        match self.state {
            HealthStatus::Starting => self.assumed_healthy,
            HealthStatus::Healthy => true,
            HealthStatus::Unhealthy => false,
        }
    }

    const fn was_never_healthy(&self) -> bool {
        !self.has_succeeded && !self.assumed_healthy
    }

    /// When the next regular or extra probe starts.
    fn probe_at(&self) -> Time {
        if self.was_never_healthy() && self.extra_probe_at < self.since + EXTRA_PERIOD_MAX {
            self.next_probe_at.min(self.extra_probe_at)
        } else {
            self.next_probe_at
        }
    }

    /// Whether `at` is in the start period, where failures do not count.
    fn is_in_start_period(&self, at: Time) -> bool {
        self.state == HealthStatus::Starting
            && !self.assumed_healthy
            && at < self.since + self.check.start_period
    }

    fn record_result(&mut self, now: Now, result: &ProbeResult) {
        let Some(probe_started_at) = self.probe_started_at.take() else { return };
        let Now { mono: now, wall: ended } = now;
        if *result != ProbeResult::NotRun {
            let started = Wall(ended.0.saturating_sub(now.since(probe_started_at).0));
            self.last_probe =
                Some(Arc::new(ProbeRecord { started, ended, result: result.clone() }));
        }
        let factor = if now < self.since + EXTRA_SLOW_AFTER { 1 } else { 2 };
        self.extra_probe_at = now + Span(EXTRA_INTERVAL.0 * factor);
        let is_extra = probe_started_at < self.next_probe_at;
        if is_extra && !matches!(result, ProbeResult::Exited { code: 0, .. }) {
            return;
        }
        self.update_status(probe_started_at, result);
        let in_start_period = self.is_in_start_period(now);
        self.next_probe_at =
            now + if in_start_period { self.check.start_interval } else { self.check.interval };
    }

    fn update_status(&mut self, probe_started_at: Time, result: &ProbeResult) {
        match result {
            ProbeResult::NotRun => return,
            ProbeResult::Exited { code: 0, .. } => {
                (self.state, self.failures) = (HealthStatus::Healthy, 0);
                self.has_succeeded = true;
                return;
            }
            ProbeResult::Exited { code, output } => {
                let line = output.lines().rev().find(|line| !line.trim().is_empty());
                let line: String =
                    line.unwrap_or_default().trim().chars().take(LINE_CHARS_MAX).collect();
                let colon = if line.is_empty() { "" } else { ": " };
                self.last_failure = format!("its health check exited with {code}{colon}{line}");
            }
            ProbeResult::TimedOut => {
                let seconds = self.check.timeout.0 as f64 / 1e6;
                self.last_failure = format!("its health check took more than {seconds} s");
            }
        }
        if !self.is_in_start_period(probe_started_at) {
            self.failures = self.failures.saturating_add(1);
        }
        if self.failures >= self.check.retries {
            self.state = HealthStatus::Unhealthy;
        }
    }
}

impl HealthCheck {
    /// Delay from container start to the first probe.
    fn initial_delay(&self) -> Span {
        if self.start_period > Span::ZERO {
            self.start_interval.min(self.interval)
        } else {
            self.interval
        }
    }
}

/// A deterministic fraction of `range`, derived from the task id.
fn jitter(task: TaskId, range: Span) -> Span {
    let low = u64::try_from(task.0.0 & u128::from(u64::MAX)).unwrap_or(0);
    let mixed = low.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40;
    // Scale by a 24-bit fraction.
    Span(range.0 / (1 << 24) * mixed + range.0 % (1 << 24) * mixed / (1 << 24))
}

impl TaskMachine {
    /// Resets the health state for a container that just started.
    pub(super) fn start_health_checks(&mut self, now: Time) {
        let check = self.check.clone();
        self.health = check.map(|check| Health::started(check, now, self.task.id));
    }

    /// Starts health checking for a container that was found running.
    pub(super) fn resume_health_checks(&mut self, now: Time) {
        let check = self.check.clone();
        self.health = check.map(|check| Health::recovered(check, now, self.task.id));
        self.restore_unhealthy();
    }

    /// Takes over an earlier daemon's verdict from the status of a recovered container.
    pub(super) fn restore_unhealthy(&mut self) {
        if let Some(health) = &mut self.health
            && health.assumed_healthy
            && health.state == HealthStatus::Starting
            && self.status.is_unhealthy()
        {
            (health.state, health.failures) = (HealthStatus::Unhealthy, health.check.retries);
        }
    }

    /// Updates the status of a running task after a probe. The cause stays that of the probe that
    /// made the task unhealthy, because each new status is a write on every manager.
    fn report_health(&mut self) {
        let Some(health) = &self.health else { return };
        if self.is_unhealthy() && !self.status.is_unhealthy() {
            self.status.set_condition(Condition::Unhealthy);
            self.port_err = std::mem::take(&mut self.status.err);
            self.status.err = health.last_failure.as_str().into();
        } else if health.is_healthy() && self.status.is_unhealthy() {
            self.status.set_message("started");
            self.status.err = std::mem::take(&mut self.port_err);
        }
    }

    /// Whether the health check ends the task.
    pub(super) fn must_stop_unhealthy(&self) -> bool {
        self.is_unhealthy() && !self.task.keeps_unhealthy()
    }

    /// Whether the health check lets the task be reported as running.
    fn counts_as_running(&self) -> bool {
        self.is_healthy() || (self.is_unhealthy() && self.task.keeps_unhealthy())
    }

    /// Stops assuming that a recovered container is healthy, because it was never known to be.
    pub(super) fn stop_assuming_healthy(&mut self) {
        if let Some(health) = &mut self.health {
            health.assumed_healthy = false;
        }
    }

    /// Whether the task is healthy, is assumed healthy or has no health check.
    pub(super) fn is_healthy(&self) -> bool {
        self.health.as_ref().is_none_or(Health::is_healthy)
    }

    pub(super) fn health_report(&self) -> Option<HealthReport> {
        self.health.as_ref().map(|health| HealthReport {
            status: if health.is_healthy() { HealthStatus::Healthy } else { health.state },
            failures: health.failures,
            last_probe: health.last_probe.clone(),
        })
    }

    pub(super) fn is_unhealthy(&self) -> bool {
        self.health.as_ref().is_some_and(|health| health.state == HealthStatus::Unhealthy)
    }

    /// The error for a task that was stopped as unhealthy and exited with `code` (swarmkit
    /// `agent/exec`, dockerd's `ErrContainerUnhealthy`).
    pub(super) fn unhealthy_err(&self, code: i32) -> String {
        let exit =
            if code == 0 { String::new() } else { format!("task: non-zero exit ({code}): ") };
        let last_failure = self.health.as_ref().map_or("", |health| health.last_failure.as_str());
        let hint = if self.health.as_ref().is_some_and(Health::was_never_healthy) {
            "; if it needs more time to start, raise start_period (--health-start-period)"
        } else {
            ""
        };
        format!("{exit}dockerexec: unhealthy container ({last_failure}{hint})")
    }

    /// When the next probe starts.
    pub(super) fn probe_at(&self) -> Option<Time> {
        let is_running =
            self.assigned && self.host == HostState::Running && self.stopping.is_none();
        let health = self
            .health
            .as_ref()
            .filter(|health| is_running && health.probe_started_at.is_none())?;
        Some(health.probe_at())
    }

    /// Starts the next probe if it is due.
    pub(super) fn start_due_probe(&mut self, now: Time) -> Option<Probe> {
        if self.probe_at().is_none_or(|at| now < at) {
            return None;
        }
        let health = self.health.as_mut()?;
        health.probe_started_at = Some(now);
        Some(Probe { argv: health.check.argv.clone(), timeout: health.check.timeout })
    }
}

impl Worker {
    /// Handles a probe result.
    pub(super) fn handle_probe_result(&mut self, now: Now, id: TaskId, result: &ProbeResult) {
        let Some(state) = self.tasks.get_mut(&id) else { return };
        let was_running = state.counts_as_running();
        let Some(health) = &mut state.health else { return };
        health.record_result(now, result);
        let is_running = state.host == HostState::Running && state.stopping.is_none();
        if is_running && !state.is_terminal() && state.counts_as_running() {
            if !was_running {
                state.mark_running(now);
            }
            state.report_health();
        }
    }

    /// Issues the probes that are due and schedules each task's wake-up for its next one.
    pub(super) fn issue_probes(&mut self, now: Now, out: &mut Vec<super::io::Output>) {
        for (id, state) in &mut self.tasks {
            if let Some(probe) = state.start_due_probe(now.mono) {
                out.push(super::io::Output::Probe { task: *id, probe });
            }
            state.wake = state.wake.into_iter().chain(state.probe_at()).min();
        }
    }
}

/// The state to report for a container that was found running.
pub(super) const fn recovered_state(healthy: bool) -> TaskState {
    if healthy { TaskState::Running } else { TaskState::Starting }
}

#[cfg(test)]
mod tests {
    use skep_model::service::Health as Spec;

    use super::*;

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
        let image_only = HealthCheck::resolve(None, Some(&image)).expect("a check");
        assert_eq!(image_only.argv, ["look", "here"]);
        assert_eq!(
            (image_only.interval, image_only.timeout, image_only.retries),
            (second, TIMEOUT, 9)
        );
        assert_eq!(
            (image_only.start_period, image_only.start_interval),
            (Span::from_secs(7), START_INTERVAL)
        );
        let service_value = Spec { retries: Some(2), timeout: Some(second), ..Spec::default() };
        let both = HealthCheck::resolve(Some(&service_value), Some(&image)).expect("a check");
        assert_eq!(both, HealthCheck { retries: 2, timeout: second, ..image_only });
        let shell = HealthCheck::resolve(Some(&spec(&["CMD-SHELL", "a || b"])), Some(&image));
        let shell = shell.expect("a check");
        assert_eq!(
            (shell.argv, shell.retries),
            (["/bin/sh", "-c", "a || b"].map(str::to_owned).into(), 9)
        );
        let plain = HealthCheck::resolve(Some(&spec(&["CMD", "x"])), None).expect("a check");
        assert_eq!((plain.interval, plain.retries, plain.start_period), (INTERVAL, 3, Span::ZERO));
    }

    #[test]
    fn disabled_or_unknown_tests_resolve_to_none() {
        let image = spec(&["CMD", "x"]);
        assert_eq!(HealthCheck::resolve(None, None), None);
        assert_eq!(HealthCheck::resolve(Some(&spec(&["NONE"])), Some(&image)), None);
        assert_eq!(HealthCheck::resolve(None, Some(&spec(&["NONE"]))), None);
        for invalid in [spec(&["CMD"]), spec(&["WAT", "x"])] {
            assert_eq!(HealthCheck::resolve(Some(&invalid), Some(&image)), None);
        }
        // Settings alone are not a check if the image has no test either.
        assert_eq!(
            HealthCheck::resolve(Some(&Spec { retries: Some(1), ..Spec::default() }), None),
            None
        );
    }

    #[test]
    fn extra_probes_do_not_count_and_are_bounded() {
        let check = HealthCheck::resolve(Some(&spec(&["CMD", "x"])), None).expect("a check");
        let mut health = Health::started(check, Time::default(), TaskId::new(0));
        let (mut seconds, mut unhealthy_at) = (Vec::new(), None);
        while seconds.last() < Some(&390) {
            let mono = health.probe_at();
            health.probe_started_at = Some(mono);
            health.record_result(Now { mono, wall: Wall(0) }, &ProbeResult::TimedOut);
            seconds.push(mono.since(Time::default()).as_std().as_secs());
            if health.state == HealthStatus::Unhealthy {
                unhealthy_at = unhealthy_at.or(seconds.last().copied());
            }
        }
        let expected = (1..30).chain((30..=300).step_by(2)).chain([330, 360, 390]);
        assert_eq!(seconds, expected.collect::<Vec<_>>());
        assert_eq!(unhealthy_at, Some(90));
    }

    #[test]
    fn twenty_tasks_that_start_together_do_not_probe_together() {
        let range = Span::from_secs(10);
        let mut offsets: Vec<u64> = (1..=20).map(|n| jitter(TaskId::new(n), range).0).collect();
        offsets.sort_unstable();
        assert!(offsets.iter().all(|jitter| *jitter < range.0), "{offsets:?}");
        // The offsets are distinct and span most of the interval.
        assert!(offsets.windows(2).all(|two| two[1] - two[0] > 10_000), "{offsets:?}");
        assert!(offsets[19] - offsets[0] > range.0 / 2, "{offsets:?}");
        assert!(jitter(TaskId::new(u128::MAX), Span(u64::MAX)) < Span(u64::MAX), "no overflow");
    }
}
