//! The state that the data rules read: a store, the nodes' liveness, and the changed records.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use skep_base::id::NodeId;
use skep_model::data_name::DataName;
use skep_model::folder_result::FolderResults;
use skep_model::name::Name;
use skep_model::node::{Availability, NodeDescription, NodeState};
use skep_model::object::Stored;
use skep_model::project_record::{self, ProjectRecord};
use skep_model::resource::Resource;
use skep_model::service::{Labels, Service};
use skep_model::standby::Standby;
use skep_model::task::Task;
use skep_model::volume::{Claim, NodeVolume};
use skep_model::volume_move::VolumeMove;

use super::mounted_names;
use crate::scheduler::NodeTable;
use crate::store::{Store, StoredRollout};
use crate::view::View;
use crate::volume_record::VolumeRecord;

#[derive(Debug)]
pub struct Catalog<'a> {
    pub(crate) store: &'a Store,
    /// Without it, all nodes count as ready.
    nodes: Option<&'a NodeTable>,
    /// False for a view, which does not have the loads of the nodes.
    knows_loads: bool,
    /// Node descriptions that the store cannot hold in full during the rollback window.
    pub(crate) deferred: Option<&'a BTreeMap<NodeId, NodeDescription>>,
    /// The records that replace those of the store.
    pub(crate) changed: BTreeMap<DataName, VolumeRecord>,
    /// Only a view has these two.
    pub(crate) rollouts: &'a [StoredRollout],
    pub(crate) folder_results: FolderResults,
    /// These three are decoded on first use.
    moves: OnceCell<Vec<VolumeMove>>,
    standbys: OnceCell<Vec<Standby>>,
    projects: OnceCell<BTreeMap<String, ProjectRecord>>,
}

impl<'a> Catalog<'a> {
    pub(crate) fn new(store: &'a Store, nodes: Option<&'a NodeTable>) -> Self {
        let (moves, standbys, projects) = Default::default();
        Self {
            store,
            nodes,
            knows_loads: true,
            deferred: None,
            changed: BTreeMap::new(),
            rollouts: &[],
            folder_results: FolderResults::default(),
            moves,
            standbys,
            projects,
        }
    }

    /// Applies the rules to a view, outside the manager.
    pub fn with_view<T>(view: &View, query: impl FnOnce(&Catalog<'_>) -> T) -> T {
        let nodes = view.nodes.iter().map(|(node, _)| node).cloned().map(Stored::Node);
        let store = Store::of_objects(
            &mut nodes
                .chain(view.cluster.clone().map(Stored::Cluster))
                .chain(view.services.iter().cloned().map(Stored::Service))
                .chain(view.tasks.iter().cloned().map(Stored::Task)),
        );
        let states = view.nodes.iter().map(|(node, state)| (node.id, *state)).collect();
        query(&Catalog {
            knows_loads: false,
            changed: view.volumes.clone(),
            rollouts: &view.rollouts,
            folder_results: view.folder_results(),
            moves: view.volume_moves.clone().into(),
            standbys: view.standbys.clone().into(),
            projects: decode_projects(&mut view.projects.iter()).into(),
            ..Catalog::new(&store, Some(&NodeTable::new(&store, &states)))
        })
    }

    /// Whether the node's data root may be full or unusable. Only the leader can rule that out.
    pub(crate) fn may_lack_disk(&self, node: NodeId) -> bool {
        !self.knows_loads || self.nodes.is_some_and(|nodes| nodes.is_disk_full(node))
    }

    /// The record of a volume or bind source. It is empty if no service has claimed that.
    pub(crate) fn record(&self, name: &DataName) -> VolumeRecord {
        self.changed.get(name).cloned().unwrap_or_else(|| self.store.volume(name))
    }

    /// The records whose names start with `prefix`, sorted by name.
    pub(crate) fn records(&self, prefix: &str) -> BTreeMap<DataName, VolumeRecord> {
        let stored = self.store.resources().map(|resource| resource.name.as_str());
        let names = stored.chain(self.changed.keys().map(DataName::as_str));
        let names = names.filter(|name| name.starts_with(prefix)).map(DataName::new);
        let records = names.map(|name| (name.clone(), self.record(&name)));
        records.filter(|(_, record)| *record != VolumeRecord::default()).collect()
    }

    pub(crate) fn edit(&mut self, name: &DataName) -> &mut VolumeRecord {
        self.changed.entry(name.clone()).or_insert_with(|| self.store.volume(name))
    }

    /// The store's volume moves, oldest first.
    pub(crate) fn moves(&self) -> &[VolumeMove] {
        self.moves.get_or_init(|| self.store.volume_moves())
    }

    /// The move that locks a volume or bind source.
    pub(crate) fn move_of(&self, name: &DataName) -> Option<&VolumeMove> {
        self.moves().iter().find(|it| it.locks(name))
    }

    pub(crate) fn standbys(&self) -> &[Standby] {
        self.standbys.get_or_init(|| self.store.standbys())
    }

    /// The records of Compose projects, by name.
    pub(crate) fn projects(&self) -> &BTreeMap<String, ProjectRecord> {
        self.projects.get_or_init(|| decode_projects(&mut self.store.resources()))
    }

    /// The labels of a service, or those that a project's record has of a removed one.
    pub(crate) fn labels_of(&self, service: &str) -> Option<&Labels> {
        let removed = || self.projects().values().flat_map(|it| &it.removed);
        let recorded = || removed().find(|it| it.name == service).map(|it| &it.labels);
        self.service(service).map(|it| &it.spec.labels).or_else(recorded)
    }

    /// Whether the cluster and these nodes have reached a feature level.
    pub(crate) fn has_level(&self, level: u32, nodes: &[NodeId]) -> bool {
        let mut nodes = nodes.iter().filter_map(|id| self.store.node(*id));
        self.store.cluster().is_some_and(|cluster| cluster.feature_level >= level)
            && nodes.all(|node| node.feature_level() >= level)
    }

    /// The volumes and bind sources that a node reports.
    pub(crate) fn reports(&self, node: NodeId) -> impl Iterator<Item = &'a NodeVolume> + use<'a> {
        let deferred = self.deferred.and_then(|all| all.get(&node));
        let description = deferred.or(self.store.node(node).map(|node| &node.description));
        description.into_iter().flat_map(NodeDescription::copies)
    }

    pub(crate) fn reported(&self, node: NodeId, name: &DataName) -> Option<&'a NodeVolume> {
        self.reports(node).find(|copy| copy.name == *name)
    }

    /// The node reports that the volume's data is not on its disk.
    pub(crate) fn is_remote(&self, node: NodeId, name: &DataName) -> bool {
        self.reported(node, name).is_some_and(|volume| !volume.local)
    }

    pub(crate) fn node_state(&self, node: NodeId) -> NodeState {
        self.nodes.map_or(NodeState::Ready, |nodes| nodes.state(node))
    }

    /// Whether a node is down, even if the leader still waits for it.
    pub(crate) fn is_down(&self, node: NodeId) -> bool {
        self.node_state(node) == NodeState::Down || self.nodes.is_some_and(|it| it.is_awaited(node))
    }

    /// Whether a node is down or was removed.
    pub(crate) fn is_gone(&self, node: NodeId) -> bool {
        self.is_down(node) || self.store.node(node).is_none()
    }

    /// The node is a member, and is neither down nor drained.
    pub(crate) fn is_available(&self, id: NodeId) -> bool {
        self.node_state(id) != NodeState::Down
            && self.store.node(id).is_some_and(|it| it.spec.availability != Availability::Drain)
    }

    pub(crate) fn accepts_tasks(&self, id: NodeId) -> bool {
        self.node_state(id) == NodeState::Ready
            && self.store.node(id).is_some_and(|it| it.spec.availability == Availability::Active)
    }

    /// The node's name, also after the node was removed if it has a claim.
    pub(crate) fn node_name(&self, id: NodeId) -> String {
        let recorded = || {
            let records = self.records("");
            let claim = records.values().flat_map(|it| &it.claims).find(|it| it.node == id);
            claim.map_or_else(|| format!("node {id}"), |it| it.node_name.clone())
        };
        self.store.node(id).map_or_else(recorded, |node| node.display_name())
    }

    pub(crate) fn node_names(&self, ids: &[NodeId]) -> String {
        Vec::from_iter(ids.iter().map(|id| self.node_name(*id))).join(", ")
    }

    pub(crate) fn service(&self, name: &str) -> Option<&'a Service> {
        self.store.service_named(&Name::new(name).ok()?).map(AsRef::as_ref)
    }

    /// The unfinished tasks that mount the data under this claim.
    pub(crate) fn tasks_using(
        &self,
        name: &DataName,
        claim: &Claim,
    ) -> impl Iterator<Item = &'a Task> {
        self.store.tasks_of_node(claim.node).map(AsRef::as_ref).filter(move |task: &&Task| {
            task.service_name.as_str() == claim.service
                && !task.status.state.is_terminal()
                && mounted_names(task).any(|mounted| mounted == *name)
        })
    }
}

fn decode_projects(
    all: &mut dyn Iterator<Item = &Arc<Resource>>,
) -> BTreeMap<String, ProjectRecord> {
    let records = all.filter(|it| it.kind == project_record::RESOURCE_KIND);
    records
        .filter_map(|it| Some((it.name.clone(), ProjectRecord::decode(&it.payload).ok()?)))
        .collect()
}
