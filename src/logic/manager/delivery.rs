//! Selects the secrets, configs and registry credentials that the leader sends to a node.
//!
//! Credentials are small and can change, so the leader pushes them with the tasks that need them.
//! Secrets and configs are large and immutable, so a node requests those that it lacks. Each
//! response is limited in size and the node requests the rest, so any amount fits through the
//! session's bounded queue.
//!
//! **Invariant:** a node receives only what one of its own unfinished tasks uses.

use std::collections::BTreeSet;

use skep_base::id::NodeId;
use skep_model::object::ObjectId;
use skep_model::object::Stored;
use skep_model::payload::CONFIG_BYTES_MAX;
use skep_model::protocol::delivery::{Content, Contents, Delivery, Key};
use skep_model::security::registry_auth;
use skep_model::security::unlock_key;
use skep_model::security::unlock_key::Autolock;
use skep_model::service::ContainerSpec;

use crate::restore;
use crate::store::{Effect, Store};

/// Bytes of secrets and configs in one response. The node requests the rest afterwards, so any
/// number of files fits through the session's bounded queue.
const RESPONSE_BYTES_MAX: usize = 1 << 20;
const _: () = assert!(CONFIG_BYTES_MAX <= RESPONSE_BYTES_MAX);

/// What applies to all nodes, read once for each round of assignments.
#[derive(Clone, Copy, Debug)]
pub(super) struct DeliverySettings {
    autolock: bool,
    has_credentials: bool,
}

impl DeliverySettings {
    pub(super) fn read(store: &Store) -> Self {
        let lock = store.resource_named(unlock_key::RESOURCE_KIND, unlock_key::RESOURCE_NAME);
        let is_off = |payload| Autolock::decode(payload).is_ok_and(|it| it.key.is_none());
        Self {
            autolock: lock.is_some_and(|it| !is_off(&it.payload)),
            has_credentials: store.resources().any(|it| it.kind == registry_auth::KIND),
        }
    }
}

/// Whether a committed write may change autolock or any credentials.
pub(super) fn affects_all_nodes(effect: &Effect) -> bool {
    if let Effect::Put(Stored::Resource(it)) = effect {
        return it.kind == registry_auth::KIND || it.name == unlock_key::RESOURCE_NAME;
    }
    matches!(effect, Effect::Remove(ObjectId::Resource(_)))
}

/// The delivery state of one session.
#[derive(Debug, Default)]
pub(super) struct Recipient {
    autolock: bool,
    credentials: Contents,
    /// The request that awaits its response.
    pub(super) requested: Vec<Key>,
}

impl Recipient {
    pub(super) fn has_credentials(&self) -> bool {
        !self.credentials.is_empty()
    }

    /// What to send with the node's next assignments, and whether any of it is new to the node.
    pub(super) fn next_delivery(
        &mut self,
        store: &Store,
        settings: DeliverySettings,
        node: NodeId,
        complete: bool,
    ) -> (Delivery, bool) {
        let mut delivery = Delivery { autolock: settings.autolock, ..Delivery::default() };
        if complete {
            self.credentials.clear();
        }
        let current =
            if settings.has_credentials { credentials(store, node) } else { Contents::new() };
        if current != self.credentials {
            self.credentials.clone_from(&current);
            delivery.credentials = Some(current);
        }
        let requested = std::mem::take(&mut self.requested);
        let is_new = std::mem::replace(&mut self.autolock, settings.autolock) != settings.autolock
            || delivery.credentials.is_some()
            || !requested.is_empty();
        if !requested.is_empty() {
            respond(store, node, requested, &mut delivery);
        }
        (delivery, is_new)
    }
}

fn containers(store: &Store, node: NodeId) -> impl Iterator<Item = &ContainerSpec> {
    let tasks = store.tasks_of_node(node);
    let tasks = tasks.filter(|task| task.is_assigned() && task.may_start(&task.status));
    tasks.filter_map(|task| restore::authorized_spec(store, task))
}

fn credentials(store: &Store, node: NodeId) -> Contents {
    let images: BTreeSet<&str> = containers(store, node).map(|it| it.image.as_str()).collect();
    let repositories = images.into_iter().filter_map(registry_auth::resource_name);
    repositories
        .map(Key::Registry)
        .filter_map(|key| Some((key.clone(), read(store, &key)?)))
        .collect()
}

fn respond(store: &Store, node: NodeId, requested: Vec<Key>, delivery: &mut Delivery) {
    let used = containers(store, node).flat_map(ContainerSpec::files);
    let used: BTreeSet<Key> = used.map(|file| file.key).collect();
    let mut bytes = 0;
    for key in requested {
        let Some(content) = used.get(&key).and_then(|key| read(store, key)) else {
            delivery.denied.push(key);
            continue;
        };
        bytes += content.data.len();
        if bytes > RESPONSE_BYTES_MAX {
            return;
        }
        delivery.files.insert(key, content);
    }
}

fn read(store: &Store, key: &Key) -> Option<Content> {
    store.content(key).map(|(data, templating)| Content { data: data.into(), templating })
}
