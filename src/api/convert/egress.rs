//! Decides whether a service's tasks get `restrict_egress`, from the API's field `AllowLinkLocal`.
//!
//! The restriction is the default, so a restricted service reads back without the field. Every other
//! service reads back with `AllowLinkLocal: true`, even if it predates the field. A client that
//! writes a spec back therefore changes nothing, while a deploy from a file applies the default.

use skep_logic::view::View;
use skep_model::node::NodeState;
use skep_model::problem::Problem;
use skep_model::service::{PublishMode, RESTRICT_EGRESS_LEVEL, ServiceSpec, TaskSpec};

use super::validate::invalid;
use crate::errors::ApiError;

/// The value of `AllowLinkLocal` in responses.
pub(crate) fn allow_link_local(task: &TaskSpec) -> Option<bool> {
    (task.has_own_network() && !task.container.options.restrict_egress).then_some(true)
}

/// Sets `restrict_egress` in a parsed spec. `requested` is the request's `AllowLinkLocal`.
///
/// # Errors
/// If the service's network cannot honour the requested value.
pub(super) fn apply(
    spec: &mut ServiceSpec,
    requested: Option<bool>,
    view: &View,
    warnings: &mut Vec<Problem>,
) -> Result<(), ApiError> {
    if !spec.task.has_own_network() {
        return check_without_own_network(&spec.task, requested);
    }
    let current = view.services.iter().map(|it| &it.spec).find(|it| it.name == spec.name);
    let can_restrict =
        current.is_some_and(|it| it.task.container.options.restrict_egress) || is_supported(view);
    spec.task.container.options.restrict_egress = match requested {
        // The leader refuses this setting below its feature level.
        Some(false) => true,
        None => can_restrict,
        // Internal networks take precedence. Only a service whose port already gives it outbound
        // access keeps that access.
        Some(true) => {
            can_restrict
                && bypasses_internal_networks(spec, view)
                && !current.is_some_and(|it| bypasses_internal_networks(it, view))
        }
    };
    if !can_restrict && bypasses_internal_networks(spec, view) {
        let name = &spec.name;
        let cause = format!(
            "service {name} has only internal networks, but its published port gives it outbound \
             access below feature level {RESTRICT_EGRESS_LEVEL}"
        );
        warnings.push(
            Problem::new(cause)
                .about(name)
                .run("upgrade all nodes, run", "skep upgrade --finalize")
                .advise(", and deploy the service again"),
        );
    }
    Ok(())
}

fn check_without_own_network(task: &TaskSpec, requested: Option<bool>) -> Result<(), ApiError> {
    if let Some(owner) = task.sharing().network.joined()
        && requested.is_some()
    {
        return Err(invalid(format!(
            "the service joins the network of {owner}: move allow_link_local to that service"
        )));
    }
    if task.uses_host_network() && requested == Some(false) {
        return Err(invalid(
            "skep cannot block link-local addresses on the host network: use another network, or \
             allow these addresses",
        ));
    }
    Ok(())
}

/// Whether the cluster can store the restriction, and all its running nodes can enforce it. The
/// scheduler would keep a restricted service off an older node.
pub(super) fn is_supported(view: &View) -> bool {
    let running = view.nodes.iter().filter(|(_, state)| *state != NodeState::Down);
    let mut node_levels = running.filter_map(|(node, _)| node.description.feature_level);
    view.cluster.as_ref().is_some_and(|cluster| cluster.feature_level >= RESTRICT_EGRESS_LEVEL)
        && node_levels.all(|level| level >= RESTRICT_EGRESS_LEVEL)
}

/// Whether an ingress port gives outbound access to a service that has only internal networks.
fn bypasses_internal_networks(spec: &ServiceSpec, view: &View) -> bool {
    let is_internal = |id| view.networks.iter().any(|network| network.id == id && network.internal);
    !spec.task.container.options.restrict_egress
        && spec.task.has_only_internal_networks(is_internal)
        && spec.endpoint.ports.iter().any(|port| port.mode == PublishMode::Ingress)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::{Value, json};
    use skep_base::encoding::schema::required_level;
    use skep_model::cluster::Cluster;
    use skep_model::fixture;
    use skep_model::service::Service;

    use super::*;
    use crate::convert::{extensions, service, service_request};
    use crate::version::API_VERSION;

    /// A cluster with one node and one internal network.
    fn view(cluster_level: u32, node_level: u32) -> View {
        let mut node = fixture::node();
        node.description.feature_level = Some(node_level);
        let mut network = fixture::network();
        (network.name, network.ingress) = ("back".to_owned(), false);
        View {
            cluster: Some(Arc::new(Cluster { feature_level: cluster_level, ..fixture::cluster() })),
            nodes: vec![(Arc::new(node), NodeState::Ready)],
            networks: vec![Arc::new(network)],
            ..View::default()
        }
    }

    fn with_service(view: View, spec: &ServiceSpec) -> View {
        let service = Service { spec: spec.clone(), ..fixture::service() };
        View { services: vec![Arc::new(service)], ..view }
    }

    fn request(allow: Option<bool>, networks: &[&str], ports: &[u16]) -> Value {
        let networks: Vec<_> = networks.iter().map(|name| json!({"Target": name})).collect();
        let ports: Vec<_> = ports.iter().map(|port| json!({"TargetPort": port})).collect();
        let container = json!({"Image": "a", "AllowLinkLocal": allow});
        let task = json!({"ContainerSpec": container, "Networks": networks});
        json!({"Name": "a", "TaskTemplate": task, "EndpointSpec": {"Ports": ports}})
    }

    fn parse(request: Value, view: &View) -> Result<(ServiceSpec, Vec<Problem>), String> {
        let mut warnings = Vec::new();
        let written = serde_json::from_value(request).unwrap();
        let spec = service_request::parse(written, view, &mut warnings);
        Ok((spec.map_err(|error| error.to_string())?.into_spec(), warnings))
    }

    fn is_restricted(request: Value, view: &View) -> bool {
        parse(request, view).unwrap().0.task.container.options.restrict_egress
    }

    #[test]
    fn a_new_service_is_restricted_if_all_nodes_can_enforce_that() {
        for (cluster_level, node_level, allow, expected) in [
            (14, 14, None, true),
            (14, 14, Some(false), true),
            (14, 14, Some(true), false),
            (14, 13, None, false),
            (14, 13, Some(false), true),
            (13, 14, None, false),
            (13, 14, Some(true), false),
        ] {
            let (spec, _) =
                parse(request(allow, &[], &[80]), &view(cluster_level, node_level)).unwrap();
            let case = format!("levels {cluster_level} and {node_level}, {allow:?}");
            assert_eq!(spec.task.container.options.restrict_egress, expected, "{case}");
            assert_eq!(required_level(&spec.task) == 14, expected, "{case}");
        }
    }

    #[test]
    fn an_older_node_does_not_lift_the_restriction() {
        let (spec, _) = parse(request(None, &[], &[]), &view(14, 14)).unwrap();
        assert!(is_restricted(request(None, &[], &[]), &with_service(view(14, 13), &spec)));
    }

    #[test]
    fn an_existing_service_keeps_its_settings_until_the_next_deploy() {
        let file = request(None, &["back"], &[80]);
        let mut old_request = file.clone();
        old_request["EndpointSpec"]["Ports"][0]["Source"] = json!("gateway");
        let (mut old, warnings) = parse(old_request, &view(13, 13)).unwrap();
        assert!(warnings[0].to_string().contains("gives it outbound access"), "{warnings:?}");
        old.as_written = Default::default();
        let upgraded = with_service(view(14, 14), &old);

        let written_back = json!(service::spec(&old, API_VERSION));
        assert!(parse(written_back, &upgraded).unwrap().0.has_same_definition(&old));

        let mut from_docker = serde_json::from_value(file.clone()).unwrap();
        let sent = serde_json::from_value(file.clone()).unwrap();
        extensions::preserve(&mut from_docker, &sent, &old, API_VERSION);
        assert!(parse(json!(from_docker), &upgraded).unwrap().0.has_same_definition(&old));

        let (deployed, warnings) = parse(file, &upgraded).unwrap();
        assert!(deployed.task.container.options.restrict_egress && warnings.is_empty());
        assert_eq!(deployed.endpoint.ports[0].source, skep_model::protocol::route::Source::Client);
    }

    #[test]
    fn a_new_port_does_not_open_an_internal_network() {
        let with_port = request(Some(true), &["back"], &[80]);
        assert!(is_restricted(with_port.clone(), &view(14, 14)));
        let (old, _) = parse(request(None, &["back"], &[]), &view(13, 13)).unwrap();
        assert!(is_restricted(with_port, &with_service(view(14, 14), &old)));
    }

    #[test]
    fn a_setting_that_the_network_cannot_honour_is_refused() {
        let view = view(14, 14);
        let on_host = |allow| parse(request(allow, &["host"], &[]), &view);
        assert!(on_host(None).is_ok() && on_host(Some(true)).is_ok());
        assert!(on_host(Some(false)).unwrap_err().contains("use another network"));
        for allow in [true, false] {
            let mut member = request(Some(allow), &[], &[]);
            member["TaskTemplate"]["ContainerSpec"]["NetworkMode"] = json!("service:vpn");
            assert!(parse(member, &view).unwrap_err().contains("move allow_link_local"));
        }
    }
}
