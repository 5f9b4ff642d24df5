//! Places the services that see all nodes through a mounted API socket. Only managers serve that view.

use skep_base::api_access::ApiAccess;
use skep_base::api_access::ApiView;
use skep_compose::diagnostic::Diagnostics;
use skep_model::engine::deploy::DeployPlan;
use skep_model::engine::service::ServiceSpec;
use skep_model::label;
use skep_model::problem::Problem;

use super::services::ServicePlan;
use crate::deploy::cluster::Cluster;
use crate::deploy::spec::mounts;
use crate::error::CliError;

const ON_MANAGER: &str = "node.role==manager";

/// Constrains each such service to managers, or warns. Returns notes on what the access grants.
pub(crate) fn place(
    services: &mut [ServicePlan],
    cluster: &Cluster,
    plan_data: &dyn Fn(&[ServicePlan]) -> Result<DeployPlan, CliError>,
    diagnostics: &mut Diagnostics,
) -> Result<Vec<Problem>, CliError> {
    let mut notes = Vec::new();
    if services.iter().all(|it| cluster_access(&it.desired.spec).is_none()) {
        return Ok(notes);
    }
    let allowed = plan_data(services)?.services.into_iter().map(|it| it.allowed_nodes);
    for (service, allowed) in services.iter_mut().zip(allowed) {
        let Some(access) = cluster_access(&service.desired.spec) else { continue };
        let obstacle = obstacle(service, &allowed, cluster);
        if obstacle.is_none() && !is_constrained(&service.desired.spec) {
            service.eligible_nodes.retain(|node| is_manager(cluster, node));
            let placement = service.desired.spec.task_template.placement.get_or_insert_default();
            placement.constraints.push(ON_MANAGER.to_owned());
        }
        match obstacle {
            _ if service.desired.is_skipped => {}
            None => notes.push(note(service.name(), access)),
            Some(obstacle) => {
                let effect = "on a worker, the Docker socket shows only that node's containers";
                service.desired.origin.warning(diagnostics, format!("{effect}, and {obstacle}"));
            }
        }
    }
    Ok(notes)
}

/// The widest access among the sockets of a service that has the cluster view.
fn cluster_access(spec: &ServiceSpec) -> Option<ApiAccess> {
    let view = label::API_VIEW.get(&spec.task_template.container_spec.as_ref()?.labels)?;
    let is_mounted = |access: &ApiAccess| {
        mounts(spec).iter().any(|it| ApiAccess::from_source(&it.source) == Some(*access))
    };
    let is_global = spec.mode.is_global();
    ApiAccess::ALL.into_iter().find(is_mounted).filter(|_| view == ApiView::Cluster && !is_global)
}

fn is_manager(cluster: &Cluster, node: &str) -> bool {
    cluster.node(node).is_some_and(|it| it.spec.role == "manager")
}

fn is_constrained(spec: &ServiceSpec) -> bool {
    let mut constraints = spec.task_template.placement.iter().flat_map(|it| &it.constraints);
    constraints.any(|it| it.replace(' ', "") == ON_MANAGER)
}

/// Why the service cannot run on managers alone, with the remedy.
fn obstacle(service: &ServicePlan, allowed: &[String], cluster: &Cluster) -> Option<&'static str> {
    let spec = &service.desired.spec;
    if is_constrained(spec) {
        return None;
    }
    if !service.eligible_nodes.iter().any(|node| is_manager(cluster, node)) {
        return Some("the service's constraints exclude all managers: allow one");
    }
    let replicas = spec.mode.replicated.as_ref().and_then(|it| it.replicas).unwrap_or(1);
    let mut managers: Vec<_> = allowed.iter().filter(|it| is_manager(cluster, it)).collect();
    let was_constrained = service.current.as_ref().is_some_and(|it| is_constrained(&it.spec));
    // Each of several replicas has its own copy, which `allowed` does not cover.
    let has_copy_on_worker = cluster.volumes.iter().any(|copy| {
        let is_used = copy.services.iter().any(|it| it == service.name());
        is_used && !copy.remote && !copy.released && !is_manager(cluster, &copy.node_id)
    });
    if managers.is_empty() || (replicas > 1 && !was_constrained && has_copy_on_worker) {
        return Some(
            "the service's data keeps it on a worker: promote that node, or use 'skep volume move'",
        );
    }
    // Draining a manager for maintenance does not change a deployed service.
    let is_active = |id: &str| cluster.node(id).is_some_and(|it| it.spec.availability == "active");
    managers.retain(|id| was_constrained || is_active(id));
    let capacity = replicas_per_node(spec).saturating_mul(managers.len() as u64);
    (capacity < replicas).then_some("too few managers are active for its replicas: promote a node")
}

fn replicas_per_node(spec: &ServiceSpec) -> u64 {
    let mut ports = spec.endpoint_spec.iter().flat_map(|it| &it.ports);
    if ports.any(|port| port.publish_mode == "host" && port.published_port != 0) {
        return 1;
    }
    let limit = spec.task_template.placement.as_ref().map(|it| it.max_replicas);
    limit.filter(|limit| *limit > 0).unwrap_or(u64::MAX)
}

fn note(name: &str, access: ApiAccess) -> Problem {
    let grant = match access {
        ApiAccess::Full => {
            "root access to every node. To allow only reading, mount /var/run/docker-readonly.sock"
        }
        ApiAccess::ReadOnly => "read access to the logs and labels of every container",
    };
    Problem::new(format!(
        "Service {name} runs on a manager, where its Docker socket grants {grant}"
    ))
    .about(name)
}
