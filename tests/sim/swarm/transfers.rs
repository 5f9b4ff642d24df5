//! What the operations of a volume move do to the hosts' [volumes](super::volume_disk). The hosts
//! refuse the same requests as `skep_host::data::transfer`.

use skep_base::id::NodeId;
use skep_logic::volume_moves::io::{Action, Failure, Operation};
use skep_model::data_name::DataName;
use skep_model::volume_copy::Stamp;
use skep_model::volume_move::VolumeMove;

use super::World;
use super::volume_disk::{Transfer, VolumeDisk};

type Refusable<T = ()> = Result<T, &'static str>;

fn transfer_of<'a>(disk: &'a VolumeDisk, name: &DataName, id: u64) -> Option<&'a Transfer> {
    disk.transfers.get(name).filter(|(other, _)| *other == id).map(|(_, it)| it)
}

impl World {
    pub(super) fn transfer(&mut self, operation: &Operation) -> Result<(), Failure> {
        let Operation { id, from, to, ref action } = *operation;
        let node = match action {
            Action::RemoveSource { .. } => from,
            Action::Abort { node, .. } => *node,
            _ => to,
        };
        let host = self.transfer_host(node)?;
        let result = match action {
            Action::Prefetch { .. } | Action::Probe => Ok(()),
            Action::Copy { volume, is_final } => {
                self.copy((self.transfer_host(from)?, host), volume, id, *is_final)
            }
            Action::Publish { volume } => self.publish(host, volume, id),
            Action::RemoveSource { volume } => self.remove_source(host, volume, id),
            Action::Abort { volume, .. } => self.abort_transfer(host, volume, id),
        };
        self.on_volumes_changed(host);
        result.map_err(|reason| Failure::Refused(node, <_>::default(), reason.into()))
    }

    /// The host that serves the node's transfers.
    pub(super) fn transfer_host(&self, node: NodeId) -> Result<usize, Failure> {
        // Replacing a disk takes longer than marking its node as Down, which then needs a session.
        let serves = |it: &usize| self.machines[*it].is_up() && !self.runs_old_image(*it);
        self.machine_index(node).filter(serves).ok_or(Failure::Disconnected(node))
    }

    /// Whether the source still has the volume, or the target has received it and can publish it.
    pub(super) fn has_data_of_move(&self, current: &VolumeMove, name: &DataName) -> bool {
        let target = self.machine_index(current.to).map(|it| &self.machines[it].runtime.volumes);
        let moved = Stamp::of_move(current.id, name).id;
        let has_other = self.copy_on(current.to, name).is_some_and(|it| it.stamp.id != moved);
        self.copy_on(current.from, name).is_some()
            || (!has_other
                && target.is_some_and(|it| {
                    matches!(
                        transfer_of(it, name, current.id),
                        Some(Transfer::Staged(_) | Transfer::Published)
                    )
                }))
    }

    fn transfer_state(&self, host: usize, name: &DataName, id: u64) -> Refusable<Option<Transfer>> {
        let disk = &self.machines[host].runtime.volumes;
        if disk.transfers.get(name).is_some_and(|(latest, _)| *latest > id) {
            return Err("a later move of this volume has started");
        }
        Ok(transfer_of(disk, name, id).cloned())
    }

    fn set_transfer_state(&mut self, host: usize, name: &DataName, id: u64, state: Transfer) {
        self.machines[host].runtime.volumes.transfers.insert(name.clone(), (id, state));
    }

    fn check_name_is_free(&self, target: usize, name: &DataName) -> Refusable {
        let runtime = &self.machines[target].runtime;
        let has_content = runtime.volumes.copies.get(name).is_some_and(|it| !it.content.is_empty());
        if (has_content && !name.is_bind()) || runtime.uses_volume(name) {
            return Err("a volume of that name already exists");
        }
        Ok(())
    }

    fn copy(
        &mut self,
        (source, target): (usize, usize),
        name: &DataName,
        id: u64,
        is_final: bool,
    ) -> Refusable {
        let runtime = &self.machines[source].runtime;
        let content = runtime.volumes.copies.get(name).ok_or("no such volume")?.content.clone();
        let was_frozen = match self.transfer_state(source, name, id)? {
            Some(Transfer::Frozen) => true,
            None | Some(Transfer::Copying) if is_final && runtime.uses_volume(name) => {
                return Err("a container uses the volume");
            }
            None | Some(Transfer::Copying) => false,
            Some(_) => return Err("this move has already ended"),
        };
        let state = if was_frozen || is_final { Transfer::Frozen } else { Transfer::Copying };
        self.set_transfer_state(source, name, id, state);
        match self.transfer_state(target, name, id)? {
            Some(Transfer::Staged(staged)) if was_frozen && staged == content => return Ok(()),
            Some(Transfer::Published) => return Ok(()),
            None | Some(Transfer::Copying | Transfer::Staged(_)) => {}
            Some(_) => return Err("this move has already ended"),
        }
        self.check_name_is_free(target, name)?;
        let state = if is_final { Transfer::Staged(content) } else { Transfer::Copying };
        self.set_transfer_state(target, name, id, state);
        Ok(())
    }

    fn publish(&mut self, target: usize, name: &DataName, id: u64) -> Refusable {
        let content = match self.transfer_state(target, name, id)? {
            Some(Transfer::Staged(content)) => content,
            Some(Transfer::Published) => return Ok(()),
            _ => return Err("there is no verified copy of the volume"),
        };
        self.check_name_is_free(target, name)?;
        let disk = &mut self.machines[target].runtime.volumes;
        disk.discard(name);
        disk.get_or_create(name, Stamp::of_move(id, name).id).content = content;
        self.set_transfer_state(target, name, id, Transfer::Published);
        Ok(())
    }

    fn remove_source(&mut self, source: usize, name: &DataName, id: u64) -> Refusable {
        let state = self.transfer_state(source, name, id)?;
        let copies = &mut self.machines[source].runtime.volumes.copies;
        if state == Some(Transfer::Frozen) {
            copies.retain(|other, _| other != name || name.is_bind());
            self.set_transfer_state(source, name, id, Transfer::Removed);
        } else if state != Some(Transfer::Removed) && copies.contains_key(name) && !name.is_bind() {
            return Err("the volume may have changed after it was copied");
        }
        Ok(())
    }

    fn abort_transfer(&mut self, host: usize, name: &DataName, id: u64) -> Refusable {
        if let Some(Transfer::Published | Transfer::Removed) =
            self.transfer_state(host, name, id)?
        {
            return Err("the move is already complete");
        }
        self.set_transfer_state(host, name, id, Transfer::Aborted);
        Ok(())
    }
}
