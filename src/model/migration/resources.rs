//! Migrations of the payloads of store resources.

use skep_base::time::Span;

use crate::data_name::DataName;
use crate::dispatcher::{Dispatcher, HEARTBEAT_MIN};
use crate::local_data::parse_volume_name;
use crate::project_record::{self, ProjectRecord};
use crate::resource::Resource;
use crate::standby::{self, Settings, Standby};

/// From this level, [`Settings::start_alone_after`] is set only if the user has asked for it.
const CHOSEN_START_ALONE_LEVEL: u32 = 14;

/// The value that lower levels gave to the standbys of a project without being asked.
const FORMER_START_ALONE_DEFAULT: Span = Span::from_secs(300);

/// The resource that replaces `resource` in the log entry that raises the feature level.
///
/// A decoder could not make this change, because the same bytes mean something else at the new level.
#[must_use]
pub fn raised_resource(resource: &Resource, from_level: u32, to_level: u32) -> Option<Resource> {
    if from_level >= CHOSEN_START_ALONE_LEVEL || to_level < CHOSEN_START_ALONE_LEVEL {
        return None;
    }
    Some(Resource { payload: without_start_alone_default(resource)?, ..resource.clone() })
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

/// Release 0.1.0 stored any heartbeat period.
pub(crate) fn upgrade_dispatcher(stored: Dispatcher) -> Dispatcher {
    Dispatcher { heartbeat: stored.heartbeat.max(HEARTBEAT_MIN) }
}

/// The image's path that a volume keeps, for a claim of `service` that lacks it.
///
/// A claim from below level 7 has neither that path nor a generation until its node reports a copy.
/// The volume's name then gives the path, unless a spec mounts the volume by that name.
#[must_use]
pub fn image_path_of_early_claim(
    name: &DataName,
    service: &str,
    generation: u64,
    is_in_a_spec: impl FnOnce() -> bool,
) -> Option<String> {
    if generation > 0 {
        return None;
    }
    let (path, _slot) = parse_volume_name(name.as_str(), service)?;
    (!is_in_a_spec()).then_some(path)
}
