//! Carries the state of `compose update` through a `compose up`.

use super::images::Check;
use crate::cli::deploy::cluster::Cluster;
use crate::cli::deploy::spec::{image_of, stack_of};
use crate::cli::error::CliError;
use crate::cli::images::copy_pin;
use crate::compose::stack::{LABEL_IMAGE, ResolveImage, Service as Wanted};
use crate::model::compose_labels::SERVICE;
use crate::model::engine::service::{Service, ServiceCheck, ServiceSpec};
use crate::model::update_labels::UpdateLabels;

/// Whether a service of the same project has failed with the image of `spec`.
pub(crate) fn has_failed_image(spec: &ServiceSpec, services: &[Service]) -> bool {
    services.iter().map(|service| &service.spec).any(|other| {
        stack_of(&other.labels) == stack_of(&spec.labels)
            && other.update_labels().failed_image.as_deref() == Some(image_of(spec))
    })
}

/// While the file names the same image, a service does not move to a failed digest, and keeps its
/// labels with its digest. `pinned` has the image that the deploy would otherwise use.
pub(crate) fn keep(
    mut pinned: ServiceCheck,
    desired: &Wanted,
    cluster: &Cluster,
    check: Check<'_>,
) -> Result<ServiceCheck, CliError> {
    if !desired.spec.kind().is_compose() {
        return Ok(pinned);
    }
    let mut state = UpdateLabels::default();
    // The job of `compose run` follows the service from which it is derived.
    let is_origin = |Service { spec, .. }: &&Service| {
        !spec.kind().is_one_off()
            && stack_of(&spec.labels) == stack_of(&desired.spec.labels)
            && spec.labels.get(SERVICE) == desired.spec.labels.get(SERVICE)
    };
    if let Some(Service { spec: current, .. }) = cluster.services.iter().find(is_origin)
        && current.labels.get(LABEL_IMAGE) == desired.spec.labels.get(LABEL_IMAGE)
    {
        if image_of(current) != image_of(&pinned.spec)
            && has_failed_image(&pinned.spec, &cluster.services)
        {
            let mut spec = desired.spec.clone();
            copy_pin(&mut spec.task_template, &current.task_template);
            pinned = check(&spec, "")?;
            pinned.warnings.push(format!(
                "service {} keeps its image, because the newer one has failed: 'skep compose -p {} \
                 update --retry' tries it again",
                spec.name,
                stack_of(&spec.labels).unwrap_or_default()
            ));
        }
        if current.name == desired.spec.name && image_of(current) == image_of(&pinned.spec) {
            state = current.update_labels();
        }
    }
    state.is_disabled = desired.resolve_image == Some(ResolveImage::Never) && !desired.is_built;
    UpdateLabels::edit(&mut pinned.spec.labels, |it| *it = state);
    Ok(pinned)
}
