//! Keeps the store's rollouts decoded, because the orchestrator reads them for every service.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_model::folder_result::{self, FolderResults};
use skep_model::project_record::{self, ProjectRecord};
use skep_model::resource::Resource;
use skep_model::rollout::{LEVEL, PLAN_RESOURCE_KIND, Plan, RESOURCE_KIND, Rollout};
use skep_model::service::{Service, ServiceSpec};
use skep_model::{label, migration};

use super::Store;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredRollout {
    pub state: Arc<Rollout>,
    /// Empty once the rollout has finished.
    pub plan: Arc<Plan>,
}

/// By project. An entry without an ID has only a plan so far.
#[derive(Clone, Debug, Default)]
pub(super) struct RolloutIndex(BTreeMap<String, StoredRollout>);

impl RolloutIndex {
    pub(super) fn insert(&mut self, resource: &Resource) {
        let Resource { kind, name, payload, .. } = resource;
        if kind == RESOURCE_KIND
            && let Ok(state) = Rollout::decode(payload)
        {
            self.0.entry(name.clone()).or_default().state = Arc::new(state);
        } else if kind == PLAN_RESOURCE_KIND
            && let Ok(plan) = Plan::decode(payload)
        {
            self.0.entry(name.clone()).or_default().plan = Arc::new(plan);
        }
    }

    pub(super) fn remove(&mut self, Resource { kind, name, .. }: &Resource) {
        let Some(stored) = self.0.get_mut(name) else { return };
        if kind == RESOURCE_KIND {
            stored.state = Arc::default();
        } else if kind == PLAN_RESOURCE_KIND {
            stored.plan = Arc::default();
        }
        if stored.state.id == 0 && *stored.plan == Plan::default() {
            self.0.remove(name);
        }
    }
}

impl Store {
    /// The last rollout of a project.
    #[must_use]
    pub fn rollout(&self, project: &str) -> Option<&StoredRollout> {
        self.indexes.rollouts.0.get(project).filter(|stored| stored.state.id != 0)
    }

    pub fn rollouts(&self) -> impl Iterator<Item = &StoredRollout> {
        self.indexes.rollouts.0.values().filter(|stored| stored.state.id != 0)
    }

    pub(crate) fn running_rollouts(&self) -> impl Iterator<Item = &StoredRollout> {
        self.rollouts().filter(|stored| stored.state.phase.is_running())
    }

    /// The running rollout of the project that has this service.
    pub(crate) fn rollout_of(&self, spec: &ServiceSpec) -> Option<&StoredRollout> {
        self.running_rollouts().find(|stored| spec.is_part_of(&stored.state.project))
    }

    /// Like [`Self::rollouts`], with the unfinished updates that become rollouts once the level has risen.
    pub(crate) fn rollouts_for_view(&self) -> Vec<StoredRollout> {
        let mut all = Vec::from_iter(self.rollouts().cloned());
        let has_labels = |service: &Arc<Service>| {
            service.spec.labels.keys().any(|key| migration::is_progress_label(key))
        };
        let is_old = self.cluster().is_some_and(|cluster| cluster.feature_level < LEVEL);
        if is_old || self.services().any(has_labels) {
            let projects = self.project_names().into_iter().filter(|it| self.rollout(it).is_none());
            let unfinished = projects.filter_map(|project| self.unfinished_update(&project));
            all.extend(
                unfinished.map(|it| StoredRollout { state: it.0.into(), plan: it.1.into() }),
            );
        }
        all
    }

    /// The projects that have a service or a record.
    pub(crate) fn project_names(&self) -> BTreeSet<String> {
        let deployed = self.services().filter_map(|it| label::STACK.get(&it.spec.labels));
        let records = self.resources().filter(|it| it.kind == project_record::RESOURCE_KIND);
        deployed.chain(records.map(|it| it.name.as_str())).map(str::to_owned).collect()
    }

    /// As [`migration::unfinished_update`].
    pub(crate) fn unfinished_update(&self, project: &str) -> Option<(Rollout, Plan)> {
        let services = self.services().filter(|service| service.spec.is_part_of(project));
        let stored = self.resource_named(project_record::RESOURCE_KIND, project);
        let record = stored.and_then(|it| ProjectRecord::decode(&it.payload).ok());
        let services = Vec::from_iter(services.map(AsRef::as_ref));
        migration::unfinished_update(project, &services, &record.unwrap_or_default())
    }

    pub(crate) fn folder_results(&self) -> FolderResults {
        let stored =
            self.resource_named(folder_result::RESOURCE_KIND, folder_result::RESOURCE_NAME);
        stored.and_then(|it| FolderResults::decode(&it.payload).ok()).unwrap_or_default()
    }
}
