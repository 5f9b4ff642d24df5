//! Converts nodes to Engine API JSON.

use skep_base::base64;
use skep_daemon::requests::Tokens;
use skep_logic::view::View;
use skep_model::engine::state::Reachability;
use skep_model::engine::swarm::TlsInfo;
use skep_model::engine::task::{
    DiscreteGenericResource, GenericResource, NamedGenericResource, Platform, Resources,
};
use skep_model::engine::{Version, node as json};
use skep_model::node::{Availability, Node, NodeState, Role};
use skep_model::resource::Generic;
use skep_model::security::pem;

use super::int;
use crate::errors::ApiError;

/// Supported log drivers, sorted by name.
pub(crate) const LOG_DRIVERS: &[&str] = &["json-file", "local", "none"];

pub(crate) const NETWORK_DRIVERS: &[&str] = &["bridge", "host", "null", "overlay"];

pub(crate) const VOLUME_DRIVERS: &[&str] = &["local"];

/// Converts a node. `tls_info` describes the CA that issued its certificate.
#[must_use]
pub(crate) fn node(node: &Node, state: NodeState, view: &View, tls_info: TlsInfo) -> json::Node {
    let description = &node.description;
    // A demoted node keeps its manager address until its next session, which it may never open.
    let may_manage = node.spec.role == Role::Manager
        || state == NodeState::Ready
        || view.voters.contains(&node.id);
    json::Node {
        id: node.id.to_string(),
        version: Version { index: node.meta.version },
        created_at: node.meta.created.to_string(),
        updated_at: node.meta.updated.to_string(),
        spec: json::NodeSpec {
            labels: node.spec.labels.clone(),
            name: node.spec.name.clone(),
            role: node.spec.role.as_str().to_owned(),
            availability: node.spec.availability.as_str().to_owned(),
        },
        description: json::NodeDescription {
            hostname: description.hostname.clone(),
            platform: Platform {
                architecture: uname_machine(
                    &description.platform.arch,
                    &description.platform.variant,
                ),
                os: description.platform.os.clone(),
            },
            resources: Resources {
                nano_cpus: int(description.nano_cpus),
                memory_bytes: int(description.memory_bytes),
                generic_resources: description.generic.iter().map(generic).collect(),
            },
            engine: json::EngineDescription {
                engine_version: description.engine_version.clone(),
                labels: description.engine_labels.clone(),
                plugins: plugins(),
            },
            tls_info,
        },
        status: json::NodeStatus {
            state,
            outbound_only: description.outbound_only.is_some(),
            message: description.outbound_only.map_or_else(String::new, |lan| {
                format!("outbound-only, relayed by the managers; its own address is {}", lan.ip())
            }),
            addr: node.address.clone(),
        },
        manager_status: node.manager.as_ref().filter(|_| may_manage).map(|addr| {
            json::ManagerStatus {
                leader: Some(node.id) == view.leader,
                reachability: match state {
                    // The manager is not a Raft voter yet, so it does not count towards quorum.
                    NodeState::Ready if !view.voters.contains(&node.id) => Reachability::Unknown,
                    _ => state.reachability(),
                },
                addr: addr.clone(),
            }
        }),
        warnings: Vec::new(),
    }
}

fn plugins() -> Vec<json::PluginDescription> {
    let kinds = [("Log", LOG_DRIVERS), ("Network", NETWORK_DRIVERS), ("Volume", VOLUME_DRIVERS)];
    let all = kinds.iter().flat_map(|(kind, names)| names.iter().map(move |name| (kind, name)));
    all.map(|(kind, name)| json::PluginDescription {
        r#type: (*kind).to_owned(),
        name: (*name).to_owned(),
    })
    .collect()
}

/// Parses a role name.
///
/// # Errors
/// 400 for an unknown role.
pub(crate) fn role(name: &str) -> Result<Role, ApiError> {
    Role::from_name(&name.to_ascii_lowercase())
        .ok_or_else(|| ApiError::invalid(format!("invalid Role: {name:?}")))
}

/// Parses an availability. An empty string means active.
///
/// # Errors
/// 400 for an unknown availability.
pub(crate) fn availability(name: &str) -> Result<Availability, ApiError> {
    Availability::from_field(&name.to_ascii_lowercase())
        .ok_or_else(|| ApiError::invalid(format!("invalid Availability: {name:?}")))
}

/// Converts a user-defined (generic) resource.
#[must_use]
pub(crate) fn generic(resource: &Generic) -> GenericResource {
    match resource {
        Generic::Count { kind, count } => discrete_resource(kind, *count),
        Generic::Named { kind, value } => GenericResource {
            named_resource_spec: Some(NamedGenericResource {
                kind: kind.clone(),
                value: value.clone(),
            }),
            ..GenericResource::default()
        },
    }
}

/// A discrete generic resource.
#[must_use]
pub(crate) fn discrete_resource(kind: &str, count: u64) -> GenericResource {
    let spec = DiscreteGenericResource { kind: kind.to_owned(), value: int(count) };
    GenericResource { discrete_resource_spec: Some(spec), ..GenericResource::default() }
}

/// `uname -m` for one of Docker's architectures.
fn uname_machine(arch: &str, variant: &str) -> String {
    match (arch, variant) {
        ("amd64", _) => "x86_64".to_owned(),
        ("arm64", _) => "aarch64".to_owned(),
        ("386", _) => "i686".to_owned(),
        ("arm", "") => "armv7l".to_owned(),
        ("arm", variant) => format!("arm{variant}l"),
        (other, _) => other.to_owned(),
    }
}

/// Describes the cluster's root CA.
#[must_use]
pub(crate) fn tls_info(tokens: &Tokens) -> TlsInfo {
    TlsInfo {
        trust_root: pem::certificate(&tokens.root),
        cert_issuer_subject: base64::encode(&tokens.root_subject),
        cert_issuer_public_key: base64::encode(&tokens.root_public_key),
    }
}

#[cfg(test)]
mod tests {
    use skep_model::fixture as sample;

    use super::*;

    #[test]
    fn generic_resources_match_docker_json() {
        let count = Generic::Count { kind: "ssd".to_owned(), count: 2 };
        let named = Generic::Named { kind: "gpu".to_owned(), value: "u1".to_owned() };
        let text = serde_json::to_string(&[generic(&count), generic(&named)]).unwrap();
        let expected = r#"[{"DiscreteResourceSpec":{"Kind":"ssd","Value":2}},{"NamedResourceSpec":{"Kind":"gpu","Value":"u1"}}]"#;
        assert_eq!(text, expected);
    }

    #[test]
    fn manager_is_reachable_once_it_is_a_voter() {
        let mut it = sample::node();
        it.manager = Some("10.0.0.2:2377".to_owned());
        it.spec.role = Role::Worker;
        let mut view = View::default();
        let reachability = |view: &View, state| {
            node(&it, state, view, TlsInfo::default())
                .manager_status
                .map(|status| status.reachability)
        };
        assert_eq!(reachability(&view, NodeState::Ready), Some(Reachability::Unknown));
        assert_eq!(reachability(&view, NodeState::Down), None, "it was demoted and has left");
        view.voters.insert(it.id);
        assert_eq!(reachability(&view, NodeState::Ready), Some(Reachability::Reachable));
        assert_eq!(reachability(&view, NodeState::Down), Some(Reachability::Unreachable));
    }
}
