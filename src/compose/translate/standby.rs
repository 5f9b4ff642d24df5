//! `x-skep.standby` of a volume or a mount.

use super::field::Field;
use crate::base::time::Span;
use crate::compose::node::Value;
use crate::compose::stack::Standby;
use crate::model::engine::standby::{StandbyRequest, StandbySettings};
use crate::model::lease::{LABEL_FAILOVER_AFTER, format_span};
use crate::model::standby::Settings;

/// The standby that `owner` asks for. `name` is its volume or bind source.
pub(super) fn translate(owner: &Field<'_>, name: &str) -> Option<Standby> {
    let extensions = owner.get("x-skep")?;
    let field = extensions.get("standby")?;
    if field.children().is_empty()
        && !matches!(field.node.value, Value::Map(_) | Value::Null)
        && !extensions.flag("standby")
    {
        return None;
    }
    // A negative duration fails the check below.
    let duration = |key| field.duration(key).map(|it| u64::try_from(it).unwrap_or(u64::MAX));
    let settings = StandbySettings {
        interval: duration("interval"),
        failover_after: duration("failover_after").filter(|it| *it > 0),
        max_age: duration("max_age"),
        max_pause: duration("max_pause"),
        history_bytes: field.bytes("history_size").map(i64::unsigned_abs),
    };
    if let Err(reason) = Settings::from(&settings).check() {
        field.error(reason);
    }
    if name.is_empty() || name.contains("{{") {
        field.error("a standby needs a volume or bind source with a fixed name");
    }
    let request = StandbyRequest {
        name: name.to_owned(),
        node: field.text("node").unwrap_or_default(),
        settings,
    };
    Some(Standby { origin: field.origin(), request })
}

/// The label that gives a service's first task its lease, if one of its standbys fails over.
pub(super) fn failover_label(standbys: &[Standby]) -> Option<(String, String)> {
    let delay = standbys.iter().filter_map(|it| it.request.settings.failover_after).min()?;
    Some((LABEL_FAILOVER_AFTER.to_owned(), format_span(Span::from_nanos(delay))))
}
