//! `service:NAME` in `network_mode`, `pid` and `ipc`.
//!
//! `container:NAME` means a `container_name` in the same file. In `network_mode`, any other name is
//! left to the deploy. Other services reach the group by the name of any of its services, so adding
//! or removing a member restarts the owner. As in Compose, `up` and `restart` restart the members
//! with their owner, unless they list it under `depends_on` without `restart: true`.

use skep_model::engine::container_spec::ContainerSpec;
use skep_model::service::sharing::{SERVICE_PREFIX, SHAREABLE};

use super::Scope;
use super::field::Field;
use crate::node::Node;
use crate::stack::{CONTAINER_PREFIX, Service};

/// The keys, each with its field of a spec.
type Mode = (&'static str, fn(&mut ContainerSpec) -> &mut String);
const MODES: [Mode; 3] = [
    ("network_mode", |it| &mut it.network_mode),
    ("pid", |it| &mut it.pid_mode),
    ("ipc", |it| &mut it.ipc_mode),
];

/// The service whose namespace the key names. As in Docker, `container:` takes its `container_name`.
fn target<'a>(scope: &Scope<'a>, service: &'a Node, key: &str) -> Option<&'a str> {
    let mode = service.str_at(key)?;
    let Some(name) = mode.strip_prefix(CONTAINER_PREFIX) else {
        return mode.strip_prefix(SERVICE_PREFIX);
    };
    let mut services = scope.root.node.entries_at("services");
    services.find(|it| it.1.str_at("container_name") == Some(name)).map(|it| it.0)
}

/// The `network_mode`, if it names a container.
fn container_network<'a>(service: &'a Node, key: &str) -> Option<&'a str> {
    service.str_at(key).filter(|it| key == "network_mode" && it.starts_with(CONTAINER_PREFIX))
}

/// Whether the key names another service. Marks it as read.
pub(super) fn joins<'a>(scope: &Scope<'a>, service: &Field<'a>, key: &str) -> bool {
    service.get(key).is_some()
        && target(scope, service.node, key).or(container_network(service.node, key)).is_some()
}

/// The services whose namespaces this one joins.
pub(super) fn targets<'a>(scope: &Scope<'a>, service: &'a Node) -> Vec<&'a str> {
    MODES.iter().filter_map(|it| target(scope, service, it.0)).collect()
}

/// Links the members to their owners. `services` has the order of [`Scope::services`].
pub(super) fn link(scope: &Scope<'_>, services: &mut [Service]) {
    let (fields, all) = (scope.services(), scope.all_services());
    let position = |name: &str| fields.iter().position(|it| it.0 == name);
    for (key, mode) in MODES {
        for ((_, field), service) in fields.iter().zip(&mut *services) {
            container_network(field.node, key)
                .inspect(|it| (**it).clone_into(mode(container(service))));
        }
        let next = |name: &&str| target(scope, all.get(name)?, key);
        for (name, node) in all.iter().filter(|it| next(it.0).is_some()) {
            let member = position(name);
            let refuse =
                |text: String| member.iter().for_each(|it| fields[*it].1.error(text.as_str()));
            // A member of a member joins the same owner.
            let owner = std::iter::successors(next(name), next).take(all.len()).last();
            let Some(owner) = owner.filter(|it| next(it).is_none()).and_then(position) else {
                refuse(format!(
                    "{key} must name another service of the file, in an active profile"
                ));
                continue;
            };
            if let Some(value @ ("host" | "none")) = fields[owner].1.node.str_at(key) {
                refuse(format!(
                    "{} has {key}: {value}, so use that value here too",
                    fields[owner].0
                ));
                continue;
            }
            if let Some(outside) = container_network(fields[owner].1.node, key) {
                member.inspect(|it| outside.clone_into(mode(container(&mut services[*it]))));
                continue;
            }
            if let Some(member) = member {
                *mode(container(&mut services[member])) =
                    format!("{SERVICE_PREFIX}{}", services[owner].spec.name);
                // The owner chooses the node for all.
                let own = services[member].spec.task_template.placement.clone().unwrap_or_default();
                let placement =
                    services[owner].spec.task_template.placement.get_or_insert_default();
                add_missing(&mut placement.constraints, own.constraints);
            } else if services[owner]
                .spec
                .mode
                .replicated
                .as_ref()
                .is_none_or(|it| it.replicas > Some(1))
            {
                // This owner is refused only once the member's profile is active.
                continue;
            }
            SHAREABLE.clone_into(mode(container(&mut services[owner])));
            let networks = services[owner].spec.task_template.networks.iter_mut();
            for network in networks.filter(|it| key == "network_mode" && !it.aliases.is_empty()) {
                let names = node.str_at("container_name").into_iter().chain([*name]);
                add_missing(&mut network.aliases, names.map(str::to_owned).collect());
            }
        }
    }
    for ((_, field), service) in fields.iter().zip(services) {
        super::kill_switch::set(field, &mut service.spec);
    }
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
