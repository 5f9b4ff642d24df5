//! Chooses the lease of a task whose data fails over automatically.

use crate::logic::store::Store;
use crate::model::lease::{EXTENDED_LEVEL, LABEL_FAILOVER_AFTER, Lease, parse_span};
use crate::model::service::{Labels, OnDisconnect, TaskSpec};
use crate::model::standby::{LEVEL, Standby};

/// The lease that a task needs for the `standbys` of its data. `labels` are those of its service.
///
/// An older node would enforce a short lease, so the task gets one while it may run on such a node.
/// The node's upgrade then changes the result, which replaces the task.
pub(crate) fn required_lease(
    store: &Store,
    standbys: &[&Standby],
    spec: &TaskSpec,
    labels: &Labels,
) -> Option<Lease> {
    if spec.on_disconnect == OnDisconnect::Stop {
        return None;
    }
    let (delay, node_level) = if standbys.is_empty() {
        let delay = parse_span(labels.get(LABEL_FAILOVER_AFTER)?)?;
        // A node from before standbys would ignore the lease.
        (delay, store.nodes().map(|it| it.feature_level()).min().filter(|it| *it >= LEVEL)?)
    } else {
        let delay = standbys.iter().filter_map(|it| it.settings.failover_after).min()?;
        let nodes = standbys.iter().flat_map(|it| [it.copied.holder, it.node]);
        let levels = nodes.filter_map(|id| store.node(id)).map(|it| it.feature_level());
        (delay, levels.min().unwrap_or(EXTENDED_LEVEL))
    };
    let is_supported = node_level.min(store.cluster()?.feature_level) >= EXTENDED_LEVEL;
    Some(if is_supported { Lease::for_failover(spec, delay) } else { Lease::short(spec) })
}
