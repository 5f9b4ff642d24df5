//! How a service uses its local data: which volumes and bind sources pin its tasks, and which allow
//! one writer.

use skep_base::id::{NodeId, TaskId};
use skep_model::data_name::DataName;
use skep_model::deployment::DataPlan;
use skep_model::host_path::is_configuration_file;
use skep_model::kind::ServiceKind;
use skep_model::label;
use skep_model::node::NodeDescription;
use skep_model::service::{Labels, Mode, Mount, MountKind, Service, ServiceSpec, TaskSpec};
use skep_model::task::{Task, TaskState};
use skep_model::volume;

use crate::task_status::status;
use crate::template::{self, Context};

/// Which tasks of a service see the same data under a volume name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scope {
    /// The name is different for each task.
    Task,
    /// The tasks of one slot, wherever they run.
    Slot,
    /// The tasks of one slot on one node.
    SlotOnNode,
    /// Several replicas that share one copy, as under Docker Compose.
    Service,
    /// The replicas on one node.
    Replicas,
}

/// A mount of a named volume.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NamedMount<'a> {
    /// The volume's name, which may be a template.
    pub name: &'a str,
    labels: &'a Labels,
    pub mount: &'a Mount,
    service_kind: ServiceKind,
}

/// The named volumes that a task spec mounts.
pub(crate) fn named_mounts(spec: &TaskSpec) -> impl Iterator<Item = NamedMount<'_>> {
    spec.container.mounts.iter().filter_map(|mount| match &mount.kind {
        MountKind::Volume { name, labels, .. } if !name.is_empty() => {
            Some(NamedMount { name, labels, mount, service_kind: spec.container.options.kind })
        }
        _ => None,
    })
}

/// The named volumes and the claimed bind sources that a task mounts writable.
#[must_use]
pub fn written_data(task: &Task) -> Vec<DataName> {
    let claimed = &task.deployment.data.binds;
    let mounts = task.spec.container.mounts.iter().filter(|mount| !mount.read_only);
    let binds = mounts.filter_map(Mount::host_path).filter(|path| claimed.contains(path));
    let volumes = named_mounts(&task.spec).filter(|mount| mount.is_writable());
    binds.chain(volumes.map(|mount| mount.name_for(task))).collect()
}

/// The first volume that two tasks of a slot must not write at once. With one, updates stop first.
#[must_use]
pub(crate) fn exclusive_volume(spec: &TaskSpec, mode: Mode) -> Option<&str> {
    named_mounts(spec).find(|mount| mount.is_exclusive(mode)).map(|mount| mount.name)
}

/// A volume or bind source that pins a task to the node that has it.
#[derive(Clone, Debug)]
pub(crate) struct LocalData {
    /// The name of its record.
    pub name: DataName,
    /// False for a volume that the task only reads. Such a task follows the claims of others.
    pub makes_claim: bool,
}

/// The local data of a task whose service has this spec.
#[must_use]
pub(crate) fn local_data(spec: &ServiceSpec, task: &Task) -> Vec<LocalData> {
    let volumes = named_mounts(&task.spec).filter(|mount| mount.pins(spec.mode));
    let mut data: Vec<_> = volumes
        .map(|mount| LocalData { name: mount.name_for(task), makes_claim: mount.is_writable() })
        .collect();
    if !spec.mode.is_global() {
        let paths = task.spec.container.mounts.iter().filter_map(Mount::host_path);
        let claimed = paths.filter(|path| spec.deployment.data.binds.contains(path));
        data.extend(claimed.map(|name| LocalData { name, makes_claim: true }));
    }
    data
}

/// The volumes, host paths and namespaces through which a service belongs to a group on one node.
#[must_use]
pub(super) fn shared_data(spec: &ServiceSpec) -> Vec<DataName> {
    if spec.mode.is_global() {
        return Vec::new();
    }
    let is_shared = |mount: &NamedMount<'_>| {
        !mount.name.contains("{{") && (mount.pins(spec.mode) || mount.is_shared_tmpfs(spec.mode))
    };
    let DataPlan { binds, group, .. } = spec.deployment.data.clone();
    let volumes = named_mounts(&spec.task).filter(is_shared).map(|mount| DataName::new(mount.name));
    let namespaces = spec.task.sharing().group_names(&spec.name).map(DataName::new);
    volumes.chain(binds).chain(group).chain(namespaces).collect()
}

/// Whether a task has to move with its group even if it claims no data. A job that only shares
/// namespaces stays, because it would run twice.
pub(crate) fn follows_group(spec: &TaskSpec, mode: Mode) -> bool {
    (spec.sharing().is_used() && !mode.is_job())
        || named_mounts(spec).any(|it| it.is_shared_tmpfs(mode))
}

/// The names of all volumes and host paths that a task mounts.
pub(crate) fn mounted_names(task: &Task) -> impl Iterator<Item = DataName> {
    let paths = task.spec.container.mounts.iter().filter_map(Mount::host_path);
    named_mounts(&task.spec).map(|mount| mount.name_for(task)).chain(paths)
}

/// Whether a task can write to a host path that is not a configuration file.
pub(crate) fn writes_data_to(spec: &TaskSpec, path: &DataName) -> bool {
    let mut writable = spec.container.mounts.iter().filter(|mount| !mount.read_only);
    !is_configuration_file(path.as_str())
        && writable.any(|mount| mount.host_path().as_ref() == Some(path))
}

/// Whether the task may have used its data. After a reboot, even a `Running` one may wait for it.
pub(crate) fn has_started(task: &Task) -> bool {
    task.status.state >= TaskState::Starting && !task.status.awaits_data()
}

/// A new task of the service, without an ID, a node or its image's volumes.
#[must_use]
pub fn sample_task(service: &Service, slot: u64) -> Task {
    Task {
        id: TaskId::new(0),
        meta: service.meta,
        service: service.id,
        service_name: service.spec.name.clone(),
        slot,
        node: None,
        spec: service.spec.task.clone(),
        spec_version: service.spec_version,
        service_labels: service.spec.labels.clone(),
        ports: service.ports.clone(),
        addresses: Vec::new(),
        desired: TaskState::Running,
        status: status(TaskState::New, service.meta.created, ""),
        job_iteration: 0,
        not_before: None,
        generic: Vec::new(),
        adopted_from: None,
        container: None,
        standing: <_>::default(),
        is_sole_replica: false,
        deployment: service.spec.deployment.clone(),
        keeps_image_volumes: false,
        standby_lease: None,
        run_stop_after: None,
        gate: None,
        trial: None,
    }
}

impl NamedMount<'_> {
    /// Whether the volume is in a node's memory, where only tasks of that node can share it.
    #[must_use]
    pub(crate) fn is_shared_tmpfs(&self, mode: Mode) -> bool {
        let kind = self.mount.driver_options.get("type");
        kind.is_some_and(|it| matches!(it.as_str(), "tmpfs" | "ramfs"))
            && self.scope(mode) == Scope::Slot
            && self.label(&label::PINNED) != Some(false)
    }

    /// Whether the task may write to the volume.
    #[must_use]
    pub(crate) const fn is_writable(&self) -> bool {
        !self.mount.read_only
    }

    /// Whether the task writes to the volume, and the user has not marked it as shareable.
    #[must_use]
    pub(crate) fn needs_single_writer(&self) -> bool {
        self.is_writable() && self.label(&label::SHAREABLE) != Some(true)
    }

    /// Whether the volume has a single writer, and belongs to the task's slot alone.
    #[must_use]
    pub(crate) fn is_exclusive(&self, mode: Mode) -> bool {
        self.needs_single_writer() && matches!(self.scope(mode), Scope::Slot | Scope::SlotOnNode)
    }

    /// Whether a task of a service in this mode must run where the volume's data is.
    #[must_use]
    pub(crate) fn pins(&self, mode: Mode) -> bool {
        matches!(self.scope(mode), Scope::Slot | Scope::Service)
            && self.label(&label::PINNED) != Some(false)
            && self.is_node_local()
    }

    /// Whether several replicas write to this name, so that each of their nodes has its own copy.
    #[must_use]
    pub(crate) fn has_copy_per_node(&self, mode: Mode) -> bool {
        self.scope(mode) == Scope::Replicas
            && self.has_fixed_name()
            && self.is_writable()
            && self.is_node_local()
            && self.label(&label::PINNED) != Some(false)
    }

    /// Whether the mount's own driver options keep the data on the node.
    #[must_use]
    pub(crate) fn is_node_local(&self) -> bool {
        volume::is_node_local(&self.mount.driver_options)
    }

    /// Whether the mount defines the volume with driver options.
    #[must_use]
    pub(crate) fn has_driver_options(&self) -> bool {
        !self.mount.driver_options.is_empty()
    }

    /// Whether the name depends on neither the task nor its node.
    pub(super) fn has_fixed_name(&self) -> bool {
        self.scope(Mode::Replicated { replicas: 1 }) == Scope::Slot
    }

    /// Whether each slot has a volume of its own.
    #[must_use]
    pub(crate) fn is_per_slot(&self) -> bool {
        template::actions(self.name).any(|action| action == ".Task.Slot")
    }

    /// The volume's name for a task. Node fields other than the id expand to nothing.
    #[must_use]
    pub(crate) fn name_for(&self, task: &Task) -> DataName {
        let node = task.node.unwrap_or(NodeId::new(0));
        let context = Context { task, node, description: &NodeDescription::default() };
        // The template was checked when the service was created.
        template::expand(self.name, Some(&context)).map_or_else(|_| self.name.into(), DataName::new)
    }

    fn label(&self, label: &label::Label<bool>) -> Option<bool> {
        label.get(self.labels)
    }

    fn scope(&self, mode: Mode) -> Scope {
        let actions = || template::actions(self.name);
        if actions().any(|action| matches!(action, ".Task.ID" | ".Task.Name")) {
            return Scope::Task;
        }
        let replicas = match mode {
            Mode::Global | Mode::GlobalJob => return Scope::SlotOnNode,
            Mode::Replicated { replicas } => replicas,
            Mode::ReplicatedJob { max_concurrent, total } => max_concurrent.min(total),
        };
        let is_per_node = actions().any(|action| action.starts_with(".Node."));
        match (replicas > 1 && !self.is_per_slot(), is_per_node) {
            (true, false) if self.service_kind.is_compose() => Scope::Service,
            (true, _) => Scope::Replicas,
            (false, true) => Scope::SlotOnNode,
            (false, false) => Scope::Slot,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture;

    #[test]
    fn a_global_service_belongs_to_no_group() {
        let mut spec = ServiceSpec { mode: Mode::Global, ..fixture::spec("agent", "image", 1) };
        spec.deployment.data.binds = vec!["/srv".into()];
        assert!(shared_data(&spec).is_empty());
    }
}
