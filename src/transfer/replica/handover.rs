//! Carries the history from a promoted node to the new standby.
//!
//! The undo logs apply to the files of the newest point. After any promotion but a switchover, those
//! files are in the [kept history](super::kept), and are sent with the logs.
//!
//! After a switchover, the old holder's own files equal the newest point, so they are not sent:
//!
//! ```text
//! undo/former/KEY/_data    on the new holder: the members that only earlier points have
//! undo/state               on the old holder: the state of the copy once it has the files
//! ```
//!
//! A round deletes both, so no history is ever joined to other files.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use skep_base::id::NodeId;
use skep_base::io_error::ignore_not_found;
use skep_model::data_name::DataName;
use skep_model::restore_point::{POINTS_MAX, Point};
use skep_model::standby::FailureKind;

use super::{Members, Memory, Replica, State, create_dir};
use crate::rounds::undo::{SegmentWriter, read_segment};
use crate::rounds::{self, Applier, Change, Sink, Tree};
use crate::{Channel, Message, PassError, Space};

impl Replica {
    /// Ends a promotion in place of [`Self::clear`].
    pub fn keep_history(&self) -> Result<(), PassError> {
        ignore_not_found(fs::rename(self.directory.join("data"), self.former_dir()))
            .map_err(self.failed())
    }

    /// Whether a promotion that preceded this standby has kept its history.
    pub fn has_history_for(&self, id: u64) -> bool {
        self.state.promotion.is_some_and(|step| step < id) && self.former_dir().exists()
    }

    /// When [`Self::keep_history`] ended the promotion, in microseconds. No service had started then.
    fn publication_clock(&self) -> u64 {
        let Ok(stat) = self.former_dir().metadata() else { return 0 };
        let micros =
            stat.ctime().saturating_mul(1_000_000).saturating_add(stat.ctime_nsec() / 1_000);
        u64::try_from(micros).unwrap_or(0)
    }

    /// Sends the history after a switchover. `members` are those of the new holder.
    pub fn send_history(
        mut self,
        members: Members,
        channel: &mut Channel<'_>,
    ) -> Result<(), PassError> {
        self.forget_damaged_points();
        let state = State { members, points: Vec::new(), ..self.state.clone() };
        let publication_clock = self.publication_clock();
        channel.send(&Message::History { state: Box::new(state), publication_clock })?;
        let former = self.state.former_members().iter().fold(Tree::default(), |tree, name| {
            tree.with(name, self.former_dir().join(Tree::key(name)).join("_data"))
        });
        self.send_points_and_files(&former, channel)
    }

    /// Sends a kept history. `sender` is this node.
    pub fn send_kept_history(
        mut self,
        sender: Option<NodeId>,
        channel: &mut Channel<'_>,
    ) -> Result<(), PassError> {
        self.require_complete()?;
        self.forget_damaged_points();
        let state = State { node: sender, points: Vec::new(), ..self.state.clone() };
        channel.send(&Message::History { state: Box::new(state), publication_clock: 0 })?;
        self.send_points_and_files(&self.tree(&self.stored_members()), channel)
    }

    /// A damaged log makes its point and all earlier ones useless.
    fn forget_damaged_points(&mut self) {
        let is_damaged = |it| !self.log(it).is_intact().unwrap_or(false);
        let lost = self.state.points.iter().rposition(is_damaged).map_or(0, |at| at + 1);
        self.state.points.drain(..lost);
    }

    fn send_points_and_files(
        &self,
        files: &Tree,
        channel: &mut Channel<'_>,
    ) -> Result<(), PassError> {
        for point in &self.state.points {
            channel.send(&Message::Point(point.clone()))?;
            for path in self.log(point).paths() {
                read_segment(&path, channel)?;
                channel.send(&Message::End)?;
            }
        }
        channel.send(&Message::End)?;
        rounds::copy(files, channel)?;
        channel.send(&Message::End)?;
        channel.expect(&Message::Done)
    }

    /// Replaces what an earlier standby has left. `empty` has the id, name and node of the new one.
    /// Returns what spares the first round the files that have not changed since the switchover.
    pub fn receive_history(
        &mut self,
        empty: State,
        reserve: u64,
        channel: &mut Channel<'_>,
    ) -> Result<Memory, PassError> {
        let Message::History { state: sent, publication_clock } = channel.receive()? else {
            return Err(PassError::protocol("no history"));
        };
        if sent.holder != empty.node {
            return Err(PassError::protocol("the history of another node's files"));
        }
        if self.state.id > empty.id
            || self.is_complete()
            || self.received_history(empty.id)?.is_some()
        {
            return Err(PassError::Failed("the node already has a history".into()));
        }
        let state = self.receive_points(empty, *sent, reserve, channel)?;
        self.receive_files(&state, &state.former_members(), reserve, channel)?;
        Self { directory: self.directory.join("undo"), state }.save()?;
        Ok(Memory::with_source_clock(publication_clock))
    }

    /// Makes a kept history this node's copy. `empty` has the id, name and node of the new standby.
    pub fn receive_kept_history(
        &mut self,
        empty: State,
        reserve: u64,
        channel: &mut Channel<'_>,
    ) -> Result<(), PassError> {
        let Message::History { state: sent, .. } = channel.receive()? else {
            return Err(PassError::protocol("no history"));
        };
        // A repeated delivery replaces the first, because a restore may have added a point since.
        // Only a round sets the source clock.
        let is_repeated = self.state.id == empty.id && self.state.summary.source_clock == 0;
        if self.state.id > empty.id || (self.is_complete() && !is_repeated) {
            let cause = "the node already has other restore points";
            return Err(PassError::FailedWith(FailureKind::History, cause.into()));
        }
        let state = self.receive_points(empty, *sent, reserve, channel)?;
        self.receive_files(&state, &state.all_members(), reserve, channel)?;
        self.commit_history(state)
    }

    /// Empties the replica, and stores the undo logs. Returns the state that it will have once it
    /// also has the files.
    fn receive_points(
        &mut self,
        empty: State,
        sent: State,
        reserve: u64,
        channel: &mut Channel<'_>,
    ) -> Result<State, PassError> {
        // A complete copy must not lose its files before its state, and a promoted one must not lose
        // its state before its files.
        if self.is_complete() {
            self.state = empty.clone();
            self.save()?;
        }
        self.delete_kept_history()?;
        self.clear()?;
        create_dir(&self.directory).map_err(self.failed())?;
        self.state = empty.clone();
        self.save()?;

        let disk = File::open(&self.directory).map_err(self.failed())?;
        let mut points = Vec::<Point>::new();
        while let Message::Point(point) = channel.receive()? {
            if points.len() > 2 * POINTS_MAX {
                return Err(PassError::protocol("too many restore points"));
            }
            let log = self.log(&point);
            create_dir(&log.directory).map_err(self.failed())?;
            for path in log.paths() {
                let mut segment = SegmentWriter::create(path)?;
                segment.enable_compression();
                receive_changes(&mut segment, Space::unsized_copy(&disk, reserve), channel)?;
                segment.finish()?;
            }
            points.push(point);
        }
        Ok(State {
            holder: sent.node,
            members: sent.members,
            summary: sent.summary,
            points,
            ..empty
        })
    }

    /// Stores the files of the members `names`, and makes everything durable.
    fn receive_files(
        &self,
        state: &State,
        names: &[DataName],
        reserve: u64,
        channel: &mut Channel<'_>,
    ) -> Result<(), PassError> {
        for name in names.iter().chain(state.members.keys()) {
            create_dir(&self.member_dir(name)).map_err(self.failed())?;
        }
        let disk = File::open(&self.directory).map_err(self.failed())?;
        let space = || Space::unsized_copy(&disk, reserve);
        let tree = self.tree(names);
        let mut applier = Applier::new(&tree, space());
        receive_changes(&mut applier, space(), channel)?;
        applier.write(Change::EndOfPass, &[])?;
        rustix::fs::syncfs(&disk).map_err(std::io::Error::from).map_err(self.failed())
    }

    /// The state that [`Self::receive_history`] has stored for this standby.
    pub fn received_history(&self, id: u64) -> Result<Option<State>, PassError> {
        Ok(Some(Self::open(self.directory.join("undo"))?.state).filter(|it| it.id == id))
    }

    /// Completes the copy, once it has the files of all members.
    pub fn commit_history(&mut self, state: State) -> Result<(), PassError> {
        self.state = state;
        // That time is of the old holder's clock, and says nothing about the new holder's files.
        self.state.summary.source_clock = 0;
        log_err!(
            warn,
            self.update_file_list(&State::default()),
            "cannot list the files of a standby"
        );
        self.save()
    }

    /// Whether the copy has a point, and was not promoted.
    pub const fn is_complete(&self) -> bool {
        self.state.promotion.is_none() && !self.state.points.is_empty()
    }

    fn former_dir(&self) -> PathBuf {
        self.directory.join("undo/former")
    }
}

impl State {
    fn former_members(&self) -> Vec<DataName> {
        self.all_members().into_iter().filter(|it| !self.members.contains_key(it)).collect()
    }
}

/// Passes on the changes of one pass, without its end.
fn receive_changes(
    sink: &mut dyn Sink,
    mut space: Space<'_>,
    channel: &mut Channel<'_>,
) -> Result<(), PassError> {
    loop {
        match channel.receive()? {
            Message::Change(Change::EndOfPass) => {}
            Message::Change(change) => {
                space.take(channel.data().len() as u64)?;
                sink.write(change, channel.data())?;
            }
            Message::End => return Ok(()),
            _ => return Err(PassError::protocol("an unexpected message")),
        }
    }
}
