//! Namespaces that several services share.
//!
//! An *owner* offers a namespace, and *members* join it. They all run on one node.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{ContainerSpec, TaskSpec};
use crate::label;
use crate::name::Name;
use crate::network::Subnet;

/// Starts a mode that joins another service's namespace.
pub const SERVICE_PREFIX: &str = "service:";

/// The mode of a namespace that other services may join.
pub const SHAREABLE: &str = "shareable";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sharing {
    pub network: Share,
    pub pid: Share,
    pub ipc: Share,
    /// Members of this network reach hosts outside the cluster only through the owner's tunnel.
    pub kill_switch: bool,
}

/// A service's part in one kind of namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Share {
    #[default]
    None,
    Owner,
    /// Joins the namespace of this service.
    Member(Name),
}

impl Share {
    /// Parses the form that `Display` writes.
    #[must_use]
    pub fn parse(mode: &str) -> Option<Self> {
        match mode {
            "" => Some(Self::None),
            SHAREABLE => Some(Self::Owner),
            _ => Name::new(mode.strip_prefix(SERVICE_PREFIX)?).ok().map(Self::Member),
        }
    }

    /// The namespace's owner, for the service called `own`.
    #[must_use]
    pub const fn owner<'a>(&'a self, own: &'a Name) -> Option<&'a Name> {
        match self {
            Self::None => None,
            Self::Owner => Some(own),
            Self::Member(owner) => Some(owner),
        }
    }

    /// The other service whose namespace this is.
    #[must_use]
    pub const fn joined(&self) -> Option<&Name> {
        if let Self::Member(owner) = self { Some(owner) } else { None }
    }
}

impl fmt::Display for Share {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::None => Ok(()),
            Self::Owner => f.write_str(SHAREABLE),
            Self::Member(owner) => write!(f, "{SERVICE_PREFIX}{owner}"),
        }
    }
}

impl Sharing {
    #[must_use]
    pub(crate) const fn all(&self) -> [&Share; 3] {
        [&self.network, &self.pid, &self.ipc]
    }

    #[must_use]
    pub fn is_used(&self) -> bool {
        self.all() != [&Share::None; 3]
    }

    pub fn has_owner_role(&self) -> bool {
        self.all().contains(&&Share::Owner)
    }

    /// The other services whose namespaces it joins.
    pub fn joined(&self) -> impl Iterator<Item = &Name> {
        self.all().into_iter().filter_map(Share::joined)
    }

    /// Whether `owner`, the service called `name`, offers all namespaces that this one asks of it.
    pub fn is_offered_by(&self, name: &Name, owner: &Self) -> bool {
        let mut kinds = self.all().into_iter().zip(owner.all());
        kinds.all(|(asked, offered)| asked.joined() != Some(name) || *offered == Share::Owner)
    }

    /// The names that put the service `own` into a group, as the names of its volumes do.
    pub fn group_names<'a>(&'a self, own: &'a Name) -> impl Iterator<Item = String> {
        self.all().into_iter().filter_map(|it| Some(format!("{SERVICE_PREFIX}{}", it.owner(own)?)))
    }
}

impl ContainerSpec {
    /// The spec without the settings that affect only its network namespace: those that make it the
    /// owner of a network, and those that restrict egress.
    pub(crate) fn without_namespace_settings(&self) -> Self {
        let mut spec = self.clone();
        if spec.options.sharing.network == Share::Owner {
            (spec.options.sharing.network, spec.options.sharing.kill_switch) = (Share::None, false);
        }
        label::ALLOWED_SUBNETS.remove(&mut spec.labels);
        spec.options.restrict_egress = false;
        spec
    }

    /// An invalid entry of the label allows nothing.
    #[must_use]
    pub fn allowed_subnets(&self) -> Vec<Subnet> {
        label::ALLOWED_SUBNETS.get(&self.labels).unwrap_or_default()
    }

    pub fn can_change_routes(&self) -> bool {
        can_change_routes(self.options.privileged, &self.cap_add)
    }
}

/// Whether a container with these added capabilities can set up a tunnel.
#[must_use]
pub fn can_change_routes(privileged: bool, added: &[String]) -> bool {
    privileged || added.iter().any(|it| it == "ALL" || it.ends_with("NET_ADMIN"))
}

impl TaskSpec {
    #[must_use]
    pub const fn sharing(&self) -> &Sharing {
        &self.container.options.sharing
    }

    /// Whether the task takes its service's virtual IPs as its own addresses, which so stay the same
    /// from task to task. Its node connects it at its start, once its predecessor is gone.
    #[must_use]
    pub fn takes_service_addresses(&self) -> bool {
        self.sharing().network == Share::Owner || self.fixed_addresses().next().is_some()
    }

    /// Whether two tasks of a slot would compete for an address, a port or a namespace.
    pub fn excludes_overlap(&self) -> bool {
        self.sharing().is_used() || self.takes_service_addresses()
    }
}
