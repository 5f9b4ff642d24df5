//! The events that `GET /events` reports. They are kept only in a node's memory.
//!
//! **Invariant:** attributes are names, labels, images and states. They never include the data of a
//! secret or config, or an environment value.

use super::service::Labels;
use super::task::Task;

crate::named_enum! {
    /// The type of the object that an event is about.
    Kind {
        Config = "config",
        #[default]
        Container = "container",
        Image = "image",
        Network = "network",
        Node = "node",
        Secret = "secret",
        Service = "service",
        Volume = "volume",
    }
}

/// Where the object of an event is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// On this node.
    Local,
    /// In the cluster's store.
    Swarm,
    /// On another node. Docker has no such events, so a subscriber must request them.
    Remote,
}

/// One change of one object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    pub kind: Kind,
    pub scope: Scope,
    /// Docker's name for the change, such as `create` or `health_status: healthy`.
    pub action: String,
    /// The object's ID.
    pub id: String,
    pub attributes: Labels,
}

impl Event {
    /// An event without attributes.
    #[must_use]
    pub fn new(kind: Kind, scope: Scope, action: &str, id: &(impl ToString + ?Sized)) -> Self {
        let (action, id) = (action.to_owned(), id.to_string());
        Self { kind, scope, action, id, attributes: Labels::new() }
    }

    /// An event of a task's container, with the container's labels, name and image.
    #[must_use]
    pub fn container(scope: Scope, action: &str, task: &Task) -> Self {
        let event = Self::new(Kind::Container, scope, action, &task.container_id());
        Self { attributes: task.container_labels(), ..event }
            .with("name", &task.display_name())
            .with("image", &task.spec.container.image)
    }

    /// Adds an attribute.
    #[must_use]
    pub fn with(mut self, key: &str, value: &(impl ToString + ?Sized)) -> Self {
        self.attributes.insert(key.to_owned(), value.to_string());
        self
    }

    /// Adds `KEY.old` and `KEY.new` if the values differ.
    #[must_use]
    pub fn with_change<T: PartialEq + ToString>(self, key: &str, old: T, new: T) -> Self {
        if old == new {
            return self;
        }
        self.with(&format!("{key}.old"), &old).with(&format!("{key}.new"), &new)
    }

    /// An attribute's value; empty if it is missing.
    #[must_use]
    pub fn attribute(&self, key: &str) -> &str {
        self.attributes.get(key).map_or("", String::as_str)
    }

    /// The total length of its strings.
    #[must_use]
    pub fn text_bytes(&self) -> usize {
        let attributes = self.attributes.iter().map(|(key, value)| key.len() + value.len());
        self.action.len() + self.id.len() + attributes.sum::<usize>()
    }
}
