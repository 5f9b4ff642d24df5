//! The requests to the node that a volume leaves.
//!
//! From the final copy until the move ends, `volume rm` refuses the volume without `--force`.

use skep_model::problem::Problem;
use skep_transfer::rounds::Index;
use skep_transfer::{Channel, Message, Offer, PassError, Usage};

use super::rounds::Memory;
use super::session::{Session, refusal};
use super::state::Phase;
use crate::data::archive::VolumeContent;
use crate::data::files::{remove_tree, sync_dir};
use crate::data::volume::{VolumeMetadata, fill, has_options};

impl Session<'_> {
    fn open_source(&self) -> Result<(VolumeContent, VolumeMetadata), PassError> {
        if self.name.is_bind() {
            return Ok((self.volumes.open_content(self.name)?, VolumeMetadata::default()));
        }
        let volume_dir = self.volumes.volume_dir(self.name);
        // Waits for a removal that began before this request. Later ones are refused.
        let guard = self.volumes.lock.lock();
        let volume = self.volumes.get(self.name).ok_or_else(|| refusal("no such volume"))?;
        drop(guard);
        if has_options(&volume_dir) {
            return Err(refusal(
                "the volume has driver options, so its data is on a device or server that skep \
                 does not manage",
            ));
        }
        self.volumes.require_disk(self.name)?;
        self.volumes.check_recorded_disk(self.name)?;
        let directory = self.open_data()?;
        fill::resume(&volume_dir)?;
        let metadata = VolumeMetadata { labels: volume.labels, created_us: volume.created.0 };
        Ok((VolumeContent { directory, path: self.volumes.data_dir(self.name) }, metadata))
    }

    pub(super) fn send(&self, is_final: bool, channel: &mut Channel<'_>) -> Result<(), PassError> {
        let (VolumeContent { directory: root, path }, metadata) = self.open_source()?;
        let (is_file, tree) = (path.is_file(), self.tree(path));
        let freeze_token = self.begin_pass(is_final)?;
        if is_final {
            self.volumes.record_moved_baselines(self.name);
        }
        let (index, usage) = match self.take_memory() {
            Some(Memory::Source(index, usage)) if is_final => (Some(*index), usage),
            _ => ((is_file && is_final).then(Index::new).transpose()?, Usage::measure(&root)?),
        };
        let has_rounds =
            if is_final { index.is_some() } else { is_file || tree.check_suitable().is_ok() };
        let VolumeMetadata { labels, created_us } = metadata;
        let offer = Offer { labels, created_us, usage, freeze_token, has_rounds };
        channel.send(&Message::Offer(offer))?;
        let mut response = channel.receive()?;
        if response == Message::Accept {
            if has_rounds {
                self.send_rounds(&tree, index, usage, channel)?;
            } else {
                skep_transfer::send(&root, channel)?;
            }
            // No task may start before the target has verified its copy.
            response = channel.receive()?;
        }
        match response {
            Message::Done => Ok(()),
            _ => Err(PassError::protocol("an unexpected response")),
        }
    }

    /// Records the pass, and freezes the volume for the final one. Returns the freeze token.
    fn begin_pass(&self, is_final: bool) -> Result<Option<u64>, PassError> {
        // A starting task needs this lock too, so either it sees the fence or this sees the task.
        let mut table = self.volumes.transfers.lock();
        let (phase, token) = match self.phase_in(&table) {
            Some(Phase::Frozen { token, .. }) => return Ok(Some(token)),
            None | Some(Phase::Sending) if is_final => {
                self.check_unused()?;
                let token = getrandom::u64()
                    .map_err(|error| refusal(format!("cannot generate a token: {error}")))?;
                (Phase::Frozen { token, fenced: self.tasks.all()? }, Some(token))
            }
            None | Some(Phase::Sending) => (Phase::Sending, None),
            Some(_) => return Err(refusal("this move has already ended")),
        };
        self.volumes.transfers.force(&mut table, self.name, self.state(phase));
        Ok(token)
    }

    /// Only ends the move of a bind source, because no volume has its name.
    pub(super) fn remove_source(&self) -> Result<(), PassError> {
        let volumes = self.volumes;
        let exists = volumes.get(self.name).is_some();
        let fenced = match self.phase() {
            Some(Phase::Frozen { fenced, .. }) => fenced,
            // A volume of this name would be a new one.
            Some(Phase::Removed { .. }) => return Ok(()),
            _ if !exists => return Ok(()),
            _ => {
                return Err(refusal(
                    Problem::new(
                        "the volume was kept, because it may have changed after it was copied",
                    )
                    .separated_by("; ")
                    .mention("check it, and remove it with", "skep volume rm --node self")
                    .advise(" on that node"),
                ));
            }
        };
        let trash = exists.then(|| volumes.detach(self.name, volumes.lock.lock())).transpose()?;
        sync_dir(&volumes.root)?;
        let removed = self.state(Phase::Removed { fenced });
        // Deleting first makes room for the state on a full disk.
        let deleted = trash.map_or(Ok(()), |trash| remove_tree(&trash));
        volumes.transfers.force(&mut volumes.transfers.lock(), self.name, removed);
        Ok(deleted?)
    }
}
