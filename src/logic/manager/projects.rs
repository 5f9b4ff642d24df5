//! Changes the record of a Compose project in the entry of another change.

use skep_model::entry::Change;
use skep_model::kind::ServiceKind;
use skep_model::label;
use skep_model::object::ObjectId;
use skep_model::project_record::{ProjectRecord, RESOURCE_KIND, evicted};
use skep_model::service::ServiceSpec;

use super::Manager;

impl Manager {
    /// Adds a removed Compose service to its project's record, whichever client removes it.
    pub(super) fn record_in_project(&mut self, spec: &ServiceSpec) -> Vec<Change> {
        if spec.kind() != ServiceKind::Compose {
            return Vec::new();
        }
        let name = label::PROJECT.get(&spec.labels);
        let Some((name, mut record)) = name.and_then(|it| Some((it, self.project_record(it)?)))
        else {
            return Vec::new();
        };
        record.add(spec);
        // An unchanged record is written too, because the least recently written one is evicted.
        self.put_project(name, &record)
    }

    /// The changes that store the record, if `edit` changes it.
    pub(super) fn edit_project(
        &mut self,
        name: &str,
        edit: impl FnOnce(&mut ProjectRecord),
    ) -> Vec<Change> {
        let Some(old) = self.project_record(name) else { return Vec::new() };
        let mut record = old.clone();
        edit(&mut record);
        if record == old { Vec::new() } else { self.put_project(name, &record) }
    }

    /// `None` if the record is from a newer release.
    fn project_record(&self, name: &str) -> Option<ProjectRecord> {
        match self.leader.planned.resource_named(RESOURCE_KIND, name) {
            Some(stored) => ProjectRecord::decode(&stored.payload).ok(),
            None => Some(ProjectRecord::default()),
        }
    }

    fn put_project(&mut self, name: &str, record: &ProjectRecord) -> Vec<Change> {
        let Ok(payload) = record.encode() else { return Vec::new() };
        let (store, mut changes) = (&self.leader.planned, Vec::new());
        if store.resource_named(RESOURCE_KIND, name).is_none() {
            let records = Vec::from_iter(store.resources().filter(|it| it.kind == RESOURCE_KIND));
            let oldest = evicted(records.iter().map(|it| &***it));
            changes.extend(oldest.map(|id| Change::Remove(ObjectId::Resource(id))));
        }
        changes.push(self.put_resource(RESOURCE_KIND, name, payload));
        changes
    }
}
