//! Gives a lease to the only replica of a service that writes to shared storage.
//!
//! Without a lease, a task on a disconnected node would write beside its replacement. A lease also
//! stops the task whenever the managers are away. A task therefore gets one only if the managers
//! could replace it: they must keep their quorum without its node, and another node must suit it.

use skep_base::id::NodeId;
use skep_base::time::Span;
use skep_model::data_name::DataName;
use skep_model::host_path::may_hold_data;
use skep_model::lease::Lease;
use skep_model::service::{Mode, Mount, MountKind, OnDisconnect, ServiceSpec};
use skep_model::task::Task;

use super::local_data;
use super::standby::lease::has_quorum_without;
use super::{Catalog, named_mounts, writes_data_to};
use crate::scheduler::meets_constraints;

/// After this time without a leader, the task is dead. It outlasts an election and a restart of the
/// only manager's daemon, which the short lease of `on_disconnect=stop` may not.
const FAILOVER_DELAY: Span = Span::from_secs(30);

/// The lease that a task of a service with this spec needs because of shared storage.
///
/// A change of the lease replaces the task. A task therefore keeps its lease when the service is
/// scaled up or gets local data. For the same reason, the states of the nodes do not count.
pub(crate) fn required_lease(
    catalog: &Catalog<'_>,
    spec: &ServiceSpec,
    task: &Task,
) -> Option<Lease> {
    if !spec.data_guards.fences_shared_storage || task.spec.on_disconnect == OnDisconnect::Stop {
        return None;
    }
    let node = task.node?;
    let lease = Lease::for_failover(&task.spec, FAILOVER_DELAY);
    let is_only_writer = || {
        spec.mode == Mode::Replicated { replicas: 1 }
            && writes_shared_storage(catalog, task, node)
            && !is_pinned(catalog, spec, task, node)
    };
    let needs_lease = task.standby_lease() == Some(lease) || is_only_writer();
    (needs_lease && can_be_replaced(catalog, task, node)).then_some(lease)
}

fn writes_shared_storage(catalog: &Catalog<'_>, task: &Task, node: NodeId) -> bool {
    let mounts = &task.spec.container.mounts;
    // `volume create` defines the options of such a volume on each node.
    let has_remote_volume = named_mounts(&task.spec).any(|mount| {
        mount.needs_single_writer()
            && !mount.has_driver_options()
            && is_defined_elsewhere(catalog, &mount.name_for(task), node)
    });
    mounts.iter().any(Mount::writes_to_server)
        || has_remote_volume
        || mounts.iter().any(|mount| is_shared_bind(task, mount))
}

/// Whether `node` and another node both report that the volume's data is not on their disks.
fn is_defined_elsewhere(catalog: &Catalog<'_>, name: &DataName, node: NodeId) -> bool {
    let mut others = catalog.store.nodes().filter(|it| it.id != node);
    catalog.is_remote(node, name) && others.any(|it| catalog.is_remote(it.id, name))
}

/// A single replica claims each bind source that it writes to, unless all nodes have those files:
/// the path is on a network file system, or the user has set `shared_binds`.
fn is_shared_bind(task: &Task, mount: &Mount) -> bool {
    let Some(path) = mount.host_path().filter(|_| matches!(mount.kind, MountKind::Bind { .. }))
    else {
        return false;
    };
    may_hold_data(path.as_str())
        && writes_data_to(&task.spec, &path)
        && !task.deployment.data.binds.contains(&path)
}

/// Whether the task has local data, for which a replacement would wait.
fn is_pinned(catalog: &Catalog<'_>, spec: &ServiceSpec, task: &Task, node: NodeId) -> bool {
    let data = local_data(spec, task);
    data.iter().any(|it| it.makes_claim && !catalog.is_remote(node, &it.name))
}

fn can_be_replaced(catalog: &Catalog<'_>, task: &Task, node: NodeId) -> bool {
    let nodes = Vec::from_iter(catalog.store.nodes().map(AsRef::as_ref));
    has_quorum_without(&nodes, Some(node))
        && nodes.iter().any(|other| other.id != node && meets_constraints(other, &task.spec))
}
