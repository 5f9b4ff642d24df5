//! The changes to stored objects that share an entry with a raise of the feature level.

use skep_base::time::Span;
use skep_model::entry::Change;
use skep_model::object::Object;
use skep_model::project_record::{self, ProjectRecord};
use skep_model::resource::Resource;
use skep_model::standby::{self, Settings, Standby};

use crate::store::Store;

/// From this level, [`Settings::start_alone_after`] is set only if the user has asked for it.
const CHOSEN_START_ALONE_LEVEL: u32 = 14;

/// The value that lower levels gave to the standbys of a project without being asked.
const FORMER_START_ALONE_DEFAULT: Span = Span::from_secs(300);

/// The changes that take the store from its feature level to `level`.
pub(super) fn changes_for_level(store: &Store, level: u32) -> Vec<Change> {
    let current = store.cluster().map_or(0, |cluster| cluster.feature_level);
    if current >= CHOSEN_START_ALONE_LEVEL || level < CHOSEN_START_ALONE_LEVEL {
        return Vec::new();
    }
    let migrate = |resource: &Resource| {
        let payload = without_start_alone_default(resource)?;
        Some(Change::Put(Object::Resource(Box::new(Resource { payload, ..resource.clone() }))))
    };
    store.resources().filter_map(|resource| migrate(resource)).collect()
}

/// The new payload of a standby or a project's record that has the former default.
fn without_start_alone_default(resource: &Resource) -> Option<Vec<u8>> {
    let clear = |settings: &mut Settings| {
        settings.start_alone_after.take_if(|delay| *delay == FORMER_START_ALONE_DEFAULT)
    };
    match resource.kind.as_str() {
        standby::RESOURCE_KIND => {
            let mut record = Standby::decode(&resource.payload).ok()?;
            clear(&mut record.settings)?;
            record.encode().ok()
        }
        project_record::RESOURCE_KIND => {
            let mut record = ProjectRecord::decode(&resource.payload).ok()?;
            clear(&mut record.standby.as_mut()?.settings)?;
            record.encode().ok()
        }
        _ => None,
    }
}
