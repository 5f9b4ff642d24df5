//! Estimates whether a task fits into the memory that a node really has, from the nodes' loads.
//!
//! A task is expected to be as large as the largest task of its service. A node's spare memory is
//! what it reports as available, less a reserve and less what its starting tasks have yet to use. A
//! node that reports no load is assumed to have room.

use std::collections::BTreeMap;

use skep_base::id::{NodeId, ServiceId};
use skep_model::load::{DiskState, NodeLoad};

use super::info::NodeInfo;

/// A tenth of a node's memory, within these bounds, is left for the page cache. Without it, the
/// kernel rereads the programs' code from the disk all the time.
const RESERVE_MIB_MIN: u32 = 48;
const RESERVE_MIB_MAX: u32 = 256;

/// A task of unknown size is taken to need an eighth of the node's memory, but at most this.
const GUESS_MIB_MAX: u32 = 128;

/// What happens to a task if a node seems to lack the memory for it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum MemoryPolicy {
    /// Other nodes are preferred. The user has asked for the task, and one Docker host would run it.
    #[default]
    Prefer,
    /// The node is excluded, and unknown sizes are guessed. A task that moves must not take down
    /// the tasks of its new node.
    Require,
}

/// The last load of each node, even one that is down.
#[derive(Clone, Debug, Default)]
pub(super) struct Loads {
    nodes: BTreeMap<NodeId, NodeLoad>,
    /// The size of each service's tasks. It outlasts them, because their successors need it.
    sizes: BTreeMap<ServiceId, u32>,
}

impl Loads {
    /// Returns whether the load has changed.
    pub(super) fn set(&mut self, node: NodeId, load: NodeLoad) -> bool {
        if self.nodes.get(&node) == Some(&load) {
            return false;
        }
        let services: Vec<ServiceId> = load.services.keys().copied().collect();
        self.nodes.insert(node, load);
        for service in services {
            let all = || self.nodes.values().filter_map(|load| load.services.get(&service));
            // Tasks that are still starting can only raise the estimate.
            let previous = self.sizes.get(&service).filter(|_| all().all(|it| it.settled == 0));
            let size = all().map(|it| it.largest_mib).chain(previous.copied()).max();
            self.sizes.extend(size.filter(|size| *size > 0).map(|size| (service, size)));
        }
        true
    }

    pub(super) fn remove_node(&mut self, node: NodeId) {
        self.nodes.remove(&node);
    }

    pub(super) fn remove_service(&mut self, service: ServiceId) {
        self.sizes.remove(&service);
    }

    pub(super) fn disk(&self, node: NodeId) -> DiskState {
        self.nodes.get(&node).map_or(DiskState::Usable, |load| load.disk)
    }

    /// An unusable disk counts as full too.
    pub(super) fn is_disk_full(&self, node: NodeId) -> bool {
        self.disk(node) != DiskState::Usable
    }

    pub(super) fn used_tenths(&self, node: NodeId) -> u8 {
        self.nodes.get(&node).map_or(0, NodeLoad::used_tenths)
    }

    /// Whether one more task of the service fits into the node's memory.
    pub(super) fn has_memory(&self, info: &NodeInfo, new: ServiceId, policy: MemoryPolicy) -> bool {
        let Some(load) = self.nodes.get(&info.node.id) else { return true };
        let guess = match policy {
            MemoryPolicy::Prefer => 0,
            MemoryPolicy::Require => (load.total_mib / 8).min(GUESS_MIB_MAX),
        };
        let size = |service| u64::from(self.sizes.get(&service).copied().unwrap_or(guess));
        let growth = info.services.iter().map(|(service, tasks)| {
            let used = load.services.get(service).copied().unwrap_or_default();
            let starting = tasks.saturating_sub(used.settled.into());
            (starting * size(*service)).saturating_sub(used.starting_mib.into())
        });
        let reserve = (load.total_mib / 10).clamp(RESERVE_MIB_MIN, RESERVE_MIB_MAX);
        growth.sum::<u64>() + size(new) + u64::from(reserve) <= load.available_mib.into()
    }
}
