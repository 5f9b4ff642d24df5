//! Adds a removed Compose service to its project's record, whichever client removes it.

use skep_base::id::ResourceId;
use skep_model::entry::Change;
use skep_model::kind::ServiceKind;
use skep_model::label;
use skep_model::object::{Object, ObjectId};
use skep_model::project_record::{ProjectRecord, RESOURCE_KIND, evicted};
use skep_model::resource::Resource;
use skep_model::service::ServiceSpec;

use super::Manager;

impl Manager {
    /// The changes that share an entry with the removal. None if the record is from a newer release.
    pub(super) fn record_in_project(&mut self, spec: &ServiceSpec) -> Option<Vec<Change>> {
        if spec.kind() != ServiceKind::Compose {
            return None;
        }
        let (name, store) = (label::PROJECT.get(&spec.labels)?, &self.leader.planned);
        let old = store.resource_named(RESOURCE_KIND, name);
        let record = old.map(|it| ProjectRecord::decode(&it.payload)).transpose().ok()?;
        let mut record = record.unwrap_or_default();
        record.add(spec);
        let resource = Resource {
            id: old.map_or_else(|| ResourceId::new(self.rng.next_u128()), |it| it.id),
            meta: old.map(|it| it.meta).unwrap_or_default(),
            kind: RESOURCE_KIND.to_owned(),
            name: name.to_owned(),
            labels: <_>::default(),
            payload: record.encode().ok()?,
        };
        let records = Vec::from_iter(store.resources().filter(|it| it.kind == RESOURCE_KIND));
        let oldest = old.is_none().then(|| evicted(records.iter().map(|it| &***it))).flatten();
        let removal = oldest.map(|id| Change::Remove(ObjectId::Resource(id)));
        Some(
            removal
                .into_iter()
                .chain([Change::Put(Object::Resource(Box::new(resource)))])
                .collect(),
        )
    }
}
