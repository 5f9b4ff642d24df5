//! The cluster's state: typed tables and their indexes.
//!
//! Only [`Store::apply`] (applies an entry) and [`Store::install`] (replays another store's `apply`
//! of the same entry) modify it, so two stores that applied the same entries are equal. Objects are
//! shared, so cloning a store copies no object.
//!
//! **Invariant:** every index matches a full scan of the tables.

mod apply;
mod feed;
mod files;
mod heartbeat;
mod index;
mod rollouts;
mod snapshot;
mod stored;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use skep_base::id::{
    ConfigId, NetworkId, NodeId, RequestId, ResourceId, SecretId, ServiceId, TaskId,
};
use skep_model::cluster::Cluster;
use skep_model::data_name::DataName;
use skep_model::name::Name;
use skep_model::network::Network;
use skep_model::node::{Node, Role};
use skep_model::object::ObjectId;
use skep_model::object::Stored;
use skep_model::payload::{Config, Secret};
use skep_model::resource::Resource;
use skep_model::service::Service;
use skep_model::standby::{self, Standby};
use skep_model::task::Task;
use skep_model::volume;
use skep_model::volume_move::{self, VolumeMove};

pub(crate) use self::apply::Applied;
pub use self::apply::{ApplyResult, Effect};
pub(crate) use self::feed::Feed;
use self::index::Index;
use self::rollouts::RolloutIndex;
pub use self::rollouts::StoredRollout;
pub(crate) use self::snapshot::SnapshotError;
use crate::volume_record::VolumeRecord;

/// Number of request results cached for deduplication. A retry of an older request is treated as
/// new.
pub(crate) const RESULT_CACHE_MAX: usize = 4_096;

/// The request id of entries that the manager proposes itself. Their results are not cached.
pub const INTERNAL_REQUEST: RequestId = RequestId::new(0);

/// Typed tables and their indexes.
#[derive(Clone, Debug, Default)]
pub struct Store {
    index: u64,
    cluster: Option<Arc<Cluster>>,
    nodes: BTreeMap<NodeId, Arc<Node>>,
    networks: BTreeMap<NetworkId, Arc<Network>>,
    services: BTreeMap<ServiceId, Arc<Service>>,
    tasks: BTreeMap<TaskId, Arc<Task>>,
    secrets: BTreeMap<SecretId, Arc<Secret>>,
    configs: BTreeMap<ConfigId, Arc<Config>>,
    resources: BTreeMap<ResourceId, Arc<Resource>>,
    results: ResultCache,
    indexes: Indexes,
}

/// Secondary indexes, derived entirely from the tables.
#[derive(Clone, Debug, Default)]
struct Indexes {
    network_names: Index<String, NetworkId>,
    service_names: Index<Name, ServiceId>,
    secret_names: Index<String, SecretId>,
    config_names: Index<String, ConfigId>,
    /// By kind and name.
    resource_names: Index<(String, String), ResourceId>,
    /// Services by the networks, secrets and configs that their spec references.
    users: Index<ObjectId, ServiceId>,
    tasks_by_service: Index<ServiceId, TaskId>,
    tasks_by_node: Index<NodeId, TaskId>,
    tasks_by_slot: Index<Slot, TaskId>,
    /// An address can have two holders only between two changes of one entry.
    /// A service and its tasks may hold the same address ([`Task::borrows`]).
    leases: BTreeSet<(NetworkId, Ipv4Addr, Lease)>,
    rollouts: RolloutIndex,
}

/// The holder of an IP address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lease {
    /// A service, as its virtual IP.
    Service(ServiceId),
    /// A task, until its worker reports that it is cleaned up.
    Task(TaskId),
}

/// A task's position in its service: the slot number, or 0 and the node for a global service.
type Slot = (ServiceId, u64, Option<NodeId>);

/// Deduplication cache: the first result of each of the last [`RESULT_CACHE_MAX`] requests.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct ResultCache {
    order: VecDeque<RequestId>,
    by_request: BTreeMap<RequestId, ApplyResult>,
}

impl ResultCache {
    fn insert(&mut self, request: RequestId, result: ApplyResult) {
        if request == INTERNAL_REQUEST || self.by_request.insert(request, result).is_some() {
            return;
        }
        self.order.push_back(request);
        if self.order.len() > RESULT_CACHE_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.by_request.remove(&oldest);
        }
    }
}

impl Store {
    /// A store with these objects and no history, for queries.
    pub(crate) fn of_objects(objects: &mut dyn Iterator<Item = Stored>) -> Self {
        let mut store = Self::default();
        objects.for_each(|object| drop(store.put(&object)));
        store
    }

    /// Index of the last applied entry.
    #[must_use]
    pub const fn index(&self) -> u64 {
        self.index
    }

    /// The cluster object, or `None` before bootstrap.
    #[must_use]
    pub const fn cluster(&self) -> Option<&Arc<Cluster>> {
        self.cluster.as_ref()
    }

    #[must_use]
    pub fn node(&self, id: NodeId) -> Option<&Arc<Node>> {
        self.nodes.get(&id)
    }

    /// All nodes in id order.
    pub fn nodes(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.nodes.values()
    }

    /// The nodes with the manager role, whether or not they vote yet.
    pub fn managers(&self) -> impl Iterator<Item = &Node> {
        self.nodes().map(AsRef::as_ref).filter(|node| node.spec.role == Role::Manager)
    }

    #[must_use]
    pub(crate) fn network(&self, id: NetworkId) -> Option<&Arc<Network>> {
        self.networks.get(&id)
    }

    #[must_use]
    pub(crate) fn network_named(&self, name: &str) -> Option<&Arc<Network>> {
        self.indexes.network_names.get(name).find_map(|id| self.networks.get(&id))
    }

    /// All networks in id order.
    pub fn networks(&self) -> impl Iterator<Item = &Arc<Network>> {
        self.networks.values()
    }

    #[must_use]
    pub fn service(&self, id: ServiceId) -> Option<&Arc<Service>> {
        self.services.get(&id)
    }

    #[must_use]
    pub(crate) fn service_named(&self, name: &Name) -> Option<&Arc<Service>> {
        self.indexes.service_names.get(name).find_map(|id| self.services.get(&id))
    }

    /// The services whose spec references this network, secret or config, in id order. An object
    /// cannot be removed while it is referenced. Previous specs do not count.
    pub(crate) fn services_using(&self, id: ObjectId) -> impl Iterator<Item = &Arc<Service>> {
        self.indexes.users.get(&id).filter_map(|service| self.services.get(&service))
    }

    /// All services in id order.
    pub fn services(&self) -> impl Iterator<Item = &Arc<Service>> + Clone {
        self.services.values()
    }

    #[must_use]
    pub fn task(&self, id: TaskId) -> Option<&Arc<Task>> {
        self.tasks.get(&id)
    }

    /// All tasks in id order.
    pub fn tasks(&self) -> impl Iterator<Item = &Arc<Task>> {
        self.tasks.values()
    }

    /// Number of tasks, finished ones included.
    #[must_use]
    pub fn tasks_len(&self) -> usize {
        self.tasks.len()
    }

    /// The tasks of a service in id order.
    pub fn tasks_of_service(&self, id: ServiceId) -> impl Iterator<Item = &Arc<Task>> {
        self.indexes.tasks_by_service.get(&id).filter_map(|task| self.tasks.get(&task))
    }

    /// The tasks in a replicated service's slot in id order.
    pub(crate) fn tasks_of_slot(
        &self,
        id: ServiceId,
        slot: u64,
    ) -> impl Iterator<Item = &Arc<Task>> {
        let slot: Slot = (id, slot, None);
        self.indexes.tasks_by_slot.get(&slot).filter_map(|task| self.tasks.get(&task))
    }

    /// The tasks of a global service on a node in id order.
    pub(crate) fn tasks_of_global(
        &self,
        id: ServiceId,
        node: NodeId,
    ) -> impl Iterator<Item = &Arc<Task>> {
        let slot: Slot = (id, 0, Some(node));
        self.indexes.tasks_by_slot.get(&slot).filter_map(|task| self.tasks.get(&task))
    }

    /// The tasks on a node in id order.
    pub fn tasks_of_node(&self, id: NodeId) -> impl Iterator<Item = &Arc<Task>> {
        self.indexes.tasks_by_node.get(&id).filter_map(|task| self.tasks.get(&task))
    }

    #[must_use]
    pub(crate) fn secret(&self, id: SecretId) -> Option<&Arc<Secret>> {
        self.secrets.get(&id)
    }

    #[must_use]
    pub(crate) fn secret_named(&self, name: &str) -> Option<&Arc<Secret>> {
        self.indexes.secret_names.get(name).find_map(|id| self.secrets.get(&id))
    }

    /// All secrets in id order.
    pub fn secrets(&self) -> impl Iterator<Item = &Arc<Secret>> {
        self.secrets.values()
    }

    #[must_use]
    pub(crate) fn config(&self, id: ConfigId) -> Option<&Arc<Config>> {
        self.configs.get(&id)
    }

    #[must_use]
    pub(crate) fn config_named(&self, name: &str) -> Option<&Arc<Config>> {
        self.indexes.config_names.get(name).find_map(|id| self.configs.get(&id))
    }

    /// All configs in id order.
    pub fn configs(&self) -> impl Iterator<Item = &Arc<Config>> {
        self.configs.values()
    }

    #[must_use]
    pub(crate) fn resource(&self, id: ResourceId) -> Option<&Arc<Resource>> {
        self.resources.get(&id)
    }

    #[must_use]
    pub fn resource_named(&self, kind: &str, name: &str) -> Option<&Arc<Resource>> {
        let key = (kind.to_owned(), name.to_owned());
        self.indexes.resource_names.get(&key).find_map(|id| self.resources.get(&id))
    }

    /// All resources in id order.
    pub(crate) fn resources(&self) -> impl Iterator<Item = &Arc<Resource>> {
        self.resources.values()
    }

    /// Where the data of a named volume is. The record is empty if no service has claimed it.
    #[must_use]
    pub fn volume(&self, name: &DataName) -> VolumeRecord {
        let resource = self.resource_named(volume::RESOURCE_KIND, name.as_str());
        resource.and_then(|it| VolumeRecord::decode(&it.payload).ok()).unwrap_or_default()
    }

    /// All claimed volumes with their names.
    pub fn volumes(&self) -> impl Iterator<Item = (DataName, VolumeRecord)> {
        let resources = self.resources().filter(|it| it.kind == volume::RESOURCE_KIND);
        resources.filter_map(|it| {
            Some((DataName::new(&it.name), VolumeRecord::decode(&it.payload).ok()?))
        })
    }

    /// All volume moves, oldest first.
    #[must_use]
    pub fn volume_moves(&self) -> Vec<VolumeMove> {
        let resources = self.resources().filter(|it| it.kind == volume_move::RESOURCE_KIND);
        let mut moves: Vec<_> =
            resources.filter_map(|it| VolumeMove::decode(&it.payload).ok()).collect();
        moves.sort_unstable_by_key(|it| it.id);
        moves
    }

    /// All standbys, oldest first.
    #[must_use]
    pub fn standbys(&self) -> Vec<Standby> {
        let resources = self.resources().filter(|it| it.kind == standby::RESOURCE_KIND);
        let mut all: Vec<_> =
            resources.filter_map(|it| Standby::decode(&it.payload).ok()).collect();
        all.sort_unstable_by_key(|it| it.id);
        all
    }

    /// The holder of an address. A service takes precedence over the tasks that borrow it.
    #[must_use]
    pub fn lease(&self, network: NetworkId, address: Ipv4Addr) -> Option<Lease> {
        self.leases_from(network, address).next().filter(|it| it.0 == address).map(|it| it.1)
    }

    /// The network's leased addresses from `first` upwards, in order.
    pub(crate) fn leases_from(
        &self,
        network: NetworkId,
        first: Ipv4Addr,
    ) -> impl Iterator<Item = (Ipv4Addr, Lease)> {
        let leases =
            self.indexes.leases.range((network, first, Lease::Service(ServiceId::new(0)))..);
        leases.take_while(move |it| it.0 == network).map(|it| (it.1, it.2))
    }

    /// The cached result of a request, if it is among the last [`RESULT_CACHE_MAX`].
    #[must_use]
    pub fn cached_result(&self, request: RequestId) -> Option<ApplyResult> {
        self.results.by_request.get(&request).copied()
    }
}
