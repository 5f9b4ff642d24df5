//! Turns the old holder into the standby after a switchover, without sending the data again.
//!
//! Volumes, and bind sources that services write to, move into the copy. Everything else is copied
//! on this node and stays in place: configuration, read-only mounts, and paths that must keep their
//! names.
//!
//! **Invariant:** only files that are unchanged since the last round are moved, and none is deleted
//! before the copy has it durably. After a refusal, the old files stay as after any promotion.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use skep_model::data_name::DataName;
use skep_model::problem::Problem;
use skep_model::standby::NodeRequest;
use skep_transfer::replica::{Replica, State};
use skep_transfer::rounds::{self, Applier, Index, Tree};
use skep_transfer::{Channel, PassError, Space};

use super::{Standbys, reserve, turn_name};
use crate::data::bind::locate;
use crate::data::bind::publish::{create_staging, rename, staging_name};
use crate::data::error::{DataError, IoContext};
use crate::data::files::{remove_tree, to_wall};
use crate::data::tasks::Tasks;
use crate::data::volume::DATA_DIR;

/// The leader marks a bind source as superseded once the new holder has reported its copy. Without
/// the mark after this many polls, the path is copied and stays.
const CLAIM_POLLS_MAX: usize = 300;
const CLAIM_POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Standbys {
    pub(super) fn reuse_files(
        &self,
        request: &NodeRequest,
        written: u64,
        tasks: &dyn Tasks,
    ) -> Result<(), PassError> {
        let volumes = &self.volumes;
        let mut replica = Replica::open(self.replica_dir(&request.name))?;
        if replica.state.id == request.id && replica.is_complete() {
            return Ok(());
        }
        let state = replica.received_history(request.id)?;
        let state = state.ok_or_else(|| PassError::Failed("the history has not arrived".into()))?;
        self.await_release(&request.data, written)?;
        let last_round = state.summary.source_clock.saturating_add(Index::new()?.write_time);
        let mut moves = Vec::new();
        // All that is likely to fail precedes the first move.
        for name in &request.data {
            let target = replica.member_dir(name).join(DATA_DIR);
            if target.exists() && !volumes.location(name).exists() {
                continue;
            }
            let tree = self.old_tree(name)?;
            let has_links = check_unchanged(&tree, name, last_round)?;
            let source = self.movable_path(name, tasks)?;
            // A copy stores hard links as placeholders.
            if !target.exists()
                && (has_links || !source.as_ref().is_some_and(|it| can_rename(name, it, &target)))
            {
                copy_member(&tree, name, &target)?;
                check_unchanged(&tree, name, last_round)?;
            }
            moves.extend(source.map(|source| (name, source, target)));
        }
        self.await_release(&request.data, 0)?;
        for (name, source, target) in moves {
            self.take_files(name, &source, &target)?;
        }
        for name in &request.data {
            log_err_chain!(warn, self.remove_remains(name), "cannot clean up after a switchover");
        }
        replica.commit_history(state)
    }

    /// `None` if the files have to stay where they are.
    fn movable_path(
        &self,
        name: &DataName,
        tasks: &dyn Tasks,
    ) -> Result<Option<PathBuf>, DataError> {
        if name.is_bind() {
            return Ok(self.volumes.outdated_path(name, tasks).unwrap_or_default());
        }
        let is_movable =
            tasks.running_with(name)?.is_none() && self.volumes.open_plain_data(name).is_ok();
        Ok(is_movable.then(|| self.volumes.data_dir(name)))
    }

    pub(super) fn send_history(
        &self,
        request: &NodeRequest,
        channel: &mut Channel<'_>,
    ) -> Result<(), PassError> {
        // The claims have arrived before the files. The old holder waits for their generation, which
        // no task stores while the services are stopped.
        self.volumes.persist_claims();
        let replica = Replica::open(self.replica_dir(&request.name))?;
        if !replica.has_history_for(request.id) {
            return Err(PassError::Failed("the history no longer exists".into()));
        }
        replica.send_history(
            request.data.iter().map(|it| (it.clone(), self.member(it))).collect(),
            channel,
        )
    }

    pub(super) fn receive_history(
        &self,
        request: &NodeRequest,
        channel: &mut Channel<'_>,
    ) -> Result<(), PassError> {
        self.received.lock().remove(&request.name);
        let mut replica = Replica::open(self.replica_dir(&request.name))?;
        let memory = replica.receive_history(self.empty_state(request), reserve(), channel)?;
        self.received.lock().insert(request.name.clone(), memory);
        Ok(())
    }

    /// The state of a copy that is about to receive a history.
    pub(super) fn empty_state(&self, request: &NodeRequest) -> State {
        let mut empty = State::default();
        empty.id = request.id;
        empty.name.clone_from(&request.name);
        empty.node = self.volumes.node_id();
        empty
    }

    /// Deletes the history that a switchover has left on the new holder, and one that a promotion
    /// has kept in an earlier swarm. No leader asks for either.
    pub(super) fn drop_old_history(&self, request: &NodeRequest) -> Result<(), PassError> {
        let directory = self.replica_dir(&request.name);
        let is_old = |replica: &Replica| {
            let is_of_earlier_swarm = replica.state.node != self.volumes.node_id()
                && matches!(replica.kept_history(), Ok(Some(_)));
            is_of_earlier_swarm || replica.has_history_for(request.id)
        };
        // The receiver of a round to this node's own kept history holds the turn.
        if !is_old(&Replica::open(directory.clone())?) {
            return Ok(());
        }
        let subject = turn_name(&directory);
        let _turn = self.volumes.transfers.wait_for_turn(&subject)?;
        let replica = Replica::open(directory)?;
        if !is_old(&replica) {
            return Ok(());
        }
        replica.delete_kept_history()?;
        replica.clear()
    }

    /// Waits for the claims that follow the switchover. Fails if services may use the data here.
    fn await_release(&self, data: &[DataName], written: u64) -> Result<(), PassError> {
        let is_claimed =
            |name: &DataName| self.volumes.claim(name).is_some_and(|it| it.superseded_by.is_none());
        let is_pending = |(name, bit): (&DataName, u32)| {
            let needs_mark = written & (1 << bit) != 0 && self.volumes.index.stamp(name).is_some();
            is_claimed(name) || (needs_mark && self.volumes.superseded_by(name).is_none())
        };
        for _ in (0..CLAIM_POLLS_MAX).take_while(|_| data.iter().zip(0..u64::BITS).any(is_pending))
        {
            std::thread::sleep(CLAIM_POLL_INTERVAL);
        }
        if !self.volumes.are_claims_confirmed() {
            return Err(PassError::Busy("the leader has not said yet which data is in use".into()));
        }
        data.iter().find(|it| is_claimed(it)).map_or(Ok(()), |name| {
            Err(PassError::Failed(
                Problem::new(format!("a service uses {} here", name.describe())).about(name),
            ))
        })
    }

    fn old_tree(&self, name: &DataName) -> Result<Tree, PassError> {
        if name.is_bind() {
            // After a reboot, the disk may be mounted later.
            locate(name).map_err(|error| PassError::Busy(error.problem()))?;
        }
        Ok(self.live_tree(std::slice::from_ref(name), None)?)
    }

    /// Renames the files into the copy, or out of sight if the copy already has them.
    fn take_files(&self, name: &DataName, source: &Path, target: &Path) -> Result<(), DataError> {
        let take = || {
            let hidden = hidden_path(name, source);
            remove_tree(&hidden)?;
            rename(source, if target.exists() { &hidden } else { target })
        };
        if name.is_bind() {
            return self.volumes.with_bind_locked(name, take);
        }
        let _guard = self.volumes.lock.lock();
        take()
    }

    /// Deletes what [`Self::take_files`] has left of a member, also before a crash.
    fn remove_remains(&self, name: &DataName) -> Result<(), DataError> {
        if name.is_bind() {
            let (path, None) = locate(name)? else { return Ok(()) };
            remove_tree(&hidden_path(name, &path))?;
            return self.volumes.set_bind_stamp(name, None);
        }
        let guard = self.volumes.lock.lock();
        if self.volumes.get(name).is_some() || !self.volumes.volume_dir(name).exists() {
            return Ok(());
        }
        remove_tree(&self.volumes.detach(name, guard)?)
    }
}

fn hidden_path(name: &DataName, source: &Path) -> PathBuf {
    source.with_file_name(staging_name("reused", name))
}

/// Two mounts of one file system have the same device number, but allow no rename.
fn can_rename(name: &DataName, source: &Path, target: &Path) -> bool {
    let probes = [source, target].map(|it| hidden_path(name, it));
    let is_renamed =
        create_staging(&probes[1]).is_ok() && fs::rename(&probes[1], &probes[0]).is_ok();
    log_err!(debug, fs::remove_dir(&probes[usize::from(!is_renamed)]), "cannot remove a probe");
    is_renamed
}

/// Fails if a file has changed since this time, in microseconds. Returns whether a file has several
/// names.
fn check_unchanged(tree: &Tree, name: &DataName, since: u64) -> Result<bool, PassError> {
    let mut has_links = false;
    tree.visit(Tree::key(name).as_bytes(), &mut |path, _, stat| {
        has_links |= !stat.is_dir() && stat.nlink() > 1;
        let changed =
            stat.ctime().saturating_mul(1_000_000).saturating_add(stat.ctime_nsec() / 1_000);
        // A time in the future is from before a step of the clock.
        if (since..=to_wall(SystemTime::now()).0).contains(&changed.cast_unsigned()) {
            return Err(PassError::Failed(
                format!("{:?} has changed since the services stopped", tree.display(path)).into(),
            ));
        }
        Ok(())
    })?;
    Ok(has_links)
}

fn copy_member(tree: &Tree, name: &DataName, target: &Path) -> Result<(), PassError> {
    let (unfinished, parent) =
        (target.with_file_name("unfinished"), target.parent().unwrap_or(target));
    remove_tree(&unfinished)?;
    let (copy, disk) = (
        Tree::default().with(name, unfinished.clone()),
        File::open(parent).context("open", parent)?,
    );
    let copied =
        rounds::copy(tree, &mut Applier::new(&copy, Space::unsized_copy(&disk, reserve())))
            .and_then(|()| copy.sync())
            .and_then(|()| Ok(rename(&unfinished, target)?));
    remove_tree(&unfinished)?;
    copied
}
