//! Looks up a stored object of any kind, and measures it.

use serde::Serialize;
use skep_model::object::ObjectId;
use skep_model::object::Stored;

use super::{Effect, Store};

/// Size of the user-supplied data. Object kinds that are always small count as zero.
pub(super) fn payload_bytes(object: &Stored) -> usize {
    match object {
        Stored::Secret(secret) => secret.data.len(),
        Stored::Config(config) => config.data.len(),
        Stored::Resource(resource) => resource.payload.len(),
        Stored::Service(service) => size(service.as_ref()),
        Stored::Task(task) => size(task.as_ref()),
        Stored::Cluster(_) | Stored::Node(_) | Stored::Network(_) => 0,
    }
}

/// The encoded size. A spec can be as large as an entry, and every task holds a copy.
fn size<T: Serialize>(object: &T) -> usize {
    postcard::serialized_size(object).unwrap_or(0)
}

impl Effect {
    /// The written object, or `None` for a removal.
    #[must_use]
    pub(crate) fn stored(&self) -> Option<Stored> {
        match self {
            Self::Put(object) => Some(object.clone()),
            Self::Remove(_) => None,
        }
    }
}

impl Store {
    /// Looks up an object of any kind.
    #[must_use]
    pub(crate) fn get(&self, id: ObjectId) -> Option<Stored> {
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
    pub(crate) fn version(&self, id: ObjectId) -> Option<u64> {
        self.get(id).map(|object| object.meta().version)
    }
}
