//! Planned work: the old holder's part in a switchover, and the last rounds before a shutdown.

use skep_base::id::NodeId;
use skep_logic::node;
use skep_logic::standby::io::{Input, Operation};
use skep_logic::volume_moves::io::Failure;
use skep_model::standby::{Phase, Standby};

use super::hosts::{Replica, refusal, require};
use super::{TICK, group_of};
use crate::swarm::World;

/// A holder asks for its last rounds once in this many ticks.
const SHUTDOWN_TICKS: u64 = 20;

impl World {
    pub(super) fn copy_history(&mut self, operation: &Operation) -> Result<(), Failure> {
        let Operation { id, holder, standby, ref name, .. } = *operation;
        let kept = self
            .disk_of(holder)?
            .replicas
            .get(name)
            .filter(|replica| replica.promotion.is_some_and(|step| step < id));
        let received = kept.ok_or_else(|| refusal(holder, "no history"))?.points.clone();
        self.check_writable(standby)?;
        let replica = self.take_replica(operation)?;
        let is_unused = replica.promotion.is_some() || replica.points.is_empty();
        require(replica.id < id && is_unused, standby, "it already has a history")?;
        *replica = Replica { id, received, ..Replica::default() };
        Ok(())
    }

    pub(super) fn reuse_files(&mut self, operation: &Operation) -> Result<(), Failure> {
        let Operation { id, standby, .. } = *operation;
        let replica = self.take_replica(operation)?;
        if replica.id == id && replica.promotion.is_none() && !replica.points.is_empty() {
            return Ok(());
        }
        let newest = replica.received.last().filter(|_| replica.id == id).cloned();
        let newest = newest.ok_or_else(|| refusal(standby, "no history"))?;
        self.check_replaceable(standby, operation)?;
        for name in &operation.data {
            let is_claimed =
                self.disk_of(standby)?.is_claimed(name).ok_or(Failure::Disconnected(standby))?;
            require(!is_claimed, standby, "a service claims it")?;
        }
        for name in &operation.data {
            if self.take_replica(operation)?.unpublished.contains_key(name) {
                continue;
            }
            let is_released = self.is_group_released(group_of(name));
            let disk = self.disk_of(standby)?;
            let content = disk.copies.get(name).map(|it| it.content.clone());
            if content.as_ref() != newest.files.get(name) {
                let is_over =
                    self.reference.store.standbys().iter().all(|it| it.step != operation.step);
                assert!(
                    is_released || is_over,
                    "invariant_the_old_files_stay_until_they_are_reused: {operation:?}"
                );
                return Err(refusal(standby, "the files have changed"));
            }
            disk.discard(name);
            self.take_replica(operation)?
                .unpublished
                .insert(name.clone(), content.unwrap_or_default());
            self.on_volumes_changed(self.transfer_host(standby)?);
            self.stop_between_volumes(standby)?;
        }
        let replica = self.take_replica(operation)?;
        replica.points = std::mem::take(&mut replica.received);
        Ok(())
    }

    /// Checks a standby whose phase `Reversing` has ended.
    pub(super) fn check_reversal(&mut self, record: &Standby) {
        if !record.error.is_empty() {
            return self.count("switchovers that lost the history");
        }
        let Some(replica) = self.replica_of(record) else { return };
        assert!(
            replica.id == record.id && !replica.points.is_empty(),
            "invariant_a_switchover_keeps_the_history: {record:?}"
        );
        self.count("histories that outlasted a switchover");
    }

    /// Asks the leader as a holder does that shuts down, and checks a positive response.
    pub(super) fn poll_last_rounds(&mut self) {
        if self.standbys.shutdown.is_none() && (self.now.0 / TICK.0).is_multiple_of(SHUTDOWN_TICKS)
        {
            let holder = self.reference.store.standbys().first().map(|it| it.copied.holder);
            self.standbys.shutdown = holder.zip(Some(self.next_serial()));
        }
        let leader = self
            .machines
            .iter()
            .position(|machine| machine.manager().is_some_and(|manager| manager.is_leader()));
        let Some(((node, token), leader)) = self.standbys.shutdown.zip(leader) else { return };
        self.step_node(leader, node::io::Input::Standby(Input::Shutdown { node, token }));
        self.check_last_rounds(leader, node, token);
        self.run_node(leader);
    }

    fn check_last_rounds(&mut self, leader: usize, node: NodeId, token: u64) {
        let Some(leader) = self.machines[leader].node.as_ref() else { return };
        let Some(store) = leader.manager().filter(|it| it.is_leader()).map(|it| it.store()) else {
            return;
        };
        let (result, mut records) =
            (leader.standbys().has_copied_last_writes(node), store.standbys());
        records.retain(|it| {
            result == Ok(true)
                && it.phase == Phase::Copying
                && store.volume(&it.name).is_claimed_on(node)
        });
        self.standbys.shutdown.take_if(|_| result != Ok(false));
        for record in records {
            let Some(newest) = self.replica_of(&record).and_then(|it| it.points.last()) else {
                continue;
            };
            assert!(
                newest.serial > token,
                "invariant_a_last_round_begins_after_its_request: {record:?}"
            );
            self.count("last rounds before a shutdown");
        }
    }

    fn replica_of(&self, record: &Standby) -> Option<&Replica> {
        self.machines[self.machine_index(record.node)?].runtime.volumes.replicas.get(&record.name)
    }
}
