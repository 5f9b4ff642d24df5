//! Makes explicit what the merged files imply: names, the default network and dependencies.

use std::collections::{BTreeMap, BTreeSet};

use super::session::Session;
use super::short::mapping;
use crate::node::{Node, Value};

/// Removes the services that are in no active profile, and returns them.
pub(super) fn apply_profiles(root: &mut Node, active: &BTreeSet<&str>) -> BTreeMap<String, Node> {
    let Some(services) = root.get_mut("services").and_then(Node::map_mut) else {
        return BTreeMap::new();
    };
    let is_inactive = |_: &String, service: &mut Node| {
        let profiles = service.items_at("profiles");
        let mut names = profiles.iter().filter_map(Node::as_str);
        !profiles.is_empty() && !active.contains("*") && !names.any(|name| active.contains(name))
    };
    services.extract_if(.., is_inactive).collect()
}

/// Normalises the services and definitions in `root` for the project called `project`.
pub(super) fn normalise(root: &mut Node, project: &str, session: &mut Session) {
    attach_linked(root);
    root.visit_mut(&["services", "*"], &mut |service| {
        add_implied_dependencies(service);
        add_service_defaults(service);
    });
    let uses_default = |(_, service): (_, &Node)| {
        service.entries_at("networks").any(|(name, _)| name == "default")
    };
    if root.entries_at("services").any(uses_default) {
        let network = mapping(root, [("ipam", Value::Map(BTreeMap::new()))]);
        let networks = root.or_insert("networks", Value::Map(BTreeMap::new()));
        networks.and_then(|networks| networks.or_insert("default", network));
    }
    for section in ["networks", "volumes", "secrets", "configs"] {
        for (key, definition) in root.get_mut(section).and_then(Node::map_mut).into_iter().flatten()
        {
            convert_legacy_external(definition, section, key, session);
            let is_external = definition.get("external").is_some();
            let name = if is_external { key.clone() } else { format!("{project}_{key}") };
            definition.or_insert("name", Value::String(name));
        }
    }
    root.remove("version");
    root.or_insert("services", Value::Map(BTreeMap::new()));
    if let Some(name) = root.or_insert("name", Value::Null) {
        name.value = project.into();
    }
}

/// Moves linked services from `bridge`, which has no names, to the project's default network.
fn attach_linked(root: &mut Node) {
    let is_on_bridge = |key: &&str| {
        let mode = root.get("services").and_then(|all| all.get(key)?.str_at("network_mode"));
        matches!(mode, Some("bridge" | "default"))
    };
    let mut linked = Vec::new();
    for (key, service) in root.entries_at("services").filter(|it| is_on_bridge(&it.0)) {
        let targets =
            service.items_at("links").iter().filter_map(|it| it.as_str()?.split(':').next());
        linked.extend(targets.filter(is_on_bridge).flat_map(|it| [key, it]).map(str::to_owned));
    }
    for key in linked {
        root.visit_mut(&["services", &key], &mut |service| drop(service.remove("network_mode")));
    }
}

/// Replaces `external: {name: NAME}` by `external: true` and `name: NAME`.
fn convert_legacy_external(definition: &mut Node, section: &str, key: &str, session: &mut Session) {
    let Some(external) = definition.get_mut("external") else { return };
    let Some(name) = external.map_mut().map(|legacy| legacy.remove("name")) else { return };
    external.value = Value::Bool(true);
    let (Some(name), Some(map)) = (name, definition.map_mut()) else { return };
    if *map.entry("name".to_owned()).or_insert_with(|| name.clone()) != name {
        let key = format!("{section}.{key}.external.name");
        session.error(&name.location, &key, "conflicts with \"name\"; write external: true");
    }
}

/// A service depends on those that it links to, or whose namespaces or volumes it shares.
fn add_implied_dependencies(service: &mut Node) {
    let before_colon = |node: &Node| Some(node.as_str()?.split(':').next()?.to_owned());
    let links = service.items_at("links").iter().map(|link| (before_colon(link), link, true));
    let namespaces = ["network_mode", "ipc", "pid", "uts"].into_iter().filter_map(|key| {
        let mode = service.get(key)?;
        Some((mode.as_str()?.strip_prefix("service:").map(str::to_owned), mode, true))
    });
    let volumes = service.items_at("volumes_from").iter();
    let volumes =
        volumes.map(|from| (before_colon(from).filter(|it| it != "container"), from, false));
    let mut implied = Vec::new();
    for (name, origin, restarts) in links.chain(namespaces).chain(volumes) {
        let Some(name) = name else { continue };
        let entries = [("condition", "service_started".into()), ("required", Value::Bool(true))];
        let entries = entries.into_iter().chain(restarts.then_some(("restart", Value::Bool(true))));
        implied.push((name, Node::new(mapping(origin, entries), &origin.location)));
    }
    for (name, dependency) in implied {
        let dependencies = service.or_insert("depends_on", Value::Map(BTreeMap::new()));
        if let Some(dependencies) = dependencies.and_then(Node::map_mut) {
            dependencies.entry(name).or_insert(dependency);
        }
    }
}

fn add_service_defaults(service: &mut Node) {
    if service.get("network_mode").is_none() && service.get("provider").is_none() {
        service.or_insert("networks", mapping(service, [("default", Value::Null)]));
    }
    service.visit_mut(&["secrets", "*"], &mut |secret| {
        let target = format!("/run/secrets/{}", secret.str_at("source").unwrap_or(""));
        secret.or_insert("target", Value::String(target));
    });
    service.visit_mut(&["devices", "*"], &mut |device| {
        device.or_insert("target", device.str_at("source").unwrap_or("").into());
    });
    service.visit_mut(&["volumes", "*"], &mut |mount| {
        if mount.str_at("type") != Some("bind") {
            mount.get_mut("bind").and_then(|bind| bind.remove("create_host_path"));
        }
    });
    service.visit_mut(&["build"], &mut |build| {
        if build.get("dockerfile_inline").is_none() {
            build.or_insert("dockerfile", "Dockerfile".into());
        }
        if let Some(args) = build.get_mut("args").and_then(Node::map_mut) {
            args.retain(|_, value| value.value != Value::Null);
            if args.is_empty() {
                build.remove("args");
            }
        }
    });
    let mut request_all = |request: &mut Node| {
        if request.get("device_ids").is_none() {
            request.or_insert("count", Value::Int(-1));
        }
    };
    service.visit_mut(&["gpus", "*"], &mut request_all);
    service.visit_mut(&["deploy", "resources", "reservations", "devices", "*"], &mut request_all);
}
