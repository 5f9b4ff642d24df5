//! Finds services that would run on a node without their data.

use std::collections::BTreeSet;
use std::path::Path;

use super::cluster::Cluster;
use super::placement::{local_volumes, task_count};
use super::services::{ServicePlan, mounts};
use crate::compose::diagnostic::Diagnostics;

/// Every node has its own version of these directories, and they hold no application data.
const SYSTEM_PATHS: [&str; 5] = ["/dev", "/proc", "/run", "/sys", "/var/run"];

/// Services read these for the node's own settings, which every node has.
const NODE_SETTINGS: [&str; 6] =
    ["/etc/hostname", "/etc/localtime", "/etc/machine-id", "/etc/timezone", "/lib", "/usr"];

/// Checks the services after they are pinned. `external` has the names of the external volumes.
pub(super) fn check(
    services: &[ServicePlan],
    external: &BTreeSet<String>,
    cluster: &Cluster,
    diagnostics: &mut Diagnostics,
) {
    for service in services {
        if service.eligible_nodes.is_empty() {
            let message = "no node satisfies the constraints, so the service will wait";
            service.desired.origin.warning(diagnostics, message);
            continue;
        }
        for volume in local_volumes(&service.desired.spec) {
            check_copies(service, &volume, external.contains(&volume), cluster, diagnostics);
            check_sharing(service, &volume, services, diagnostics);
        }
        check_absolute_binds(service, cluster, diagnostics);
    }
}

/// A node creates an empty volume if it lacks one. The scheduler prevents that only for a single
/// task whose constraints admit a node with the volume.
fn check_copies(
    service: &ServicePlan,
    volume: &str,
    is_external: bool,
    cluster: &Cluster,
    diagnostics: &mut Diagnostics,
) {
    let copies = || cluster.volumes.iter().filter(|copy| copy.name == volume);
    let Some(copy) = copies().max_by_key(|copy| copy.claimed) else { return };
    let lacks = |node: &&String| copies().all(|copy| copy.node_id != **node);
    let lacking = service.eligible_nodes.iter().filter(lacks);
    let lacking: Vec<&str> = lacking.map(|node| cluster.node_name(node)).collect();
    let (origin, nodes) = (&service.desired.origin, lacking.join(", "));
    if lacking.len() == service.eligible_nodes.len() && (is_external || service.is_pinned) {
        let message = format!(
            "volume {volume} is on {}, but the service must run on {nodes}: deploy on the node with \
             the volume, or run 'skep volume create {volume}' on the other one to start empty",
            copy.node_name
        );
        origin.error(diagnostics, message);
    } else if is_external && !lacking.is_empty() && task_count(&service.desired.spec) != Some(1) {
        origin.warning(diagnostics, format!("tasks on {nodes} will get an empty volume {volume}"));
    }
}

/// Replicas spread over the nodes, so they do not see what another service writes.
fn check_sharing(
    service: &ServicePlan,
    volume: &str,
    all: &[ServicePlan],
    diagnostics: &mut Diagnostics,
) {
    if service.eligible_nodes.len() < 2 || task_count(&service.desired.spec) <= Some(1) {
        return;
    }
    let mut others = all.iter().filter(|other| other.name() != service.name());
    if let Some(other) = others.find(|it| local_volumes(&it.desired.spec).contains(volume)) {
        let message = format!(
            "each node has its own volume {volume}, so replicas on different nodes do not share it \
             with {}: constrain both to one node, or use NFS",
            other.name()
        );
        service.desired.origin.warning(diagnostics, message);
    }
}

fn check_absolute_binds(service: &ServicePlan, cluster: &Cluster, diagnostics: &mut Diagnostics) {
    let desired = &service.desired;
    let is_unconstrained = service.eligible_nodes.len() == cluster.nodes.len();
    let is_global = task_count(&desired.spec).is_none();
    if is_global || !is_unconstrained || cluster.nodes.len() < 2 || desired.shared_binds {
        return;
    }
    for mount in mounts(&desired.spec).iter().filter(|mount| mount.r#type == "bind") {
        let source = &mount.source;
        let is_below = |paths: &[&str]| paths.iter().any(|it| Path::new(source).starts_with(it));
        let is_created = mount.bind_options.as_ref().is_some_and(|it| it.create_mountpoint);
        let is_relative = desired.local_paths.iter().any(|path| path == Path::new(source));
        let message = if is_relative || source == "/" || is_below(&SYSTEM_PATHS) {
            continue;
        } else if !mount.read_only {
            format!(
                "the service writes to {source} on whichever node runs it, and leaves that data \
                 behind when it moves: use a named volume, or add a constraint under deploy.placement"
            )
        } else if is_created && !is_below(&NODE_SETTINGS) {
            format!(
                "the service reads {source} on whichever node runs it, and gets an empty directory \
                 where that is missing: use a config or a relative path, or add a constraint"
            )
        } else {
            continue;
        };
        desired.origin.warning(diagnostics, message);
    }
}
