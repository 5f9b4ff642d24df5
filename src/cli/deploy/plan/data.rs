//! Asks the manager what a deploy has to do about local data, and adds its response to the specs.

use skep_compose::diagnostic::Diagnostics;
use skep_model::data_name::DataName;
use skep_model::engine::Labels;
use skep_model::engine::deploy::{
    DeployContext, DeployPlan, DeployRequest, DeployedService, MountContext, ServiceDataPlan,
};
use skep_model::engine::service::ServiceSpec;
use skep_model::host_path::may_hold_data;
use skep_model::label;
use skep_model::local_data::DataLabels;
use skep_model::problem::Problem;

use super::services::ServicePlan;
use crate::client::Client;
use crate::deploy::spec::mounts;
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
    match client.post_json("/skep/deploy-plan", &request) {
        Err(error) if error.is_not_found() => {
            let services = services.iter().map(|it| without_planner(it, context)).collect();
            Ok(DeployPlan { services, ..DeployPlan::default() })
        }
        result => result,
    }
}

/// A manager of 0.7.0 or earlier has no planner. A service keeps its last plan while its mounts stay
/// the same, and a new one needs none unless it has a bind or may replace an orphan.
fn without_planner(service: &ServicePlan, context: &DeployContext) -> ServiceDataPlan {
    let (new, old) = (&service.desired.spec, service.current.as_ref().map(|it| &it.spec));
    let has_bind = mounts(new).iter().any(|it| it.r#type == "bind" && may_hold_data(&it.source));
    let has_data = !mounts(new).is_empty() || !service.image_volumes.is_empty();
    let is_risky = has_bind || (has_data && !context.orphans.is_empty());
    let error =
        "this manager's release cannot plan new mounts: upgrade it, or deploy with its own skep";
    let needs_plan = old.map_or(is_risky, |old| mounts(old) != mounts(new));
    ServiceDataPlan {
        labels: old.map(data_labels).unwrap_or_default(),
        pin: old
            .and_then(|it| label::PINNED_NODE.get(&it.labels))
            .map(|node| node.to_string())
            .unwrap_or_default(),
        allowed_nodes: service.eligible_nodes.clone(),
        errors: Vec::from_iter(needs_plan.then(|| error.to_owned())),
        ..ServiceDataPlan::default()
    }
}

/// Labels the specs and reports the findings. Returns the notes.
pub(crate) fn apply(
    plan: &DeployPlan,
    services: &mut [ServicePlan],
    diagnostics: &mut Diagnostics,
) -> Vec<Problem> {
    for (service, data) in services.iter_mut().zip(&plan.services) {
        let (origin, spec) = (&service.desired.origin, &mut service.desired.spec);
        data.errors.iter().for_each(|text| origin.error(diagnostics, data.details.of(text)));
        data.warnings.iter().for_each(|text| origin.warning(diagnostics, data.details.of(text)));
        service.has_new_files = plan.copies.iter().any(|copy| copy.service == spec.name);
        if let Ok(node) = data.pin.parse() {
            let placement = spec.task_template.placement.get_or_insert_default();
            placement.constraints.push(format!("node.id=={}", data.pin));
            label::PINNED_NODE.set(&mut spec.labels, node);
        }
        // Any update runs a job again, so a job keeps its labels while only its group changes.
        let job = service.current.as_ref().filter(|_| spec.mode.replicated_job.is_some());
        let kept = job.map(|it| data_labels(&it.spec)).filter(|labels| {
            let mut unchanged = spec.clone();
            unchanged.labels.extend(labels.clone());
            DataLabels::read(labels).binds == DataLabels::read(&data.labels).binds
                && job.is_some_and(|it| it.spec == unchanged)
        });
        spec.labels.extend(kept.unwrap_or_else(|| data.labels.clone()));
    }
    // These notes have the names in the Compose file even without a live view.
    let notes = plan.services.iter().map(|data| with_own_names(&data.details.of(&data.note)));
    notes.filter(|note| !note.is_empty()).map(Problem::new).collect()
}

fn data_labels(spec: &ServiceSpec) -> Labels {
    label::of_data_plan(&spec.labels)
}
