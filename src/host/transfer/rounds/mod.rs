//! Brings a copy to the state that its source had at one instant, while containers write to it.
//!
//! The source keeps an [`Index`] of the copy in memory. A *pass* (`scan`) reads the files that may
//! have changed, and emits what differs from the index. A *round* repeats passes while they get
//! smaller. It ends with a pass that finds nothing, or else with one during which the writers are
//! paused. That pass writes to a spool, so a pause never waits for the network.
//!
//! `exchange` carries a round to another node, `apply` writes it there, and `undo` makes that
//! reversible.
//!
//! Blocks have 16 KiB. Linux reports which files have changed, but not where, so a pause grows with
//! the size of the recently written files. A renamed file is sent again. An idle volume causes no
//! pause and no disk write. A file that differs although it was not modified is reported as
//! damaged. Damage looks like a write in a file that keeps changing, and in the first round after a
//! clock step.

mod apply;
mod blocks;
mod change;
pub(crate) mod exchange;
mod index;
pub(crate) mod links;
mod scan;
mod spool;
mod stamp;
mod tree;
pub(crate) mod undo;

use std::path::Path;
use std::time::{Duration, Instant};

pub(crate) use self::apply::Applier;
pub(crate) use self::change::{Change, Discard, RootFilter, Sink};
pub(crate) use self::index::Index;
use self::scan::scan;
use self::spool::Spool;
pub(crate) use self::tree::Tree;
use super::PassError;
use crate::base::time::Span;
use crate::model::standby::Summary;

/// The most passes before the writers are paused.
const PASSES_MAX: usize = 4;

/// A pass that sends less has left little for the pause to copy.
const SMALL_PASS_BYTES: u64 = 4 << 20;

/// Why a round has not ended.
#[derive(Debug)]
pub(crate) enum RoundError {
    /// The sink has every change that the index records, so the next round can continue.
    Suspended(String),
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
            RoundError::Suspended(reason) => Self::Failed(reason),
            RoundError::Broken(error) => error,
        }
    }
}

/// Calls its argument while the writers are paused. Fails if one may have run nevertheless.
pub(crate) type WhilePaused<'a> = &'a dyn Fn(&mut dyn FnMut()) -> Result<(), String>;

/// The source of a round.
#[derive(Clone, Copy)]
pub(crate) struct Source<'a> {
    pub(crate) tree: &'a Tree,
    pub(crate) while_paused: WhilePaused<'a>,
    /// A longer pause is abandoned.
    pub(crate) pause_max: Duration,
    /// A directory for an unnamed temporary file.
    pub(crate) spool_dir: &'a Path,
}

impl Source<'_> {
    /// Runs one round.
    pub(crate) fn run(
        &self,
        index: &mut Index,
        sink: &mut dyn Sink,
    ) -> Result<Summary, RoundError> {
        let (start, mut previous) = (Instant::now(), u64::MAX);
        let mut summary = Summary {
            source_clock: stamp::now().saturating_sub(index.write_time),
            ..Summary::default()
        };
        for _ in 0..PASSES_MAX {
            summary.captured_after = elapsed(start);
            let pass = scan(self.tree, index, sink, None)?;
            pass.add_to(&mut summary);
            // No file has changed between the previous pass and the start of this one.
            if pass.is_clean {
                return Ok(Summary { was_quiet: true, ..summary });
            }
            // The next pass would come too soon to stamp the new files, so the pause reads them anyway.
            let is_quick = (elapsed(start).0 - summary.captured_after.0) < index.write_time / 2;
            if pass.has_new_content && is_quick && pass.sent_bytes < SMALL_PASS_BYTES {
                break;
            }
            if pass.sent_bytes >= std::mem::replace(&mut previous, pass.sent_bytes) / 2 {
                break;
            }
        }
        summary.captured_after = elapsed(start);
        let (start, mut spool) = (Instant::now(), Spool::new(self.spool_dir));
        let mut pass = Ok(None);
        let paused = (self.while_paused)(&mut || {
            pass = scan(self.tree, index, &mut spool, Some(start + self.pause_max)).map(Some);
        });
        summary.pause = elapsed(start);
        if !matches!(pass, Err(RoundError::Broken(_))) {
            spool.drain(sink)?;
        }
        pass?.inspect(|it| it.add_to(&mut summary));
        paused.map(|()| summary).map_err(RoundError::Suspended)
    }
}

/// Emits all of a tree that nothing writes to.
pub(crate) fn copy(tree: &Tree, sink: &mut dyn Sink) -> Result<(), PassError> {
    Ok(scan(tree, &mut Index::new()?, sink, None).map(drop)?)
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
        let (tree, mut index) = (Tree::default().with("data", path.clone()), Index::default());
        std::thread::sleep(Duration::from_millis(40));
        let are_clean = [0, 0, 3_600_000_000, 0, -500_000].map(|step| {
            index.clock_offset += step;
            scan(&tree, &mut index, &mut Discard, None).unwrap().is_clean
        });
        std::fs::remove_file(path).unwrap();
        assert_eq!(are_clean, [false, true, false, true, false]);
    }
}
