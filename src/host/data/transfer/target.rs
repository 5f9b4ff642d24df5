//! The requests to the node that a volume moves to, and the life cycle of its staging copy.
//!
//! An abandoned incomplete copy is deleted. A verified copy is deleted only on request, because the
//! cluster may have committed the move.
//!
//! An incomplete copy counts as abandoned after a day; `volume rm --force` deletes it at once. The
//! target refuses a volume whose directory is a mount point or a symbolic link.

use std::fs::File;
use std::path::PathBuf;
use std::sync::{Arc, MutexGuard, Weak};
use std::time::Duration;

use skep_model::data_name::DataName;
use skep_model::problem::Problem;
use skep_model::volume_copy::Stamp;
use skep_transfer::{Channel, Message, PassError, Space};

use super::bind;
use super::rounds::Memory;
use super::session::{Session, refusal};
use super::state::{Phase, State, Table, Transfers};
use crate::data::bind::Obstacle;
use crate::data::bind::publish::create_staging;
use crate::data::error::{DataError, IoContext};
use crate::data::files::{is_empty, remove_tree, sync_dir};
use crate::data::volume::{DATA_DIR, VolumeMetadata, Volumes};
use crate::fs::create_dir;
use crate::images::Limits;

const STAGING_DIR: &str = "volume";
const SCRATCH_DIR: &str = "links";

/// How often abandoned copies are looked for, while an incomplete copy exists.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(3_600);

impl Session<'_> {
    pub(super) fn receive(
        &self,
        is_final: bool,
        channel: &mut Channel<'_>,
    ) -> Result<(), PassError> {
        let Message::Offer(offer) = channel.receive()? else {
            return Err(PassError::protocol("no offer"));
        };
        match self.phase() {
            // A repeated pass must not invalidate a copy whose move may be committed.
            Some(Phase::Verified { token }) if offer.freeze_token == Some(token) => return Ok(()),
            Some(Phase::Published) => return Ok(()),
            None | Some(Phase::Receiving | Phase::Verified { .. }) => {}
            Some(_) => return Err(refusal("this move has already ended")),
        }
        let transfers = &self.volumes.transfers;
        self.volumes.check_can_receive(self.name)?;
        self.check_name_is_free()?;
        let staging = transfers.staging(self.name);
        let beside = self.name.is_bind().then(|| bind::staging(self.name)).transpose()?;
        let data = beside.as_ref().unwrap_or(&staging).join(DATA_DIR);
        let existing = data.ancestors().find(|it| it.is_dir()).unwrap_or(&data);
        let disk = File::open(existing).context("open", existing)?;
        let (staged, reserve) = (File::open(&data).ok(), Limits::default().disk_reserve_bytes);
        let space = Space::check(&disk, staged.as_ref(), offer.usage.disk_bytes, reserve)?;

        transfers.set(&mut transfers.lock(), self.name, self.state(Phase::Receiving))?;
        create_dir(&staging, 0o701)?;
        beside.as_deref().map_or(Ok(()), create_staging)?;
        if !data.exists() {
            create_dir(&data, 0o700)?;
        }
        Transfers::watch_for_expiry(transfers);
        let root = File::open(&data).context("open", &data)?;
        VolumeMetadata { labels: offer.labels, created_us: offer.created_us }.write(&staging)?;
        let scratch = beside.unwrap_or_else(|| transfers.directory(self.name)).join(SCRATCH_DIR);
        let token = match self.take_memory() {
            Some(Memory::Target(token)) if staged.is_some() => token,
            _ => 0,
        };
        if offer.has_rounds {
            remove_tree(&scratch)?;
            channel.send(&Message::Accept)?;
            self.receive_rounds(&self.tree(data), token, space, is_final, channel)?;
        } else {
            channel.send(&Message::Accept)?;
            skep_transfer::receive(&root, &scratch, space, is_final, channel)?;
        }
        if !is_final {
            return Ok(());
        }
        let token = offer.freeze_token.ok_or_else(|| PassError::protocol("no freeze token"))?;
        // A starting task needs this lock too, so none can take the name between check and fence.
        let mut table = transfers.lock();
        self.check_name_is_free()?;
        Ok(transfers.set(&mut table, self.name, self.state(Phase::Verified { token }))?)
    }

    /// Fails unless this node has no volume of the name, or an empty and unused one on the disk of
    /// the data root. A bind source may have content, if that can be set aside.
    pub(super) fn check_name_is_free(&self) -> Result<(), PassError> {
        if self.name.is_bind() {
            self.volumes
                .check_replaceable(&self.volumes.locate_data(self.name)?.0, Obstacle::Home)?;
            return self.check_unused();
        }
        let volume_dir = self.volumes.volume_dir(self.name);
        let data = volume_dir.join(DATA_DIR);
        if let Some(volume) = self.volumes.get(self.name)
            && (!volume.options.is_empty() || !(data.is_symlink() || is_empty(&data)?))
        {
            return Err(refusal(
                Problem::new("a volume of that name already exists and is not empty")
                    .separated_by("; ")
                    .mention(
                        "if you no longer need it, run",
                        format!("skep volume rm --node self {}", self.name),
                    )
                    .advise(" on that node"),
            ));
        }
        if volume_dir.is_symlink() || data.symlink_metadata().is_ok() {
            self.open_data()?;
        }
        self.check_unused()
    }

    pub(super) fn publish(&self) -> Result<(), PassError> {
        match self.phase() {
            Some(Phase::Verified { .. }) if self.name.is_bind() => return self.publish_bind(),
            Some(Phase::Verified { .. }) => {}
            Some(Phase::Published) => return Ok(()),
            _ => return Err(refusal("there is no verified copy of the volume")),
        }
        let volumes = self.volumes;
        let (staging, volume_dir) =
            (volumes.transfers.staging(self.name), volumes.volume_dir(self.name));
        let guard = volumes.lock.lock();
        self.check_name_is_free()?;
        volumes.write_stamp(&staging, Stamp::of_move(self.id, self.name))?;
        let empty = volume_dir.exists().then(|| volumes.move_to_trash(&volume_dir)).transpose()?;
        std::fs::rename(&staging, &volume_dir).context("publish the volume", &volume_dir)?;
        volumes.reindex(self.name);
        drop(guard);
        let synced = sync_dir(&volumes.root);
        let published = self.state(Phase::Published);
        volumes.transfers.force(&mut volumes.transfers.lock(), self.name, published);
        synced?;
        if let Some(Err(err)) = empty.map(|trash| remove_tree(&trash)) {
            log_chain!(warn, err, "cannot remove the replaced empty volume");
        }
        Ok(())
    }
}

/// Sets the state and deletes the staging copy, if there is one.
pub(super) fn discard_staging(
    volumes: &Volumes,
    mut table: MutexGuard<'_, Table>,
    name: &DataName,
    state: State,
) -> Result<(), DataError> {
    volumes.transfers.force(&mut table, name, state);
    if name.is_bind() {
        drop(table);
        return volumes.transfers.remove_data(name);
    }
    let paths = volumes.transfers.data_paths(name).into_iter().filter(|path| path.exists());
    let trash: Result<Vec<_>, _> = paths.map(|path| volumes.move_to_trash(&path)).collect();
    drop(table);
    trash?.iter().try_for_each(|path| remove_tree(path))
}

impl Transfers {
    /// Completes the state changes that a crash has interrupted.
    pub(in crate::data) fn recover(self: &Arc<Self>, volume_exists: &dyn Fn(&DataName) -> bool) {
        let mut table = self.lock();
        for (name, state) in table.states.clone() {
            let is_staged = self.staging(&name).exists();
            if matches!(state.phase, Phase::Verified { .. }) && !is_staged {
                let phase = if volume_exists(&name) { Phase::Published } else { Phase::Aborted };
                self.force(&mut table, &name, state.with(phase));
            }
        }
        drop(table);
        Self::watch_for_expiry(self);
    }

    pub(super) fn staging(&self, name: &DataName) -> PathBuf {
        self.directory(name).join(STAGING_DIR)
    }

    fn data_paths(&self, name: &DataName) -> [PathBuf; 2] {
        [self.staging(name), self.directory(name).join(SCRATCH_DIR)]
    }

    /// Deletes a staging copy. That of a bind source comes first, so that a failure is retried.
    fn remove_data(&self, name: &DataName) -> Result<(), DataError> {
        if name.is_bind() && self.staging(name).exists() {
            remove_tree(&bind::staging(name)?)?;
        }
        self.data_paths(name).iter().try_for_each(|path| remove_tree(path))
    }

    /// The volumes that have a staging copy that is not verified.
    fn unverified(&self, table: &Table) -> Vec<DataName> {
        let unverified = table.states.iter().filter(|(name, state)| {
            !matches!(state.phase, Phase::Verified { .. }) && self.staging(name).exists()
        });
        unverified.map(|(name, _)| name.clone()).collect()
    }

    /// Starts a thread that deletes abandoned copies, and exits when no unverified copy is left.
    fn watch_for_expiry(this: &Arc<Self>) {
        let mut table = this.lock();
        if table.has_expiry_thread || this.unverified(&table).is_empty() {
            return;
        }
        let weak = Arc::downgrade(this);
        let watch = move || {
            std::thread::sleep(EXPIRY_INTERVAL);
            while Weak::upgrade(&weak).is_some_and(|transfers| transfers.expire()) {
                std::thread::sleep(EXPIRY_INTERVAL);
            }
        };
        match std::thread::Builder::new().name("volumes".to_owned()).spawn(watch) {
            Ok(_detached) => table.has_expiry_thread = true,
            Err(error) => log::warn!("cannot watch for abandoned volume moves: {error}"),
        }
    }

    /// Deletes the abandoned copies. Returns whether unverified copies remain. The phase stays, so
    /// that the move can still start over.
    pub(super) fn expire(&self) -> bool {
        let names = self.unverified(&self.lock());
        for name in names {
            let table = self.lock();
            if !table.states.get(&name).is_some_and(State::is_abandoned) {
                continue;
            }
            let Some(_turn) = self.take_idle_turn(table, name.as_str()) else { continue };
            log::info!("removing the incomplete copy of volume {name}: its move was abandoned");
            log_err_chain!(error, self.remove_data(&name));
        }
        let mut table = self.lock();
        table.has_expiry_thread = !self.unverified(&table).is_empty();
        table.has_expiry_thread
    }
}
