//! Clock access: monotonic time for deadlines, wall time for display, and the boot id. This module
//! never sets a clock and does not rely on the wall clock being right.

use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use std::{fs, io};

use nix::time::{ClockId, clock_gettime};
use skep_base::time::{Now, Time, Wall};

/// The kernel's boot id: 36 characters, regenerated at each boot.
const BOOT_ID_FILE: &str = "/proc/sys/kernel/random/boot_id";

/// Build time in Unix seconds: `SOURCE_DATE_EPOCH`, but no earlier than the date of this source. A
/// system clock before this time is considered unset.
const BUILD_SECS: u64 = {
    const SOURCE: u64 = 1_793_491_200;
    let from_env = match option_env!("SOURCE_DATE_EPOCH") {
        Some(text) => parse_decimal(text.as_bytes()),
        None => 0,
    };
    if from_env > SOURCE { from_env } else { SOURCE }
};

/// A clock whose monotonic origin is its creation time; copies agree. Monotonic time advances
/// during suspend, as it does for the peers waiting on this node.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    /// Time since boot at creation.
    origin: Duration,
}

impl Clock {
    #[must_use]
    pub fn new() -> Self {
        Self { origin: since_boot() }
    }

    /// Reads the monotonic and wall clocks.
    #[must_use]
    pub fn now(&self) -> Now {
        Now { mono: self.mono(), wall: wall() }
    }

    /// The monotonic clock.
    #[must_use]
    pub fn mono(&self) -> Time {
        let elapsed = since_boot().saturating_sub(self.origin);
        Time(u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX))
    }

    /// Converts `at` to an `Instant`. Returns the current instant if `at` is in the past or would
    /// overflow.
    #[must_use]
    pub fn instant(&self, at: Time) -> Instant {
        let now = Instant::now();
        now.checked_add(at.since(self.mono()).as_std()).unwrap_or(now)
    }

    /// Converts `at` to `CLOCK_BOOTTIME`, which is comparable across processes.
    #[must_use]
    pub fn since_boot(&self, at: Time) -> Duration {
        self.origin.saturating_add(Duration::from_micros(at.0))
    }
}

/// Time since boot, including suspend.
pub fn since_boot() -> Duration {
    // Available since Linux 2.6.39.
    clock_gettime(ClockId::CLOCK_BOOTTIME).map(Duration::from).unwrap_or_default()
}

impl Default for Clock {
    fn default() -> Self {
        Self::new()
    }
}

/// The wall clock, clamped to the Unix epoch.
#[must_use]
pub fn wall() -> Wall {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let micros = u64::try_from(since.as_micros()).unwrap_or(u64::MAX);
    Wall(match OFFSET.get() {
        None => micros,
        Some(path) => {
            let text = fs::read_to_string(path).unwrap_or_default();
            let secs = text.trim().parse::<i64>().unwrap_or(0);
            micros.saturating_add_signed(secs.saturating_mul(1_000_000))
        }
    })
}

/// A file that holds a wall clock offset in seconds.
static OFFSET: OnceLock<PathBuf> = OnceLock::new();

/// Offsets this process's wall clock by the seconds in `file`, which is reread on every call. For
/// tests only: time namespaces do not cover the wall clock.
pub fn set_offset_file(file: PathBuf) {
    // The first file set wins.
    if OFFSET.set(file).is_err() {
        log::debug!("the wall clock offset file is already set");
    }
}

/// When this program was built.
#[must_use]
pub const fn build_time() -> Wall {
    Wall(BUILD_SECS * 1_000_000)
}

/// Parses a decimal number; invalid input fails the build.
const fn parse_decimal(text: &[u8]) -> u64 {
    let (mut value, mut index) = (0, 0);
    while index < text.len() {
        assert!(text[index].is_ascii_digit(), "SOURCE_DATE_EPOCH is not a number");
        value = value * 10 + (text[index] - b'0') as u64;
        index += 1;
    }
    value
}

/// The current boot id. Processes recorded under another boot id are no longer running.
///
/// # Errors
/// When `/proc` is not mounted.
pub fn boot_id() -> io::Result<String> {
    fs::read_to_string(BOOT_ID_FILE).map(|text| text.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use skep_base::time::Span;

    use super::*;

    #[test]
    fn time_is_monotonic_and_boot_id_is_stable() {
        let clock = Clock::new();
        let copy = clock;
        let first = clock.mono();
        assert!(copy.mono() >= first);
        assert!(clock.instant(first) <= Instant::now());
        assert!(clock.instant(first + Span::from_secs(60)) > Instant::now());
        assert!(clock.since_boot(clock.mono()) <= since_boot());
        assert!(clock.since_boot(first + Span::from_secs(60)) > since_boot());
        assert!(clock.now().wall > build_time());
        assert!(build_time().to_string().as_str() >= "2026-11-01T00:00:00Z");
        assert_eq!(parse_decimal(b"1793491200"), 1_793_491_200);
        assert_eq!(boot_id().unwrap().len(), 36);
        assert_eq!(boot_id().unwrap(), boot_id().unwrap());
    }
}
