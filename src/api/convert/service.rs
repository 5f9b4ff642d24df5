//! Converts services to Engine API JSON.

use std::net::IpAddr;

use skep_base::time::Wall;
use skep_logic::view::View;
use skep_model::engine::{Empty, Version, service as json};
use skep_model::node::NodeState;
use skep_model::protocol::route::Source;
use skep_model::rollout;
use skep_model::service::{
    Mode, Port, PublishMode, Service, ServiceSpec, UpdateConfig, UpdateStatus,
};
use skep_model::task::{Address, TaskState};
use skep_model::verdict::Verdict;

use super::{as_written, container, nanos, network};
use crate::version::ApiVersion;

/// The API version that removed `Networks` from the top of a spec.
const TOP_NETWORKS_REMOVED: ApiVersion = ApiVersion(44);

/// Converts a service, without task counts.
#[must_use]
pub(crate) fn service(service: &Service, view: &View, version: ApiVersion) -> json::Service {
    json::Service {
        id: service.id.to_string(),
        version: Version { index: service.meta.version },
        created_at: service.meta.created.to_string(),
        updated_at: service.meta.updated.to_string(),
        spec: spec(&service.spec, version),
        endpoint: json::Endpoint {
            spec: endpoint(&service.spec),
            ports: service.ports.iter().map(port).collect(),
            virtual_ips: ingress_vip(service, view)
                .into_iter()
                .chain(service.vips.iter().map(|vip| virtual_ip(vip, view)))
                .collect(),
        },
        previous_spec: service.previous_spec.as_deref().map(|previous| spec(previous, version)),
        update_status: service.update_status.as_ref().map(update_status),
        service_status: None,
        has_unfinished_update: view.rollouts.iter().any(|stored| {
            let services = &stored.state.services;
            stored.state.phase == rollout::Phase::Halted
                && (services.written.contains(&service.spec.name)
                    || services.stopped.contains(&service.spec.name))
        }),
        warnings: Vec::new(),
        details: Vec::new(),
        job_status: service.job.map(|job| json::JobStatus {
            job_iteration: Version { index: job.iteration },
            last_execution: match job.last_execution {
                Wall(0) if service.runs().is_some() => String::new(),
                time => time.to_string(),
            },
            runs: service.runs().map(|runs| json::JobRuns {
                running: runs.is_running,
                failed: runs.has_failed,
                next: service.next_run().map(|it| it.to_string()),
                last_success: runs.last_success.map(|it| it.to_string()),
            }),
        }),
    }
}

/// The address at which clients reach a service's ingress ports. The ingress network has no virtual
/// IPs, because every node listens on these ports, so this is the address of this node.
fn ingress_vip(service: &Service, view: &View) -> Option<json::VirtualIp> {
    let is_published = service.ports.iter().any(|port| port.mode == PublishMode::Ingress);
    let ingress = view.networks.iter().find(|network| is_published && network.ingress)?;
    let (node, _) = view.nodes.iter().find(|(node, _)| Some(node.id) == view.node)?;
    let prefix = if node.address.parse::<IpAddr>().ok()?.is_ipv4() { 32 } else { 128 };
    let addr = format!("{}/{prefix}", node.address);
    Some(json::VirtualIp { network_id: ingress.id.to_string(), addr })
}

fn virtual_ip(vip: &Address, view: &View) -> json::VirtualIp {
    json::VirtualIp { network_id: vip.network.to_string(), addr: network::cidr(vip, view) }
}

/// A spec as its client wrote it, with defaults filled in.
#[must_use]
pub fn spec(spec: &ServiceSpec, version: ApiVersion) -> json::ServiceSpec {
    let mut json = as_written::restore(normalised_spec(spec), &spec.as_written);
    if version >= TOP_NETWORKS_REMOVED {
        let networks = std::mem::take(&mut json.networks);
        if json.task_template.networks.is_empty() {
            json.task_template.networks = networks;
        }
    }
    json
}

/// A spec with the values that are in effect.
pub(super) fn normalised_spec(spec: &ServiceSpec) -> json::ServiceSpec {
    let mut task_template = container::task_spec(&spec.task);
    super::data_guards::report_missing_guard(spec, &mut task_template.on_disconnect);
    json::ServiceSpec {
        name: spec.name.to_string(),
        labels: spec.labels.clone(),
        task_template,
        mode: mode(spec.mode),
        update_config: spec.update.as_ref().map(update_config),
        rollback_config: spec.rollback.as_ref().map(update_config),
        networks: Vec::new(),
        endpoint_spec: Some(endpoint(spec)),
        stopped: spec.stopped,
        schedule: spec.schedule.as_ref().map(|it| it.expression.clone()).unwrap_or_default(),
        time_zone: spec.schedule.as_ref().map(|it| it.zone.clone()).unwrap_or_default(),
        deployment: spec.deployment.clone().into(),
    }
}

fn mode(mode: Mode) -> json::ServiceMode {
    let mut out = json::ServiceMode::default();
    match mode {
        Mode::Replicated { replicas } => {
            out.replicated = Some(json::ReplicatedService { replicas: Some(replicas) });
        }
        Mode::Global => out.global = Some(Empty {}),
        Mode::ReplicatedJob { max_concurrent, total } => {
            out.replicated_job = Some(json::ReplicatedJob {
                max_concurrent: Some(max_concurrent),
                total_completions: Some(total),
            });
        }
        Mode::GlobalJob => out.global_job = Some(Empty {}),
    }
    out
}

/// The name of a mode in list filters.
#[must_use]
pub(crate) const fn mode_name(mode: Mode) -> &'static str {
    match mode {
        Mode::Replicated { .. } => "replicated",
        Mode::Global => "global",
        Mode::ReplicatedJob { .. } => "replicated-job",
        Mode::GlobalJob => "global-job",
    }
}

/// Task counts. Tasks on a node that is down do not count as running.
#[must_use]
pub(crate) fn status(service: &Service, view: &View) -> json::ServiceStatus {
    let tasks = || view.tasks.iter().filter(|task| task.service == service.id);
    let count = |n: usize| n as u64;
    let down = view.nodes.iter().filter(|(_, state)| *state == NodeState::Down);
    let down: Vec<_> = down.map(|(node, _)| node.id).collect();
    let running = tasks().filter(|task| {
        // A task that waits after a reboot or a stop on its node has no container, but keeps its state.
        task.status.state == TaskState::Running
            && !matches!(task.status.verdict(false), Verdict::Blocked | Verdict::Stopped)
            && !task.node.is_some_and(|it| down.contains(&it))
    });
    let desired = tasks().filter(|task| task.should_run()).count();
    // For a job, only the latest iteration counts.
    let iteration = service.job.map_or(0, |job| job.iteration);
    let iteration_tasks = || tasks().filter(|task| task.job_iteration == iteration);
    let active = iteration_tasks().filter(|task| task.is_active()).count();
    let completed =
        iteration_tasks().filter(|task| task.status.state == TaskState::Complete).count();
    json::ServiceStatus {
        running_tasks: count(running.count()),
        desired_tasks: match service.spec.mode {
            _ if service.spec.stopped || service.awaits_schedule() => 0,
            Mode::Replicated { replicas } => replicas,
            Mode::ReplicatedJob { max_concurrent, total } => {
                max_concurrent.min(total.saturating_sub(count(completed)))
            }
            Mode::Global => count(desired),
            Mode::GlobalJob => count(active),
        },
        completed_tasks: match service.spec.mode {
            Mode::ReplicatedJob { .. } | Mode::GlobalJob => count(completed),
            Mode::Replicated { .. } | Mode::Global => 0,
        },
    }
}

fn update_config(config: &UpdateConfig) -> json::UpdateConfig {
    json::UpdateConfig {
        parallelism: config.parallelism,
        max_failure_ratio: f64::from(config.max_failure_ppm) / 1e6,
        order: config.order.to_string(),
        delay: nanos(config.delay),
        failure_action: config.on_failure.to_string(),
        monitor: Some(nanos(config.monitor)),
    }
}

fn update_status(status: &UpdateStatus) -> json::UpdateStatus {
    json::UpdateStatus {
        state: status.state,
        started_at: status.started.map(|time| time.to_string()),
        completed_at: status.completed.map(|time| time.to_string()),
        message: match &status.hold {
            Some(hold) => format!("held after a restore: {hold}"),
            None => status.message.clone(),
        },
        held: status.hold.is_some(),
        failed_task_id: status.failed_task.map(|task| task.to_string()),
    }
}

fn endpoint(spec: &ServiceSpec) -> json::EndpointSpec {
    json::EndpointSpec {
        mode: spec.endpoint.mode.to_string(),
        ports: spec.endpoint.ports.iter().map(port).collect(),
    }
}

#[must_use]
pub(crate) fn port(port: &Port) -> json::PortConfig {
    let (source, proxy_protocol) = match port.source {
        Source::Client => ("", ""),
        // The value is explicit, so a client that writes the spec back keeps it.
        Source::Gateway => ("gateway", ""),
        Source::ProxyV1 => ("", "v1"),
        Source::ProxyV2 => ("", "v2"),
    };
    json::PortConfig {
        name: port.name.clone(),
        protocol: port.protocol.to_string(),
        target_port: u32::from(port.target),
        published_port: u32::from(port.published),
        publish_mode: port.mode.to_string(),
        host_ip: port.host_ip.map(|ip| ip.to_canonical().to_string()).unwrap_or_default(),
        interface: port.interface.clone(),
        source: source.to_owned(),
        proxy_protocol: proxy_protocol.to_owned(),
    }
}

/// Fills unset fields with their defaults.
pub(crate) fn insert_defaults(spec: &mut json::ServiceSpec) {
    let default = update_config(&UpdateConfig::default());
    spec.update_config.get_or_insert_with(|| default.clone());
    spec.rollback_config.get_or_insert(default);
    if let Some(container) = &mut spec.task_template.container_spec {
        container.stop_grace_period.get_or_insert(10_000_000_000);
        container.dns_config.get_or_insert_default();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use skep_model::fixture as sample;
    use skep_model::object::Object;

    use super::*;

    #[test]
    fn tasks_on_a_down_node_do_not_count_as_running() {
        let service = sample::objects().into_iter().find_map(|object| match object {
            Object::Service(service) => Some(service),
            _ => None,
        });
        let (service, node, mut task) =
            (service.unwrap(), Arc::new(sample::node()), sample::task());
        (task.service, task.node) = (service.id, Some(node.id));
        task.status.state = TaskState::Running;
        let mut view = View { tasks: vec![Arc::new(task)], ..View::default() };
        for (state, running) in
            [(NodeState::Ready, 1), (NodeState::Unknown, 1), (NodeState::Down, 0)]
        {
            view.nodes = vec![(Arc::clone(&node), state)];
            assert_eq!(status(&service, &view).running_tasks, running, "{state:?}");
        }
    }
}
