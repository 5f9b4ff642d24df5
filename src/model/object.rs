//! The store's objects, their ids and their versions.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use skep_base::id::{
    ClusterId, ConfigId, Id, NetworkId, NodeId, ResourceId, SecretId, ServiceId, TaskId,
};
use skep_base::time::Wall;

use super::cluster::Cluster;
use super::network::Network;
use super::node::Node;
use super::payload::{Config, Secret};
use super::resource::Resource;
use super::service::Service;
use super::task::Task;

/// An object's version and timestamps, all set by `apply`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Meta {
    /// Index of the entry that last wrote the object; 0 before it is applied.
    pub version: u64,
    /// When the object was created.
    pub created: Wall,
    /// When it was last written.
    pub updated: Wall,
}

/// Declares [`ObjectId`], [`Object`] and [`Stored`] from rows of `Type(id type)`. Every type has
/// the fields `id` and `meta`.
macro_rules! objects {
    ($($kind:ident($id:ty),)*) => {
        /// The typed id of an object.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub enum ObjectId {
            $($kind($id),)*
        }

        impl ObjectId {
            /// The untyped id.
            #[must_use]
            pub const fn id(self) -> Id {
                match self { $(Self::$kind(id) => id.0,)* }
            }
        }

        /// An object of any kind.
        #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
        pub enum Object {
            $($kind(Box<$kind>),)*
        }

        impl Object {
            #[must_use]
            pub const fn id(&self) -> ObjectId {
                match self { $(Self::$kind(object) => ObjectId::$kind(object.id),)* }
            }

            /// The version and timestamps, for `apply` to set.
            pub const fn meta_mut(&mut self) -> &mut Meta {
                match self { $(Self::$kind(object) => &mut object.meta,)* }
            }

            pub fn into_stored(self) -> Stored {
                match self { $(Self::$kind(object) => Stored::$kind(Arc::from(object)),)* }
            }
        }

        /// A current or past version of a stored object. Cloning does not copy the object.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum Stored {
            $($kind(Arc<$kind>),)*
        }

        impl Stored {
            #[must_use]
            pub fn id(&self) -> ObjectId {
                match self { $(Self::$kind(object) => ObjectId::$kind(object.id),)* }
            }

            /// The object's version and timestamps.
            #[must_use]
            pub fn meta(&self) -> Meta {
                match self { $(Self::$kind(object) => object.meta,)* }
            }
        }
    };
}

// The order is part of the encoding.
objects! {
    Cluster(ClusterId),
    Node(NodeId),
    Network(NetworkId),
    Service(ServiceId),
    Task(TaskId),
    Secret(SecretId),
    Config(ConfigId),
    Resource(ResourceId),
}
