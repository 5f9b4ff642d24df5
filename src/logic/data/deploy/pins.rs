//! The constraints with which deploys of releases up to 0.6.0 have pinned services to a node. Claims
//! have replaced them, so a deploy removes the pins, except from global services.

use skep_base::id::NodeId;
use skep_model::problem::Problem;

use super::Planner;
use super::service::{Definition, Planned};

/// The node to which an earlier deploy pinned the service.
pub(super) fn of(service: &Definition<'_>) -> Option<NodeId> {
    service.spec().deployment.pinned_node
}

impl Planner<'_> {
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
