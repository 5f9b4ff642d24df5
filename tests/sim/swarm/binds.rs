//! What happens only to bind sources: unrelated files appear at their path on other nodes, and
//! nodes set superseded copies aside.

use skep_model::data_name::DataName;

use super::World;
use super::volume_disk::DataWrite;
use crate::trace::trace;

impl World {
    /// Puts files at a claimed path on a node that has nothing to do with it.
    pub(super) fn add_stale_files(&mut self, machine: usize, path: &DataName) {
        let (record, serial) = (self.reference.store.volume(path), self.next_serial());
        let host = &mut self.machines[machine];
        let is_elsewhere = !record.copies.is_empty() && !record.is_claimed_on(host.id);
        if path.is_bind() && is_elsewhere && !host.runtime.volumes.knows(path) {
            trace!(self.now, "{machine} gets stale files at {path}");
            host.runtime
                .volumes
                .get_or_create(path, 0)
                .content
                .push(DataWrite { serial, definition: 0 });
            self.count("stale files at a bind's path");
        }
    }

    /// Stamps the claimed paths of a host, and sets its superseded copies aside.
    pub(super) fn refresh_binds(&mut self, machine: usize) {
        let (node, runtime) = (self.machines[machine].id, &mut self.machines[machine].runtime);
        runtime.volumes.refresh_binds();
        let mut paths = runtime.volumes.superseded();
        paths.retain(|path| !runtime.uses_volume(path));
        for path in paths {
            trace!(self.now, "{machine} sets {path} aside");
            assert!(
                !self.has_only_current_copy(node, &path)
                    || self.is_unaware_of_choice(machine, &path),
                "invariant_current_data_is_not_set_aside: {path} on {machine}"
            );
            self.machines[machine].runtime.volumes.discard(&path);
            self.count("binds set aside");
        }
    }

    /// Whether no node still has a bind source at its path that a move or a promotion has left.
    pub(super) fn old_binds_are_set_aside(&self) -> bool {
        let disks = self.machines.iter().map(|host| (host.id, &host.runtime.volumes));
        disks.filter(|_| self.scenario.standbys).all(|(node, disk)| {
            disk.copies.iter().filter(|(name, _)| name.is_bind()).all(|(path, copy)| {
                copy.stamp.generation == 0
                    || self.volume_data.released.contains(path)
                    || self.moves.kept_sources.contains(&(node, path.clone()))
                    || self.reference.store.volume(path).is_claimed_on(node)
            })
        })
    }
}
