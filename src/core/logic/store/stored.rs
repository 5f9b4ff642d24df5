//! A shared reference to a stored object of any kind.

use std::sync::Arc;

use serde::Serialize;

use super::{Effect, Store};
use crate::model::cluster::Cluster;
use crate::model::network::Network;
use crate::model::node::Node;
use crate::model::object::{Meta, ObjectId};
use crate::model::payload::{Config, Secret};
use crate::model::resource::Resource;
use crate::model::service::Service;
use crate::model::task::Task;

/// A current or past version of a stored object. Cloning does not copy the object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stored {
    Cluster(Arc<Cluster>),
    Node(Arc<Node>),
    Network(Arc<Network>),
    Service(Arc<Service>),
    Task(Arc<Task>),
    Secret(Arc<Secret>),
    Config(Arc<Config>),
    Resource(Arc<Resource>),
}

impl Stored {
    #[must_use]
    pub fn id(&self) -> ObjectId {
        match self {
            Self::Cluster(cluster) => ObjectId::Cluster(cluster.id),
            Self::Node(node) => ObjectId::Node(node.id),
            Self::Network(network) => ObjectId::Network(network.id),
            Self::Service(service) => ObjectId::Service(service.id),
            Self::Task(task) => ObjectId::Task(task.id),
            Self::Secret(secret) => ObjectId::Secret(secret.id),
            Self::Config(config) => ObjectId::Config(config.id),
            Self::Resource(resource) => ObjectId::Resource(resource.id),
        }
    }

    /// The object's version and timestamps.
    #[must_use]
    pub fn meta(&self) -> Meta {
        match self {
            Self::Cluster(cluster) => cluster.meta,
            Self::Node(node) => node.meta,
            Self::Network(network) => network.meta,
            Self::Service(service) => service.meta,
            Self::Task(task) => task.meta,
            Self::Secret(secret) => secret.meta,
            Self::Config(config) => config.meta,
            Self::Resource(resource) => resource.meta,
        }
    }

    /// Size of the user-supplied data. Object kinds that are always small count as zero.
    pub(super) fn payload_bytes(&self) -> usize {
        match self {
            Self::Secret(secret) => secret.data.len(),
            Self::Config(config) => config.data.len(),
            Self::Resource(resource) => resource.payload.len(),
            Self::Service(service) => size(service.as_ref()),
            Self::Task(task) => size(task.as_ref()),
            Self::Cluster(_) | Self::Node(_) | Self::Network(_) => 0,
        }
    }
}

/// The encoded size. A spec can be as large as an entry, and every task holds a copy.
fn size<T: Serialize>(object: &T) -> usize {
    let size = postcard::ser_flavors::Size::default();
    postcard::serialize_with_flavor(object, size).unwrap_or(0)
}

impl Effect {
    /// The written object, or `None` for a removal.
    #[must_use]
    pub fn stored(&self) -> Option<Stored> {
        match self {
            Self::Put(object) => Some(object.clone()),
            Self::Remove(_) => None,
        }
    }
}

impl Store {
    /// Looks up an object of any kind.
    #[must_use]
    pub fn get(&self, id: ObjectId) -> Option<Stored> {
        match id {
            ObjectId::Cluster(id) => {
                self.cluster.clone().filter(|cluster| cluster.id == id).map(Stored::Cluster)
            }
            ObjectId::Node(id) => self.nodes.get(&id).cloned().map(Stored::Node),
            ObjectId::Network(id) => self.networks.get(&id).cloned().map(Stored::Network),
            ObjectId::Service(id) => self.services.get(&id).cloned().map(Stored::Service),
            ObjectId::Task(id) => self.tasks.get(&id).cloned().map(Stored::Task),
            ObjectId::Secret(id) => self.secrets.get(&id).cloned().map(Stored::Secret),
            ObjectId::Config(id) => self.configs.get(&id).cloned().map(Stored::Config),
            ObjectId::Resource(id) => self.resources.get(&id).cloned().map(Stored::Resource),
        }
    }

    /// The object's version, or `None` if it does not exist.
    #[must_use]
    pub fn version(&self, id: ObjectId) -> Option<u64> {
        self.get(id).map(|object| object.meta().version)
    }
}
