//! A standby whose rounds have long pauses and whose disks stall, without any other fault. Its copy
//! has to stay as young as the manual promises.

use skep_base::time::Span;
use skep_model::engine::state::StandbyState;
use skep_model::standby::Settings;

use super::TICK;
use super::alone::two_managers_with_a_writer;
use crate::runner::{RunOptions, RunStats};

/// The promises, with time for the check of the holder's disk that precedes a round.
const ROUND_SPACING_MAX: Span = Span::from_secs(61);
const AGE_MAX: Span = Span::from_secs(90);

/// The longest pause of a round, and the longest stall of its commit.
const STALL_MILLIS_MAX: u64 = 14_000;

const TICKS: u64 = 420;

pub(crate) const REQUIRED_EVENTS: &[&str] = &["slices of comparisons"];

pub(crate) fn run(options: &RunOptions) -> RunStats {
    let mut world = two_managers_with_a_writer(options);
    let mut settings = Settings::default();
    if options.seed % 4 == 3 {
        settings.interval = Span::from_secs(10);
    }
    world.set_standby(settings);
    world.standbys.stall_millis_max = Some(STALL_MILLIS_MAX);
    for _ in 0..TICKS {
        let (record, holder, _) = world.roles();
        let task = world.writers(holder).next().expect("the service runs").0.id;
        world.write_group(holder, task, 0);
        world.pass(TICK);
        let (age, _) = world.age_of_copy(&record).expect("the copy is complete");
        assert!(age <= AGE_MAX, "invariant_a_copy_is_as_young_as_promised: {age:?}");
        assert_eq!(
            record.state(),
            StandbyState::Current,
            "invariant_a_copy_is_as_young_as_promised"
        );
        let since_round = world.now.since(world.standbys.last_round_start);
        assert!(since_round <= ROUND_SPACING_MAX, "invariant_a_round_starts_every_minute");
    }
    RunStats { span: Span(world.now.0), counts: world.counts }
}
