//! `x-skep.standby` of a volume or a mount.

use skep_model::data_name::DataName;
use skep_model::engine::deployment::Deployment;
use skep_model::engine::standby::{StandbyRequest, StandbySettings};
use skep_model::protocol::delivery::clean_path;
use skep_model::standby::Settings;

use super::field::Field;
use crate::node::Value;
use crate::stack::Standby;

/// What the mounts of one service ask for.
#[derive(Default)]
pub(super) struct Standbys {
    pub requested: Vec<Standby>,
    excluded: Vec<DataName>,
}

impl Standbys {
    /// Reads the key of a mount or a volume. `name` is its volume or bind source.
    pub(super) fn add(&mut self, owner: &Field<'_>, name: &DataName) {
        let Some(extensions) = owner.get("x-skep") else { return };
        let Some(field) = extensions.get("standby") else { return };
        let has_options =
            !field.children().is_empty() || matches!(field.node.value, Value::Map(_) | Value::Null);
        if has_options || extensions.flag("standby") {
            self.requested.push(translate(&field, name));
        } else {
            let cleaned = name.is_bind().then(|| DataName::new(clean_path(name.as_str())));
            self.excluded.push(cleaned.unwrap_or_else(|| name.clone()));
        }
    }

    /// A deployment with the excluded mounts, and the delay that gives the first task its lease.
    pub(super) fn deployment(&self) -> Deployment {
        let delays = self.requested.iter().filter_map(|it| it.request.settings.failover_after);
        Deployment {
            failover_after: delays.min(),
            standby_excluded: self.excluded.clone(),
            ..Deployment::default()
        }
    }
}

fn translate(field: &Field<'_>, name: &DataName) -> Standby {
    // A negative duration fails the check below.
    let duration = |key| field.duration(key).map(|it| u64::try_from(it).unwrap_or(u64::MAX));
    let settings = StandbySettings {
        interval: duration("interval"),
        failover_after: duration("failover_after").filter(|it| *it > 0),
        max_age: duration("max_age"),
        max_pause: duration("max_pause"),
        history_bytes: field.bytes("history_size").map(i64::unsigned_abs),
        start_alone_after: duration("start_alone_after"),
    };
    if let Err(reason) = Settings::from(&settings).check() {
        field.error(reason);
    }
    if name.as_str().is_empty() || name.as_str().contains("{{") {
        field.error("a standby needs a volume or bind source with a fixed name");
    }
    let request = StandbyRequest {
        name: name.clone(),
        node: field.text("node").unwrap_or_default(),
        settings,
        ..StandbyRequest::default()
    };
    Standby { origin: field.origin(), request }
}
