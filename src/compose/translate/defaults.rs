//! What `compose up` and `stack deploy` add to a service, and the warning for the wrong command.

use skep_base::api_access::ApiAccess;
use skep_base::api_access::ApiView;
use skep_model::dependency::Dependency;
use skep_model::label;
use skep_model::service::RestartPolicy;

use super::Scope;
use super::field::Field;
use crate::node::Node;
use crate::stack::{Defaults, Service};

/// Adds Compose's labels and defaults to the service that the file calls `key`.
pub(super) fn apply_compose(scope: &Scope<'_>, key: &str, service: &mut Service) {
    let spec = &mut service.spec;
    spec.mark_compose(scope.stack, key);
    let container = spec.task_template.container_spec.get_or_insert_default();
    // A job's slots start at 0, so the names of its container and volumes cannot
    // be derived from the slot.
    if spec.mode.replicated_job.as_ref().is_some_and(|job| job.total_completions <= Some(1)) {
        if container.name.is_empty() {
            container.name = format!("{}-{key}-1", scope.stack);
        }
        for mount in &mut container.mounts {
            mount.source = mount.source.replace("{{.Task.Slot}}", "1");
        }
    }
    let has_socket = container.mounts.iter().any(|it| ApiAccess::from_source(&it.source).is_some());
    if has_socket && spec.mode.replicated.is_some() && !label::API_VIEW.is_set(&container.labels) {
        label::API_VIEW.set(&mut container.labels, ApiView::Cluster);
    }
    let files = scope.project.files.iter().map(|path| super::clean(path).display().to_string());
    label::CONFIG_FILES.set(&mut spec.labels, files.collect());
    let with_key = |dependency: &Dependency| Dependency {
        service: dependency.service[scope.stack.len() + 1..].to_owned(),
        ..dependency.clone()
    };
    label::DEPENDS_ON.set(&mut spec.labels, service.depends_on.iter().map(with_key).collect());

    let restart = spec.task_template.restart_policy.get_or_insert_default();
    restart.delay.get_or_insert(RestartPolicy::COMPOSE_DELAY.as_nanos().cast_signed());
}

/// Records `container_name`, so that it resolves after a `stack deploy`.
pub(super) fn apply_swarm(field: &Field<'_>, service: &mut Service) {
    service.spec.deployment.container_name = field.text("container_name").unwrap_or_default();
}

/// A file counts as written for Docker Compose if its `deploy` sections only set resources.
pub(super) fn warning(scope: &Scope<'_>) -> Option<String> {
    let nodes = || scope.project.root.entries_at("services").map(|(_, service)| service);
    let is_for_swarm =
        |service: &Node| service.entries_at("deploy").any(|(key, _)| key != "resources");
    if scope.defaults == Defaults::Compose || nodes().any(is_for_swarm) {
        return None;
    }
    let has_default_check = |service: &Node| {
        service.get("healthcheck").is_some_and(|check| check.get("disable").is_none())
            && service.entries_at("x-skep").all(|(key, _)| key != "on_unhealthy")
    };
    let has_default_restart = |it: &Node| it.get("deploy").is_some() && it.get("restart").is_none();
    let effects = [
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
