//! Carries a service's image and its failed image through `compose up`, also after `down`.

use skep_compose::stack::{ResolveImage, Service as Wanted};
use skep_model::deployment::RestoredTag;
use skep_model::engine::rollout::RolloutStatus;
use skep_model::engine::service::{ServiceCheck, ServiceSpec};
use skep_model::image::reference::Reference;
use skep_model::problem::Problem;

use super::images::Check;
use super::images::is_older;
use super::variants::{self, Manifests, has_same_name};
use crate::client::Client;
use crate::deploy::cluster::Cluster;
use crate::deploy::spec::{image_of, key_of, stack_of};
use crate::error::CliError;
use crate::images::{RegistryWait, copy_pin};

/// The deployed and the removed services of the project of `spec`, without one-off tasks.
fn project<'a>(spec: &ServiceSpec, cluster: &'a Cluster) -> Vec<&'a ServiceSpec> {
    let all = cluster.services.iter().map(|it| &it.spec).chain(cluster.removed.iter().rev());
    all.filter(|it| !it.kind().is_one_off() && stack_of(&it.labels) == stack_of(&spec.labels))
        .collect()
}

/// The last spec of a Compose service with an image of the same repository. The job of `compose run`
/// follows the service from which it is derived, and a new service one with the same image.
pub(crate) fn previous<'a>(desired: &Wanted, cluster: &'a Cluster) -> Option<&'a ServiceSpec> {
    let (spec, mut project) = (&desired.spec, project(&desired.spec, cluster));
    let repository = |spec| Reference::parse(image_of(spec)).ok().map(|it| it.name());
    project.retain(|it| {
        spec.kind().is_compose()
            && repository(it) == repository(spec)
            && (it.name == spec.name || image_of(it).contains('@'))
    });
    let own = project.iter().find(|it| key_of(it) == key_of(spec));
    own.or_else(|| project.iter().find(|it| has_same_name(it, spec))).copied()
}

/// Whether the service gets another pulled image under the same tag, or that of a backup.
pub(crate) fn moves_tag(previous: &ServiceSpec, desired: &Wanted) -> bool {
    let spec = &desired.spec;
    let restored = previous.deployment.restored;
    !desired.is_built
        && restored != Some(RestoredTag::Shared)
        && previous.name == spec.name
        && has_same_name(previous, spec)
        && (image_of(previous) != image_of(spec) || restored.is_some())
        && image_of(spec).contains('@')
}

/// Whether one of the services has failed with this image.
pub(crate) fn has_failed<'a>(
    services: impl IntoIterator<Item = &'a ServiceSpec>,
    image: &str,
    manifests: &Manifests,
) -> bool {
    let mut failed = services.into_iter().flat_map(|it| &it.deployment.failed_image);
    failed.any(|failed| failed.matches(image, manifests))
}

/// A dependency that an unfinished update has taken from the image of `service` to a new one. The
/// service follows it, because it must not start its old image on data that the new one has migrated.
fn updated_relative<'a>(
    project: &[&'a ServiceSpec],
    service: &ServiceSpec,
    desired: &Wanted,
    halted: &RolloutStatus,
) -> Option<&'a ServiceSpec> {
    let previous_image = |spec: &ServiceSpec| {
        halted.written().find(|it| it.service == spec.name).map(|it| it.previous_image.as_str())
    };
    if service.name != desired.spec.name || previous_image(service).is_some() {
        return None;
    }
    let is_ahead = |it: &&ServiceSpec| {
        desired.depends_on.iter().any(|dependency| dependency.service == it.name)
            && image_of(it) != image_of(service)
            && previous_image(it) == Some(image_of(service))
    };
    project.iter().copied().find(is_ahead)
}

/// Selects the service's platform. While the file names the same image, the service does not move to a
/// failed or an older one, and keeps its failed image with its digest. `pinned` has the image that it would otherwise get.
pub(crate) fn keep(
    mut pinned: ServiceCheck,
    desired: &Wanted,
    cluster: &Cluster,
    (client, check): (&Client, Check<'_>),
) -> Result<ServiceCheck, CliError> {
    if !desired.spec.kind().is_compose() {
        return Ok(pinned);
    }
    let (previous, mut spec) = (previous(desired, cluster), desired.spec.clone());
    let mut warnings = std::mem::take(&mut pinned.warnings);
    let mut failed_image = None;
    copy_pin(&mut spec.task_template, &pinned.spec.task_template);
    let mut manifests = Manifests::new();
    if !desired.is_built && !desired.is_skipped {
        let nodes = (cluster, &pinned.nodes[..]);
        manifests = variants::choose_for_deploy(
            client,
            &mut spec,
            desired,
            previous,
            nodes,
            &mut warnings,
        )?;
    }
    if let Some(previous) = previous.filter(|it| has_same_name(it, &spec)) {
        let (project, is_chosen) = (project(&spec, cluster), desired.pin.is_some());
        let halted = cluster.halted.as_ref().filter(|_| !is_chosen);
        if let Some(ahead) = halted.and_then(|it| updated_relative(&project, previous, desired, it))
        {
            copy_pin(&mut spec.task_template, &ahead.task_template);
            failed_image.clone_from(&previous.deployment.failed_image);
        } else if image_of(previous) != image_of(&spec) && !is_chosen {
            let is_pulled =
                !desired.is_built && !desired.is_skipped && image_of(previous).contains('@');
            let refusal = match has_failed(project, image_of(&spec), &manifests) {
                true => Some(("the newer one has failed", "tries it again")),
                false => (is_pulled
                    && is_older(
                        client,
                        image_of(&spec),
                        image_of(previous),
                        RegistryWait::UnlessPresent,
                    ))
                .then_some(("its tag has gone back to an older one", "installs that")),
            };
            if let Some((cause, effect)) = refusal {
                copy_pin(&mut spec.task_template, &previous.task_template);
                warnings.push(kept_image(&spec, cause, effect));
            }
        }
        if previous.name == spec.name && image_of(previous) == image_of(&spec) {
            failed_image.clone_from(&previous.deployment.failed_image);
        }
    }
    if image_of(&spec) != image_of(&pinned.spec) {
        pinned = check(&spec, "")?;
    }
    pinned.warnings.extend(warnings);
    let deployment = &mut pinned.spec.deployment;
    deployment.never_pulls =
        desired.resolve_image == Some(ResolveImage::Never) && !desired.is_built;
    deployment.failed_image = failed_image;
    Ok(pinned)
}

/// Says why a service does not get the image of its tag, and the `effect` of `update --retry`.
fn kept_image(spec: &ServiceSpec, cause: &str, effect: &str) -> Problem {
    let (name, project) = (&spec.name, stack_of(&spec.labels).unwrap_or_default());
    Problem::new(format!("service {name} keeps its image, because {cause}"))
        .about(name)
        .mention("", format!("skep compose -p {project} update --retry"))
        .advise(format!(" {effect}"))
}
