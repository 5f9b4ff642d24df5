//! Enforces the node's lease for a container that must not run twice. The shim stops it when the
//! managers have been unreachable for too long, even if the daemon is dead or hung.
//!
//! The daemon writes the expiry to a file whenever it has contact with the leader. A shim reads the
//! file when the last known expiry arrives, and when a daemon connects, disconnects or sends a
//! request. Renewals therefore wake no shim. An endless lease sets no timer, so the daemon contacts
//! all shims before such a lease gets an expiry.
//!
//! The container may run for its own extension beyond that expiry. A working daemon stops it at the
//! same time as the shim. Many programs abort their shutdown on a second stop signal, so only the
//! first of the two is delivered.
//!
//! The timer uses `CLOCK_BOOTTIME`, which keeps running during suspend, as the managers' timeout
//! does.

use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::Duration;

use nix::sys::time::TimeSpec;
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use skep_base::shim_wire::{LEASE_BYTES, LEASE_ENDLESS, decode_lease};

use super::{SetupError, context};

/// Retries for a read that races with a write, which takes nanoseconds.
const READ_ATTEMPTS_MAX: usize = 1_000;

/// The lease parameters from the shim's arguments.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LeaseConfig {
    /// The file to which the daemon writes the expiry.
    pub(super) file: PathBuf,
    pub(super) stop_signal: i32,
    /// Between the stop signal and SIGKILL.
    pub(super) grace_us: u64,
    /// Added to the expiry in the file.
    pub(super) extension_us: u64,
}

/// The action to take on the container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LeaseAction {
    Nothing,
    Stop,
    Kill,
}

/// The lease state for this container. Transitions are irreversible.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeaseState {
    Valid { until: u64 },
    Stopping { kill_at: u64 },
    Killed,
}

impl LeaseState {
    /// Advances to `now`. `until` is the expiry from the file, if it was readable.
    fn advance(&mut self, now: u64, until: Option<u64>, grace: u64) -> LeaseAction {
        let before = *self;
        if let Self::Valid { until: cached } = before {
            let until = until.unwrap_or(cached);
            let expired = until != LEASE_ENDLESS && now >= until;
            let kill_at = until.saturating_add(grace);
            *self = if expired { Self::Stopping { kill_at } } else { Self::Valid { until } };
        }
        match *self {
            Self::Stopping { kill_at } if now >= kill_at => {
                *self = Self::Killed;
                LeaseAction::Kill
            }
            Self::Stopping { .. } if *self != before => LeaseAction::Stop,
            Self::Valid { .. } | Self::Stopping { .. } | Self::Killed => LeaseAction::Nothing,
        }
    }

    /// The next timer deadline.
    fn next_deadline(self) -> Option<u64> {
        match self {
            Self::Valid { until: LEASE_ENDLESS } | Self::Killed => None,
            Self::Valid { until: at } | Self::Stopping { kill_at: at } => Some(at),
        }
    }
}

/// The lease as one shim holds it.
#[derive(Debug)]
pub(super) struct Lease {
    config: LeaseConfig,
    file: File,
    timer: TimerFd,
    state: LeaseState,
    /// When a daemon last sent the stop signal.
    signalled_at: Option<u64>,
}

impl Lease {
    pub(super) fn open(config: LeaseConfig) -> Result<Self, SetupError> {
        let file = File::open(&config.file)
            .map_err(|err| context("open the lease")(super::container::errno(&err)))?;
        let flags = TimerFlags::TFD_CLOEXEC | TimerFlags::TFD_NONBLOCK;
        let timer =
            TimerFd::new(ClockId::CLOCK_BOOTTIME, flags).map_err(context("create a timer"))?;
        Ok(Self { config, file, timer, state: LeaseState::Valid { until: 0 }, signalled_at: None })
    }

    pub(super) const fn stop_signal(&self) -> i32 {
        self.config.stop_signal
    }

    /// Readable when it is time to [`look`](Self::look).
    pub(super) fn fd(&self) -> BorrowedFd<'_> {
        self.timer.as_fd()
    }

    /// Whether the lease has expired and the container was signalled.
    pub(super) fn is_expired(&self) -> bool {
        !matches!(self.state, LeaseState::Valid { .. })
    }

    /// Records a signal from the daemon. Returns false if the shim has already sent it.
    pub(super) fn admit_signal(&mut self, number: i32) -> bool {
        if number != self.config.stop_signal || number == nix::libc::SIGKILL {
            return true;
        }
        self.signalled_at = Some(now_us());
        !self.is_expired()
    }

    /// Whether a container may be started now.
    pub(super) fn allows_start(&self) -> bool {
        !self.is_expired() && self.read().is_some_and(|until| now_us() < until)
    }

    /// Returns the action due for a running container, and rearms the timer.
    pub(super) fn check(&mut self) -> LeaseAction {
        let (now, grace) = (now_us(), self.config.grace_us);
        let action = self.state.advance(now, self.read(), grace);
        self.set_timer(self.state.next_deadline());
        let is_stopping = self.signalled_at.is_some_and(|at| now < at.saturating_add(grace));
        if action == LeaseAction::Stop && is_stopping { LeaseAction::Nothing } else { action }
    }

    /// Disarms the timer while no container is running.
    pub(super) fn disarm(&self) {
        self.set_timer(None);
    }

    /// The expiry for this container. [`LEASE_ENDLESS`] stays endless, because the sum saturates.
    fn read(&self) -> Option<u64> {
        let mut bytes = [0; LEASE_BYTES];
        let until = (0..READ_ATTEMPTS_MAX).find_map(|_| {
            self.file.read_exact_at(&mut bytes, 0).ok().and_then(|()| decode_lease(&bytes))
        })?;
        Some(until.saturating_add(self.config.extension_us))
    }

    fn set_timer(&self, at: Option<u64>) {
        let set = match at {
            // Zero would disarm the timer.
            Some(at) => {
                let at = TimeSpec::from_duration(Duration::from_micros(at.max(1)));
                self.timer.set(Expiration::OneShot(at), TimerSetTimeFlags::TFD_TIMER_ABSTIME)
            }
            None => self.timer.unset(),
        };
        debug_assert!(set.is_ok(), "{set:?}");
    }
}

fn now_us() -> u64 {
    let clock = nix::time::ClockId::CLOCK_BOOTTIME;
    let now = nix::time::clock_gettime(clock).map(Duration::from).unwrap_or(Duration::MAX);
    u64::try_from(now.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Polls with each pair of time and file content. Returns each action and next deadline.
    fn run_checks(grace: u64, checks: &[(u64, Option<u64>)]) -> Vec<(LeaseAction, Option<u64>)> {
        let mut state = LeaseState::Valid { until: 0 };
        let check_once = |(now, until): &(u64, Option<u64>)| {
            (state.advance(*now, *until, grace), state.next_deadline())
        };
        checks.iter().map(check_once).collect()
    }

    #[test]
    fn renewal_extends_the_lease_and_expiry_stops_then_kills() {
        assert_eq!(
            run_checks(
                10,
                &[(1, Some(50)), (50, Some(90)), (90, Some(90)), (95, Some(200)), (100, None)]
            ),
            [
                (LeaseAction::Nothing, Some(50)),
                (LeaseAction::Nothing, Some(90)),
                (LeaseAction::Stop, Some(100)),
                (LeaseAction::Nothing, Some(100)),
                (LeaseAction::Kill, None),
            ],
            "a renewal does not cancel a stop"
        );
    }

    #[test]
    fn without_grace_or_after_a_long_sleep_it_is_killed_at_once() {
        assert_eq!(
            run_checks(0, &[(50, Some(50)), (60, Some(50))]),
            [(LeaseAction::Kill, None), (LeaseAction::Nothing, None)]
        );
        assert_eq!(run_checks(10, &[(1, Some(50)), (60, Some(50))])[1], (LeaseAction::Kill, None));
    }

    #[test]
    fn endless_lease_sets_no_timer() {
        let endless = Some(LEASE_ENDLESS);
        assert_eq!(
            run_checks(
                10,
                &[(1, endless), (u64::MAX - 1, endless), (70, Some(80)), (80, Some(80))]
            ),
            [
                (LeaseAction::Nothing, None),
                (LeaseAction::Nothing, None),
                (LeaseAction::Nothing, Some(80)),
                (LeaseAction::Stop, Some(90))
            ]
        );
    }

    #[test]
    fn unreadable_file_does_not_renew() {
        assert_eq!(
            run_checks(10, &[(1, Some(50)), (40, None), (50, None)]),
            [
                (LeaseAction::Nothing, Some(50)),
                (LeaseAction::Nothing, Some(50)),
                (LeaseAction::Stop, Some(60))
            ]
        );
    }
}
