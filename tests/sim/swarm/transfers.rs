//! The work that the phases of a volume move do on the two hosts' [volumes](super::volume_disk).

use skep::model::volume_copy::Stamp;
use skep::model::volume_move::{Phase, VolumeMove};

use super::World;
use super::volume_disk::{Transfer, VolumeDisk};

/// Why the work of a phase was not done.
pub(super) enum TransferError {
    /// A host is down, or a container still uses the source.
    Later,
    Refused(&'static str),
}

fn transfer_of<'a>(disk: &'a VolumeDisk, name: &str, id: u64) -> Option<&'a Transfer> {
    disk.transfers.get(name).filter(|(other, _)| *other == id).map(|(_, it)| it)
}

impl World {
    pub(super) fn transfer(&mut self, current: &VolumeMove) -> Result<(), TransferError> {
        let up = |node| self.machine_index(node).filter(|it| self.machines[*it].is_up());
        let (source, target) = (up(current.from), up(current.to).ok_or(TransferError::Later)?);
        // Replacing a disk takes longer than marking its node as Down, which then needs a session.
        let (source, id) = (source.filter(|it| !self.runs_old_image(*it)), current.id);
        let result = current.volumes.iter().try_for_each(|name| match current.phase {
            Phase::Copying => self.check_copy(source.ok_or(TransferError::Later)?, target, name),
            Phase::Stopping => {
                self.copy_final(source.ok_or(TransferError::Later)?, target, name, id)
            }
            Phase::Committed => self.publish(target, name, id),
            Phase::Published => self.remove_source(source.ok_or(TransferError::Later)?, name, id),
            Phase::Aborting | Phase::Completed | Phase::Failed => {
                for machine in source.into_iter().chain([target]) {
                    let transfers = &mut self.machines[machine].runtime.volumes.transfers;
                    transfers.retain(|_, (other, it)| *other != id || *it == Transfer::Published);
                }
                Ok(())
            }
        });
        source.into_iter().chain([target]).for_each(|machine| self.on_volumes_changed(machine));
        result
    }

    /// Whether the source still has the volume, or the target has received it and can publish it.
    pub(super) fn has_data_of_move(&self, current: &VolumeMove, name: &str) -> bool {
        let target = self.machine_index(current.to).map(|it| &self.machines[it].runtime.volumes);
        let moved = Stamp::of_move(current.id, name).id;
        let has_other = self.copy_on(current.to, name).is_some_and(|it| it.stamp.id != moved);
        self.copy_on(current.from, name).is_some()
            || (!has_other && target.is_some_and(|it| transfer_of(it, name, current.id).is_some()))
    }

    fn check_copy(&self, source: usize, target: usize, name: &str) -> Result<(), TransferError> {
        if !self.machines[source].runtime.volumes.copies.contains_key(name) {
            return Err(TransferError::Refused("no such volume"));
        }
        self.check_name_is_free(target, name)
    }

    fn check_name_is_free(&self, target: usize, name: &str) -> Result<(), TransferError> {
        let runtime = &self.machines[target].runtime;
        let has_content = runtime.volumes.copies.get(name).is_some_and(|it| !it.content.is_empty());
        if has_content || runtime.uses_volume(name) {
            return Err(TransferError::Refused("a volume of that name already exists"));
        }
        Ok(())
    }

    fn copy_final(
        &mut self,
        source: usize,
        target: usize,
        name: &str,
        id: u64,
    ) -> Result<(), TransferError> {
        self.check_copy(source, target, name)?;
        let runtime = &mut self.machines[source].runtime;
        if runtime.uses_volume(name) {
            return Err(TransferError::Later);
        }
        runtime.volumes.transfers.insert(name.to_owned(), (id, Transfer::Frozen));
        let staged = Transfer::Staged(runtime.volumes.copies[name].content.clone());
        self.machines[target].runtime.volumes.transfers.insert(name.to_owned(), (id, staged));
        Ok(())
    }

    fn publish(&mut self, target: usize, name: &str, id: u64) -> Result<(), TransferError> {
        let content = match transfer_of(&self.machines[target].runtime.volumes, name, id) {
            Some(Transfer::Staged(content)) => content.clone(),
            Some(Transfer::Published) => return Ok(()),
            Some(Transfer::Frozen) | None => {
                return Err(TransferError::Refused("there is no verified copy of the volume"));
            }
        };
        self.check_name_is_free(target, name)?;
        let disk = &mut self.machines[target].runtime.volumes;
        disk.copies.remove(name);
        disk.get_or_create(name, Stamp::of_move(id, name).id).content = content;
        disk.transfers.insert(name.to_owned(), (id, Transfer::Published));
        Ok(())
    }

    fn remove_source(&mut self, source: usize, name: &str, id: u64) -> Result<(), TransferError> {
        let disk = &mut self.machines[source].runtime.volumes;
        if disk.copies.contains_key(name) && transfer_of(disk, name, id) != Some(&Transfer::Frozen)
        {
            return Err(TransferError::Refused("the volume may have changed after it was copied"));
        }
        disk.copies.remove(name);
        disk.transfers.retain(|other, (other_id, _)| (other.as_str(), *other_id) != (name, id));
        Ok(())
    }
}
