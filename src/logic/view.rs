//! A read-only copy of the cluster's objects, for code outside the manager.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_base::id::NodeId;
use skep_model::cluster::Cluster;
use skep_model::data_name::DataName;
use skep_model::dispatcher::Dispatcher;
use skep_model::folder_result::FolderResults;
use skep_model::network::Network;
use skep_model::node::{Node, NodeState};
use skep_model::payload;
use skep_model::resource::Resource;
use skep_model::service::Service;
use skep_model::standby::Standby;
use skep_model::task::Task;
use skep_model::volume_move::VolumeMove;

use crate::store::StoredRollout;
use crate::volume_record::VolumeRecord;

/// The cluster's objects at one index, each table in id order.
#[derive(Clone, Debug, Default)]
pub struct View {
    /// Index of the last applied entry.
    pub index: u64,
    pub cluster: Option<Arc<Cluster>>,
    /// The heartbeat setting.
    pub dispatcher: Dispatcher,
    /// This manager's node.
    pub node: Option<NodeId>,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// The voting managers. A new manager catches up as a learner first.
    pub voters: BTreeSet<NodeId>,
    /// Nodes and their states.
    pub nodes: Vec<(Arc<Node>, NodeState)>,
    pub networks: Vec<Arc<Network>>,
    pub services: Vec<Arc<Service>>,
    /// Callers must omit the data when displaying a secret.
    pub secrets: Vec<Arc<payload::Secret>>,
    pub configs: Vec<Arc<payload::Config>>,
    /// Registry credentials ([`skep_model::security::registry_auth`]).
    pub registry_auths: Vec<Arc<Resource>>,
    /// The files of Compose projects ([`skep_model::engine::project`]), which may hold secrets.
    pub project_files: Vec<Arc<Resource>>,
    /// Each has an encoded [`ProjectRecord`](skep_model::project_record::ProjectRecord).
    pub projects: Vec<Arc<Resource>>,
    /// The encoded [`TagRecord`](skep_model::image::tag_record::TagRecord), if there is one.
    pub image_tags: Option<Arc<Resource>>,
    /// Tasks, including statuses that are not yet logged.
    pub tasks: Vec<Arc<Task>>,
    /// Where the data of each claimed volume is, by the volume's name.
    pub volumes: BTreeMap<DataName, VolumeRecord>,
    /// Unfinished and recent volume moves, oldest first.
    pub volume_moves: Vec<VolumeMove>,
    pub standbys: Vec<Standby>,
    /// The last rollout of each project.
    pub rollouts: Vec<StoredRollout>,
    /// The encoded [`FolderResults`], if there are any.
    pub folder_results: Option<Arc<Resource>>,
}

impl View {
    #[must_use]
    pub fn rollout(&self, project: &str) -> Option<&StoredRollout> {
        self.rollouts.iter().find(|stored| stored.state.project == project)
    }

    #[must_use]
    pub fn folder_results(&self) -> FolderResults {
        let stored = self.folder_results.as_ref();
        stored.and_then(|it| FolderResults::decode(&it.payload).ok()).unwrap_or_default()
    }

    /// Overwrites the states of the nodes that `states` lists.
    pub fn set_node_states(&mut self, states: &BTreeMap<NodeId, NodeState>) {
        for (node, state) in &mut self.nodes {
            *state = states.get(&node.id).copied().unwrap_or(*state);
        }
    }
}
