//! How a service uses its named volumes: which ones pin its tasks, and which allow one writer.

use crate::base::id::NodeId;
use crate::logic::template::{self, Context};
use crate::model::node::NodeDescription;
use crate::model::service::{Labels, Mode, Mount, MountKind, TaskSpec};
use crate::model::task::Task;
use crate::model::volume::{self, LABEL_PINNED, LABEL_SHAREABLE};

/// Which tasks of a service see the same data under a volume name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scope {
    /// The name is different for each task.
    Task,
    /// The tasks of one slot, wherever they run.
    Slot,
    /// The tasks of one slot on one node.
    SlotOnNode,
    /// Several replicas.
    Replicas,
}

/// A mount of a named volume.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NamedMount<'a> {
    /// The volume's name, which may be a template.
    pub name: &'a str,
    labels: &'a Labels,
    mount: &'a Mount,
}

/// The named volumes that a task spec mounts.
pub(crate) fn named_mounts(spec: &TaskSpec) -> impl Iterator<Item = NamedMount<'_>> {
    spec.container.mounts.iter().filter_map(|mount| match &mount.kind {
        MountKind::Volume { name, labels, .. } if !name.is_empty() => {
            Some(NamedMount { name, labels, mount })
        }
        _ => None,
    })
}

/// The first volume that two tasks of a slot must not write at once. With one, updates stop first.
#[must_use]
pub(crate) fn exclusive_volume(spec: &TaskSpec, mode: Mode) -> Option<&str> {
    named_mounts(spec).find(|mount| mount.is_exclusive(mode)).map(|mount| mount.name)
}

impl NamedMount<'_> {
    /// Whether the task may write to the volume.
    #[must_use]
    pub(crate) const fn is_writable(&self) -> bool {
        !self.mount.read_only
    }

    /// Whether the task writes to the volume, and the user has not marked it as shareable.
    #[must_use]
    pub(crate) fn needs_single_writer(&self) -> bool {
        self.is_writable() && !self.has_label(LABEL_SHAREABLE, "true")
    }

    /// Whether the volume has a single writer, and belongs to the task's slot alone.
    #[must_use]
    pub(crate) fn is_exclusive(&self, mode: Mode) -> bool {
        self.needs_single_writer() && matches!(self.scope(mode), Scope::Slot | Scope::SlotOnNode)
    }

    /// Whether a task of a service in this mode must run where the volume's data is.
    #[must_use]
    pub(crate) fn pins(&self, mode: Mode) -> bool {
        self.scope(mode) == Scope::Slot
            && !self.has_label(LABEL_PINNED, "false")
            && self.is_node_local()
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

    /// Whether each slot has a volume of its own.
    #[must_use]
    pub(crate) fn is_per_slot(&self) -> bool {
        template::actions(self.name).any(|action| action == ".Task.Slot")
    }

    /// The volume's name for a task. Node fields other than the id expand to nothing.
    #[must_use]
    pub(crate) fn name_for(&self, task: &Task) -> String {
        let node = task.node.unwrap_or(NodeId::new(0));
        let context = Context { task, node, description: &NodeDescription::default() };
        // The template was checked when the service was created.
        template::expand(self.name, Some(&context)).unwrap_or_else(|_| self.name.to_owned())
    }

    fn has_label(&self, key: &str, value: &str) -> bool {
        self.labels.get(key).is_some_and(|found| found == value)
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
        if replicas > 1 && !self.is_per_slot() {
            Scope::Replicas
        } else if actions().any(|action| action.starts_with(".Node.")) {
            Scope::SlotOnNode
        } else {
            Scope::Slot
        }
    }
}
