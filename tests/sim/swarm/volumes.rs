//! Services with named volumes, and invariants on the containers that write to them.
//!
//! The checks use the volumes' names and the containers that run, not the managers' claims.

use std::collections::{BTreeMap, BTreeSet};

use skep_base::id::NodeId;
use skep_logic::command::Command;
use skep_model::compose_labels;
use skep_model::data_name::DataName;
use skep_model::kind::ServiceKind;
use skep_model::service::{Mode, Mount, MountKind, Service, ServiceSpec, TaskSpec};
use skep_model::task::{Task, TaskState};
use skep_model::volume::ClaimCommand;
use skep_model::volume_move::VolumeMove;

use super::World;
use crate::faults::count;

/// The volume of a global service, which has one on each node.
const PER_NODE: &str = "per-node";

/// The volumes of a service with one for each slot.
const PER_SLOT: &str = "{{.Service.Name}}-{{.Task.Slot}}";

/// Starts the name of a volume that several replicas write. Their updates may start first.
const SHARED: &str = "shared-";

/// The path that some images declare as `VOLUME`.
pub(super) const IMAGE_PATH: &str = "/state";

/// The container label that stands for such an image. Only simulated hosts and users read it.
const LABEL_DECLARED_PATH: &str = "image.volume";

/// Where data has been written.
#[derive(Debug, Default)]
pub(super) struct VolumeData {
    /// By service name and volume name.
    nodes: BTreeMap<(String, DataName), NodeId>,
    /// Volumes that a client has released.
    pub released: BTreeSet<DataName>,
}

impl VolumeData {
    /// Records that the target's copies have replaced the source's.
    pub(super) fn relocate(&mut self, published: &VolumeMove) {
        for ((_, volume), node) in &mut self.nodes {
            if *node == published.from && published.volumes.contains(volume) {
                *node = published.to;
            }
        }
    }
}

/// Gives a new service a volume, chosen by its number so that a recreated one has the same.
pub(super) fn add_volume(spec: &mut ServiceSpec, number: u64) {
    let name = match spec.mode {
        Mode::Global => PER_NODE.to_owned(),
        Mode::GlobalJob | Mode::ReplicatedJob { .. } => return,
        Mode::Replicated { .. } if number.is_multiple_of(3) => PER_SLOT.to_owned(),
        // All replicas of a Compose service share one copy.
        Mode::Replicated { .. } if number % 5 == 2 => {
            mark_compose(spec);
            format!("{SHARED}{number}")
        }
        Mode::Replicated { .. } => {
            spec.mode = Mode::Replicated { replicas: 1 };
            format!("single-{}", number % 4)
        }
    };
    spec.task.container.mounts = vec![mount(name)];
}

pub(super) fn mount(name: String) -> Mount {
    let (labels, subpath) = (BTreeMap::new(), String::new());
    let kind = MountKind::Volume { name, labels, no_copy: false, subpath };
    Mount::new("/data".to_owned(), false, kind)
}

/// Gives a service the kind and the labels that `compose up` writes.
pub(super) fn mark_compose(spec: &mut ServiceSpec) {
    spec.task.container.options.kind = ServiceKind::Compose;
    compose_labels::mark(&mut spec.task.container.labels, "", "", false);
}

/// The service whose [`IMAGE_PATH`] a volume keeps.
pub(super) fn image_owner(volume: &DataName) -> Option<&str> {
    volume.as_str().strip_suffix("_state_1")
}

pub(super) fn declared_path(spec: &TaskSpec) -> Option<&String> {
    spec.container.labels.get(LABEL_DECLARED_PATH)
}

/// Makes the service write to a named volume, an image volume or a bind source.
pub(super) fn add_data(spec: &mut ServiceSpec, name: &DataName) {
    let container = &mut spec.task.container;
    let target = format!("/data{}", container.mounts.len());
    if image_owner(name).is_some() {
        container.labels.insert(LABEL_DECLARED_PATH.to_owned(), IMAGE_PATH.to_owned());
    } else if name.is_bind() {
        let kind = MountKind::Bind {
            source: name.to_string(),
            propagation: <_>::default(),
            non_recursive: false,
        };
        container.mounts.push(Mount { create_source: true, ..Mount::new(target, false, kind) });
    } else {
        container.mounts.push(Mount { target, ..mount(name.to_string()) });
    }
}

pub(super) fn mounts(spec: &ServiceSpec, name: &DataName) -> bool {
    image_owner(name) == Some(spec.name.as_str())
        || spec.task.container.mounts.iter().any(|mount| *name == template(mount))
}

/// Numbers a definition of a service. A later definition has a higher number.
pub(super) fn set_definition(spec: &mut TaskSpec, number: u64) {
    spec.container.env = vec![format!("DEFINITION={number}")];
}

pub(super) fn definition_of(spec: &TaskSpec) -> u64 {
    let number = spec.container.env.first().and_then(|it| it.strip_prefix("DEFINITION="));
    number.map_or(0, |it| it.parse().unwrap())
}

/// Whether a task's error says that its data is missing or outdated.
pub(super) fn names_a_remedy(err: &str) -> bool {
    err.contains("skep volume release") && !err.contains("which was removed")
}

/// The most replicas with which the service's volume still belongs to one slot.
pub(super) fn replicas_max(spec: &ServiceSpec) -> u64 {
    let single = |mount: &Mount| template(mount).starts_with("single-");
    if spec.task.container.mounts.iter().any(single) { 1 } else { u64::MAX }
}

fn template(mount: &Mount) -> &str {
    let (MountKind::Volume { name, .. } | MountKind::Bind { source: name, .. }) = &mount.kind
    else {
        panic!("not data: {mount:?}")
    };
    name
}

/// The task's first volume. Only the scenario with standbys has tasks with more.
pub(super) fn volume_of(task: &Task) -> Option<DataName> {
    volumes_of(task).next()
}

pub(super) fn volumes_of(task: &Task) -> impl Iterator<Item = DataName> {
    let declared = declared_path(&task.spec).filter(|_| task.keeps_image_volumes);
    let added = declared.and_then(|path| task.image_mount(path));
    let mounted = task.spec.container.mounts.iter().map(|mount| match template(mount) {
        PER_SLOT => format!("{}-{}", task.service_name, task.slot),
        name => name.to_owned(),
    });
    mounted.chain(added.map(|mount| template(&mount).to_owned())).map(DataName::new)
}

impl World {
    /// Checks the containers of a machine after a change.
    pub(super) fn check_volumes(&mut self, machine: usize) {
        let node = self.machines[machine].id;
        let running = self.machines[machine].runtime.running();
        let written: Vec<_> = running.filter_map(|(_, task)| volume_of(task)).collect();
        self.track_source_writes(node, &written);
        let running = self.machines[machine].runtime.running();
        let writers: Vec<_> = running.filter_map(|(_, it)| Some((it, volume_of(it)?))).collect();
        let mut slots = BTreeSet::new();
        for (task, volume) in writers {
            // A recreated service has the same name, and so the same slots.
            let service = task.service_name.to_string();
            assert!(
                slots.insert((service.clone(), task.slot, volume.clone()))
                    || volume.as_str().starts_with(SHARED),
                "invariant_one_task_of_a_slot_writes_a_volume: {service}.{} on {machine}",
                task.slot
            );
            // `data_history` and `standbys` check the copy itself.
            let may_change_node = self.scenario.accidents
                || self.scenario.standbys
                || self.volume_data.released.contains(&volume);
            if volume == PER_NODE || may_change_node {
                continue;
            }
            count(&mut self.counts, "checked volume writers", 1);
            let first = *self.volume_data.nodes.entry((service, volume.clone())).or_insert(node);
            assert_eq!(
                first, node,
                "invariant_task_runs_on_volume_node: {} with {volume}",
                task.id
            );
        }
    }

    /// Releases a volume on a node that was removed.
    pub(super) fn release_lost_volume(&mut self) -> Option<Command> {
        let name = self.lost_volume()?;
        self.volume_data.released.insert(name.clone());
        let node = self.old_holder(&name).or_else(|| self.newest_of_several_copies(&name));
        let choice = node.map(|node| ClaimCommand::Choose { name: name.clone(), node });
        Some(choice.map_or(Command::ReleaseVolume(name), Command::ClaimData))
    }

    /// A release without a choice is refused if several nodes have a copy.
    fn newest_of_several_copies(&self, name: &DataName) -> Option<NodeId> {
        let nodes = self.reference.store.nodes();
        let copies: Vec<_> = nodes.filter_map(|it| Some((it.volume(name)?, it.id))).collect();
        let newest = copies.iter().max_by_key(|(copy, _)| copy.stamp.generation);
        newest.filter(|_| copies.len() > 1).map(|(_, node)| *node)
    }

    pub(super) fn lost_volume(&self) -> Option<DataName> {
        let store = &self.reference.store;
        // With accidents, the user releases a volume when a task waits for it.
        let mut volumes = store.volumes().filter(|_| !self.scenario.accidents);
        let lost = volumes
            .find(|(_, record)| record.claims.iter().any(|claim| store.node(claim.node).is_none()));
        lost.map(|(name, _)| name)
    }

    /// Whether the service's own settings keep a task from the node that has its data.
    pub(super) fn is_blocked_by_volume(&self, service: &Service) -> bool {
        self.reference.store.tasks_of_service(service.id).any(|task| {
            let reasons = ["does not satisfy the constraints", "host-mode port already in use"];
            let err = &task.status.err;
            task.status.state == TaskState::Pending
                && err.to_string().starts_with("volume ")
                && reasons.iter().any(|reason| err.to_string().contains(reason))
        })
    }
}
