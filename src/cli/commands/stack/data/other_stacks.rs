//! Reports a new service that runs the image of one outside the stack on the same data, as after a
//! rename of the stack or of its directory.
//!
//! The deploy only warns if the service has another name and command, as a backup job has. It also
//! only warns of an absolute bind beside separate data, such as a common download directory.

use super::orphans::{own_volumes, repository, written, written_mounts};
use super::sources::{
    host_path, is_relative, is_scheduled, mount_at, subpath, task_count, volume_name,
};
use super::{Input, pins};
use crate::cli::commands::stack::cluster::{Cluster, stack_of};
use crate::cli::commands::stack::services::{ServicePlan, mounts};
use crate::compose::diagnostic::Diagnostics;
use crate::model::engine::container_spec::Mount;
use crate::model::engine::service::{Service, ServiceSpec};
use crate::model::local_data::overlaps;
use crate::model::protocol::delivery::clean_path;
use crate::model::volume::{describe, is_bind};

/// The host paths whose status [`check`] needs.
pub(super) fn names_to_inspect(service: &ServicePlan, cluster: &Cluster) -> Vec<String> {
    let names = with_same_image(service, cluster).flat_map(|it| written(&it.spec, cluster));
    names.filter(|name| is_bind(name)).collect()
}

pub(super) fn check(services: &[ServicePlan], input: Input<'_>, diagnostics: &mut Diagnostics) {
    let is_outside = |other: &&Service| {
        let in_file = services.iter().filter_map(|it| it.current.as_ref());
        in_file.chain(input.orphans).all(|it| it.id != other.id)
    };
    for service in services {
        for other in with_same_image(service, input.cluster).filter(is_outside) {
            check_pair(service, other, input.cluster, diagnostics);
        }
    }
}

/// The running services that have the image of one that is new or was scaled to zero.
fn with_same_image<'a>(
    service: &'a ServicePlan,
    cluster: &'a Cluster,
) -> impl Iterator<Item = &'a Service> {
    let runs = |spec: &ServiceSpec| {
        (spec.mode.replicated.is_some() || is_scheduled(spec)) && task_count(spec) != Some(0)
    };
    let spec = &service.desired.spec;
    let is_new = runs(spec) && service.current.iter().all(|it| !runs(&it.spec));
    let image = repository(spec).filter(|_| is_new);
    cluster
        .services
        .iter()
        .filter(move |it| image.is_some() && runs(&it.spec) && repository(&it.spec) == image)
}

fn check_pair(
    service: &ServicePlan,
    other: &Service,
    cluster: &Cluster,
    diagnostics: &mut Diagnostics,
) {
    let (spec, origin, old) = (&service.desired.spec, &service.desired.origin, &other.spec.name);
    let remedy = match stack_of(&other.spec.labels) {
        Some(stack) => format!(
            "deploy under the name {stack} to keep that stack's volumes, or run 'skep stack rm \
             --detach=false {stack}' first to start without those that are named after it"
        ),
        None => format!("run 'skep service rm {old}' first"),
    };
    let writing_node = |name: &str| {
        let copy = cluster.copies(name).find(|it| it.claimed_by.contains(old));
        let node = copy.map(|it| it.node_id.as_str()).or_else(|| pins::previous(other));
        // Every node reaches a remote volume.
        let remote = || cluster.copies(name).find(|it| it.remote).map(|it| it.node_id.as_str());
        node.filter(|node| service.admits(node)).or_else(remote).map(str::to_owned)
    };
    // A container keeps a directory that is renamed on the host.
    let binds = written_mounts(&other.spec).into_iter().filter(|it| is_bind(&it.0));
    for (path, target) in binds.filter(|_| !service.desired.shared_binds) {
        if let Some((new, node)) =
            mount_at(spec, &target).and_then(host_path).zip(writing_node(&path))
            && cluster.status(&path, &node).is_some_and(|it| !it.exists)
            && cluster.status(&new, &node).is_some_and(|it| it.has_content)
        {
            let cause =
                format!("{path} seems to be {new} now, and service {old} still writes to it");
            return origin.error(diagnostics, format!("{cause}: {remedy}"));
        }
    }
    let (own, mut taken) = (written(spec, cluster), written(&other.spec, cluster));
    taken.retain(|name| own.contains(name) || is_separate_data(&other.spec, name, cluster));
    let collides = |name: &str| match is_bind(name) {
        true => !service.desired.shared_binds,
        false => {
            let [new, old] = [spec, &other.spec].map(|it| subpaths(it, name));
            new.iter().any(|new| old.iter().any(|old| overlaps(new, old)))
        }
    };
    let is_private = |name: &str| !is_bind(name) || is_relative(service, name);
    let shared = taken.iter().filter(|name| own.contains(name) && collides(name));
    let shared = shared.filter_map(|name| Some((name, writing_node(name)?)));
    let Some((name, node)) = shared.max_by_key(|(name, _)| is_private(name)) else { return };
    let cause =
        format!("service {old} runs the same image and already writes to {}", describe(name));
    let [new, running] = [spec, &other.spec].map(|it| {
        let command = it.task_template.container_spec.as_ref().map(|it| (&it.command, &it.args));
        (it.name.strip_prefix(stack_of(&it.labels).unwrap_or_default()), command)
    });
    let is_same_service = new.0 == running.0 || new.1 == running.1;
    if !is_same_service || !(is_private(name) || taken.iter().all(|name| own.contains(name))) {
        return origin
            .warning(diagnostics, format!("{cause}: if that is a database, stop one of them"));
    }
    let allow = match is_bind(name) {
        true => format!(
            "give the service 'x-skep: {{shared_binds: true}}' and the constraint node.hostname=={}",
            cluster.node_name(&node)
        ),
        false => "give the volume 'x-skep: {shareable: true}'".to_owned(),
    };
    origin.error(diagnostics, format!("{cause}: {remedy}. If both may write, {allow}"));
}

/// Whether a volume or bind shows that its service differs from one without it. A volume that is
/// named after the service does not, nor does one that only stands for a host path.
fn is_separate_data(spec: &ServiceSpec, name: &str, cluster: &Cluster) -> bool {
    !own_volumes(spec, cluster).contains_key(name)
        && mounts_of(spec, name).all(|mount| host_path(mount).is_none())
}

fn mounts_of<'a>(spec: &'a ServiceSpec, volume: &'a str) -> impl Iterator<Item = &'a Mount> {
    mounts(spec).iter().filter(move |mount| volume_name(mount).as_deref() == Some(volume))
}

/// The directories of a volume that a service uses. An image volume has no mount, and is used whole.
fn subpaths(spec: &ServiceSpec, volume: &str) -> Vec<String> {
    let mut paths: Vec<_> = mounts_of(spec, volume).map(subpath).collect();
    if paths.is_empty() {
        paths.push("");
    }
    paths.into_iter().map(|path| clean_path(&format!("/volume/{path}"))).collect()
}
