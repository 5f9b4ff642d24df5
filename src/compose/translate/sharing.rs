//! `service:NAME` in `network_mode`, `pid` and `ipc`.

use super::Scope;
use super::field::Field;
use crate::compose::stack::Service;
use crate::model::engine::container_spec::ContainerSpec;
use crate::model::service::sharing::{SERVICE_PREFIX, SHAREABLE, can_change_routes};

/// The keys, each with its field of a spec.
type Mode = (&'static str, fn(&mut ContainerSpec) -> &mut String);
const MODES: [Mode; 3] = [
    ("network_mode", |it| &mut it.network_mode),
    ("pid", |it| &mut it.pid_mode),
    ("ipc", |it| &mut it.ipc_mode),
];

/// The service whose namespace the key names. As in Docker, `container:` takes its `container_name`.
pub(super) fn target<'a>(scope: &Scope<'a>, service: &Field<'a>, key: &str) -> Option<&'a str> {
    let mode = service.get(key)?.node.as_str()?;
    let Some(name) = mode.strip_prefix("container:") else {
        return mode.strip_prefix(SERVICE_PREFIX);
    };
    let mut services = scope.root.node.entries_at("services");
    services.find(|it| it.1.str_at("container_name") == Some(name)).map(|it| it.0)
}

/// Links the members to their owners. `services` has the order of [`Scope::services`].
pub(super) fn link(scope: &Scope<'_>, services: &mut [Service]) {
    let fields = scope.services();
    for (key, mode) in MODES {
        let next = |at: &usize| {
            let name = target(scope, &fields[*at].1, key)?;
            fields.iter().position(|it| it.0 == name)
        };
        for (member, (name, field)) in
            fields.iter().enumerate().filter(|it| target(scope, &it.1.1, key).is_some())
        {
            // A member of a member joins the same owner.
            let owner = std::iter::successors(next(&member), next).take(fields.len()).last();
            let Some(owner) = owner.filter(|it| next(it).is_none()) else {
                field.error(format!(
                    "{key} must name another service of the file, in an active profile"
                ));
                continue;
            };
            if mode(container(&mut services[owner])) == "host" {
                field.error(format!(
                    "{} has {key}: host, so use that value here too",
                    fields[owner].0
                ));
            }
            SHAREABLE.clone_into(mode(container(&mut services[owner])));
            *mode(container(&mut services[member])) =
                format!("{SERVICE_PREFIX}{}", services[owner].spec.name);
            let own = services[member].spec.task_template.placement.clone().unwrap_or_default();
            let task = &mut services[owner].spec.task_template;
            // The owner chooses the node for all.
            add_missing(&mut task.placement.get_or_insert_default().constraints, own.constraints);
            for network in task
                .networks
                .iter_mut()
                .filter(|it| key == "network_mode" && !it.aliases.is_empty())
            {
                add_missing(
                    &mut network.aliases,
                    field.text("container_name").into_iter().chain([(*name).to_owned()]).collect(),
                );
            }
        }
    }
    for ((_, field), service) in fields.iter().zip(services) {
        set_kill_switch(field, container(service));
    }
}

fn set_kill_switch(field: &Field<'_>, spec: &mut ContainerSpec) {
    let chosen = field.get("x-skep").and_then(|it| it.boolean("kill_switch"));
    if spec.network_mode == SHAREABLE {
        spec.kill_switch = chosen.unwrap_or_else(|| may_be_vpn(spec));
    } else if chosen.is_some() {
        field.warning(
            "kill_switch has no effect: set it on the service that others name in network_mode",
        );
    }
}

/// Tailscale leaves internet traffic on the default route unless it uses an exit node.
fn may_be_vpn(spec: &ContainerSpec) -> bool {
    let mut words = spec.env.iter().chain(&spec.command).chain(&spec.args);
    let has_exit_node = words.any(|it| it.contains("--exit-node"));
    can_change_routes(spec.privileged, &spec.capability_add)
        && (has_exit_node || !spec.image.contains("tailscale/tailscale"))
}

fn add_missing(list: &mut Vec<String>, items: Vec<String>) {
    for item in items {
        if !list.contains(&item) {
            list.push(item);
        }
    }
}

fn container(service: &mut Service) -> &mut ContainerSpec {
    service.spec.task_template.container_spec.get_or_insert_default()
}
