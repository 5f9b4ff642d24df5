//! The copies that this node received before it left a swarm. No leader knows them, so the user
//! promotes or deletes them here.
//!
//! A promotion keeps the restore points, and renames the copy's directory to `KEY-promoted-ID`. A new
//! standby of the same data therefore never meets them. They stay until the user deletes them.

use skep_base::id::NodeId;
use skep_model::data_name::DataName;
use skep_model::engine::standby::DetachedCopy;
use skep_model::problem::Problem;
use skep_model::standby::{NodeAction, NodeRequest};
use skep_model::standby_history::{DELAY_MAX, HistoryPolicy};
use skep_transfer::PassError;
use skep_transfer::replica::Replica;
use skep_transfer::rounds::Tree;

use super::{STANDBY_DIR, Standbys, turn_name};
use crate::data::error::IoContext;
use crate::data::files::{remove_tree, sync_dir};
use crate::data::tasks::Tasks;

impl Standbys {
    pub fn detached_copies(&self) -> Vec<DetachedCopy> {
        let describe = |replica: Replica| {
            let (id, is_promoted) = (copy_id(&replica), !has_files(&replica));
            let state = replica.state;
            let time = state.points.last()?.time.to_string();
            let data = state.members.keys().cloned().collect();
            Some(DetachedCopy { name: state.name, data, time, id, is_promoted })
        };
        self.detached_replicas().filter_map(describe).collect()
    }

    /// The IDs that this node had when it received the copies that it can still promote.
    pub fn former_ids(&self) -> Vec<NodeId> {
        self.detached_replicas().filter(has_files).filter_map(|it| it.state.node).collect()
    }

    /// Includes a copy whose promotion was interrupted, and the history that a promotion has kept.
    fn detached_replicas(&self) -> impl Iterator<Item = Replica> {
        self.replicas().filter(|it| {
            it.state.node != self.volumes.node_id()
                && (has_files(it) || matches!(it.kept_history(), Ok(Some(_))))
        })
    }

    /// Deletes the detached copy with this ID. An empty ID selects by the name alone.
    pub fn remove_detached(&self, name: &DataName, id: &str) -> Result<(), PassError> {
        let named = self.detached_replicas().filter(|it| it.state.name == *name && has_id(it, id));
        let Replica { directory, .. } = named.max_by_key(has_files).ok_or_else(|| missing(name))?;
        let subject = turn_name(&directory);
        let _turn = self.volumes.transfers.wait_for_turn(&subject)?;
        // A round of a new standby may have taken the directory meanwhile.
        if self.detached_replicas().all(|it| it.directory != directory) {
            return Err(missing(name));
        }
        Ok(remove_tree(&self.volumes.move_to_trash(&directory)?)?)
    }

    /// Publishes a detached copy.
    pub fn promote_detached(
        &self,
        name: &DataName,
        allows_damage: bool,
        history: HistoryPolicy,
        tasks: &dyn Tasks,
    ) -> Result<(), PassError> {
        let directory = self.replica_dir(name);
        let subject = turn_name(&directory);
        let _turn = self.volumes.transfers.wait_for_turn(&subject)?;
        let found = self.detached_replicas().find(|it| it.state.name == *name && has_files(it));
        let mut replica = found.ok_or_else(|| missing(name))?;
        if allows_damage {
            replica.accept_damage()?;
        }
        let state = &replica.state;
        let request = NodeRequest {
            id: state.id,
            step: state.promotion.unwrap_or(state.id.wrapping_add(1)),
            name: state.name.clone(),
            data: state.members.keys().cloned().collect(),
            action: NodeAction::Publish,
            last_change: 0,
        };
        if allows_damage {
            self.accept_damaged_content(&request, &replica)?;
        } else if replica.is_complete() {
            self.check_copy(&request, tasks)
                .and_then(|replica| self.verify_content(&request, &replica))
                .map_err(|error| error.about_all(&request.data))?;
        }
        let is_kept = self.keep_detached_history(&request, history)?;
        self.publish_copy(&request, tasks).map_err(|error| error.about_all(&request.data))?;
        if !is_kept {
            return self.discard_copy(&request);
        }
        let parent = self.volumes.root.join(STANDBY_DIR);
        let promoted = parent.join(format!("{}-promoted-{}", Tree::key(name), request.id));
        remove_tree(&promoted)?;
        std::fs::rename(&directory, promoted).context("rename", &directory)?;
        Ok(sync_dir(&parent)?)
    }

    /// Returns whether the restore points are kept.
    fn keep_detached_history(
        &self,
        request: &NodeRequest,
        policy: HistoryPolicy,
    ) -> Result<bool, PassError> {
        if policy == HistoryPolicy::Discard {
            return Ok(false);
        }
        let replica = Replica::open(self.replica_dir(&request.name))?;
        match self.keep_history(request, replica, DELAY_MAX) {
            Ok(()) => Ok(true),
            Err(error) if policy == HistoryPolicy::Prefer => {
                log::warn!("cannot keep the restore points of {:?}: {error}", request.name);
                Ok(false)
            }
            Err(error) => Err(PassError::Failed(
                error
                    .problem()
                    .prefixed("the restore points cannot be kept: ")
                    .suffixed(". To give them up, repeat the command with --allow-history-loss"),
            )),
        }
    }
}

fn copy_id(replica: &Replica) -> String {
    replica.directory.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// Every copy matches an empty ID.
pub(super) fn has_id(replica: &Replica, id: &str) -> bool {
    id.is_empty() || copy_id(replica) == id
}

/// Whether no promotion has finished taking the copy's files.
fn has_files(replica: &Replica) -> bool {
    replica.directory.join("data").exists()
}

fn missing(name: &DataName) -> PassError {
    let cause = format!("this node has no detached copy of {}", name.describe());
    PassError::Failed(Problem::new(cause).about(name))
}
