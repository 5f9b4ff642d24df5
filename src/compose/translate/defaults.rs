//! What `compose up` and `stack deploy` add to a service, and the warning for the wrong command.

use skep_base::api_access::{ApiAccess, LABEL_VIEW, VIEW_CLUSTER};
use skep_model::compose_labels::{CONFIG_FILES, CONTAINER_NAME, DEPENDS_ON};
use skep_model::engine::service::PortConfig;
use skep_model::service::RestartPolicy;

use super::Scope;
use super::field::Field;
use crate::node::Node;
use crate::stack::{Condition, Defaults, Dependency, Service};

/// Adds Compose's labels and defaults to the service that the file calls `key`.
pub(super) fn apply_compose(scope: &Scope<'_>, key: &str, service: &mut Service) {
    let spec = &mut service.spec;
    spec.mark_compose(scope.stack, key);
    let container = spec.task_template.container_spec.get_or_insert_default();
    // A job's slots start at 0, so the names of its container and volumes cannot
    // be derived from the slot.
    if spec.mode.replicated_job.as_ref().is_some_and(|job| job.total_completions <= Some(1)) {
        let name = format!("{}-{key}-1", scope.stack);
        container.labels.entry(CONTAINER_NAME.to_owned()).or_insert(name);
        for mount in &mut container.mounts {
            mount.source = mount.source.replace("{{.Task.Slot}}", "1");
        }
    }
    let has_socket = container.mounts.iter().any(|it| ApiAccess::from_source(&it.source).is_some());
    if has_socket && spec.mode.replicated.is_some() {
        container.labels.entry(LABEL_VIEW.to_owned()).or_insert_with(|| VIEW_CLUSTER.to_owned());
    }
    let files = scope.project.files.iter().map(|path| super::clean(path).display().to_string());
    spec.labels.insert(CONFIG_FILES.to_owned(), files.collect::<Vec<_>>().join(","));
    let describe = |it: &Dependency| {
        let key = &it.service[scope.stack.len() + 1..];
        // Compose and earlier releases read only the first three fields.
        let optional = if it.required { "" } else { ":optional" };
        format!("{key}:{}:{}{optional}", Condition::NAMES[it.condition as usize], it.restart)
    };
    let dependencies: Vec<_> = service.depends_on.iter().map(describe).collect();
    spec.labels.insert(DEPENDS_ON.to_owned(), dependencies.join(","));

    let restart = spec.task_template.restart_policy.get_or_insert_default();
    restart.delay.get_or_insert(RestartPolicy::COMPOSE_DELAY.as_nanos().cast_signed());
    let ports = &mut spec.endpoint_spec.get_or_insert_default().ports;
    for port in ports.iter_mut().filter(|port| has_default_source(port)) {
        "client".clone_into(&mut port.source);
    }
}

/// Adds the label with which `container_name` resolves after a `stack deploy`.
pub(super) fn apply_swarm(field: &Field<'_>, service: &mut Service) {
    let name = field.text("container_name").filter(|name| !name.is_empty());
    service.spec.labels.extend(name.map(|name| (CONTAINER_NAME.to_owned(), name)));
}

fn has_default_source(port: &PortConfig) -> bool {
    port.publish_mode == "ingress" && port.source.is_empty() && port.proxy_protocol.is_empty()
}

/// A file counts as written for Docker Compose if its `deploy` sections only set resources.
pub(super) fn warning(scope: &Scope<'_>, services: &[Service]) -> Option<String> {
    let nodes = || scope.project.root.entries_at("services").map(|(_, service)| service);
    let is_for_swarm =
        |service: &Node| service.entries_at("deploy").any(|(key, _)| key != "resources");
    if scope.defaults == Defaults::Compose || nodes().any(is_for_swarm) {
        return None;
    }
    let mut ports = services.iter().flat_map(|it| &it.spec.endpoint_spec).flat_map(|it| &it.ports);
    let has_default_check = |service: &Node| {
        service.get("healthcheck").is_some_and(|check| check.get("disable").is_none())
            && service.entries_at("x-skep").all(|(key, _)| key != "on_unhealthy")
    };
    let has_default_restart = |it: &Node| it.get("deploy").is_some() && it.get("restart").is_none();
    let effects = [
        (ports.any(has_default_source), "servers see a local address instead of their client's"),
        (nodes().any(has_default_check), "a failing health check ends its task"),
        (nodes().any(has_default_restart), "a service with a deploy section always restarts"),
    ];
    let effects: Vec<_> = effects.iter().filter(|it| it.0).map(|it| it.1).collect();
    (!effects.is_empty()).then(|| {
        format!(
            "the file seems to be written for Docker Compose. With 'stack deploy', {}: use 'skep \
             compose up' for Compose's defaults",
            effects.join(", and ")
        )
    })
}
