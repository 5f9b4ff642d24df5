//! Asks the manager what a deploy has to do about local data, and adds its response to the specs.

use skep_compose::diagnostic::Diagnostics;
use skep_model::data_name::DataName;
use skep_model::engine::deploy::{
    DeployContext, DeployPlan, DeployRequest, DeployedService, MountContext,
};
use skep_model::problem::Problem;

use super::services::ServicePlan;
use crate::client::Client;
use crate::error::CliError;
use crate::message::with_own_names;

pub(crate) fn fetch(
    client: &Client,
    services: &[ServicePlan],
    context: &DeployContext,
) -> Result<DeployPlan, CliError> {
    let convert = |ServicePlan { desired, image_volumes, .. }: &ServicePlan| DeployedService {
        spec: desired.spec.clone(),
        context: MountContext {
            relative_paths: desired.local_paths.iter().map(|it| DataName::from_path(it)).collect(),
            image_volumes: image_volumes.clone(),
            shared_binds: desired.shared_binds,
            is_skipped: desired.is_skipped,
        },
    };
    let request = DeployRequest {
        services: services.iter().map(convert).collect(),
        context: context.clone(),
    };
    client.post_json("/skep/deploy-plan", &request)
}

/// Stores the plan in the specs and reports the findings. Returns the notes.
pub(crate) fn apply(
    plan: &DeployPlan,
    services: &mut [ServicePlan],
    diagnostics: &mut Diagnostics,
) -> Vec<Problem> {
    for (service, data) in services.iter_mut().zip(&plan.services) {
        let (origin, spec) = (&service.desired.origin, &mut service.desired.spec);
        data.errors.iter().for_each(|error| origin.error(diagnostics, error.clone()));
        data.warnings.iter().for_each(|warning| origin.warning(diagnostics, warning.clone()));
        service.has_new_files = plan.copies.iter().any(|copy| copy.service == spec.name);
        if !data.pin.is_empty() {
            let placement = spec.task_template.placement.get_or_insert_default();
            placement.constraints.push(format!("node.id=={}", data.pin));
            spec.deployment.pinned_node.clone_from(&data.pin);
        }
        // Any update runs a job again, so a job keeps its plan while only its group changes.
        if let Some(current) = &service.current
            && spec.mode.replicated_job.is_some()
            && current.spec.deployment.data.binds == data.data.binds
        {
            spec.deployment.data.clone_from(&current.spec.deployment.data);
            if *spec == current.spec {
                continue;
            }
        }
        spec.deployment.data.clone_from(&data.data);
    }
    // These notes have the names in the Compose file even without a live view.
    let notes = plan.services.iter().map(|data| with_own_names(&data.note));
    notes.filter(|note| !note.is_empty()).map(Problem::new).collect()
}
