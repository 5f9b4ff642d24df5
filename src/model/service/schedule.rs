//! When a scheduled job is due, and the state of its runs.

use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule, Seconds, Year};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};
use skep_base::time::Wall;

use super::{Mode, Service};

/// A longer expression is refused.
const EXPRESSION_BYTES_MAX: usize = 512;

/// The times at which a job runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedule {
    /// A cron expression with five fields, or a name such as `@daily`.
    pub expression: String,
    /// The time zone's name. Empty for UTC.
    pub zone: String,
    /// That zone as a POSIX `TZ` value, so that all managers compute the same times.
    pub zone_rule: String,
}

/// The state of a scheduled job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Runs {
    /// All due times up to this one have had their run, or were skipped.
    pub handled_until: Wall,
    pub is_running: bool,
    /// The current run has lasted beyond the next due time.
    pub is_overdue: bool,
    /// The last run that has ended did not complete.
    pub has_failed: bool,
    /// When the last successful run started.
    pub last_success: Option<Wall>,
    /// The value of `handled_until` before it last went back. That clock may have been the right one.
    pub rewound_from: Wall,
}

impl Runs {
    /// Continues the schedule from `now`.
    pub fn restart_at(&mut self, now: Wall) {
        if now < self.handled_until {
            self.rewound_from = self.handled_until;
        }
        self.handled_until = now;
    }
}

impl Schedule {
    /// Fails if the expression is invalid or never due.
    pub(crate) fn check(&self) -> Result<(), String> {
        let text = &self.expression;
        if text.len() > EXPRESSION_BYTES_MAX {
            return Err(format!("a schedule has at most {EXPRESSION_BYTES_MAX} bytes: use ranges"));
        }
        self.cron().map_err(|cause| {
            format!(
                "invalid schedule {text:?} ({}): write minute, hour, day, month and weekday, as in \
                 \"30 3 * * *\"",
                cause.trim_end_matches('.').escape_debug()
            )
        })?;
        let never = || format!("the schedule {text:?} is never due: correct its day or month");
        self.next_after(Wall(0)).map(drop).ok_or_else(never)
    }

    /// The first due time after `time`.
    #[must_use]
    pub fn next_after(&self, time: Wall) -> Option<Wall> {
        let time = Timestamp::from_second(i64::try_from(time.0 / 1_000_000).ok()?).ok()?;
        let local = time.to_zoned_datetime(TimeZone::posix(&self.zone_rule).ok()?);
        let next = self.cron().ok()?.find_next_occurrence(&local, false).ok()?;
        u64::try_from(next.timestamp().as_microsecond()).ok().map(Wall)
    }

    fn cron(&self) -> Result<Cron, String> {
        let parser = CronParser::builder().seconds(Seconds::Disallowed).year(Year::Disallowed);
        // Vixie cron requires both day and weekday if either begins with `*`, even with a step.
        let fields: Vec<_> = self.expression.split_whitespace().collect();
        let needs_both = matches!(fields[..], [_, _, day, _, weekday]
            if day.starts_with('*') || weekday.starts_with('*'));
        let parser = parser.fixed_time_rule(FixedTimeRule::NoWildcard).dom_and_dow(needs_both);
        parser.build().parse(&self.expression).map_err(|error| error.to_string())
    }
}

impl Service {
    /// `None` unless the service is a scheduled job.
    #[must_use]
    pub fn runs(&self) -> Option<Runs> {
        self.spec.schedule.as_ref().and(self.job).map(|job| job.runs)
    }

    /// Whether the service is a scheduled job between two runs.
    #[must_use]
    pub fn awaits_schedule(&self) -> bool {
        self.runs().is_some_and(|runs| !runs.is_running)
    }

    /// When a scheduled job is next due. A time in the past means that a run is late.
    #[must_use]
    pub fn next_run(&self) -> Option<Wall> {
        let is_off =
            self.spec.stopped || matches!(self.spec.mode, Mode::ReplicatedJob { total: 0, .. });
        let schedule = self.spec.schedule.as_ref().filter(|_| !is_off)?;
        schedule.next_after(self.runs()?.handled_until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn berlin(expression: &str) -> Schedule {
        let zone_rule = "CET-1CEST,M3.5.0,M10.5.0/3".to_owned();
        Schedule { expression: expression.to_owned(), zone: String::new(), zone_rule }
    }

    #[test]
    fn daylight_saving_time_neither_skips_nor_repeats_a_daily_run() {
        for (expression, after, next) in [
            ("30 2 * * *", "2027-03-27T01:29:59.9", "2027-03-27T01:30"),
            // 02:30 does not exist on 28 March.
            ("30 2 * * *", "2027-03-27T01:30:00.1", "2027-03-28T01:00"),
            ("30 2 * * *", "2027-03-28T00:59:30", "2027-03-28T01:00"),
            ("30 2 * * *", "2027-03-28T01:00:00", "2027-03-29T00:30"),
            // It occurs twice on 31 October.
            ("30 2 * * *", "2027-10-30T00:30:00", "2027-10-31T00:30"),
            ("30 2 * * *", "2027-10-31T00:30:00", "2027-11-01T01:30"),
            ("30 2 * * *", "2027-10-31T01:10:00", "2027-11-01T01:30"),
            ("30 2,14 * * *", "2027-10-31T00:30:00", "2027-10-31T13:30"),
            ("30 2,14 * * *", "2027-03-28T00:30:00", "2027-03-28T01:00"),
            ("30 * * * *", "2027-10-31T00:30:00", "2027-10-31T01:30"),
            ("30 * * * *", "2027-10-31T01:10:00", "2027-10-31T01:30"),
            ("@weekly", "2027-01-01T00:00:00", "2027-01-02T23:00"),
        ] {
            let time: Timestamp = format!("{after}Z").parse().unwrap();
            let found = berlin(expression).next_after(Wall(time.as_microsecond().unsigned_abs()));
            assert_eq!(found.unwrap().to_string(), format!("{next}:00Z"), "{expression} {after}");
        }
    }

    #[test]
    fn day_and_weekday_must_both_match_if_either_begins_with_a_star() {
        // This day is a Friday.
        let start: Timestamp = "2027-01-01T00:00:00Z".parse().unwrap();
        for (day, weekday, dates) in [
            ("*", "*", "01-01 01-02 01-03"),
            ("*", "mon", "01-04 01-11 01-18"),
            ("5", "*", "01-05 02-05 03-05"),
            ("*/10", "*", "01-01 01-11 01-21"),
            ("*", "*/3", "01-02 01-03 01-06"),
            ("1-7", "*/7", "01-03 02-07 03-07"),
            ("5", "*/1", "01-05 02-05 03-05"),
            ("*/2", "mon", "01-11 01-25 02-01"),
            ("*/10", "*/7", "01-31 02-21 03-21"),
            ("*/20,4", "mon", "01-04 02-01 03-01"),
            ("*,4", "mon", "01-04 01-11 01-18"),
            // Neither field begins with a star.
            ("5", "mon", "01-04 01-05 01-11"),
            ("1-31/2", "mon", "01-01 01-03 01-04"),
            ("4,*/20", "mon", "01-01 01-04 01-11"),
            ("5", "0-7/7", "01-03 01-05 01-10"),
        ] {
            let schedule = berlin(&format!(" 0 3  {day} *\t{weekday}"));
            let mut time = Wall(start.as_microsecond().unsigned_abs());
            for date in dates.split(' ') {
                time = schedule.next_after(time).unwrap();
                assert_eq!(time.to_string(), format!("2027-{date}T02:00:00Z"), "{day} {weekday}");
            }
        }
    }

    #[test]
    fn invalid_expressions_are_refused() {
        for text in
            ["nightly", "30 3 * *", "0 30 3 * * *", "60 * * * *", "*/0 * * * *", "ä * * * *"]
        {
            assert!(berlin(text).check().unwrap_err().contains("30 3 * * *"), "{text}");
        }
        assert!(berlin("0 0 30 2 *").check().unwrap_err().contains("never due"));
        assert!(berlin(&"1,".repeat(300)).check().unwrap_err().contains("512 bytes"));
        assert_eq!(berlin("0 0 29 feb *").check(), Ok(()));
    }
}
