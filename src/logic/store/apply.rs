//! Applies log entries to the store, atomically and deterministically on every manager.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use skep_base::id::{ConfigId, NetworkId, ResourceId, SecretId, ServiceId, TaskId};
use skep_base::time::Wall;
use skep_model::entry::{Change, Entry, Precondition};
use skep_model::object::{Meta, Object, ObjectId};
use skep_model::service::Service;
use skep_model::task::{Address, Task};

use super::{Lease, Slot, Store, Stored};

/// The result of applying an entry. Cached as the response to its request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ApplyResult {
    /// The entry was applied.
    Done,
    /// The entry was applied, and its first change created this object.
    Created(ObjectId),
    /// A precondition failed, so nothing changed.
    Stale,
}

impl Applied {
    const fn unchanged(result: ApplyResult) -> Self {
        Self { result, effects: Vec::new(), before: Vec::new() }
    }
}

/// The changes that one entry made to a store, which [`Store::install`] replays on another.
#[derive(Clone, Debug)]
pub struct Applied {
    /// The response to the request.
    pub result: ApplyResult,
    /// Writes in order.
    pub effects: Vec<Effect>,
    /// The previous value of the object, for each effect.
    pub before: Vec<Option<Stored>>,
}

/// A completed write, including the object's version and timestamps.
#[derive(Clone, Debug)]
pub enum Effect {
    Put(Stored),
    Remove(ObjectId),
}

impl Effect {
    /// The affected task's id and new value (`None` if removed), or `None` for other object kinds.
    #[must_use]
    pub(crate) fn task(&self) -> Option<(TaskId, Option<&Arc<Task>>)> {
        match self {
            Self::Put(Stored::Task(task)) => Some((task.id, Some(task))),
            Self::Remove(ObjectId::Task(id)) => Some((*id, None)),
            Self::Put(_) | Self::Remove(_) => None,
        }
    }
}

impl Store {
    /// Applies the entry at `index`, which must be the one after [`Store::index`].
    pub fn apply(&mut self, index: u64, entry: &Entry) -> Applied {
        debug_assert_eq!(index, self.index + 1, "entries are applied in order");
        let cached = self.cached_result(entry.request);
        let applied = match cached {
            Some(result) => Applied::unchanged(result),
            None if !self.preconditions_hold(&entry.preconditions) => {
                Applied::unchanged(ApplyResult::Stale)
            }
            None => self.apply_changes(index, entry),
        };
        self.index = index;
        self.results.insert(entry.request, applied.result);
        applied
    }

    /// Replays the changes that another store made when it applied the entry at `index`.
    pub(crate) fn install(&mut self, index: u64, entry: &Entry, applied: &Applied) {
        debug_assert_eq!(index, self.index + 1, "entries are applied in order");
        for effect in &applied.effects {
            self.write(effect);
        }
        self.index = index;
        self.results.insert(entry.request, applied.result);
    }

    /// Advances the index past an entry that is not for the store.
    pub const fn skip(&mut self, index: u64) {
        self.index = index;
    }

    fn preconditions_hold(&self, preconditions: &[Precondition]) -> bool {
        preconditions.iter().all(|precondition| match precondition {
            Precondition::Version(id, version) => self.version(*id) == Some(*version),
            Precondition::Absent(id) => self.version(*id).is_none(),
        })
    }

    fn apply_changes(&mut self, index: u64, entry: &Entry) -> Applied {
        let mut result = ApplyResult::Done;
        if let Some(Change::Put(object)) = entry.changes.first()
            && self.get(object.id()).is_none()
        {
            result = ApplyResult::Created(object.id());
        }
        let mut effects = Vec::with_capacity(entry.changes.len());
        let mut before = Vec::with_capacity(entry.changes.len());
        for change in &entry.changes {
            let effect = match change {
                Change::Put(object) => {
                    Effect::Put(self.stamp_meta(index, entry.time, object.clone()))
                }
                Change::Remove(id) => Effect::Remove(*id),
            };
            before.push(self.write(&effect));
            effects.push(effect);
        }
        Applied { result, effects, before }
    }

    /// Sets the object's version and timestamps.
    fn stamp_meta(&self, index: u64, time: Wall, mut object: Object) -> Stored {
        let id = object.id();
        let created = self.get(id).map_or(time, |old| old.meta().created);
        *object.meta_mut() = Meta { version: index, created, updated: time };
        object.into_stored()
    }

    /// Performs one write, updates the indexes and returns the previous value.
    fn write(&mut self, effect: &Effect) -> Option<Stored> {
        match effect {
            Effect::Put(object) => self.put(object),
            Effect::Remove(id) => self.remove_object(*id),
        }
    }

    pub(super) fn put(&mut self, object: &Stored) -> Option<Stored> {
        match object {
            Stored::Cluster(cluster) => {
                self.cluster.replace(Arc::clone(cluster)).map(Stored::Cluster)
            }
            Stored::Node(node) => self.nodes.insert(node.id, Arc::clone(node)).map(Stored::Node),
            Stored::Network(network) => {
                let old = self.remove_network(network.id);
                self.indexes.network_names.insert(network.name.clone(), network.id);
                self.networks.insert(network.id, Arc::clone(network));
                old
            }
            Stored::Service(service) => self.write_service(service),
            Stored::Task(task) => self.write_task(task),
            Stored::Secret(secret) => {
                let old = self.remove_secret(secret.id);
                self.indexes.secret_names.insert(secret.name.clone(), secret.id);
                self.secrets.insert(secret.id, Arc::clone(secret));
                old
            }
            Stored::Config(config) => {
                let old = self.remove_config(config.id);
                self.indexes.config_names.insert(config.name.clone(), config.id);
                self.configs.insert(config.id, Arc::clone(config));
                old
            }
            Stored::Resource(resource) => {
                let old = self.remove_resource(resource.id);
                let key = (resource.kind.clone(), resource.name.clone());
                self.indexes.resource_names.insert(key, resource.id);
                self.indexes.rollouts.insert(resource);
                self.resources.insert(resource.id, Arc::clone(resource));
                old
            }
        }
    }

    fn write_service(&mut self, service: &Arc<Service>) -> Option<Stored> {
        let old = self.remove_service(service.id);
        self.indexes.service_names.insert(service.spec.name.clone(), service.id);
        for used in referenced_objects(service) {
            self.indexes.users.insert(used, service.id);
        }
        self.add_leases(&service.vips, Lease::Service(service.id));
        self.services.insert(service.id, Arc::clone(service));
        old
    }

    fn write_task(&mut self, task: &Arc<Task>) -> Option<Stored> {
        let old = self.remove_task(task.id);
        self.indexes.tasks_by_service.insert(task.service, task.id);
        self.indexes.tasks_by_slot.insert(slot(task), task.id);
        if let Some(node) = task.node {
            self.indexes.tasks_by_node.insert(node, task.id);
        }
        self.add_leases(&task.addresses, Lease::Task(task.id));
        self.tasks.insert(task.id, Arc::clone(task));
        old
    }

    fn remove_object(&mut self, id: ObjectId) -> Option<Stored> {
        match id {
            ObjectId::Cluster(id) => {
                self.cluster.take_if(|cluster| cluster.id == id).map(Stored::Cluster)
            }
            ObjectId::Node(id) => self.nodes.remove(&id).map(Stored::Node),
            ObjectId::Network(id) => self.remove_network(id),
            ObjectId::Service(id) => self.remove_service(id),
            ObjectId::Task(id) => self.remove_task(id),
            ObjectId::Secret(id) => self.remove_secret(id),
            ObjectId::Config(id) => self.remove_config(id),
            ObjectId::Resource(id) => self.remove_resource(id),
        }
    }

    fn remove_network(&mut self, id: NetworkId) -> Option<Stored> {
        let old = self.networks.remove(&id)?;
        self.indexes.network_names.remove(&old.name, id);
        Some(Stored::Network(old))
    }

    fn remove_service(&mut self, id: ServiceId) -> Option<Stored> {
        let old = self.services.remove(&id)?;
        self.indexes.service_names.remove(&old.spec.name, id);
        for used in referenced_objects(&old) {
            self.indexes.users.remove(&used, id);
        }
        self.release_leases(&old.vips, Lease::Service(id));
        Some(Stored::Service(old))
    }

    fn remove_task(&mut self, id: TaskId) -> Option<Stored> {
        let old = self.tasks.remove(&id)?;
        self.indexes.tasks_by_service.remove(&old.service, id);
        self.indexes.tasks_by_slot.remove(&slot(&old), id);
        if let Some(node) = old.node {
            self.indexes.tasks_by_node.remove(&node, id);
        }
        self.release_leases(&old.addresses, Lease::Task(id));
        Some(Stored::Task(old))
    }

    fn add_leases(&mut self, addresses: &[Address], holder: Lease) {
        let keys = addresses.iter().map(|address| (address.network, address.address, holder));
        self.indexes.leases.extend(keys);
    }

    fn release_leases(&mut self, addresses: &[Address], holder: Lease) {
        for address in addresses {
            self.indexes.leases.remove(&(address.network, address.address, holder));
        }
    }

    fn remove_secret(&mut self, id: SecretId) -> Option<Stored> {
        let old = self.secrets.remove(&id)?;
        self.indexes.secret_names.remove(&old.name, id);
        Some(Stored::Secret(old))
    }

    fn remove_config(&mut self, id: ConfigId) -> Option<Stored> {
        let old = self.configs.remove(&id)?;
        self.indexes.config_names.remove(&old.name, id);
        Some(Stored::Config(old))
    }

    fn remove_resource(&mut self, id: ResourceId) -> Option<Stored> {
        let old = self.resources.remove(&id)?;
        self.indexes.resource_names.remove(&(old.kind.clone(), old.name.clone()), id);
        self.indexes.rollouts.remove(&old);
        Some(Stored::Resource(old))
    }
}

/// The networks, secrets and configs that the service's spec references.
fn referenced_objects(service: &Service) -> impl Iterator<Item = ObjectId> {
    let task = &service.spec.task;
    let networks = task.networks.iter().map(|it| ObjectId::Network(it.network));
    let secrets = task.container.secrets.iter().map(|it| ObjectId::Secret(it.id));
    let configs = task.container.configs.iter().map(|it| ObjectId::Config(it.id));
    networks.chain(secrets).chain(configs)
}

/// The task's key in the slot index.
fn slot(task: &Task) -> Slot {
    (task.service, task.slot, task.node.filter(|_| task.slot == 0))
}
