//! The objects of the cluster that a stack command works with.

use crate::cli::client::Client;
use crate::cli::client::data::{self, Statuses};
use crate::cli::client::query::{Filters, resolve_node};
use crate::cli::error::CliError;
use crate::compose::stack::LABEL_NAMESPACE;
use crate::model::engine::Labels;
use crate::model::engine::network::NetworkResource;
use crate::model::engine::node::Node;
use crate::model::engine::reflect::Reflect;
use crate::model::engine::restore::RestoreStatus;
use crate::model::engine::service::Service;
use crate::model::engine::task::Task;
use crate::model::engine::volume::{ClusterVolume, ClusterVolumeList, DataStatus};

/// The state against which a deploy is planned.
#[derive(Debug, Default)]
pub(super) struct Cluster {
    /// The ID of the node on which the command runs.
    pub local_node: String,
    pub nodes: Vec<Node>,
    /// The IDs of the nodes that have not reconnected since a restore.
    pub unmerged_nodes: Vec<String>,
    pub services: Vec<Service>,
    pub networks: Vec<NetworkResource>,
    pub volumes: Vec<ClusterVolume>,
    /// The claimed bind sources.
    pub binds: Vec<ClusterVolume>,
    /// The tasks of the stack.
    pub tasks: Vec<Task>,
    pub feature_level: u32,
    /// What the nodes have at the paths and in the volumes that the plan has asked about.
    pub statuses: Statuses,
}

impl Cluster {
    pub(super) fn fetch(client: &Client, stack: &str) -> Result<Self, CliError> {
        let nodes = client.get("/nodes")?;
        let ClusterVolumeList { volumes, binds, .. } = client.get("/skep/volumes")?;
        let restore = match client.get::<RestoreStatus>("/skep/restore") {
            Err(error) if error.is_not_found() => RestoreStatus::default(),
            result => result?,
        };
        Ok(Self {
            nodes,
            unmerged_nodes: restore.missing.into_iter().map(|node| node.id).collect(),
            local_node: resolve_node(client, "self")?,
            services: client.get("/services")?,
            networks: client.get("/networks")?,
            volumes,
            binds,
            tasks: list(client, "/tasks", stack)?,
            feature_level: data::feature_level(client)?,
            statuses: Statuses::new(),
        })
    }

    pub(super) fn service(&self, name: &str) -> Option<&Service> {
        self.services.iter().find(|service| service.spec.name == name)
    }

    pub(super) fn network(&self, name: &str) -> Option<&NetworkResource> {
        self.networks.iter().find(|network| network.name == name)
    }

    pub(super) fn node(&self, id: &str) -> Option<&Node> {
        self.nodes.iter().find(|node| node.id == id)
    }

    /// The node's name for a message, also if it was removed.
    pub(super) fn node_name(&self, id: &str) -> String {
        let recorded = || self.volumes.iter().chain(&self.binds).find(|it| it.node_id == id);
        let name = self.node(id).map(|node| node.description.hostname.clone());
        name.or_else(|| recorded().map(ClusterVolume::node_label)).unwrap_or_else(|| id.to_owned())
    }

    /// The node that has the name of a removed one, as after a machine has left and joined again.
    pub(super) fn successor(&self, copy: &ClusterVolume) -> Option<&Node> {
        let has_name = |node: &&Node| node.description.hostname == copy.node_name;
        self.nodes.iter().find(has_name).filter(|_| self.node(&copy.node_id).is_none())
    }

    pub(super) fn node_names(&self, ids: &[&str], separator: &str) -> String {
        ids.iter().map(|id| self.node_name(id)).collect::<Vec<_>>().join(separator)
    }

    /// The copies of a volume, or the claimed ones of a bind source.
    pub(super) fn copies(&self, name: &str) -> impl Iterator<Item = &ClusterVolume> {
        self.volumes.iter().chain(&self.binds).filter(move |copy| copy.name == name)
    }

    /// `None` if the node was not asked or could not respond.
    pub(super) fn status(&self, name: &str, node: &str) -> Option<&DataStatus> {
        self.statuses.get(name)?.get(node)?.as_ref()
    }

    /// The IDs of the nodes with content at a host path. This node is first.
    pub(super) fn nodes_with_content(&self, path: &str) -> Vec<&str> {
        let mut ids: Vec<_> = self.nodes.iter().map(|node| node.id.as_str()).collect();
        ids.retain(|id| self.status(path, id).is_some_and(|it| it.has_content));
        ids.sort_by_key(|id| *id != self.local_node);
        ids
    }

    /// Whether a volume has a copy that is not known to be empty.
    pub(super) fn may_have_content(&self, name: &str) -> bool {
        self.copies(name).any(|it| self.status(name, &it.node_id).is_none_or(|it| it.has_content))
    }
}

/// The stack that an object belongs to.
pub(super) fn stack_of(labels: &Labels) -> Option<&str> {
    labels.get(LABEL_NAMESPACE).map(String::as_str)
}

/// The filter value that selects the objects of a stack.
pub(super) fn label_filter(stack: &str) -> String {
    format!("{LABEL_NAMESPACE}={stack}")
}

/// The objects of a stack in the list at `path`.
pub(super) fn list<T: Reflect + Default>(
    client: &Client,
    path: &str,
    stack: &str,
) -> Result<Vec<T>, CliError> {
    client.get(&Filters::default().with("label", &label_filter(stack)).append_to(path)?)
}
