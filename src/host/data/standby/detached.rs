//! The copies that this node received before it left a swarm. No leader knows them, so the user
//! promotes or deletes them here.

use skep_base::id::NodeId;
use skep_model::data_name::DataName;
use skep_model::engine::standby::DetachedCopy;
use skep_model::problem::Problem;
use skep_model::standby::{NodeAction, NodeRequest};
use skep_transfer::PassError;
use skep_transfer::replica::Replica;

use super::{Standbys, turn_name};
use crate::data::tasks::Tasks;

impl Standbys {
    pub fn detached_copies(&self) -> Vec<DetachedCopy> {
        let describe = |Replica { state, .. }| {
            let time = state.points.last()?.time.to_string();
            Some(DetachedCopy {
                name: state.name,
                data: state.members.keys().cloned().collect(),
                time,
            })
        };
        self.detached_replicas().filter_map(describe).collect()
    }

    /// The IDs that this node had when it received those copies.
    pub fn former_ids(&self) -> Vec<NodeId> {
        self.detached_replicas().filter_map(|it| it.state.node).collect()
    }

    /// Includes a copy whose promotion was interrupted.
    fn detached_replicas(&self) -> impl Iterator<Item = Replica> {
        self.replicas().filter(|it| {
            it.state.node != self.volumes.node_id() && it.directory.join("data").exists()
        })
    }

    /// Deletes a detached copy for [`NodeAction::Discard`]. Otherwise publishes it, with
    /// [`NodeAction::AcceptDamage`] even if it is damaged.
    pub fn change_detached(
        &self,
        name: &DataName,
        action: NodeAction,
        tasks: &dyn Tasks,
    ) -> Result<(), PassError> {
        let subject = turn_name(&self.replica_dir(name));
        let _turn = self.volumes.transfers.wait_for_turn(&subject)?;
        let found = self.detached_replicas().find(|it| it.state.name == *name);
        let missing = || format!("this node has no detached copy of {}", name.describe());
        let mut replica =
            found.ok_or_else(|| PassError::Failed(Problem::new(missing()).about(name)))?;
        if action == NodeAction::AcceptDamage {
            replica.accept_damage()?;
        }
        let state = &replica.state;
        let request = NodeRequest {
            id: state.id,
            step: state.promotion.unwrap_or(state.id.wrapping_add(1)),
            name: state.name.clone(),
            data: state.members.keys().cloned().collect(),
            action,
            last_change: 0,
        };
        if action == NodeAction::AcceptDamage {
            self.accept_damaged_content(&request, &replica)?;
        } else if action != NodeAction::Discard && replica.is_complete() {
            self.check_copy(&request, tasks)
                .and_then(|replica| self.verify_content(&request, &replica))
                .map_err(|error| error.about_all(&request.data))?;
        }
        if action != NodeAction::Discard {
            self.publish_copy(&request, tasks).map_err(|error| error.about_all(&request.data))?;
        }
        self.discard_copy(&request)
    }
}
