//! The objects of the cluster that a stack command works with.

use serde::de::DeserializeOwned;

use crate::cli::CliError;
use crate::cli::client::Client;
use crate::cli::client::query::{Filters, resolve_node};
use crate::compose::stack::LABEL_NAMESPACE;
use crate::model::engine::Labels;
use crate::model::engine::network::NetworkResource;
use crate::model::engine::node::Node;
use crate::model::engine::service::Service;
use crate::model::engine::volume::{ClusterVolume, ClusterVolumeList};

/// The state against which a deploy is planned.
#[derive(Debug, Default)]
pub(super) struct Cluster {
    /// The ID of the node on which the command runs.
    pub local_node: String,
    pub nodes: Vec<Node>,
    pub services: Vec<Service>,
    pub networks: Vec<NetworkResource>,
    pub volumes: Vec<ClusterVolume>,
}

impl Cluster {
    pub(super) fn fetch(client: &Client) -> Result<Self, CliError> {
        Ok(Self {
            nodes: client.get("/nodes")?,
            local_node: resolve_node(client, "self")?,
            services: client.get("/services")?,
            networks: client.get("/networks")?,
            volumes: client.get::<ClusterVolumeList>("/skep/volumes")?.volumes,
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

    pub(super) fn node_name<'a>(&'a self, id: &'a str) -> &'a str {
        self.node(id).map_or(id, |node| &node.description.hostname)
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
pub(super) fn list<T: DeserializeOwned>(
    client: &Client,
    path: &str,
    stack: &str,
) -> Result<Vec<T>, CliError> {
    client.get(&Filters::default().with("label", &label_filter(stack)).append_to(path)?)
}
