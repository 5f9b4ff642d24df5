//! Pins services to a node with a constraint, while the cluster's managers may not know the claims
//! on binds. The first deploy at their feature level removes the pins, except from global services.

use skep_base::id::NodeId;
use skep_model::data_name::DataName;
use skep_model::problem::Problem;
use skep_model::volume_copy::LEVEL;

use super::Planner;
use super::place::Placement;
use super::service::{Definition, Planned};

/// The node to which an earlier deploy pinned the service.
pub(super) fn of(service: &Definition<'_>) -> Option<NodeId> {
    service.spec().deployment.pinned_node
}

impl Planner<'_> {
    /// The node for a group that the claim on one volume does not keep together or with its binds.
    pub(super) fn pin_group(&self, group: &Placement<'_>) -> Option<NodeId> {
        let Placement { members, found, nodes, .. } =
            (!self.catalog.has_level(LEVEL, &[])).then_some(group)?;
        let previous = members.iter().find_map(|it| of(it.old.as_ref()?));
        let previous = previous.filter(|node| !found.is_empty() && group.admits(*node));
        let is_common = |name: &DataName| members.iter().all(|it| it.new.volumes().contains(name));
        let drifts = members.len() > 1 && !found.iter().any(|it| is_common(&it.name));
        let is_needed = drifts || previous.is_some() || found.iter().any(|it| it.name.is_bind());
        let usable = self.nodes().filter(|node| drifts && group.admits(*node));
        let any = usable.min_by_key(|node| !self.catalog.accepts_tasks(*node));
        nodes.first().copied().filter(|_| is_needed).or(previous).or(any)
    }

    /// Keeps the pin of a global service with a relative bind, and warns if it has none.
    pub(super) fn keep_global_pin(&self, service: &Planned<'_>) {
        let (None, Some(path)) = (service.new.count(), service.context.relative_paths.first())
        else {
            return;
        };
        match service.old.as_ref().and_then(of) {
            Some(node) if service.admits(node) => {
                service.result.borrow_mut().pin = node.to_string()
            }
            Some(node) => service.refuse(
                Problem::new(format!(
                    "the service is pinned to its files on {}, where it can no longer run",
                    self.catalog.node_name(node)
                ))
                .mention(
                    "copy the files and run",
                    format!("skep service rm {}", service.new.name()),
                )
                .advise(" first"),
            ),
            None => service.warn(
                Problem::new(format!(
                    "a global service mounts {path} of each node, not this node's files: use a \
                     config, or copy the files to every node and set x-skep.shared_binds"
                ))
                .about(path),
            ),
        }
    }
}
