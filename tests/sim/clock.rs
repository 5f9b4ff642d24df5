//! A simulated host's clocks. The monotonic clock never jumps but drifts by up to 1%. The wall
//! clock can jump, even to 1970.

use skep_base::rng::Rng;
use skep_base::time::{Now, Span, Time, Wall};

/// True wall time at the start of a run.
pub(crate) const WALL_START: u64 = 1_700_000_000_000_000;

/// Maximum drift of a monotonic clock, in parts per million.
pub(crate) const DRIFT_PPM_MAX: i64 = 10_000;

/// The monotonic and wall clocks of one host.
#[derive(Clone, Debug)]
pub(crate) struct Clock {
    /// True time at which the monotonic clock read `base`.
    origin: Time,
    base: u64,
    ppm: i64,
    /// Wall time minus true time.
    wall_offset: i64,
}

impl Clock {
    pub(crate) fn new(rng: &mut Rng, now: Time) -> Self {
        let mut clock = Self { origin: now, base: 0, ppm: 0, wall_offset: 0 };
        clock.reboot(rng, now);
        clock
    }

    /// Restarts the monotonic clock at a random value.
    pub(crate) fn reboot(&mut self, rng: &mut Rng, now: Time) {
        self.origin = now;
        self.base = 1_000_000 + rng.below(1_000_000_000);
    }

    /// Sets the drift rate from `now` on.
    pub(crate) fn drift(&mut self, now: Time, ppm: i64) {
        self.base = self.mono(now).0;
        self.origin = now;
        self.ppm = ppm.clamp(-DRIFT_PPM_MAX, DRIFT_PPM_MAX);
    }

    pub(crate) fn set_wall(&mut self, now: Time, wall: Wall) {
        let true_wall = WALL_START + now.0;
        self.wall_offset = i64::try_from(wall.0).unwrap() - i64::try_from(true_wall).unwrap();
    }

    /// Resets the wall clock to the true time.
    pub(crate) const fn correct_wall(&mut self) {
        self.wall_offset = 0;
    }

    pub(crate) fn mono(&self, now: Time) -> Time {
        let elapsed = i64::try_from(now.since(self.origin).0).unwrap();
        let drift = i128::from(elapsed) * i128::from(self.ppm) / 1_000_000;
        let local = i64::try_from(self.base).unwrap() + elapsed + i64::try_from(drift).unwrap();
        Time(u64::try_from(local).unwrap())
    }

    pub(crate) fn now(&self, now: Time) -> Now {
        let wall = i64::try_from(WALL_START + now.0).unwrap() + self.wall_offset;
        Now { mono: self.mono(now), wall: Wall(u64::try_from(wall.max(0)).unwrap()) }
    }

    /// The first true time at which the monotonic clock shows at least `local`.
    pub(crate) fn true_time_at(&self, local: Time) -> Time {
        let ahead = i128::from(local.0.saturating_sub(self.base));
        let span = ahead * 1_000_000 / (1_000_000 + i128::from(self.ppm));
        let mut at = self.origin + Span(u64::try_from(span).unwrap_or(u64::MAX / 4));
        while self.mono(at) < local {
            at = at + Span(1);
        }
        at
    }
}

pub(crate) fn drifting_clock_deadline_is_exact() {
    let mut rng = Rng::new(3);
    for _ in 0..2_000 {
        let start = Time(rng.below(1 << 40));
        let mut clock = Clock::new(&mut rng, start);
        let ppm = i64::try_from(rng.below(20_001)).unwrap() - DRIFT_PPM_MAX;
        clock.drift(start + Span(rng.below(1 << 30)), ppm);
        let local = clock.mono(start) + Span(1 << 31) + Span(rng.below(1 << 33));
        let at = clock.true_time_at(local);
        assert!(clock.mono(at) >= local);
        assert!(clock.mono(at - Span(2)) < local, "{ppm}");
    }
}
