//! Decides whether the owner of a shared network has a kill switch, and what that allows.
//!
//! A service without members keeps its choices in service labels, which restart no task, until a
//! container of another project joins it.

use skep_model::engine::container_spec::ContainerSpec;
use skep_model::engine::service::ServiceSpec;
use skep_model::image::reference::Reference;
use skep_model::label;
use skep_model::network::Subnet;
use skep_model::service::sharing::{SHAREABLE, can_change_routes};

use super::field::Field;
use crate::node::Value;

/// Images that often have `NET_ADMIN`, but are no VPN client. One that can be either is not listed.
const SERVERS: [&str; 10] = [
    "/adguard/adguardhome",
    "/fosrl/gerbil",
    "/hwdsl2/ipsec-vpn-server",
    "/kylemanna/openvpn",
    "/openvpn/openvpn-as",
    "/pi-hole/pihole",
    "/pihole/pihole",
    "/technitium/dns-server",
    "/weejewel/wg-easy",
    "/wg-easy/wg-easy",
];

pub(super) fn set(field: &Field<'_>, spec: &mut ServiceSpec) {
    let mode = &spec.task_template.container_spec.get_or_insert_default().network_mode;
    let is_owner = mode == SHAREABLE;
    let may_own = is_owner || (mode.is_empty() && spec.mode.replicated.is_some());
    let extension = field.get("x-skep");
    match extension.as_ref().and_then(|it| it.boolean("kill_switch")) {
        Some(chosen) if may_own => label::KILL_SWITCH.set(&mut spec.labels, chosen),
        Some(_) => field.warning(
            "kill_switch has no effect: set it on the service that others name in network_mode",
        ),
        None => {}
    }
    match extension.and_then(|it| it.get("allowed_subnets")) {
        Some(allowed) if may_own && is_on(spec) => allow(&allowed, spec),
        Some(allowed) => allowed.ignore("the service has no kill switch"),
        None => {}
    }
    if is_owner {
        share_network(spec);
    }
}

/// Makes the network shareable, with the kill switch that the service's file asks for.
pub fn share_network(spec: &mut ServiceSpec) {
    let kill_switch = is_on(spec);
    let container = spec.task_template.container_spec.get_or_insert_default();
    (container.network_mode, container.kill_switch) = (SHAREABLE.to_owned(), kill_switch);
    label::KILL_SWITCH.remove(&mut spec.labels);
    label::ALLOWED_SUBNETS.copy(&spec.labels, &mut container.labels);
    label::ALLOWED_SUBNETS.remove(&mut spec.labels);
}

fn is_on(spec: &ServiceSpec) -> bool {
    spec.task_template.container_spec.iter().any(|container| {
        let mut sources = [&spec.labels, &container.labels].into_iter();
        match sources.find(|labels| label::KILL_SWITCH.is_set(labels)) {
            // An invalid value must not open the network.
            Some(labels) => label::KILL_SWITCH.get(labels).unwrap_or(true),
            None => may_be_vpn(container),
        }
    })
}

fn allow(allowed: &Field<'_>, spec: &mut ServiceSpec) {
    if !matches!(allowed.node.value, Value::List(_)) {
        return allowed.refuse("write a list, such as [192.168.1.0/24]");
    }
    allowed.skip();
    let subnets = allowed.children().into_iter().filter_map(|it| it.1.parse(Subnet::parse_block));

    label::ALLOWED_SUBNETS.set(&mut spec.labels, subnets.collect());
}

/// Tailscale leaves internet traffic on the default route unless it uses an exit node.
fn may_be_vpn(spec: &ContainerSpec) -> bool {
    let mut words = spec.env.iter().chain(&spec.command).chain(&spec.args);
    let has_exit_node = words.any(|it| it.contains("--exit-node"));
    let has_tun = spec.devices.iter().any(|it| it.path_on_host == "/dev/net/tun");
    let repository = Reference::parse(&spec.image).map(|it| it.name()).unwrap_or_default();
    !SERVERS.iter().any(|it| repository.ends_with(it))
        && (has_tun || can_change_routes(spec.privileged, &spec.capability_add))
        && (has_exit_node || !spec.image.contains("tailscale/tailscale"))
}
