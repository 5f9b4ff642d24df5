//! Waits for steps of the wall clock, without polling.

use std::io;

use async_io::Async;
use nix::sys::time::TimeSpec;
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};

/// A timer that never expires, and that the kernel cancels when the clock is set.
#[derive(Debug)]
pub struct ClockSteps(Async<TimerFd>);

impl ClockSteps {
    pub fn open() -> io::Result<Self> {
        let timer = TimerFd::new(ClockId::CLOCK_REALTIME, TimerFlags::TFD_CLOEXEC)?;
        let flags =
            TimerSetTimeFlags::TFD_TIMER_ABSTIME | TimerSetTimeFlags::TFD_TIMER_CANCEL_ON_SET;
        // A time of zero leaves the timer disarmed.
        timer.set(Expiration::OneShot(TimeSpec::new(0, 0)), flags)?;
        Async::new(timer).map(Self)
    }

    /// Completes if the clock has been set since the last call.
    pub async fn next(&self) -> io::Result<()> {
        self.0.readable().await?;
        match nix::unistd::read(self.0.get_ref(), &mut [0; 8]) {
            Ok(_) | Err(nix::Error::ECANCELED | nix::Error::EAGAIN) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }
}
