//! Decides whether data can fail over automatically, and chooses the leases of its tasks.

use std::collections::BTreeSet;

use skep_base::id::NodeId;
use skep_model::deployment::Deployment;
use skep_model::lease::Lease;
use skep_model::node::{Node, Role};
use skep_model::problem::Problem;
use skep_model::service::{OnDisconnect, TaskSpec};
use skep_model::standby::Standby;

use crate::store::Store;

/// Why these nodes can never replace `holder` by themselves, with the remedy.
#[must_use]
pub fn failover_obstacle(
    nodes: &mut dyn Iterator<Item = &Node>,
    holder: Option<NodeId>,
) -> Option<Problem> {
    let nodes = Vec::from_iter(nodes);
    if nodes.len() < 3 {
        return Some(
            Problem::new("two nodes never fail over by themselves")
                .mention("add a third manager, or remove the option and run", "skep takeover")
                .advise(" after a loss"),
        );
    }
    (!has_quorum_without(&nodes, holder)).then(|| {
        Problem::new(
            "the managers have no quorum without the data's node: use three managers, or keep the \
             data on a worker",
        )
    })
}

/// Whether the managers among `nodes` keep their quorum if `lost` fails.
pub(crate) fn has_quorum_without(nodes: &[&Node], lost: Option<NodeId>) -> bool {
    // The successor of a replaced manager counts even if it has withdrawn, as the dead one did. Its
    // failure would otherwise change the leases, which restarts tasks.
    let seat =
        |node: &&Node| (node.spec.role == Role::Manager).then_some(node.id).or(node.successor);
    let seats = BTreeSet::from_iter(nodes.iter().filter_map(seat));
    let own_seat = nodes.iter().find(|it| Some(it.id) == lost && it.spec.role == Role::Manager);
    let surviving = seats.len() - usize::from(own_seat.is_some());
    surviving > seats.len() / 2
}

/// The lease that a task on `node` needs for the `standbys` of its data. `deployment` is that of its
/// service. A failover that can never happen needs none.
pub(crate) fn required_lease(
    store: &Store,
    standbys: &[&Standby],
    spec: &TaskSpec,
    deployment: &Deployment,
    node: Option<NodeId>,
) -> Option<Lease> {
    if spec.on_disconnect == OnDisconnect::Stop {
        return None;
    }
    let delay = if standbys.is_empty() {
        deployment.failover_after?
    } else {
        standbys.iter().filter_map(|it| it.settings.failover_after).min()?
    };
    let holder = standbys.first().map(|it| it.copied.holder);
    if failover_obstacle(&mut store.nodes().map(AsRef::as_ref), node.or(holder)).is_some() {
        return None;
    }
    Some(Lease::for_failover(spec, delay))
}
