//! Plans the data of a service that a client creates or updates without a deploy.

use skep_daemon::engine::Engine;
use skep_logic::view::View;
use skep_model::deployment::DataPlan;
use skep_model::engine::deployment as json;
use skep_model::label;
use skep_model::problem::Problem;
use skep_model::service::{Mount, MountKind, ServiceSpec};
use skep_model::spec_check::ValidSpec;

use super::{cluster_volume, deploy_plan};
use crate::errors::ApiError;
use crate::request::ApiRequest;

/// Claims the new bind sources of a service, and returns its spec with the plan that lists them.
///
/// # Errors
/// If the service would start without data that exists, or on any one of several copies.
pub(super) fn claim_data(
    engine: &dyn Engine,
    request: &ApiRequest<'_>,
    view: &View,
    current: Option<&ServiceSpec>,
    spec: ValidSpec,
    warnings: &mut Vec<Problem>,
) -> Result<ValidSpec, ApiError> {
    let new = spec.as_spec();
    let is_planned = request.is_from_skep() && label::STACK.is_set(&new.labels);
    // The leader refuses such a request, which must not change the claims of the other service.
    let has_wrong_name = match current {
        Some(current) => current.name != new.name,
        None => view.services.iter().any(|it| it.spec.name == new.name),
    };
    if is_planned || has_wrong_name || !needs_plan(current, new) {
        return Ok(spec);
    }
    let unmerged = deploy_plan::unmerged_nodes(engine)?;
    let plan = deploy_plan::with_planner(engine, view, unmerged, |it| it.single_service(new));
    let mut spec = spec.into_spec();
    for result in &plan.services {
        if let Some(error) = result.errors.first() {
            return Err(ApiError::new(409, error.clone()));
        }
        warnings.extend(result.warnings.iter().cloned());
        let json::DataPlan { binds, group, constraints, .. } = result.data.clone();
        spec.deployment.data = DataPlan { binds, group, constraints, ..DataPlan::default() };
    }
    let spec = spec.validate().map_err(|error| ApiError::invalid(error.to_string()))?;
    for claim in plan.claims {
        cluster_volume::send_bind_claim(engine, claim)?;
    }
    Ok(spec)
}

/// Whether the service gets a volume or bind source that it does not have yet, or gives up the claims
/// on its bind sources.
fn needs_plan(current: Option<&ServiceSpec>, new: &ServiceSpec) -> bool {
    let known = Vec::from_iter(current.into_iter().flat_map(sources));
    let unpins =
        label::SHARED_BINDS.get(&new.labels) == Some(true) && !new.deployment.data.binds.is_empty();
    unpins || sources(new).any(|source| !known.contains(&source))
}

fn sources(spec: &ServiceSpec) -> impl Iterator<Item = &str> {
    spec.task.container.mounts.iter().filter_map(|Mount { kind, .. }| match kind {
        MountKind::Volume { name: source, .. } | MountKind::Bind { source, .. } => Some(&**source),
        MountKind::BindReadOnly { .. } | MountKind::Tmpfs { .. } => None,
    })
}
