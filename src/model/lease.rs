//! How long a task that must not run twice may run without contact with the leader.
//!
//! A task's lease is fixed when the task is created, and follows from the task alone. Its worker,
//! its shim and every leader therefore agree on it, however the settings change later.
//!
//! A task with `on_disconnect=stop` has a short lease, which [`Task::run_stop_after`] extends for a
//! scheduled run. A task whose standby fails over automatically has a [`StandbyLease`].
//!
//! All spans count from the node's last contact with the leader:
//!
//! ```text
//!                          short                    extended
//! the worker signals       5 s − grace (up to 2 s)  stop_after
//! the worker kills         5 s                      stop_after + grace
//! the shim signals         5 s                      stop_after
//! the shim kills           5 s + grace (up to 1 s)  stop_after + grace
//! the leader waits for     7 s                      1.02 × (stop_after + grace) + 2 s
//! ```

use serde::{Deserialize, Serialize};
use skep_base::duration::{format_duration, parse_duration};
use skep_base::time::Span;

use super::service::{OnDisconnect, TaskSpec};
use super::task::{LEASE, LEASE_GRACE_MAX, LEASE_GRACE_SHIM, LEASE_MARGIN, Task};

/// How long a scheduled run continues without a leader. That covers a paused VM, and an election.
pub const RUN_STOP_AFTER: Span = Span::from_secs(15);

/// The limit of `stop_after`, and of the grace period, in an extended lease. A manual promotion has
/// to wait for both, so longer ones are cut to this.
const EXTENSION_MAX: Span = Span::from_secs(600);

/// The clocks of two nodes may differ by one part in this many.
const DRIFT_DIVISOR: u64 = 50;

/// The lease of one task. `grace` is the task's stop grace period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lease {
    Short { grace: Span },
    Extended { stop_after: Span, grace: Span },
}

/// The part of a [`Lease`] that a task stores. Its spec has the grace period.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StandbyLease {
    Short,
    Extended { stop_after: Span },
}

/// How a shim enforces a lease when no daemon does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShimLease {
    /// Between the expiry of the node's lease, which lasts [`LEASE`], and the stop signal.
    pub extension: Span,
    /// Between the stop signal and SIGKILL.
    pub grace: Span,
}

impl Lease {
    #[must_use]
    pub fn short(spec: &TaskSpec) -> Self {
        Self::Short { grace: spec.stop_grace() }
    }

    /// The lease that ends with the failover delay. The task runs for at least half of the delay, so
    /// a grace period that is longer than the other half postpones the failover.
    #[must_use]
    pub fn for_failover(spec: &TaskSpec, delay: Span) -> Self {
        let grace = spec.stop_grace().min(EXTENSION_MAX);
        Self::extended(spec, Span(delay.0.saturating_sub(grace.0).max(delay.0 / 2)))
    }

    fn extended(spec: &TaskSpec, stop_after: Span) -> Self {
        let grace = spec.stop_grace().min(EXTENSION_MAX);
        Self::Extended { stop_after: stop_after.clamp(LEASE, EXTENSION_MAX), grace }
    }

    #[must_use]
    pub(crate) const fn is_extended(self) -> bool {
        matches!(self, Self::Extended { .. })
    }

    /// When the worker sends the stop signal.
    #[must_use]
    pub fn stop_after(self) -> Span {
        match self {
            Self::Short { grace } => Span(LEASE.0 - grace.min(LEASE_GRACE_MAX).0),
            Self::Extended { stop_after, .. } => stop_after,
        }
    }

    /// When the worker sends SIGKILL.
    #[must_use]
    pub fn kill_after(self) -> Span {
        match self {
            Self::Short { .. } => LEASE,
            Self::Extended { stop_after, grace } => stop_after + grace,
        }
    }

    /// When the leader may assume that the task is dead.
    #[must_use]
    pub fn dead_after(self) -> Span {
        let drift = if self.is_extended() { self.kill_after().0 / DRIFT_DIVISOR } else { 0 };
        self.kill_after() + Span(drift) + LEASE_MARGIN
    }

    #[must_use]
    pub fn for_shim(self) -> ShimLease {
        match self {
            Self::Short { grace } => {
                ShimLease { extension: Span::ZERO, grace: grace.min(LEASE_GRACE_SHIM) }
            }
            Self::Extended { stop_after, grace } => {
                ShimLease { extension: Span(stop_after.0 - LEASE.0), grace }
            }
        }
    }
}

impl Task {
    /// Whether the node stops the task when its lease expires.
    #[must_use]
    pub fn stops_on_disconnect(&self) -> bool {
        self.spec.on_disconnect == OnDisconnect::Stop || self.standby_lease.is_some()
    }

    /// `None` if the task keeps running without a leader.
    #[must_use]
    pub fn lease(&self) -> Option<Lease> {
        match self.spec.on_disconnect {
            OnDisconnect::Stop => Some(match self.run_stop_after {
                Some(stop_after) => Lease::extended(&self.spec, stop_after),
                None => Lease::short(&self.spec),
            }),
            OnDisconnect::Keep => self.standby_lease(),
        }
    }

    #[must_use]
    pub fn has_extended_lease(&self) -> bool {
        self.lease().is_some_and(Lease::is_extended)
    }

    /// The lease that the task has because of a standby or of shared storage.
    pub fn standby_lease(&self) -> Option<Lease> {
        Some(match self.standby_lease? {
            StandbyLease::Short => Lease::short(&self.spec),
            StandbyLease::Extended { stop_after } => Lease::extended(&self.spec, stop_after),
        })
    }

    pub fn set_standby_lease(&mut self, lease: Option<Lease>) {
        self.standby_lease = lease.map(|lease| match lease {
            Lease::Short { .. } => StandbyLease::Short,
            Lease::Extended { stop_after, .. } => StandbyLease::Extended { stop_after },
        });
    }
}

/// A span as messages show it, such as `1m30s`.
#[must_use]
pub fn format_span(span: Span) -> String {
    format_duration(i64::try_from(span.as_nanos()).unwrap_or(i64::MAX))
}

pub fn parse_span(text: &str) -> Option<Span> {
    u64::try_from(parse_duration(text).ok()?).ok().map(Span::from_nanos)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture;

    fn task(on_disconnect: OnDisconnect, grace: &str) -> Task {
        let mut task = fixture::task();
        (task.spec.on_disconnect, task.spec.container.stop_grace) =
            (on_disconnect, parse_span(grace));
        task
    }

    /// The five times of the module's table.
    fn times(task: &Task) -> String {
        let lease = task.lease().unwrap();
        let shim_stop = LEASE + lease.for_shim().extension;
        let shim_kill = shim_stop + lease.for_shim().grace;
        let times =
            [lease.stop_after(), lease.kill_after(), shim_stop, shim_kill, lease.dead_after()];
        times.map(format_span).join(" ")
    }

    #[test]
    fn an_extended_lease_follows_from_the_delay_and_includes_the_grace_period() {
        for (delay, grace, expected) in [
            ("2m", "default", "1m50s 2m0s 1m50s 2m0s 2m4.4s"),
            ("2m", "0s", "2m0s 2m0s 2m0s 2m0s 2m4.4s"),
            ("2m", "60s", "1m0s 2m0s 1m0s 2m0s 2m4.4s"),
            ("2m", "90s", "1m0s 2m30s 1m0s 2m30s 2m35s"),
            ("30s", "60s", "15s 1m15s 15s 1m15s 1m18.5s"),
            ("10s", "default", "5s 15s 5s 15s 17.3s"),
            ("1s", "1s", "5s 6s 5s 6s 8.12s"),
            ("10.000001s", "1ms", "9.999001s 10.000001s 9.999001s 10.000001s 12.200001s"),
            ("168h", "default", "10m0s 10m10s 10m0s 10m10s 10m24.2s"),
            ("168h", "2000000h", "10m0s 20m0s 10m0s 20m0s 20m26s"),
        ] {
            let mut task = task(OnDisconnect::Keep, grace);
            let lease = Lease::for_failover(&task.spec, parse_span(delay).unwrap());
            task.set_standby_lease(Some(lease));
            assert_eq!((task.lease(), &*times(&task)), (Some(lease), expected), "{delay} {grace}");
        }
    }

    #[test]
    fn on_disconnect_stop_means_a_short_lease_whatever_the_standby_asks_for() {
        let extended = StandbyLease::Extended { stop_after: Span::from_secs(60) };
        for (on_disconnect, stored, grace, expected) in [
            (OnDisconnect::Stop, None, "60s", "3s 5s 5s 6s 7s"),
            (OnDisconnect::Stop, None, "500ms", "4.5s 5s 5s 5.5s 7s"),
            (OnDisconnect::Stop, Some(extended), "60s", "3s 5s 5s 6s 7s"),
            (OnDisconnect::Keep, Some(StandbyLease::Short), "60s", "3s 5s 5s 6s 7s"),
        ] {
            let mut task = task(on_disconnect, grace);
            task.standby_lease = stored;
            assert_eq!(times(&task), expected, "{on_disconnect:?} {stored:?} {grace}");
        }
        assert_eq!(task(OnDisconnect::Keep, "60s").lease(), None);
    }
}
