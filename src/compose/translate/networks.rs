//! Networks, a service's names on them, and its published ports.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use skep_model::engine::network::{Ipam, IpamConfig, NetworkCreate};
use skep_model::engine::service::PortConfig;
use skep_model::engine::task::NetworkAttachmentConfig;
use skep_model::label;
use skep_model::name::Name;
use skep_model::network::Subnet;
use skep_model::network_options::check_driver_option;

use super::field::Field;
use super::{Scope, addresses, sharing};
use crate::stack::Defaults;
use crate::stack::Network;

/// The networks that every node has.
const NETWORK_MODES: [&str; 3] = ["host", "bridge", "none"];

/// For each service, the aliases that other services' `links` give it.
pub(super) struct Links(BTreeMap<String, BTreeSet<String>>);

impl Links {
    pub(super) fn collect(scope: &Scope<'_>) -> Self {
        let mut aliases: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for (_, service) in scope.services() {
            for link in service.list("links") {
                let text = link.as_text().unwrap_or_default();
                let (key, alias) = text.split_once(':').unwrap_or((&text, &text));
                let service_networks = service.node.get("networks");
                let target = scope.root.node.get("services").and_then(|all| all.get(key));
                let mut target_networks = target.and_then(|it| it.get("networks")).into_iter();
                let is_shared = |name| {
                    service_networks
                        .is_some_and(|networks| networks.entries().any(|(key, _)| key == name))
                };
                if !target_networks
                    .any(|networks| networks.entries().any(|(name, _)| is_shared(name)))
                {
                    link.error(format!(
                        "the service shares no network with {key}: attach both to one, and remove \
                         their network_mode"
                    ));
                }
                aliases.entry(key.to_owned()).or_default().insert(alias.to_owned());
            }
            for link in service.list("external_links") {
                match link.as_text().unwrap_or_default().split_once(':') {
                    Some((name, alias)) if name != alias => link.error(format!(
                        "skep cannot rename a service outside the stack: give {name} the network \
                         alias {alias}, and remove the link"
                    )),
                    _ => link.ignore("services on a shared network reach each other without links"),
                }
            }
        }
        Self(aliases)
    }
}

pub(super) fn attachments(
    scope: &Scope<'_>,
    service: &Field<'_>,
    key: &str,
    links: &Links,
) -> Vec<NetworkAttachmentConfig> {
    if sharing::joins(scope, service, "network_mode") {
        return Vec::new();
    }
    let mut names = BTreeSet::from([key.to_owned()]);
    names.extend(service.text("container_name"));
    names.extend(service.text("hostname").filter(|name| Name::new(name).is_ok()));
    names.extend(links.0.get(key).into_iter().flatten().cloned());
    if let Some(mode) = service.get("network_mode") {
        let target = mode.parse(network_mode).unwrap_or_default();
        return vec![NetworkAttachmentConfig { target, ..Default::default() }];
    }
    let mut attachments = Vec::new();
    let mut networks = service.get("networks").map(|it| it.entries()).unwrap_or_default();
    if scope.defaults == Defaults::Compose {
        order_interfaces(scope, &mut networks);
    }
    for (network, settings) in networks {
        let Some((definition, target)) = scope.definition("networks", network) else { continue };
        let mut aliases = names.clone();
        aliases.extend(settings.texts("aliases"));
        if NETWORK_MODES.contains(&target.as_str()) {
            aliases.clear();
        }
        let aliases = aliases.into_iter().collect();
        let accepted = driver_options(&settings).into_iter();
        let driver_opts = accepted
            .filter_map(|(key, option)| Some((key.to_owned(), option.as_text()?)))
            .collect();
        let ipv4_address = addresses::parse(&settings, &definition);
        attachments.push(NetworkAttachmentConfig { target, aliases, driver_opts, ipv4_address });
    }
    attachments
}

/// The `driver_opts` of a network or an attachment. One that restricts access is an error, and is
/// left out.
fn driver_options<'a>(parent: &Field<'a>) -> Vec<(&'a str, Field<'a>)> {
    let mut options = parent.get("driver_opts").map(|it| it.entries()).unwrap_or_default();
    options.retain(|(key, option)| {
        let checked = check_driver_option(key, &option.as_text().unwrap_or_default());
        checked.map_err(|problem| option.error(problem)).is_ok()
    });
    options
}

/// Puts a service's networks in the order of its interfaces. The first has the default route.
fn order_interfaces(scope: &Scope<'_>, networks: &mut [(&str, Field<'_>)]) {
    let is_internal =
        |key| scope.definition("networks", key).is_some_and(|it| it.0.flag("internal"));
    let has_names = networks.iter().any(|it| it.1.get("interface_name").is_some());
    for index in 0..networks.len() {
        let name = format!("eth{index}");
        let rank = |at: &usize| {
            let (key, settings) = &networks[*at];
            let by_name =
                settings.text("interface_name").map_or(1, |it| if it == name { 0 } else { 2 });
            let priority =
                ["gw_priority", "priority"].map(|it| settings.number(it).unwrap_or(0_i64));
            // The node puts internal networks last. Without names, the spec need not show that.
            (has_names && is_internal(key), by_name, Reverse(priority))
        };
        let next = (index..networks.len()).min_by_key(rank).unwrap_or(index);
        networks[index..=next].rotate_right(1);
        let chosen = networks[index].1.get("interface_name");
        if let Some(field) = chosen.filter(|it| it.as_text().as_ref() != Some(&name)) {
            field.error("use eth0, eth1 and so on without a gap, with internal networks last");
        }
    }
}

fn network_mode(mode: &str) -> Result<String, String> {
    match mode {
        _ if NETWORK_MODES.contains(&mode) => Ok(mode.to_owned()),
        "default" => Ok("bridge".to_owned()),
        _ => Err(format!("use host, bridge or none, or list {mode:?} under `networks`")),
    }
}

pub(super) fn ports(service: &Field<'_>, networks: &[NetworkAttachmentConfig]) -> Vec<PortConfig> {
    let unpublished = networks.iter().find(|it| matches!(it.target.as_str(), "host" | "none"));
    if let Some(network) = unpublished
        && let Some(ports) = service.get("ports")
    {
        if network.target == "host" && service.list("ports").iter().any(has_listen_address) {
            ports.refuse(
                "skep cannot restrict a port to one address on the network \"host\": remove \
                 network_mode, or remove `ports` and make the program listen on that address",
            );
        } else {
            ports.ignore(&format!("the network {:?} has no published ports", network.target));
        }
        return Vec::new();
    }
    let mut ports = Vec::new();
    for field in service.list("ports") {
        let extension = |key| field.get("x-skep").and_then(|it| it.text(key)).unwrap_or_default();
        let mode = field.choice("mode", &["ingress", "host"]).unwrap_or("ingress");
        ports.push(PortConfig {
            name: field.text("name").unwrap_or_default(),
            protocol: field.choice("protocol", &["tcp", "udp"]).unwrap_or("tcp").to_owned(),
            target_port: field.number::<u16>("target").unwrap_or_default().into(),
            published_port: field.get("published").and_then(|it| published(&it)).unwrap_or(0),
            publish_mode: mode.to_owned(),
            host_ip: field.text("host_ip").unwrap_or_default(),
            interface: extension("interface"),
            source: extension("source"),
            proxy_protocol: extension("proxy_protocol"),
        });
    }
    merge_address_families(&mut ports);
    ports
}

/// Replaces `0.0.0.0:80:80` and `[::]:80:80` with one port that listens on both address families.
fn merge_address_families(ports: &mut Vec<PortConfig>) {
    let key = |port: &PortConfig| (port.published_port, port.target_port, port.protocol.clone());
    let is_any_ipv4 = |port: &PortConfig| matches!(port.host_ip.as_str(), "" | "0.0.0.0");
    let ipv4 = BTreeSet::from_iter(ports.iter().filter(|port| is_any_ipv4(port)).map(key));
    let twins = ports.extract_if(.., |port| port.host_ip == "::" && ipv4.contains(&key(port)));
    let merged = BTreeSet::from_iter(twins.map(|port| key(&port)));
    for port in ports.iter_mut().filter(|port| is_any_ipv4(port) && merged.contains(&key(port))) {
        port.host_ip.clear();
    }
}

/// Whether a port is restricted to one address or one interface of its node.
fn has_listen_address(port: &Field<'_>) -> bool {
    let address = port.text("host_ip").unwrap_or_default();
    let interface = port.get("x-skep").and_then(|it| it.text("interface")).unwrap_or_default();
    !matches!(address.as_str(), "" | "0.0.0.0" | "::") || !interface.is_empty()
}

fn published(field: &Field<'_>) -> Option<u32> {
    field.parse(|text| {
        let first = text.split('-').next().filter(|first| !first.is_empty()).unwrap_or("0");
        if text.contains('-') {
            field.warning(format!("skep publishes the first port of the range, {first}"));
        }
        first.parse::<u16>().map(u32::from).or(Err(format!("{text:?} is not a port number")))
    })
}

/// The network that the file calls `key`, or `None` for one that every node has.
pub(super) fn define(scope: &Scope<'_>, key: &str) -> Option<Network> {
    let (field, name) = scope.definition("networks", key)?;
    let external = field.flag("external");
    let options = driver_options(&field);
    if external || NETWORK_MODES.contains(&name.as_str()) {
        // These describe the existing network. The plan checks that it is internal, if it must be.
        field.skip();
        let internal = field.flag("internal");
        if internal && matches!(name.as_str(), "host" | "bridge") {
            field.error(format!("the network {name:?} cannot be internal: give it another name"));
        }
        let request = NetworkCreate { name, internal, ..NetworkCreate::default() };
        let network = Network { origin: field.origin(), external, request };
        return Some(network).filter(|it| !NETWORK_MODES.contains(&it.request.name.as_str()));
    }
    if let Err(error) = Name::new(&name) {
        field.error(format!("invalid network name {name:?}: {error}"));
    }
    if let Some(driver) = field.get("driver")
        && let Some(other) = driver.as_text().filter(|it| it != "bridge" && it != "overlay")
    {
        field.skip();
        driver.error(format!(
            "the driver {other:?} is not supported: remove it and publish ports, or give the \
             service network_mode: host"
        ));
        return None;
    }
    if let Some(setting) =
        field.get("enable_ipv4").filter(|_| field.boolean("enable_ipv4") == Some(false))
    {
        setting.error("networks use IPv4 only: remove the key; published ports accept IPv6");
    }
    let mut request = NetworkCreate {
        name,
        driver: "overlay".to_owned(),
        ipam: field.get("ipam").and_then(|ipam| address_pool(&ipam)),
        internal: field.flag("internal"),
        attachable: field.flag("attachable"),
        labels: scope.labels(Some(&field)),
        ..NetworkCreate::default()
    };
    if scope.defaults == Defaults::Compose {
        label::PROJECT.set(&mut request.labels, scope.stack);
        label::NETWORK.set(&mut request.labels, key);
    }
    for (key, option) in options {
        if key == "encrypted" {
            request.options.insert(key.to_owned(), option.as_text().unwrap_or_default());
        } else {
            option.ignore("skep's networks have no driver options");
        }
    }
    Some(Network { origin: field.origin(), external, request })
}

fn address_pool(ipam: &Field<'_>) -> Option<Ipam> {
    ipam.choice("driver", &["default"]);
    let mut pools = ipam.list("config");
    pools.retain(|it| !super::ipv6::is_pool(it.node));
    let (pool, others) = pools.split_first()?;
    for other in others {
        other.refuse("a network has one IPv4 subnet: remove this entry");
    }
    let parse_subnet = |key| pool.get(key)?.parse(str::parse::<Subnet>);
    let (subnet, range) = (parse_subnet("subnet"), parse_subnet("ip_range"));
    let gateway = pool.get("gateway").and_then(|it| it.parse(str::parse::<std::net::Ipv4Addr>));
    let mut inner = gateway.into_iter().chain(range.map(|range| range.base));
    let is_wider = range.zip(subnet).is_some_and(|(range, subnet)| range.prefix < subnet.prefix);
    if is_wider || inner.any(|address| !subnet.is_some_and(|subnet| subnet.contains(address))) {
        pool.error("gateway and ip_range must be inside `subnet`");
    }
    let config = IpamConfig {
        subnet: subnet?.to_string(),
        ip_range: range.map(|it| it.to_string()).unwrap_or_default(),
        gateway: gateway.map(|it| it.to_string()).unwrap_or_default(),
        ..IpamConfig::default()
    };
    Some(Ipam { config: vec![config], ..Ipam::default() })
}
