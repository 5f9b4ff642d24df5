//! Brings a copy to the state that its source had at one instant, while containers write to it.
//!
//! The source keeps an [`Index`] of the copy in memory. A *pass* (`scan`) reads the files that may
//! have changed, and emits what differs from the index. A *round* repeats passes while they get
//! smaller. It ends with a pass that finds nothing, or else with one during which the writers are
//! paused. That pass writes to a spool, so a pause never waits for the network. The round fails
//! without a pause if the last pass shows that one would exceed its limit.
//!
//! `exchange` carries a round to another node, `apply` writes it there, and `undo` makes that
//! reversible. Between rounds, `comparison` checks the content of both disks against each other.
//! `checksums` lets a standby check its copy without the source.
//!
//! Blocks have 16 KiB. `stamp` tells which files have changed, and `hint` where. Without the hint,
//! a pause grows with the size of the recently written files. A renamed file is sent again. An idle
//! volume causes no pause and no disk write. A file that differs although it was not modified is
//! reported as damaged. Damage looks like a write in a file that keeps changing, and in the first
//! round after a clock step.

mod apply;
mod blocks;
mod change;
pub mod checksums;
pub mod comparison;
pub mod counters;
pub mod exchange;
pub mod hint;
mod index;
pub mod links;
pub(crate) mod query;
mod scan;
mod spool;
mod stamp;
mod tree;
pub mod undo;
mod wear;

use std::path::Path;
use std::time::{Duration, Instant};

use skep_base::time::Span;
use skep_model::lease::format_span;
use skep_model::problem::Problem;
use skep_model::standby::{DEFAULT_PAUSE_MAX, PAUSE_SECS_MAX, SHORT_PAUSE, Summary};

pub use self::apply::Applier;
pub(crate) use self::change::Change;
pub use self::change::{Discard, RootFilter, Sink};
pub use self::index::Index;
use self::scan::{Mode, Pass, scan};
use self::spool::Spool;
pub use self::tree::Tree;
pub use self::wear::Wear;
use super::PassError;

/// The most passes before the writers are paused.
const PASSES_MAX: usize = 8;

/// A pass that takes longer is repeated only while the passes get quicker.
const SLOW_PASS: Duration = Duration::from_secs(2);

/// After this time, a round no longer repeats small passes to shorten a pause that fits its limit
/// easily. On a slow disk each pass waits for the dirty pages, while the copy gets older.
const SLOW_ROUND: Duration = Duration::from_secs(10);

/// By how much an estimate may exceed the limit of a pause. Paused writers leave the processor and
/// the disk to the pass.
const ESTIMATE_TOLERANCE: Duration = Duration::from_millis(250);

const PAUSE_SETTING: &str = "--max-pause (max_pause in a Compose file)";

/// A pass that sends less has left little for the pause to copy.
const SMALL_PASS_BYTES: u64 = 4 << 20;

/// Why a round has not ended.
#[derive(Debug)]
pub enum RoundError {
    /// The sink has every change that the index records, so the next round can continue.
    Suspended(PassError),
    /// The index no longer describes the copy.
    Broken(PassError),
}

impl From<PassError> for RoundError {
    fn from(error: PassError) -> Self {
        Self::Broken(error)
    }
}

impl From<RoundError> for PassError {
    fn from(error: RoundError) -> Self {
        match error {
            RoundError::Suspended(error) | RoundError::Broken(error) => error,
        }
    }
}

/// Calls its argument while the writers are paused. Fails if one may have run nevertheless.
pub type WhilePaused<'a> = &'a dyn Fn(&mut dyn FnMut()) -> Result<(), String>;

/// The source of a round.
#[derive(Clone, Copy)]
pub struct Source<'a> {
    pub tree: &'a Tree,
    pub while_paused: WhilePaused<'a>,
    /// A longer pause is abandoned. The time that the writers need to stop does not count. Zero
    /// means that `while_paused` pauses nothing.
    pub pause_max: Duration,
    /// A directory for an unnamed temporary file.
    pub spool_dir: &'a Path,
}

impl_debug!(Source<'_> { .. });

impl Source<'_> {
    /// Runs one round.
    pub fn run(&self, index: &mut Index, sink: &mut dyn Sink) -> Result<Summary, RoundError> {
        let start = Instant::now();
        let (mut sent_before, mut estimate_before) = (u64::MAX, Duration::MAX);
        let limit = if self.pause_max.is_zero() { Duration::MAX } else { self.pause_max };
        let goal = if limit == DEFAULT_PAUSE_MAX.as_std() { SHORT_PAUSE.as_std() } else { limit };
        index.hints.begin_round();
        let mut summary = Summary::default();
        for number in 1..=PASSES_MAX {
            summary.source_clock = stamp::now().saturating_sub(index.write_time);
            summary.captured_after = elapsed(start);
            let mode =
                if number > 1 && estimate_before > goal / 2 { Mode::Trial } else { Mode::Plain };
            let pass = scan(self.tree, index, sink, mode)?;
            pass.add_to(&mut summary);
            // No file has changed between the previous pass and the start of this one.
            if pass.is_clean {
                return Ok(Summary { was_quiet: true, ..summary });
            }
            // The next pass would come too soon to stamp the new files, so the pause reads them anyway.
            let is_quick = (elapsed(start).0 - summary.captured_after.0) < index.write_time / 2;
            let is_small = pass.has_new_content && is_quick && pass.sent_bytes < SMALL_PASS_BYTES;
            let estimate = pass.pause_estimate;
            if estimate <= goal / 2 && (is_small || pass.sent_bytes >= sent_before / 2) {
                break;
            }
            let is_late = number > 1 && start.elapsed() > SLOW_ROUND;
            if is_late && pass.sent_bytes < SMALL_PASS_BYTES && estimate <= limit / 2 {
                break;
            }
            let is_steady = estimate > estimate_before / 4 * 3;
            if number == PASSES_MAX
                || (is_steady && (estimate > SLOW_PASS || (goal / 2..limit).contains(&estimate)))
            {
                self.check_estimate(&pass, limit, index)?;
                break;
            }
            (sent_before, estimate_before) = (pass.sent_bytes, estimate);
        }
        summary.captured_after = elapsed(start);
        let (start, mut spool) = (Instant::now(), Spool::new(self.spool_dir));
        let mut pass = Ok(None);
        let paused = (self.while_paused)(&mut || {
            let mode = Mode::Paused(Instant::now() + self.pause_max);
            pass = scan(self.tree, index, &mut spool, mode).map(Some);
        });
        summary.pause = elapsed(start);
        if !matches!(pass, Err(RoundError::Broken(_))) {
            spool.drain(sink)?;
        }
        pass?.inspect(|it| it.add_to(&mut summary));
        paused.map(|()| summary).map_err(|it| RoundError::Suspended(PassError::Failed(it.into())))
    }

    /// Refuses a pause that cannot finish, and names a remedy.
    fn check_estimate(
        &self,
        pass: &Pass,
        limit: Duration,
        index: &Index,
    ) -> Result<(), RoundError> {
        let estimate = pass.pause_estimate;
        if estimate <= limit.saturating_add(limit.min(ESTIMATE_TOLERANCE)) {
            return Ok(());
        }
        let cause = if pass.slowest.0 > estimate / 4 {
            format!("mostly to read {:?}", self.tree.display(&pass.slowest.1))
        } else {
            "to check all files".to_owned()
        };
        let fallback = index.hints.method().fallback_reason();
        let duration = Span::from_millis(u64::try_from(estimate.as_millis()).unwrap_or(0));
        let problem =
            Problem::new(format!("a pause would take about {}, {cause}", format_span(duration)));
        let mut problem = match (estimate * 3 / 2).as_secs() + 1 {
            seconds @ ..=PAUSE_SECS_MAX => {
                problem.suffixed(&format!(": set {PAUSE_SETTING} to {seconds}s"))
            }
            _ if fallback.is_some() => problem
                .mention("this data needs the write hint (see", "skep help standby")
                .advise(")"),
            _ => problem.suffixed(": no limit allows that, so move the data to a faster disk"),
        };
        if let Some(reason) = fallback {
            problem = problem.suffixed(&format!("; whole files are read because {reason}"));
        }
        Err(RoundError::Suspended(PassError::Failed(problem)))
    }
}

/// Emits all of a tree that nothing writes to.
pub fn copy(tree: &Tree, sink: &mut dyn Sink) -> Result<(), PassError> {
    Ok(scan(tree, &mut Index::new()?, sink, Mode::Plain).map(drop)?)
}

fn elapsed(start: Instant) -> Span {
    Span(u64::try_from(start.elapsed().as_micros()).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_of_the_clock_makes_the_next_pass_read_every_file() {
        // Files on a tmpfs get no stamps.
        let name = format!("skep-clock-step-{}", std::process::id());
        let path = std::env::current_exe().unwrap().with_file_name(name);
        std::fs::write(&path, "row").unwrap();
        let (tree, mut index) =
            (Tree::default().with(&"data".into(), path.clone()), Index::default());
        std::thread::sleep(Duration::from_millis(40));
        let are_clean = [0, 0, 3_600_000_000, 0, -500_000].map(|step| {
            index.clock_offset += step;
            scan(&tree, &mut index, &mut Discard, Mode::Plain).unwrap().is_clean
        });
        std::fs::remove_file(path).unwrap();
        assert_eq!(are_clean, [false, true, false, true, false]);
    }
}
