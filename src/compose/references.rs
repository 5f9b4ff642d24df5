//! Finds the top-level definitions, such as networks and volumes, that a service refers to.

use super::node::Node;

/// A top-level key whose entries services refer to by name.
#[derive(Clone, Copy)]
pub(super) struct Section {
    pub key: &'static str,
    /// What messages call one entry.
    pub noun: &'static str,
}

pub(super) const SECTIONS: [Section; 5] = [
    Section { key: "networks", noun: "network" },
    Section { key: "volumes", noun: "volume" },
    Section { key: "secrets", noun: "secret" },
    Section { key: "configs", noun: "config" },
    Section { key: "models", noun: "model" },
];

/// A service's use of one entry of a section.
pub(super) struct Reference<'a> {
    pub name: &'a str,
    /// Where the service names the entry.
    pub node: &'a Node,
}

/// The references of `service` to the entries of the section with the key `section`.
pub(super) fn references<'a>(service: &'a Node, section: &str) -> Vec<Reference<'a>> {
    let mut found = Vec::new();
    // Volumes, secrets and configs are lists of mounts. A build can mount secrets too.
    let build_mounts = service.get("build").map(|build| build.items_at(section));
    for mount in service.items_at(section).iter().chain(build_mounts.unwrap_or_default()) {
        // Secrets and configs have no type. The source of a bind is a path, not a name.
        if matches!(mount.str_at("type"), None | Some("volume"))
            && let Some(node) = mount.get("source")
            && let Some(name) = node.as_str()
        {
            found.push(Reference { name, node });
        }
    }
    // Networks and models are mappings whose keys are the names.
    found.extend(service.entries_at(section).map(|(name, node)| Reference { name, node }));
    found
}
