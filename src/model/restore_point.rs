//! The restore points of a standby copy, and the rule that thins them.
//!
//! Ages count from the newest point, so the history of an idle volume never changes.
//!
//! A point takes the space of the blocks that were overwritten or deleted after it, so each of the
//! two points that outlast the size limit can grow to the size of the data.

use std::ops::Range;

use serde::{Deserialize, Serialize};
use skep_base::time::{Span, Wall};

use crate::data_name::DataName;

/// The most points. Beyond that, the oldest is removed.
pub const POINTS_MAX: usize = 400;

const SECOND: u64 = 1_000_000;
const MINUTE: u64 = 60 * SECOND;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;

/// A period, and the age from which only its first point remains.
const THINNING: [(u64, u64); 3] = [(MINUTE, MINUTE), (HOUR, HOUR), (DAY, 2 * DAY)];

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Point {
    /// Higher than that of every earlier point.
    pub number: u64,
    /// On the leader's clock, rounded up to a second.
    pub time: Wall,
    /// The time of the round that followed it.
    pub ended: Wall,
    pub reason: Reason,
    /// Its volumes and bind sources.
    pub data: Vec<DataName>,
    /// The length of the undo log that leads to it.
    pub segments: u32,
    pub bytes: u64,
}

/// Why a point matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reason {
    Interval,
    Update,
    Restore,
    /// A volume was removed, imported or moved.
    Replacement,
    /// The data shrank by more than half of the history's size limit.
    Deletion,
    /// The point is the first after the copy was found damaged.
    Repair,
}

impl Reason {
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Interval => "",
            Self::Update => "before an image update",
            Self::Deletion => "before a large deletion",
            Self::Repair => "damage on the standby's disk destroyed the earlier points",
            Self::Restore => "before a restore",
            Self::Replacement => "before a volume was removed, replaced or moved",
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
pub enum Removal {
    Oldest,
    /// Of points that are neither the oldest nor the newest.
    Merge(Range<usize>),
}

/// The time of a new point. Unless the clock has stepped back, no other point has it.
#[must_use]
pub fn next_time(points: &[Point], started: Wall, captured_after: Span) -> Wall {
    let time = started.0.saturating_add(captured_after.0).div_ceil(SECOND).saturating_mul(SECOND);
    let next = points.last().map_or(0, |it| it.time.0.saturating_add(SECOND));
    Wall(if next.saturating_sub(time) < MINUTE { time.max(next) } else { time })
}

/// The points to remove next. Thinning spares those with a reason. For a day, the last two of them
/// even outlast the size limit, at the cost of the other points: the second one covers an update
/// that is followed by its rollback.
#[must_use]
pub fn next_removal(points: &[Point], bytes_max: u64, may_merge: bool) -> Option<Removal> {
    let (newest, older) = points.split_last()?;
    let is_plain = |at: &usize| points[*at].reason == Reason::Interval;
    let first_run = |is_surplus: &dyn Fn(usize) -> bool| {
        let is_surplus = |at: &usize| may_merge && is_plain(at) && is_surplus(*at);
        let start = (1..older.len()).find(is_surplus)?;
        Some(Removal::Merge(start..start + (start..older.len()).take_while(is_surplus).count()))
    };
    let thinned = first_run(&|at| {
        THINNING.iter().any(|(period, age)| {
            let number = points[at].time.0 / period;
            number == points[at - 1].time.0 / period
                && number < newest.time.0.saturating_sub(*age) / period
        })
    });
    if thinned.is_some()
        || (points.len() <= POINTS_MAX && older.iter().map(|it| it.bytes).sum::<u64>() <= bytes_max)
    {
        return thinned;
    }
    let is_protected = !is_plain(&0)
        && (1..points.len()).filter(|at| !is_plain(at)).count() < 2
        && newest.time.0.abs_diff(points[0].ended.0) < DAY;
    if is_protected && points.len() <= POINTS_MAX {
        first_run(&|_| true)
    } else {
        Some(Removal::Oldest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The minutes of the points that remain. Every round changes the same byte.
    fn remaining(minutes: u64, bytes_max: u64, updates: &[u64]) -> Vec<u64> {
        let mut points = Vec::new();
        for number in 0..=minutes {
            let reason = if updates.contains(&number) { Reason::Update } else { Reason::Interval };
            let time = Wall(number * MINUTE);
            points.push(Point {
                number,
                time,
                ended: time,
                reason,
                data: Vec::new(),
                segments: 1,
                bytes: 1,
            });
            while let Some(removal) = next_removal(&points, bytes_max, true) {
                points.drain(if let Removal::Merge(range) = removal { range } else { 0..1 });
            }
        }
        points.iter().map(|it| it.number).collect()
    }

    #[test]
    fn older_points_are_thinned_to_hours_and_days() {
        let hours = (2_880..5_700).step_by(60);
        let expected = [0, 7, 1_440].into_iter().chain(hours).chain(5_700..=5_760);
        assert_eq!(remaining(5_760, 999, &[7]), Vec::from_iter(expected));
    }

    #[test]
    fn the_size_limit_spares_the_last_two_marked_points_for_a_day() {
        assert_eq!(remaining(20, 2, &[]), [18, 19, 20]);
        assert_eq!(remaining(20, 0, &[3, 5, 7]), [5, 7, 20]);
        assert_eq!(remaining(1_500, 0, &[3]), [1_500]);
    }
}
