//! Writes the transitions of [`crate::rollout`], each as one log entry.

use std::collections::BTreeMap;

use skep_base::id::{NetworkId, ResourceId};
use skep_base::time::{Now, Time};
use skep_model::engine::project as project_files;
use skep_model::entry::Change;
use skep_model::folder_result::{self, FolderResults};
use skep_model::migration;
use skep_model::name::Name;
use skep_model::object::{Object, ObjectId};
use skep_model::problem::Problem;
use skep_model::project_record::{Folder, ProjectRecord};
use skep_model::resource::{PAYLOAD_BYTES_MAX, Resource};
use skep_model::revision::Revision;
use skep_model::rollout::{self as record, Plan, ROLLOUTS_MAX, Rollout, RolloutCommand};
use skep_model::service::{Service, ServiceSpec};

use super::command::{CommandOutcome, Request};
use super::{DISK_BACKOFF_MIN, Manager, credentials};
use crate::command::CommandError;
use crate::data::Catalog;
use crate::rollout::{self, Decision, Effect, Transition, Watch};
use crate::store::{Store, StoredRollout};
use crate::txn::{Txn, networks, payloads, volumes};

/// What the leader remembers about the running rollouts.
#[derive(Debug, Default)]
pub(super) struct Rollouts {
    /// By the rollout's ID.
    watches: BTreeMap<u64, Watch>,
    pub(super) deadline: Option<Time>,
    /// This leader has found no update of release 0.10.0 left, or has converted them all.
    has_adopted: bool,
}

impl Manager {
    pub(super) fn change_rollout(
        &mut self,
        request: Request,
        command: RolloutCommand,
    ) -> CommandOutcome {
        if self.log_level() < record::LEVEL {
            return Err(self.level_too_low(record::LEVEL));
        }
        let catalog = Catalog::new(&self.leader.planned, Some(&self.leader.nodes));
        let transition = rollout::execute(&catalog, request.now.mono, command)?;
        let id = transition.rollout.id;
        let changes = self.transition_changes(request.now, transition)?;
        self.submit(request, Txn::unconditional(changes))?;
        self.leader.rollouts.watches.entry(id).or_default();
        Ok(None)
    }

    /// Takes all steps that need no wait. The orchestrator runs after each, so that the next step
    /// sees its tasks.
    pub(super) fn advance_rollouts(&mut self, now: Now) {
        self.leader.rollouts.deadline = None;
        if self.log_level() < record::LEVEL {
            self.leader.rollouts.has_adopted = false;
        } else if !self.leader.rollouts.has_adopted {
            let result = self.adopt_unfinished_updates(now);
            let result = result
                .inspect_err(|error| log::warn!("cannot convert an unfinished update: {error}"));
            self.leader.rollouts.has_adopted = !result.is_err_and(|error| is_temporary(&error));
        }
        let running = Vec::from_iter(self.leader.planned.running_rollouts().cloned());
        let watches = &mut self.leader.rollouts.watches;
        watches.retain(|id, _| running.iter().any(|stored| stored.state.id == *id));
        for stored in &running {
            while let Some(current) = self.leader.planned.rollout(&stored.state.project).cloned()
                && current.state.phase.is_running()
                && self.take_step(now, &current)
            {
                self.reconcile_services(now);
            }
        }
        if !running.is_empty() {
            let unused = credentials::remove_unused(&self.leader.planned, now.wall, None, None);
            self.write_internal(now, unused);
        }
    }

    /// Returns whether it has written an entry.
    fn take_step(&mut self, now: Now, stored: &StoredRollout) -> bool {
        // The completion of an entry in flight steps the manager again.
        if self.leader.in_flight.is_full() || !self.raft.accepts_proposals() {
            return false;
        }
        let mut refusal = None;
        let wake = loop {
            let leader = &mut self.leader;
            let catalog = Catalog::new(&leader.planned, Some(&leader.nodes));
            let watches = &mut leader.rollouts.watches;
            let watch = watches.entry(stored.state.id).or_insert_with(Watch::inherited);
            let (record, is_first_try) = ((&*stored.state, &*stored.plan), refusal.is_none());
            let decision = match refusal.take() {
                None => rollout::advance(&catalog, now.mono, record, watch),
                Some(problem) => rollout::after_refusal(&catalog, now.mono, record, watch, problem),
            };
            let transition = match decision {
                Decision::Commit(transition) => *transition,
                Decision::Wait(until) => break until,
            };
            let changes = self.transition_changes(now, transition);
            match changes.and_then(|changes| self.write_entry(now, changes)) {
                Ok(()) => return true,
                Err(error) if is_first_try && !is_temporary(&error) => {
                    refusal = Some(error.problem())
                }
                Err(error) => {
                    log::warn!("cannot advance the update of {}: {error}", stored.state.project);
                    break Some(now.mono + DISK_BACKOFF_MIN);
                }
            }
        };
        let deadline = &mut self.leader.rollouts.deadline;
        *deadline = deadline.iter().copied().chain(wake).min();
        false
    }

    fn transition_changes(
        &mut self,
        now: Now,
        Transition { rollout, plan, effects }: Transition,
    ) -> Result<Vec<Change>, CommandError> {
        let mut changes = self.record_changes(&rollout, plan.as_ref())?;
        for effect in effects {
            changes.extend(self.effect_changes(now, &rollout.project, effect)?);
        }
        Ok(changes)
    }

    /// Stores a rollout. A finished one needs neither its plan nor its files.
    fn record_changes(
        &mut self,
        rollout: &Rollout,
        plan: Option<&Plan>,
    ) -> Result<Vec<Change>, CommandError> {
        let project = &rollout.project;
        let too_large = |_error| {
            let cause = format!(
                "the definitions that this update of project {project} changes exceed {} KiB",
                PAYLOAD_BYTES_MAX >> 10
            );
            CommandError::Invalid(Problem::new(cause).advise("update fewer services at once"))
        };
        let state = rollout.encode().map_err(too_large)?;
        let mut changes = vec![self.put_resource(record::RESOURCE_KIND, project, state)];
        if let Some(plan) = plan {
            let payload = plan.encode().map_err(too_large)?;
            changes.push(self.put_resource(record::PLAN_RESOURCE_KIND, project, payload));
        }
        let store = &self.leader.planned;
        if rollout.phase.is_finished() {
            let kinds = [record::PLAN_RESOURCE_KIND, record::FILES_RESOURCE_KIND];
            changes.extend(kinds.iter().filter_map(|kind| removal(store, kind, project)));
        }
        if store.rollout(project).is_none() && store.rollouts().count() >= ROLLOUTS_MAX {
            let finished = store.rollouts().filter(|it| it.state.phase.is_finished());
            let oldest = finished.min_by_key(|it| it.state.id);
            changes.extend(
                oldest.and_then(|it| removal(store, record::RESOURCE_KIND, &it.state.project)),
            );
        }
        Ok(changes)
    }

    fn effect_changes(
        &mut self,
        now: Now,
        project: &str,
        effect: Effect,
    ) -> Result<Vec<Change>, CommandError> {
        let store = &self.leader.planned;
        Ok(match effect {
            Effect::PutService(spec) => self.service_changes(now, *spec)?,
            Effect::RemoveService(name) => match store.service_named(&name).map(|it| it.id) {
                Some(id) => self.service_removal(now, id)?.changes,
                None => Vec::new(),
            },
            Effect::SetFailedImage(name, failed) => {
                Vec::from_iter(edit_spec(store, &name, |spec| {
                    spec.deployment.failed_image = failed.map(Box::new);
                }))
            }
            Effect::Standby(command) => {
                let leader = &self.leader;
                let planned =
                    leader.transaction(&mut self.rng, now).with_last_contact(&leader.last_contact);
                volumes::change_standby(planned, command)?.changes
            }
            Effect::AcceptRevision { revision, folder, needs_completion } => {
                self.accept_revision(project, revision, folder, needs_completion)
            }
            Effect::FailRevision(revision) => {
                let mut changes = self.edit_project(project, |record| {
                    let revisions = &mut record.history.revisions;
                    if revisions.current != Some(revision) {
                        revisions.add_failed(revision);
                    }
                });
                changes.extend(self.forget_refusals(project));
                changes
            }
            Effect::RemoveIfUnused(object) => {
                let txn = match object {
                    ObjectId::Network(id) => remove_network(store, id),
                    ObjectId::Secret(id) => payloads::remove_secret(store, id).ok(),
                    ObjectId::Config(id) => payloads::remove_config(store, id).ok(),
                    _ => None,
                };
                txn.map(|txn| txn.changes).unwrap_or_default()
            }
            Effect::StageFiles(payload) => {
                vec![self.put_resource(record::FILES_RESOURCE_KIND, project, payload)]
            }
        })
    }

    fn service_changes(
        &mut self,
        now: Now,
        spec: ServiceSpec,
    ) -> Result<Vec<Change>, CommandError> {
        let current = self.leader.planned.service_named(&spec.name);
        let current = current.map(|service| (service.id, service.meta.version));
        let spec =
            spec.validate().map_err(|error| CommandError::Invalid(error.to_string().into()))?;
        let txn = match current {
            Some((id, version)) => self.service_update(now, id, version, Some(spec))?,
            None => self.service_creation(now, spec)?,
        };
        Ok(txn.changes)
    }

    fn accept_revision(
        &mut self,
        project: &str,
        revision: Revision,
        folder: Option<Folder>,
        needs_completion: bool,
    ) -> Vec<Change> {
        let store = &self.leader.planned;
        let staged = store.resource_named(record::FILES_RESOURCE_KIND, project);
        let files = staged.filter(|_| folder.is_some()).map(|it| it.payload.clone());
        let mut changes = self.edit_project(project, |record| {
            record.history.revisions.set_current(revision);
            record.history.revisions.lacks_files = needs_completion;
            folder.into_iter().for_each(|folder| record.add_folder(folder));
        });
        changes
            .extend(files.map(|it| self.put_resource(project_files::RESOURCE_KIND, project, it)));
        changes.extend(self.forget_refusals(project));
        changes
    }

    fn forget_refusals(&mut self, project: &str) -> Option<Change> {
        self.edit_folder_results(|all| all.forget_refusals(|it| it.is_refusal_for(project)))
    }

    fn edit_folder_results(&mut self, edit: impl FnOnce(&mut FolderResults)) -> Option<Change> {
        let old = self.leader.planned.folder_results();
        let mut new = old.clone();
        edit(&mut new);
        if new == old {
            return None;
        }
        let payload = new.encode().ok()?;
        Some(self.put_resource(folder_result::RESOURCE_KIND, folder_result::RESOURCE_NAME, payload))
    }

    pub(super) fn put_resource(&mut self, kind: &str, name: &str, payload: Vec<u8>) -> Change {
        let old = self.leader.planned.resource_named(kind, name);
        Change::Put(Object::Resource(Box::new(Resource {
            id: old.map_or_else(|| ResourceId::new(self.rng.next_u128()), |it| it.id),
            meta: old.map(|it| it.meta).unwrap_or_default(),
            kind: kind.to_owned(),
            name: name.to_owned(),
            labels: <_>::default(),
            payload,
        })))
    }

    /// Turns the updates that release 0.10.0 has left unfinished into rollouts, with one entry for each
    /// project.
    fn adopt_unfinished_updates(&mut self, now: Now) -> Result<(), CommandError> {
        for project in self.leader.planned.project_names() {
            let store = &self.leader.planned;
            let unfinished = store.unfinished_update(&project);
            let names = store.services().filter(|it| it.spec.is_part_of(&project));
            let cleaned = names.filter_map(|service| {
                let mut cleaned = Service::clone(service);
                let previous = cleaned.previous_spec.as_deref_mut();
                for spec in previous.into_iter().chain([&mut cleaned.spec]) {
                    migration::remove_progress_labels(&mut spec.labels);
                }
                (cleaned != **service).then(|| Change::Put(Object::Service(Box::new(cleaned))))
            });
            let cleaned = Vec::from_iter(cleaned);
            let mut changes = Vec::new();
            if let Some((rollout, plan)) = unfinished
                && self.leader.planned.rollout(&project).is_none()
            {
                changes = self.record_changes(&rollout, Some(&plan))?;
            }
            changes.extend(cleaned);
            let mut refused = None;
            changes.extend(self.edit_project(&project, |record: &mut ProjectRecord| {
                refused = migration::take_update_progress(&project, record);
            }));
            changes.extend(refused.and_then(|it| self.edit_folder_results(|all| all.set(it))));
            if !changes.is_empty() {
                self.write_entry(now, changes)?;
            }
        }
        Ok(())
    }
}

/// Whether the same write may succeed later.
const fn is_temporary(error: &CommandError) -> bool {
    matches!(
        error,
        CommandError::NotLeader { .. } | CommandError::Unavailable | CommandError::Storage(_)
    )
}

fn removal(store: &Store, kind: &str, name: &str) -> Option<Change> {
    Some(Change::Remove(ObjectId::Resource(store.resource_named(kind, name)?.id)))
}

fn remove_network(store: &Store, id: NetworkId) -> Option<Txn> {
    networks::remove(store, id).ok()
}

/// The write of a service whose spec `edit` changes.
fn edit_spec(store: &Store, name: &Name, edit: impl FnOnce(&mut ServiceSpec)) -> Option<Change> {
    let old = store.service_named(name)?;
    let mut service = Service::clone(old);
    edit(&mut service.spec);
    (service != **old).then(|| Change::Put(Object::Service(Box::new(service))))
}
