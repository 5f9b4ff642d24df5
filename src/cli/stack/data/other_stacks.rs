//! Reports a new service that runs the image of one outside the stack on the same data, as after a
//! rename of the stack or of its directory.
//!
//! Two instances of a program may share some data, such as a download directory. The deploy
//! therefore refuses only a service with the other's command and all of its data, or with a
//! directory that was renamed while the other used it.

use super::Input;
use super::orphans::{repository, written, written_mounts};
use super::sources::{host_path, mount_at, task_count};
use crate::cli::stack::cluster::{Cluster, stack_of};
use crate::cli::stack::services::ServicePlan;
use crate::compose::diagnostic::Diagnostics;
use crate::model::engine::service::{Service, ServiceSpec};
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

/// The running services that have the image of a new one.
fn with_same_image<'a>(
    service: &'a ServicePlan,
    cluster: &'a Cluster,
) -> impl Iterator<Item = &'a Service> {
    let runs = |spec: &ServiceSpec| spec.mode.replicated.is_some() && task_count(spec) != Some(0);
    let spec = &service.desired.spec;
    let is_new = service.current.is_none() && runs(spec) && !service.desired.shared_binds;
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
             {stack}' first"
        ),
        None => format!("run 'skep service rm {old}' first"),
    };
    let claimed_node = |name: &str| {
        let claimed = cluster.copies(name).find(|it| it.claimed_by.contains(old))?;
        service.admits(&claimed.node_id).then(|| claimed.node_id.clone())
    };
    // A container keeps a directory that is renamed on the host.
    for (path, target) in written_mounts(&other.spec).into_iter().filter(|it| is_bind(&it.0)) {
        if let Some((new, node)) =
            mount_at(spec, &target).and_then(host_path).zip(claimed_node(&path))
            && cluster.status(&path, &node).is_some_and(|it| !it.exists)
            && cluster.status(&new, &node).is_some_and(|it| it.has_content)
        {
            let cause =
                format!("{path} seems to be {new} now, and service {old} still writes to it");
            return origin.error(diagnostics, format!("{cause}: {remedy}"));
        }
    }
    let (own, taken) = (written(spec, cluster), written(&other.spec, cluster));
    let Some(name) = taken.iter().find(|it| own.contains(it) && claimed_node(it).is_some()) else {
        return;
    };
    let message = format!(
        "service {old} runs the same image and already writes to {}: to replace it, {remedy}. If \
         both may write, see 'skep help stacks'",
        describe(name)
    );
    let [new, running] = [spec, &other.spec]
        .map(|it| it.task_template.container_spec.as_ref().map(|it| (&it.command, &it.args)));
    if new == running && taken.iter().all(|name| own.contains(name)) {
        origin.error(diagnostics, message);
    } else {
        origin.warning(diagnostics, message);
    }
}
