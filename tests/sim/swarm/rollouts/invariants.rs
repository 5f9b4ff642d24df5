//! Checks what rollouts do to the hosts' data and gates, and what they leave in the store.

use std::collections::BTreeSet;

use skep_base::id::TaskId;
use skep_model::project_record::{self, ProjectRecord};
use skep_model::rollout::{EventKind, Gate, Phase, Rollout};
use skep_model::service::ServiceSpec;
use skep_model::standby::Freshness;

use super::PROJECT;
use crate::swarm::World;
use crate::swarm::volume_disk::DataWrite;
use crate::swarm::volumes::definition_of;

fn definitions<'a>(specs: impl Iterator<Item = &'a ServiceSpec>) -> BTreeSet<(String, u64, bool)> {
    specs.map(|spec| (spec.name.to_string(), definition_of(&spec.task), spec.stopped)).collect()
}

fn has_event(rollout: &Rollout, kind: EventKind) -> bool {
    rollout.events.iter().any(|event| event.kind == kind)
}

impl World {
    /// Checks a restore that replaces the writes `old` of a volume with `new`.
    pub(in crate::swarm) fn invariant_a_rollback_loses_no_write(
        &self,
        old: &[DataWrite],
        new: &[DataWrite],
    ) {
        if self.rollouts.is_restore_manual {
            return;
        }
        let kept = BTreeSet::from_iter(new.iter().map(|write| write.serial));
        let removed = old.iter().map(|write| write.serial).filter(|serial| !kept.contains(serial));
        let lost = Vec::from_iter(removed.filter(|it| self.rollouts.acknowledged.contains(it)));
        assert!(lost.is_empty(), "invariant_a_rollback_loses_no_write: {lost:?}");
    }

    /// Checks a gate that a host is about to give a task. A deposed leader commits nothing, so a
    /// host must not close or open a project on its word.
    pub(in crate::swarm) fn invariant_only_a_committed_step_takes_effect(
        &self,
        machine: usize,
        task: TaskId,
        new: &Gate,
    ) {
        let old = self.machines[machine].runtime.task_dirs.get(&task).map(|dir| &dir.gate);
        let is_committed = match (old, new) {
            (_, Gate::Closed { id, .. }) => self.rollouts.closures.contains(id),
            (Some(Gate::Closed { id, .. }), Gate::Open) => self.rollouts.last.closure != Some(*id),
            _ => true,
        };
        assert!(
            is_committed,
            "invariant_only_a_committed_step_takes_effect: {task} on {machine}: {old:?} to {new:?}"
        );
    }

    /// Follows the committed changes of the rollout.
    pub(in crate::swarm) fn track_rollouts(&mut self) {
        for new in std::mem::take(&mut self.reference.rollout_changes) {
            let old = std::mem::replace(&mut self.rollouts.last, new.clone());
            match (old.closure, new.closure) {
                (None, Some(id)) => {
                    self.rollouts.closures.insert(id);
                    self.rollouts.closure_term = self.reference.last.1;
                }
                (Some(_), None) if self.rollouts.closure_term != self.reference.last.1 => {
                    self.count("closures that outlasted their leader");
                }
                _ => {}
            }
            if (old.id, old.phase) != (new.id, new.phase) {
                self.track_phase(&old, &new);
            }
            self.schedule_rollout_fault();
        }
        self.invariant_a_settled_project_has_one_revision();
    }

    fn track_phase(&mut self, old: &Rollout, new: &Rollout) {
        match new.phase {
            Phase::Applying => self.rollouts.is_restore_manual = false,
            Phase::RollingBack => {
                self.rollouts.is_restore_manual = old.phase == Phase::Halted;
                if has_event(new, EventKind::Opened) {
                    self.count("rollbacks after the project opened");
                }
            }
            Phase::Finishing => self.invariant_a_standby_has_the_migration(new),
            Phase::Completed => self.count("completed rollouts"),
            Phase::RolledBack => {
                self.count("rollouts that rolled back");
                if has_event(new, EventKind::Restoring) && !self.rollouts.is_restore_manual {
                    self.count("automatic restores");
                }
            }
            Phase::Halted => self.count("halted rollouts"),
            Phase::Halting => {}
        }
    }

    /// The revision that the project's record names.
    pub(super) fn current_revision(&self) -> u64 {
        let stored = self.reference.store.resource_named(project_record::RESOURCE_KIND, PROJECT);
        let record = stored.map(|it| ProjectRecord::decode(&it.payload).unwrap());
        record.and_then(|it| it.history.revisions.current).map_or(0, |revision| revision.number)
    }

    fn invariant_a_settled_project_has_one_revision(&self) {
        let Some(rollout) = self.rollout().filter(|it| it.phase.is_finished() && !self.removing)
        else {
            return;
        };
        let current = self.current_revision();
        let is_accepted = rollout.revision.is_some_and(|revision| revision.number == current);
        assert_eq!(
            (definitions(self.reference.store.services().map(|it| &it.spec)), is_accepted),
            (
                definitions(self.rollouts.revisions[&current].iter()),
                rollout.phase == Phase::Completed
            ),
            "invariant_a_settled_project_has_one_revision: {rollout:?}"
        );
    }

    /// Unless the rollout has warned, a failover now finds the data that the new revision needs.
    fn invariant_a_standby_has_the_migration(&self, rollout: &Rollout) {
        let Some(revision) = rollout.revision.filter(|_| !has_event(rollout, EventKind::Warning))
        else {
            return;
        };
        let is_migrated =
            |writes: &[DataWrite]| writes.iter().any(|it| it.definition == revision.number);
        for record in self.reference.store.standbys() {
            let copy = self.copy_on(record.copied.holder, &record.name);
            if record.copied.freshness != Freshness::Incomplete
                && copy.is_some_and(|copy| is_migrated(&copy.content))
                && let Some(writes) = self.newest_point(&record)
            {
                assert!(is_migrated(writes), "invariant_a_standby_has_the_migration: {rollout:?}");
            }
        }
    }

    /// Whether nothing is left to do for the leader or the user, and every gate is open.
    pub(in crate::swarm) fn rollouts_have_ended(&self) -> bool {
        self.rollout().is_none_or(|rollout| rollout.phase.is_finished())
            && self.containers().all(|(machine, task)| *self.gate(machine, task.id) == Gate::Open)
    }
}
