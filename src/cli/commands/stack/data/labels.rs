//! Decides which binds each service claims, and which services form a group.
//!
//! The result depends on the file, and on whether a path is a socket, a device, on all nodes or on a
//! network file system. A path that a service already claims is not examined again.
//!
//! A bind that overlaps a claimed one is claimed too, even if it is read-only. A tmpfs volume
//! groups services with one replica, but not several replicas.

use super::sources::{
    self, constraints, has_label, has_one_copy, host_path, is_relative, task_count,
};
use crate::base::collections::BTreeSet;
use crate::cli::commands::stack::cluster::Cluster;
use crate::cli::commands::stack::services::{ServicePlan, mounts};
use crate::model::compose_labels::is_compose;
use crate::model::engine::container_spec::Mount;
use crate::model::engine::volume::{KIND_DEVICE, KIND_SOCKET};
use crate::model::host_path::may_hold_data;
use crate::model::local_data::{DataLabels, overlaps};
use crate::model::volume::LABEL_PINNED;

/// The labels of each service, and the groups as indexes. Every service is in exactly one group.
pub(super) fn derive(
    services: &[ServicePlan],
    cluster: &Cluster,
) -> (Vec<DataLabels>, Vec<Vec<usize>>) {
    let binds = claimed_binds(services, cluster);
    let mut groups: Vec<(Vec<usize>, BTreeSet<String>)> = Vec::new();
    for (index, (service, binds)) in services.iter().zip(&binds).enumerate() {
        let own = sources::shared(service, binds);
        let (mut members, mut data) = (vec![index], own.clone());
        let is_shared = |other: &String| own.iter().any(|name| overlaps(name, other));
        for other in groups.extract_if(.., |(_, data)| data.iter().any(is_shared)) {
            members.extend(other.0);
            data.extend(other.1);
        }
        members.sort_unstable();
        groups.push((members, data));
    }
    groups.sort();
    let mut labels: Vec<_> =
        binds.into_iter().map(|binds| DataLabels { binds, ..<_>::default() }).collect();
    for (members, data) in groups.iter().filter(|(members, _)| members.len() > 1) {
        let all = members.iter().flat_map(|index| constraints(&services[*index].desired.spec));
        let all: BTreeSet<_> = all.cloned().collect();
        for index in members {
            labels[*index].group = data.iter().cloned().collect();
            labels[*index].constraints = all.iter().cloned().collect();
        }
    }
    (labels, groups.into_iter().map(|(members, _)| members).collect())
}

/// The host paths that each service claims, sorted.
pub(super) fn claimed_binds(services: &[ServicePlan], cluster: &Cluster) -> Vec<Vec<String>> {
    let is_own = |service: &ServicePlan, mount: &Mount, path: &str| {
        let spec = &service.desired.spec;
        let needs_node = match mount.read_only {
            true => {
                is_compose(&spec.labels)
                    && (is_listed(service, path) || !is_everywhere(service, path, cluster))
            }
            false => has_one_copy(spec),
        };
        is_relative(service, path) || needs_node
    };
    let own: Vec<String> = services
        .iter()
        .flat_map(|service| select(service, cluster, |mount, path| is_own(service, mount, path)))
        .collect();
    let binds = |service| {
        select(service, cluster, |mount, path| {
            is_own(service, mount, path) || own.iter().any(|other| overlaps(path, other))
        })
    };
    services.iter().map(binds).collect()
}

/// Whether several of the service's nodes have responded, all with content at the path.
fn is_everywhere(service: &ServicePlan, path: &str, cluster: &Cluster) -> bool {
    let mut statuses = service.eligible_nodes.iter().filter_map(|node| cluster.status(path, node));
    statuses.clone().count() > 1 && statuses.all(|it| it.has_content)
}

/// Whether the service's current spec claims the path.
pub(super) fn is_listed(service: &ServicePlan, path: &str) -> bool {
    let labels = service.current.as_ref().map(|it| DataLabels::read(&it.spec.labels));
    labels.is_some_and(|labels| labels.binds.iter().any(|it| it == path))
}

/// The service's host paths that `selects` accepts and that are not exempt.
fn select(
    service: &ServicePlan,
    cluster: &Cluster,
    selects: impl Fn(&Mount, &str) -> bool,
) -> Vec<String> {
    let spec = &service.desired.spec;
    if service.desired.shared_binds || task_count(spec).is_none() {
        return Vec::new();
    }
    let claimed = |mount: &Mount| {
        let path = host_path(mount)?;
        let is_data = match is_relative(service, &path) {
            true => !path.ends_with(".sock"),
            false => may_hold_data(&path) && !has_label(mount, LABEL_PINNED, "false"),
        };
        let is_local = || is_listed(service, &path) || is_local_data(service, &path, cluster);
        (is_data && selects(mount, &path) && is_local()).then_some(path)
    };
    mounts(spec).iter().filter_map(claimed).collect::<BTreeSet<_>>().into_iter().collect()
}

/// A network file system counts only if every node for the service has it, or has content there as
/// its server does. A task on another node would start with an empty directory.
pub(super) fn is_local_data(service: &ServicePlan, path: &str, cluster: &Cluster) -> bool {
    let statuses = || service.eligible_nodes.iter().filter_map(|node| cluster.status(path, node));
    let is_special = statuses().any(|it| [KIND_SOCKET, KIND_DEVICE].contains(&it.kind.as_str()));
    let is_shared =
        statuses().any(|it| it.is_network) && statuses().all(|it| it.is_network || it.has_content);
    !is_special && !is_shared
}
