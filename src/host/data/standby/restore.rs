//! Restores a point of a standby's history: in place on the holder, or into a new volume.
//!
//! For a restore in place, the holder equals the newest point. It stores all changes before it
//! applies the first, so it can finish after a crash and without the standby.

use std::cell::Cell;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use skep_base::time::Wall;
use skep_model::data_name::DataName;
use skep_model::problem::Problem;
use skep_model::restore_point::{Point, Reason};
use skep_model::standby::NodeRequest;
use skep_model::volume_copy::THIS_NODE;
use skep_os::clock;
use skep_transfer::replica::Replica;
use skep_transfer::rounds::undo::{SegmentWriter, is_intact, read_segment};
use skep_transfer::rounds::{self, Applier, Discard, RootFilter, Sink, Tree, links};
use skep_transfer::{Channel, Message, PassError, Space};

use super::{Standbys, detached, reserve, turn_name};
use crate::data::bind::locate;
use crate::data::bind::publish::create_user_dir;
use crate::data::error::{DataError, IoContext};
use crate::data::files::{remove_tree, sync_dir};
use crate::data::tasks::{Mounts, Tasks};
use crate::data::volume::claims::new_stamp;
use crate::data::volume::{DATA_DIR, VolumeMetadata, Volumes, check_name};
use crate::fs::create_dir;

const RESTORES_DIR: &str = "_restores";

struct FoundHistory {
    /// Of the standby copy, at which requests take turns.
    directory: PathBuf,
    /// That copy, or the history that its promotion has kept.
    history: Replica,
}

impl Standbys {
    pub(super) fn receive_restore(
        &self,
        request: &NodeRequest,
        channel: &mut Channel<'_>,
        tasks: &dyn Tasks,
    ) -> Result<(), PassError> {
        let (volumes, directory) = (&self.volumes, self.restore_dir(request));
        super::publish::check_unused(&tasks.mounting(&request.data, Mounts::WithParents)?)?;
        request.data.iter().try_for_each(|it| super::check_writable(&volumes.location(it)))?;
        // A deposed leader must not replace the changes of a restore that has begun.
        if self.last_restore(request).is_some_and(|(_, step)| step > request.step) {
            return Err(PassError::Failed("a later restore has begun".into()));
        }
        remove_tree(&directory)?;
        create_dir(&directory, 0o700)?;
        directory.ancestors().skip(1).take(2).try_for_each(sync_dir)?;
        let disk = File::open(&directory).context("open", &directory)?;
        let (mut space, mut bytes) = (Space::unsized_copy(&disk, reserve()), 0);
        let mut changes =
            SegmentWriter::create(directory.join(format!("staged-{}", request.step)))?;
        links::split(&self.live_tree(&request.data, Some(&self.empty_dir()?))?, &mut changes)?;
        loop {
            match channel.receive()? {
                Message::Change(change) => changes.write(change, channel.data())?,
                Message::End => break,
                _ => return Err(PassError::protocol("an unexpected message")),
            }
            bytes += channel.data().len() as u64;
            space.take(channel.data().len() as u64)?;
        }
        // Applying them may take as much space again.
        Space::check(&disk, None, bytes, 0)?;
        changes.finish()
    }

    pub(super) fn send_restore(
        &self,
        request: &NodeRequest,
        number: u64,
        channel: &mut Channel<'_>,
    ) -> Result<(), PassError> {
        let replica = Replica::open(self.replica_dir(&request.name))?.into_history()?;
        replica.rewind(replica.point(number)?, channel)?;
        channel.send(&Message::End)?;
        channel.expect(&Message::Done)
    }

    /// The file of the changes is named `staged-STEP`, then `applying-STEP`, `linking-STEP` and
    /// `done-STEP`. The first has the step of the previous phase.
    pub(super) fn apply_restore(&self, request: &NodeRequest) -> Result<(), PassError> {
        let directory = self.restore_dir(request);
        let [applying, linking, done] = ["applying", "linking", "done"]
            .map(|it| directory.join(format!("{it}-{}", request.step)));
        // The files may be a mixture, so the leader must not give up.
        let retry = |error: PassError| PassError::Busy(error.problem());
        let exists = |path: &PathBuf| {
            path.try_exists().context("inspect", path).map_err(|it| retry(it.into()))
        };
        let has_begun = exists(&applying)? || exists(&linking)? || exists(&done)?;
        let earlier = self.last_restore(request).map(|it| it.1).filter(|it| *it < request.step);
        let staged = directory.join(format!("staged-{}", earlier.unwrap_or(0)));
        if !has_begun && !is_intact(&staged)? {
            return Err(PassError::Failed(
                "the changes of the restore are missing or damaged: restore again".into(),
            ));
        }
        let rename = |from: &PathBuf, to: &PathBuf| {
            fs::rename(from, to).context("rename", from).and_then(|()| sync_dir(&directory))
        };
        let apply = || -> Result<(), PassError> {
            if !has_begun {
                rename(&staged, &applying)?;
            }
            let is_applying = exists(&applying)?;
            let data =
                create_missing(&self.volumes, &request.data, is_applying.then_some(&applying))?;
            let tree = self.live_tree(&data, None)?;
            if is_applying {
                read_segment(&applying, &mut Applier::for_replay(&tree))?;
                tree.sync()?;
                rename(&applying, &linking)?;
            }
            if exists(&linking)? {
                fs::write(&linking, "").context("write", &linking)?;
                links::join(&tree)?;
                tree.sync()?;
                rename(&linking, &done)?;
            }
            Ok(())
        };
        self.restores.fetch_add(1, Ordering::SeqCst);
        let result = apply();
        self.restores.fetch_add(1, Ordering::SeqCst);
        result.map_err(retry)
    }

    /// Fails unless a round may read this data. A restore can bring a volume's deleted files back.
    pub(super) fn check_sources(&self, data: &[DataName], reason: Reason) -> Result<(), PassError> {
        if reason != Reason::Restore {
            return self.volumes.check_claims(data).map_err(|error| match error {
                DataError::WrongData { name, mismatch } => {
                    // The standby has no copy of a disk that is mounted below the data.
                    let has_standby = data.contains(&name);
                    PassError::Failed(mismatch.explain_with(&name, THIS_NODE, has_standby))
                }
                error => error.into(),
            });
        }
        data.iter().filter(|it| !self.volumes.lacks_only_files(it)).try_for_each(|name| {
            if !name.is_bind() && self.volumes.has_lost(name) {
                return Err(PassError::Failed(
                    Problem::new(format!("volume {name:?} is gone"))
                        .about(name)
                        .run("use its standby with", format!("skep volume promote {name}")),
                ));
            }
            Ok(self.volumes.check_claims(std::slice::from_ref(name))?)
        })
    }

    /// Stands for a missing member until a restore creates it. If the restore fails before
    /// that, no task starts on an empty directory.
    pub(super) fn empty_dir(&self) -> Result<PathBuf, DataError> {
        let path = self.volumes.root.join(RESTORES_DIR).join("empty");
        create_dir(&path, 0o700)?;
        Ok(path)
    }

    /// The restore points that this node has of a volume or bind source, oldest first. `copy` is the
    /// ID of a detached copy, or empty.
    pub fn restore_points(&self, name: &DataName, copy: &str) -> Vec<Point> {
        let mut points =
            self.find_history(name, copy).map(|it| it.history.state.points).unwrap_or_default();
        points.retain(|point| point.data.iter().any(|member| member == name));
        points
    }

    /// When the holder of `name` shut down, if this node's copy has all its writes up to then.
    pub fn holder_shutdown(&self, name: &DataName) -> Option<Wall> {
        self.find_history(name, "")?.history.holder_shutdown()
    }

    /// Creates the volume `new` from a restore point of `name`. Needs no manager.
    pub fn restore_into(
        &self,
        name: &DataName,
        copy: &str,
        number: u64,
        new: &DataName,
        allows_damage: bool,
    ) -> Result<(), PassError> {
        check_name(new)?;
        let check_new = || match self.volumes.volume_dir(new).symlink_metadata() {
            Ok(_) => Err(PassError::Failed(
                Problem::new(format!("volume {new} exists: choose another name")).about(new),
            )),
            Err(_) => Ok(()),
        };
        check_new()?;
        let FoundHistory { directory, .. } = self.find_history(name, copy).ok_or_else(|| {
            PassError::Failed(
                Problem::new(format!("this node has no standby copy of {}", name.describe()))
                    .about(name),
            )
        })?;
        let subject = turn_name(&directory);
        let _turn = self.volumes.transfers.wait_for_turn(&subject)?;
        let directory = Replica::open(directory)?.into_history()?.directory;
        let replica = match self.complete_replica(directory.clone()) {
            Err(error) if allows_damage => {
                log::warn!("the user accepts that {error}");
                Replica::open(directory)?
            }
            result => result.map_err(|error| error.about_all([name]))?,
        };
        let staged = self.volumes.trash_path();
        let restore = || {
            let (point, mut data) = (replica.point(number)?, staged.join(DATA_DIR));
            if !allows_damage {
                replica.verify_for_restore(name, point)?;
            }
            create_dir(&staged, 0o700)?;
            if replica.member_dir(name).join(DATA_DIR).is_file() {
                create_dir(&data, 0o755)?;
                data.extend(name.bind_path().and_then(Path::file_name));
            }
            let (tree, disk) =
                (Tree::default().with(name, data), File::open(&staged).context("open", &staged)?);
            let space = || Space::unsized_copy(&disk, reserve());
            rounds::copy(
                &replica.tree(std::slice::from_ref(name)),
                &mut Applier::new(&tree, space()),
            )?;
            let later = replica.state.points.iter().filter(|it| it.number >= number);
            Space::check(&disk, None, later.map(|it| it.bytes).sum(), 0)?;
            replica.rewind(point, &mut Applier::for_replay(&tree))?;
            links::join(&tree)?;
            VolumeMetadata { created_us: clock::wall().0, ..<_>::default() }.write(&staged)?;
            tree.sync()?;
            let _guard = self.volumes.lock.lock();
            check_new()?;
            Ok(self.install(&staged, new, new_stamp())?)
        };
        let result = restore().map_err(|error: PassError| error.about_all([name]));
        log_err_chain!(warn, remove_tree(&staged), "cannot remove an unfinished restore");
        result
    }

    /// The newest copy that has the name in its history. Those of an earlier swarm count last.
    fn find_history(&self, name: &DataName, copy: &str) -> Option<FoundHistory> {
        let has_name = |replica: &Replica| {
            replica.state.points.iter().flat_map(|point| &point.data).any(|member| member == name)
        };
        let histories =
            self.replicas().filter(|it| detached::has_id(it, copy)).filter_map(|replica| {
                let directory = replica.directory.clone();
                Some(FoundHistory { directory, history: replica.into_history().ok()? })
            });
        histories
            .filter(|it| it.history.is_complete() && has_name(&it.history))
            .max_by_key(|it| (it.history.state.node == self.volumes.node_id(), it.history.state.id))
    }

    /// Refuses a deposed leader's round while the files are a mixture of two states.
    pub(super) fn check_not_restoring(&self, request: &NodeRequest) -> Result<(), PassError> {
        match self.last_restore(request) {
            Some((stage, step))
                if step > request.step && matches!(&*stage, "applying" | "linking") =>
            {
                Err(PassError::Busy("a restore is changing the files".into()))
            }
            _ => Ok(()),
        }
    }

    /// The two parts of the name of the file with the changes.
    fn last_restore(&self, request: &NodeRequest) -> Option<(String, u64)> {
        fs::read_dir(self.restore_dir(request)).ok()?.find_map(|entry| {
            let name = entry.ok()?.file_name();
            let (stage, step) = name.to_str()?.split_once('-')?;
            Some((stage.to_owned(), step.parse().ok()?))
        })
    }

    pub(super) fn restore_dir(&self, request: &NodeRequest) -> PathBuf {
        self.volumes.root.join(RESTORES_DIR).join(Tree::key(&request.name))
    }
}

/// Creates the missing members that the file `changes` restores, as directories. Returns the
/// members that then exist.
fn create_missing(
    volumes: &Volumes,
    data: &[DataName],
    changes: Option<&PathBuf>,
) -> Result<Vec<DataName>, PassError> {
    let mut existing = Vec::new();
    for name in data {
        let (path, is_missing) = match name.is_bind() {
            true => locate(name).map(|(path, status)| (path, status.is_none()))?,
            false => (volumes.data_dir(name), volumes.lacks_only_files(name)),
        };
        if is_missing {
            let (own_key, is_restored) = (Tree::key(name), Cell::new(false));
            let observe = |key: &[u8]| {
                is_restored.set(is_restored.get() || key == own_key.as_bytes());
                false
            };
            changes.map_or(Ok(()), |it| {
                read_segment(it, &mut RootFilter::new(&mut Discard, &observe))
            })?;
            if !is_restored.get() {
                continue;
            }
            create_user_dir(&path)?;
            if !name.is_bind() {
                let _guard = volumes.lock.lock();
                volumes.reindex(name);
            }
        }
        existing.push(name.clone());
    }
    Ok(existing)
}

#[cfg(test)]
mod tests {
    use skep_model::standby::NodeAction;

    use super::*;

    #[test]
    fn a_late_request_neither_applies_nor_copies_a_later_restore() {
        let root = std::env::temp_dir().join(format!("skep-late-restore-{}", std::process::id()));
        let standbys = Standbys::new(Volumes::for_test(root.clone()).into());
        let request = |step| {
            let (name, action) = ("data".into(), NodeAction::ApplyRestore);
            NodeRequest { id: 1, step, name, data: Vec::new(), action, last_change: 0 }
        };
        let directory = standbys.restore_dir(&request(0));
        fs::create_dir_all(&directory).unwrap();
        SegmentWriter::create(directory.join("staged-5")).unwrap().finish().unwrap();
        assert!(standbys.apply_restore(&request(4)).is_err());
        standbys.apply_restore(&request(6)).unwrap();
        standbys.check_not_restoring(&request(1)).unwrap();
        fs::rename(directory.join("done-6"), directory.join("applying-6")).unwrap();
        assert!(standbys.check_not_restoring(&request(1)).is_err());
        fs::remove_dir_all(root).unwrap();
    }
}
