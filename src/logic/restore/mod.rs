//! Recovers from a store that is older than its nodes: a restored backup, a manager that was behind
//! when it forced a new cluster, or an old disk image. [`fences`] detects the last two.
//!
//! [`rebuild`] turns the backup into the store of a new epoch. The restoring machine is the only
//! manager, and a new node unless it was a member ([`takeover`]). The old managers become workers and
//! keep their volume claims, so their stateful tasks wait like those of any node that is down.
//!
//! A node gets no assignments until the leader has fetched its tasks and merged them into the store
//! ([`merge`]), because it would stop every task that the backup lacks. The orchestrator skips
//! the restored services until all workers are back or [`WORKER_TIMEOUT`] has passed. It also skips
//! a *held* service, one that the backup no longer describes, until the user updates it.
//!
//! **Invariant:** no task is created from a spec that a node reported, and no secret is delivered
//! for one, until the user has updated the service.
//!
//! Limits:
//! - The leader reads each node once. If a worker later starts from a disk image that is newer than
//!   the backup, its services may not be held.
//! - A held service publishes the ports of its old definition, and a move of its volume waits.
//! - A restore marks an unfinished move as failed, and removes no copy. A forced cluster can
//!   instead resume a move that the user had undone. If the source then starts from a disk image
//!   made during that move, the move removes its copy, even if the user had removed the target's.
//! - Data that the user imports after the node's merge, or promotes in a takeover, holds no service.
//! - On an old disk image that is not detected yet, a deploy may create an empty volume although an
//!   absent node has the data.
//! - Workers follow the restore with the latest time.

mod fences;
mod merge;
pub mod takeover;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use skep_base::encoding::FEATURE_LEVEL;
use skep_base::encoding::schema::Advisory;
use skep_base::encoding::wire::{CodecError, parse_frame};
use skep_base::encoding::wire::{Kind, WireError};
use skep_base::id::{NodeId, ResourceId};
use skep_base::time::{Span, Wall};
use skep_model::address::stored_address;
use skep_model::cluster::{Cluster, Fence};
use skep_model::data_name::DataName;
use skep_model::engine::restore::{HeldService, MissingNode, RestoreStatus};
use skep_model::entry::{Change, Entry};
use skep_model::network::Network;
use skep_model::node::{Availability, Node, NodeDescription, Role};
use skep_model::object::{Meta, Object};
use skep_model::problem::Problem;
use skep_model::protocol::peer::ManagerAddress;
use skep_model::resource::Resource;
use skep_model::restore::{RESOURCE_KIND, RESOURCE_NAME, RestoreRecord};
use skep_model::service::{ContainerSpec, Labels, Service};
use skep_model::standby::ReportedCopy;
use skep_model::task::Task;
use skep_model::volume;
use skep_model::volume_move::{self, Phase, VolumeMove};

pub(crate) use self::fences::{FenceRecord, exceeds};
pub(crate) use self::merge::merge;
use crate::codec;
use crate::data::{Catalog, copy_problem, local_data};
use crate::mesh::MeshRecord;
use crate::restore_state::latest_restore;
use crate::scheduler::constraint::satisfies_constraints;
use crate::store::{INTERNAL_REQUEST, Store};
use crate::volume_record::VolumeRecord;
use crate::worker::Worker;

/// How long a leader waits for the workers before it replaces their tasks.
pub(crate) const WORKER_TIMEOUT: Span = Span::from_secs(120);

/// Size limit of an encoded [`LocalState`]. A node that exceeds it gets no session.
pub const LOCAL_STATE_BYTES_MAX: usize = 16 << 20;

const LOCAL_STATE_VERSION: u16 = 1;

/// The spec version of a task or service whose spec a node reported. No other service has it,
/// because the first entry of a log is the membership.
const REPORTED_VERSION: u64 = 1;

/// What a node runs and knows about the cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LocalState {
    pub tasks: Vec<Task>,
    pub networks: Vec<Network>,
    /// The mesh records of nodes and services.
    pub records: Vec<MeshRecord>,
    pub managers: Vec<ManagerAddress>,
    /// The daemon reads these from the disk.
    #[serde(with = "Advisory::<9>")]
    pub standby_copies: Vec<ReportedCopy>,
    /// The IDs of the copies that moves have brought to the node, by volume or bind source. They
    /// include those that the request of a lost leader may still publish.
    #[serde(with = "Advisory::<13>")]
    pub moved_copies: BTreeMap<DataName, u64>,
}

/// A node that asks for a session, and may be ahead of the store.
#[derive(Clone, Debug)]
pub struct ReturningNode {
    pub id: NodeId,
    /// Its `host:port`.
    pub address: String,
    pub description: NodeDescription,
    /// `None` if its release cannot report it. The node then gets the tasks in the backup.
    pub state: Option<LocalState>,
    /// The highest fence that it has accepted.
    pub fence: Fence,
}

impl LocalState {
    /// The state of this node, whose last known managers are `managers`.
    #[must_use]
    pub fn new(worker: &Worker, managers: &[ManagerAddress]) -> Self {
        let records = worker.mesh_records().iter();
        let records =
            records.filter(|it| matches!(it, MeshRecord::Node { .. } | MeshRecord::Service { .. }));
        Self {
            tasks: worker.tasks().iter().map(|task| Task::clone(task)).collect(),
            networks: worker.networks().cloned().collect(),
            records: records.cloned().collect(),
            managers: managers.to_vec(),
            standby_copies: Vec::new(),
            moved_copies: BTreeMap::new(),
        }
    }

    /// Whether a node with this fence reports its state to a leader of this epoch. A manager of an
    /// earlier epoch was left behind by a recovery.
    #[must_use]
    pub(crate) const fn is_disclosed(fence: Fence, epoch: u64) -> bool {
        epoch >= fence.epoch
    }

    /// Encodes the state for a manager at feature level `level`.
    pub fn encode(&self, level: u32) -> Result<Vec<u8>, CodecError> {
        let level = level.min(FEATURE_LEVEL);
        let (kind, version) = (Kind::LOCAL_STATE, LOCAL_STATE_VERSION);
        codec::frame(kind, version, self, level, LOCAL_STATE_BYTES_MAX)
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let frame = parse_frame(bytes, LOCAL_STATE_BYTES_MAX)?;
        frame.decode(Kind::LOCAL_STATE, LOCAL_STATE_VERSION).map_err(CodecError::Wire)
    }
}

/// Turns the store of a backup into that of a new epoch, with `manager` as its only manager.
///
/// The epoch is at least the time in seconds. It therefore exceeds those that the lost cluster, or
/// an earlier restore of the same backup, has used since.
///
/// # Errors
/// If the backup has too many nodes for the record.
pub fn rebuild(
    store: &mut Store,
    cluster: &Cluster,
    manager: Node,
    now: Wall,
) -> Result<(), WireError> {
    let epoch = cluster.epoch.max(now.0 / Span::from_secs(1).0).saturating_add(1);
    let mut record = RestoreRecord { index: store.index() + 1, ..RestoreRecord::default() };
    // The backup may come from a restored cluster that still misses some former managers.
    for ManagerAddress { node, address } in missing_managers(store) {
        record.pending.insert(node);
        record.former_managers.insert(node, address);
    }
    let mut objects = vec![Object::Cluster(Box::new(Cluster { epoch, ..cluster.clone() }))];
    for node in store.nodes() {
        record.pending.insert(node.id);
        if node.spec.role == Role::Manager || node.manager.is_some() {
            record.former_managers.insert(node.id, stored_address(node));
            let mut node = Node::clone(node);
            (node.spec.role, node.manager) = (Role::Worker, None);
            objects.push(Object::Node(Box::new(node)));
        }
    }
    // The runs since the backup may have taken place, and the user may still be importing data.
    for service in store.services().filter(|it| it.runs().is_some()) {
        let mut service = Service::clone(service);
        service.job.get_or_insert_default().runs.restart_at(now);
        objects.push(Object::Service(Box::new(service)));
    }
    objects.extend(store.resources().filter_map(|it| fail_move(store, it)).flatten());
    objects.push(to_object(store, &record, ResourceId(manager.id.0))?);
    objects.push(Object::Node(Box::new(manager)));
    apply(store, objects, now);
    Ok(())
}

/// Ends an unfinished volume move without any further step. The move may have ended long ago, and
/// resuming it could then remove or overwrite the only current copy.
fn fail_move(store: &Store, resource: &Resource) -> Option<Vec<Object>> {
    if resource.kind != volume_move::RESOURCE_KIND {
        return None;
    }
    let old = VolumeMove::decode(&resource.payload).ok().filter(|it| !it.phase.is_finished())?;
    // The target may never have published its copy, and then only the source has the data.
    let unpublished = old.volumes.iter().filter(|_| old.phase == Phase::Committed);
    let volumes = unpublished.filter_map(|name| {
        let mut record = store.volume(name);
        record.reinstate(|node| node == old.from);
        volume_object(store, name, &record, None)
    });
    let mut objects: Vec<_> = volumes.collect();
    let error = Problem::new("the swarm was restored from a backup");
    let payload = VolumeMove { phase: Phase::Failed, error, ..old }.encode().ok()?;
    objects.push(Object::Resource(Box::new(Resource { payload, ..resource.clone() })));
    Some(objects)
}

fn resource_object(id: ResourceId, kind: &str, name: &str, payload: Vec<u8>) -> Object {
    let (kind, name) = (kind.to_owned(), name.to_owned());
    let (meta, labels) = (Meta::default(), Labels::new());
    Object::Resource(Box::new(Resource { id, meta, kind, name, labels, payload }))
}

/// The volume's resource, with `record` as its payload. It must exist, unless there is a `new_id`.
fn volume_object(
    store: &Store,
    name: &DataName,
    record: &VolumeRecord,
    new_id: Option<ResourceId>,
) -> Option<Object> {
    let id =
        store.resource_named(volume::RESOURCE_KIND, name.as_str()).map(|it| it.id).or(new_id)?;
    Some(resource_object(id, volume::RESOURCE_KIND, name.as_str(), record.encode().ok()?))
}

/// Writes the objects as the store's next entry.
fn apply(store: &mut Store, objects: Vec<Object>, time: Wall) {
    let changes = objects.into_iter().map(Change::Put).collect();
    let entry = Entry { request: INTERNAL_REQUEST, time, preconditions: Vec::new(), changes };
    store.apply(store.index() + 1, &entry);
}

/// The resource that holds `record`. It gets `new_id` if the store has none yet.
pub(crate) fn to_object(
    store: &Store,
    record: &RestoreRecord,
    new_id: ResourceId,
) -> Result<Object, WireError> {
    let id = store.resource_named(RESOURCE_KIND, RESOURCE_NAME).map_or(new_id, |it| it.id);
    Ok(resource_object(id, RESOURCE_KIND, RESOURCE_NAME, record.encode()?))
}

/// Whether the leader must merge a node's tasks before it accepts a session. A node that has a
/// valid certificate but is not in the store has joined after the backup.
#[must_use]
pub(crate) fn needs_merge(store: &Store, node: NodeId) -> bool {
    latest_restore(store).is_some_and(|it| it.pending.contains(&node) || store.node(node).is_none())
}

/// Whether a node has neither reconnected nor been removed since a restore.
#[must_use]
pub(crate) fn has_missing_nodes(store: &Store) -> bool {
    latest_restore(store)
        .is_some_and(|record| record.pending.iter().any(|id| store.node(*id).is_some()))
}

/// Whether a node has not reconnected since this cluster was restored or forced.
#[must_use]
pub(crate) fn is_left_behind(store: &Store, node: NodeId) -> bool {
    let absent = FenceRecord::read(store).absent.remove(&node);
    latest_restore(store).is_some_and(|it| it.pending.contains(&node))
        || absent.zip(store.cluster()).is_some_and(|(fence, it)| fence.epoch < it.epoch)
}

/// The former managers that have not reconnected, with their addresses. One that the user has
/// removed may still return, and would lead a second cluster. It is listed until another node has
/// its address.
#[must_use]
pub(crate) fn missing_managers(store: &Store) -> Vec<ManagerAddress> {
    let RestoreRecord { former_managers, pending, .. } = latest_restore(store).unwrap_or_default();
    let all = former_managers.into_iter().map(|(node, address)| ManagerAddress { node, address });
    let may_return = |manager: &ManagerAddress| {
        store.node(manager.node).is_some()
            || store.nodes().all(|node| stored_address(node) != manager.address)
    };
    all.filter(|it| pending.contains(&it.node) && may_return(it)).collect()
}

/// Whether a service was rebuilt from its tasks, and the user has not updated it since.
fn is_reconstructed(service: &Service) -> bool {
    service.spec_version == REPORTED_VERSION && service.hold().is_some()
}

/// The spec whose secrets, configs and registry credentials a task's node may receive. For a task
/// that the node itself reported, that is what the scheduler could have given the node anyway.
#[must_use]
pub(crate) fn authorized_spec<'a>(store: &'a Store, task: &'a Task) -> Option<&'a ContainerSpec> {
    if task.spec_version != REPORTED_VERSION || latest_restore(store).is_none() {
        return Some(&task.spec.container);
    }
    let service = store.service(task.service).filter(|it| !is_reconstructed(it))?;
    let spec = &service.spec.task;
    satisfies_constraints(store.node(task.node?)?, &spec.placement.constraints)
        .then_some(&spec.container)
}

/// Why the service cannot use the data that it has claimed, with the remedies.
fn data_problems(store: &Store, service: &Service) -> BTreeSet<Problem> {
    let tasks = store.tasks_of_service(service.id).filter(|task| task.is_active());
    let mounted = tasks.flat_map(|task| local_data(&service.spec, task)).map(|data| data.name);
    let problem = |name: DataName| {
        let record = store.volume(&name);
        let claim = record.claim_of(service.spec.name.as_str()).or(record.claims.first())?;
        match store.node(claim.node) {
            Some(node) => {
                copy_problem(&name, &record, node, store.nodes().map(AsRef::as_ref), false)
            }
            None => {
                let cause =
                    format!("{} is on {}, which was removed", name.describe(), claim.node_name);
                let relocation = Catalog::new(store, None).relocation(&name, claim.node, None);
                Some(relocation.prescribe(Problem::new(cause).about(&name), ""))
            }
        }
    };
    // The lost definition of a held service may mount other data than the stored one.
    let claimed = store.volumes().filter(|(_, record)| {
        service.hold().is_some() && record.claim_of(service.spec.name.as_str()).is_some()
    });
    mounted.chain(claimed.map(|(name, _)| name)).filter_map(problem).collect()
}

/// What the user should resolve before ending the hold of a service.
fn warnings(store: &Store, service: &Service) -> BTreeSet<Problem> {
    let mut warnings = data_problems(store, service);
    let active = store.tasks_of_service(service.id).filter(|it| it.is_active());
    let nodes = active.filter_map(|task| store.node(task.node?));
    for node in nodes.filter(|it| it.spec.availability == Availability::Drain) {
        let name = node.display_name();
        warnings.insert(Problem::new(format!(
            "it runs on {name}, which is drained: activate that node first"
        )));
    }
    warnings
}

/// What is left to do after the latest restore. `None` if the cluster was never restored, and no
/// node is absent since it was forced.
#[must_use]
pub fn status(store: &Store) -> Option<RestoreStatus> {
    // A forced cluster has no record until a node proves that the store is older.
    let (epoch, mut absent) = (store.cluster()?.epoch, FenceRecord::read(store).absent);
    absent.retain(|_, fence| fence.epoch < epoch);
    let settled = || RestoreRecord { settled: true, ..RestoreRecord::default() };
    let mut record = latest_restore(store).or_else(|| (!absent.is_empty()).then(settled))?;
    record.pending.extend(absent.into_keys());
    let missing = record.pending.iter().filter_map(|id| store.node(*id)).map(|node| {
        let claimed = store.volumes().filter(|(_, it)| it.is_claimed_on(node.id));
        MissingNode {
            id: node.id.to_string(),
            hostname: node.description.hostname.clone(),
            address: node.address.clone(),
            was_manager: record.former_managers.contains_key(&node.id),
            volumes: claimed.map(|(name, _)| name).collect(),
        }
    });
    let mut status = RestoreStatus {
        settled: record.settled,
        missing: missing.collect(),
        stopped: record.stopped,
        ..RestoreStatus::default()
    };
    for service in store.services() {
        let name = &service.spec.name;
        if let Some(hold) = service.hold() {
            let reasons =
                [Problem::new(hold.to_string())].into_iter().chain(warnings(store, service));
            let reason = Problem::join(reasons, "; ");
            status.held.push(HeldService { name: name.to_string(), reason, details: Vec::new() });
            continue;
        }
        for problem in data_problems(store, service) {
            let problem = problem.prefixed(format!("{name}: ")).about(name);
            status.waiting.push(problem);
        }
    }
    Some(status)
}
