//! Checks the rules that involve several keys: references, dependency cycles and conflicts.

use std::collections::{BTreeMap, BTreeSet};

use super::session::Session;
use crate::node::{Node, Value};
use crate::references::{Reference, SECTIONS, Section, references};

/// Service keys, and the keys under `deploy` that set the same thing.
const SYNONYMS: [(&str, &[&str]); 5] = [
    ("scale", &["replicas"]),
    ("cpus", &["resources", "limits", "cpus"]),
    ("mem_limit", &["resources", "limits", "memory"]),
    ("mem_reservation", &["resources", "reservations", "memory"]),
    ("pids_limit", &["resources", "limits", "pids"]),
];

/// Checks the project, and removes the definitions that no active service uses.
pub(super) fn check(
    root: &mut Node,
    inactive: &BTreeMap<String, Node>,
    skipped: &BTreeSet<String>,
    session: &mut Session,
) {
    let services: BTreeMap<&str, &Node> = root.entries_at("services").collect();
    let selected =
        services.iter().map(|(name, it)| (*name, *it)).filter(|it| !skipped.contains(it.0));
    let selected: BTreeMap<&str, &Node> = selected.collect();
    for (name, service) in &selected {
        check_service(name, service, session);
        check_dependencies(name, &services, inactive, session);
    }
    check_cycles(&selected, session);
    for section in ["secrets", "configs"] {
        for (name, definition) in root.entries_at(section) {
            check_content_source(section, name, definition, session);
        }
    }
    for Section { key: section, noun } in SECTIONS {
        let used = check_references(root, (section, noun), skipped, session);
        let reserved: BTreeSet<&str> = inactive
            .values()
            .flat_map(|service| references(service, section))
            .map(|reference| reference.name)
            .collect();
        let Some(definitions) = root.get_mut(section).and_then(Node::map_mut) else { continue };
        for (name, definition) in definitions.extract_if(.., |name, _| !used.contains(name)) {
            if !reserved.contains(name.as_str()) && name != "default" {
                let message = format!("no service uses this {noun}, so it is ignored");
                session.warning(&definition.location, &format!("{section}.{name}"), message);
            }
        }
        if definitions.is_empty() {
            root.remove(section);
        }
    }
}

/// Returns the names in `section` that services use.
fn check_references(
    root: &Node,
    (section, noun): (&str, &str),
    skipped: &BTreeSet<String>,
    session: &mut Session,
) -> BTreeSet<String> {
    let defined: BTreeSet<&str> = root.entries_at(section).map(|(name, _)| name).collect();
    let mut used = BTreeSet::new();
    for (service_name, service) in root.entries_at("services") {
        for Reference { name, node } in references(service, section) {
            used.insert(name.to_owned());
            if defined.contains(name) || skipped.contains(service_name) {
                continue;
            }
            let remedy = session.suggestion(name, defined.iter().copied()).unwrap_or_else(|| {
                if section == "volumes" && name.contains(['/', '.']) {
                    "start the path of a bind mount with \"./\"".to_owned()
                } else {
                    format!("add it under the top-level \"{section}:\"")
                }
            });
            let key = format!("services.{service_name}.{section}");
            session.error(
                &node.location,
                &key,
                format!("{noun} \"{name}\" is not defined; {remedy}"),
            );
        }
    }
    used
}

fn check_service(name: &str, service: &Node, session: &mut Session) {
    let mut error = |node: &Node, key: &str, message: &str| {
        session.error(&node.location, &format!("services.{name}{key}"), message);
    };
    if ["image", "build", "provider"].iter().all(|key| service.get(key).is_none()) {
        error(service, "", "the service has no image; add \"image:\"");
    }
    if let (Some(mode), Some(_)) = (service.get("network_mode"), service.get("networks")) {
        error(mode, ".network_mode", "cannot be combined with \"networks\"; remove one");
    }
    for (key, path) in SYNONYMS {
        let deploy = service.get("deploy");
        let other =
            deploy.and_then(|deploy| path.iter().try_fold(deploy, |node, key| node.get(key)));
        if let Some((service_value, _)) =
            service.get(key).zip(other).filter(|(service_value, other)| service_value != other)
        {
            let message = format!("differs from deploy.{}; remove one", path.join("."));
            error(service_value, &format!(".{key}"), &message);
        }
    }
    for mount in service.items_at("volumes") {
        if mount.str_at("type") == Some("bind") && mount.get("source").is_none() {
            error(mount, ".volumes", "a bind mount needs a \"source\"; check its variables");
        }
    }
}

fn check_content_source(section: &str, name: &str, definition: &Node, session: &mut Session) {
    let keys: &[&str] = match section {
        "secrets" => &["file", "environment", "external"],
        _ => &["file", "environment", "content", "external"],
    };
    let source_count = keys.iter().filter(|key| definition.get(key).is_some()).count();
    if source_count > 1 || (source_count == 0 && definition.get("driver").is_none()) {
        let message = format!("needs exactly one of: {}", keys.join(", "));
        session.error(&definition.location, &format!("{section}.{name}"), message);
    }
}

fn check_dependencies(
    name: &str,
    services: &BTreeMap<&str, &Node>,
    inactive: &BTreeMap<String, Node>,
    session: &mut Session,
) {
    for (target, dependency) in services[name].entries_at("depends_on") {
        let is_optional =
            dependency.get("required").is_some_and(|it| it.value == Value::Bool(false));
        let message = match inactive.get(target) {
            None if services.contains_key(target) => continue,
            Some(_) if is_optional => continue,
            Some(service) => {
                let profile = service.items_at("profiles").first().and_then(Node::as_str);
                let profile = profile.unwrap_or("");
                format!(
                    "service \"{target}\" is in an inactive profile; add --profile {profile:.64}"
                )
            }
            None => {
                let remedy = session.suggestion(target, services.keys().copied());
                let remedy = remedy.as_deref().unwrap_or("define it or remove the reference");
                format!("service \"{target}\" is not defined; {remedy}")
            }
        };
        session.error(&dependency.location, &format!("services.{name}.depends_on"), message);
    }
}

/// Reports the first cycle. The search uses no recursion, because a chain can be very long.
fn check_cycles(services: &BTreeMap<&str, &Node>, session: &mut Session) {
    let mut is_finished = BTreeMap::<&str, bool>::new();
    for (&start, service) in services {
        if is_finished.contains_key(start) {
            continue;
        }
        is_finished.insert(start, false);
        let mut stack = vec![(start, service.entries_at("depends_on"))];
        while let Some((name, remaining)) = stack.last_mut() {
            let name = *name;
            let Some((target, dependency)) = remaining.next() else {
                is_finished.insert(name, true);
                stack.pop();
                continue;
            };
            match (is_finished.get(target), services.get(target)) {
                (Some(false), _) => {
                    let names =
                        stack.iter().map(|frame| frame.0).skip_while(|name| *name != target);
                    let cycle = names.chain([target]).collect::<Vec<_>>().join(" -> ");
                    let message = format!("dependency cycle: {cycle}; remove one dependency");
                    let key = format!("services.{name}.depends_on");
                    return session.error(&dependency.location, &key, message);
                }
                (None, Some(service)) => {
                    is_finished.insert(target, false);
                    stack.push((target, service.entries_at("depends_on")));
                }
                _ => {}
            }
        }
    }
}
