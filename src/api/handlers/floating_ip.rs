//! Validates the floating IP of `POST /swarm/update`, and finds its holder for `GET /info`.

use std::net::Ipv4Addr;

use skep_base::id::NodeId;
use skep_daemon::engine::Engine;
use skep_logic::view::View;
use skep_model::cluster::Cluster;
use skep_model::floating_ip::{FloatingIp, ProbeReport, Usage, format_mac};
use skep_model::node::{Node, NodeState};
use skep_model::problem::Problem;

use crate::errors::ApiError;

/// The setting after an update. An absent field keeps it, because Docker's clients do not send the
/// field. An empty string removes it.
pub(super) fn resolve(
    engine: &dyn Engine,
    view: &View,
    cluster: &Cluster,
    requested: Option<&str>,
) -> Result<Option<FloatingIp>, ApiError> {
    let text = match requested {
        None => return Ok(cluster.floating_ip),
        Some("") => return Ok(None),
        Some(text) => text,
    };
    let address: Ipv4Addr = text.parse().map_err(|_invalid| {
        ApiError::invalid(format!(
            "invalid floating IP {text:?}: specify an IPv4 address without a prefix length, such \
             as 192.168.1.50, or 'none'"
        ))
    })?;
    if cluster.floating_ip.is_some_and(|current| current.address == address) {
        return Ok(cluster.floating_ip);
    }
    let checked = check_address(view, cluster, address).and_then(|()| {
        let nodes: Vec<NodeId> = candidates(view).map(|node| node.id).collect();
        check_reports(view, address, &engine.peers().probe_address(&nodes, address))
    });
    checked.map(Some).map_err(|reason| {
        ApiError::invalid(reason.prefixed(format!("cannot use {address} as the floating IP: ")))
    })
}

const REMEDY: &str = "choose an unused address on the nodes' LAN, outside the DHCP range";

/// The checks that need no probe.
fn check_address(view: &View, cluster: &Cluster, address: Ipv4Addr) -> Result<(), Problem> {
    if matches!(address.octets(), [0 | 127 | 224.., ..] | [169, 254, ..]) {
        return Err(format!("it is not a routable unicast address; {REMEDY}").into());
    }
    if let Some(node) = node_at(view, address) {
        return Err(format!("it is the address of node {}; {REMEDY}", node.display_name()).into());
    }
    let networks = view.networks.iter().map(|network| &network.subnet);
    match cluster.pools.iter().chain(networks).find(|subnet| subnet.contains(address)) {
        Some(subnet) => Err(format!("the swarm uses {subnet} for its networks; {REMEDY}").into()),
        None => Ok(()),
    }
}

fn check_reports(
    view: &View,
    address: Ipv4Addr,
    responses: &[(NodeId, Option<ProbeReport>)],
) -> Result<FloatingIp, Problem> {
    let reports = || responses.iter().filter_map(|(_, report)| *report);
    for ProbeReport { subnet, usage, .. } in reports() {
        if address == subnet.base || u64::from(address.to_bits()) + 1 == subnet.end() {
            return Err(
                format!("it is the network or broadcast address of {subnet}; {REMEDY}").into()
            );
        }
        let user = match usage {
            Usage::Unused => continue,
            // The address was set before, and one of these nodes has not released it yet.
            Usage::Holder(holder) if reports().any(|it| it.node_address == holder) => continue,
            Usage::Holder(holder) if node_at(view, holder).is_some() => continue,
            Usage::Holder(holder) => format!("another skep cluster, on {holder}"),
            Usage::Host(mac) => format!("the host with MAC address {}", format_mac(mac)),
        };
        return Err(format!("it is already in use by {user}; {REMEDY}").into());
    }
    if let Some(report) = reports().min_by_key(|report| report.subnet.prefix) {
        return Ok(FloatingIp { address, subnet: report.subnet });
    }
    let nodes = view.nodes.iter().map(|(node, _)| node);
    let silent = nodes.filter(|node| responses.iter().all(|(id, _)| *id != node.id));
    let silent: Vec<String> = silent.map(|node| node.display_name()).collect();
    let note = match silent.as_slice() {
        [] => String::new(),
        names => format!(" (unreachable or not upgraded: {})", names.join(", ")),
    };
    Err(format!("no node has an Ethernet or Wi-Fi interface on its subnet{note}; {REMEDY}").into())
}

/// The holder as `NAME (ADDRESS)`, or only its address if it advertises another one. Empty if no
/// node responds for the floating IP.
pub(super) fn holder(engine: &dyn Engine, view: &View) -> String {
    let Some(FloatingIp { address, .. }) = view.cluster.as_ref().and_then(|it| it.floating_ip)
    else {
        return String::new();
    };
    let probe = |nodes: Vec<NodeId>| -> Vec<ProbeReport> {
        engine.peers().probe_address(&nodes, address).into_iter().filter_map(|(_, it)| it).collect()
    };
    // One report is enough, and this node's needs no connection.
    let mut reports = probe(Vec::from_iter(view.node));
    if reports.is_empty() {
        reports = probe(candidates(view).map(|node| node.id).collect());
    }
    let holder = reports.iter().find_map(|report| match report.usage {
        Usage::Holder(holder) => Some(holder),
        Usage::Unused | Usage::Host(_) => None,
    });
    holder.map_or_else(String::new, |holder| match node_at(view, holder) {
        Some(node) => format!("{} ({holder})", node.display_name()),
        None => holder.to_string(),
    })
}

/// The nodes to ask.
fn candidates(view: &View) -> impl Iterator<Item = &Node> {
    let nodes = view.nodes.iter().filter(|(_, state)| *state != NodeState::Down);
    nodes.map(|(node, _)| node.as_ref())
}

fn node_at(view: &View, address: Ipv4Addr) -> Option<&Node> {
    let mut nodes = view.nodes.iter().map(|(node, _)| node.as_ref());
    nodes.find(|node| node.address.parse() == Ok(address))
}
