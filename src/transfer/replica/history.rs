//! Thins the restore points of a copy, and leads back to one of them.

use std::collections::BTreeMap;

use skep_model::data_name::DataName;
use skep_model::problem::Problem;
use skep_model::restore_point::{self, Point, Removal};
use skep_model::standby::Round;
use skep_os::tree::remove_tree;

use super::{Replica, State};
use crate::rounds::undo::LogWriter;
use crate::rounds::{RootFilter, Sink, Tree};
use crate::{PassError, Space};

/// How long the history keeps a member that has left the group, in microseconds.
const FORMER_MEMBER_AGE_MAX: u64 = 7 * 24 * 3_600 * 1_000_000;

impl Replica {
    pub fn point(&self, number: u64) -> Result<&Point, PassError> {
        let found = self.state.points.iter().find(|it| it.number == number);
        found.ok_or_else(|| {
            PassError::Failed(
                Problem::new("the restore point no longer exists")
                    .mention("see", "skep volume history VOLUME"),
            )
        })
    }

    /// Emits the changes that lead the members of an earlier point back to it from the newest one.
    pub fn rewind(&self, to: &Point, sink: &mut dyn Sink) -> Result<(), PassError> {
        let keys = Vec::from_iter(to.data.iter().map(Tree::key));
        let is_member = |key: &[u8]| keys.iter().any(|it| it.as_bytes() == key);
        let sink = &mut RootFilter::new(sink, &is_member);
        let mut later = self.state.points.iter().rev().filter(|it| it.number >= to.number);
        later.try_for_each(|point| self.log(point).replay(sink))
    }

    /// Removes the points that the history has no room for. `before` is the state before the round.
    pub(super) fn limit_history(&mut self, round: &Round, before: &State, reserve: u64) {
        // The restore that this round precedes needs its point.
        if round.reason != restore_point::Reason::Restore && self.state.promotion.is_none() {
            let thinned = self.thin(round, before, reserve);
            log_err!(warn, thinned, "cannot thin the history of a standby");
        }
    }

    fn thin(&mut self, round: &Round, before: &State, reserve: u64) -> Result<(), PassError> {
        self.expire_former_members(round, before)?;
        let mut may_merge = true;
        while let Some(removal) =
            restore_point::next_removal(&self.state.points, round.history_bytes, may_merge)
        {
            match removal {
                Removal::Oldest => drop(self.state.points.remove(0)),
                Removal::Merge(range) => {
                    let merged = self.merge(range, reserve);
                    may_merge = merged.is_ok();
                    log_err!(warn, merged, "cannot merge restore points");
                }
            }
            self.save()?;
        }
        if self.state == *before { Ok(()) } else { self.remove_unused(&[]).map_err(self.failed()) }
    }

    /// Removes old former members from all points. A bind source that exceeds the history's size
    /// limit goes at once, because its files are still on the holder.
    fn expire_former_members(&mut self, round: &Round, before: &State) -> Result<(), PassError> {
        let mut former = BTreeMap::new();
        for point in &self.state.points {
            let names = point.data.iter().filter(|it| !self.state.members.contains_key(*it));
            former.extend(names.map(|it| (it.clone(), point.ended)));
        }
        for (name, ended) in former {
            let is_large = name.is_bind()
                && before.members.contains_key(&name)
                && self.tree(std::slice::from_ref(&name)).size()?.bytes > round.history_bytes;
            if is_large || round.started.0.saturating_sub(ended.0) > FORMER_MEMBER_AGE_MAX {
                self.state
                    .points
                    .iter_mut()
                    .for_each(|point| point.data.retain(|member| *member != name));
                self.save()?;
            }
        }
        Ok(())
    }

    /// Appends the logs of these points to that of the point before them.
    fn merge(&mut self, range: std::ops::Range<usize>, reserve: u64) -> Result<(), PassError> {
        let disk = std::fs::File::open(&self.directory).map_err(self.failed())?;
        let space = Space::unsized_copy(&disk, reserve);
        let mut writer = LogWriter::open(self.log(&self.state.points[range.start - 1]), space)?;
        let appended =
            self.state.points[range.clone()].iter().try_for_each(|it| writer.append(&self.log(it)));
        let kept = &mut self.state.points[range.start - 1];
        if appended.is_err() {
            log_err!(warn, writer.log.truncate(kept.segments), "cannot undo an unfinished merge");
            return appended;
        }
        (kept.segments, kept.bytes) = (writer.log.segments, writer.log.bytes());
        self.state.points.drain(range);
        Ok(())
    }

    /// Deletes the logs and the files that neither a point nor one of `wanted` needs.
    pub(super) fn remove_unused(&self, wanted: &[DataName]) -> std::io::Result<()> {
        let points = &self.state.points;
        let logs: Vec<_> = points.iter().map(|it| it.number.to_string()).collect();
        let members = points.iter().flat_map(|it| &it.data).chain(wanted).map(Tree::key).collect();
        for (directory, used) in [("undo", logs), ("data", members)] {
            for entry in std::fs::read_dir(self.directory.join(directory)).into_iter().flatten() {
                let path = entry?.path();
                if !used.iter().any(|name| path.ends_with(name)) {
                    remove_tree(&path)?;
                }
            }
        }
        Ok(())
    }
}
