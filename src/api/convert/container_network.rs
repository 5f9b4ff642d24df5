//! Converts a container's networks and ports to Engine API JSON.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_logic::worker::Container;
use skep_model::compose_labels::parse_ports;
use skep_model::engine::container::{
    EndpointIpam, EndpointSettings, NetworkSettings, PortBinding, PortMap, SummaryPort,
};
use skep_model::network::{GWBRIDGE, HOST, Network};
use skep_model::service::PublishMode;
use skep_model::task::Task;

use super::network::mac_address;

/// Further ports of `expose` are not reported.
const EXPOSED_PORTS_MAX: usize = 1_024;

/// The ports of the image, of `expose` and of the service, such as `80/tcp`.
pub(super) fn exposed_ports(task: &Task, image_ports: &[String]) -> Vec<String> {
    let entries = &task.spec.container.options.expose;
    let declared = entries
        .iter()
        .filter_map(|entry| parse_ports(entry))
        .flat_map(|(range, protocol)| range.map(move |port| format!("{port}/{protocol}")));
    let targets = task.ports.iter().map(|it| format!("{}/{}", it.target, it.protocol));
    declared.take(EXPOSED_PORTS_MAX).chain(targets).chain(image_ports.iter().cloned()).collect()
}

/// `HostConfig.NetworkMode`.
pub(super) fn mode(task: &Task) -> String {
    match (task.spec.sharing().network.joined(), task.spec.container.options.network) {
        _ if task.spec.uses_host_network() => "host".to_owned(),
        // A service's name also names its only container.
        (Some(owner), _) => format!("container:{owner}"),
        (None, local) => local.map_or("bridge", |it| it.name()).to_owned(),
    }
}

/// The container's networks and ports. As in Docker, only a running container has addresses.
pub(super) fn settings(
    container: &Container,
    image_ports: &[String],
    networks: &[Arc<Network>],
) -> NetworkSettings {
    let (task, is_running) = (&container.task, container.pid.is_some());
    let mut networks = endpoints(task, networks);
    if !is_running {
        for endpoint in networks.values_mut() {
            let network_id = std::mem::take(&mut endpoint.network_id);
            let ipam_config = endpoint.ipam_config.take();
            *endpoint = EndpointSettings { network_id, ipam_config, ..EndpointSettings::default() };
        }
    }
    let bridge = networks
        .get("bridge")
        .or_else(|| networks.get("ingress").filter(|_| task.kind().is_compose()))
        .cloned()
        .unwrap_or_default();
    let exposed = exposed_ports(task, image_ports).into_iter().map(|port| (port, None));
    NetworkSettings {
        ports: exposed.chain(bindings(task)).filter(|_| is_running).collect(),
        gateway: bridge.gateway,
        ip_address: bridge.ip_address,
        ip_prefix_len: bridge.ip_prefix_len,
        networks,
    }
}

/// The task's attachments by network name. Docker hides the gateway bridge, and calls the network
/// of a task without any other `bridge`.
fn endpoints(task: &Task, networks: &[Arc<Network>]) -> BTreeMap<String, EndpointSettings> {
    let local = |name: &str, network_id| {
        [(name.to_owned(), EndpointSettings { network_id, ..EndpointSettings::default() })].into()
    };
    if task.spec.uses_host_network() {
        return local("host", HOST.to_string());
    }
    if task.spec.has_no_network() {
        return local("none", "none".to_owned());
    }
    let mut endpoints = BTreeMap::new();
    if task.spec.sharing().network.joined().is_some() {
        return endpoints;
    }
    for address in &task.addresses {
        let Some(network) = networks.iter().find(|it| it.id == address.network) else { continue };
        // Other tasks cannot reach an ingress address, and a reverse proxy may pick any address.
        if network.ingress && !task.spec.networks.is_empty() {
            continue;
        }
        let attachment = task.spec.networks.iter().find(|it| it.network == network.id);
        let endpoint = EndpointSettings {
            aliases: attachment.map(|it| it.aliases.clone()).unwrap_or_default(),
            ipam_config: attachment
                .and_then(|it| Some(EndpointIpam { ipv4_address: it.address?.to_string() })),
            mac_address: mac_address(address),
            network_id: network.id.to_string(),
            endpoint_id: task.id.to_string(),
            gateway: network.gateway.to_string(),
            ip_address: address.address.to_string(),
            ip_prefix_len: network.subnet.prefix,
            ..EndpointSettings::default()
        };
        endpoints.insert(network.name.clone(), endpoint);
    }
    if let Some(bridge) = endpoints.remove(GWBRIDGE).filter(|_| endpoints.is_empty()) {
        let network_id = "bridge".to_owned();
        endpoints.insert(network_id.clone(), EndpointSettings { network_id, ..bridge });
    }
    endpoints
}

/// The task's published ports. Swarm shows an ingress port only on the service, and Compose shows
/// every port on the container.
pub(super) fn bindings(task: &Task) -> PortMap {
    let mut ports = PortMap::new();
    let ingress =
        task.ports.iter().filter(|it| it.mode == PublishMode::Ingress && task.kind().is_compose());
    for port in task.status.ports.iter().chain(ingress) {
        let key = format!("{}/{}", port.target, port.protocol);
        ports.entry(key).or_default().get_or_insert_default().push(PortBinding {
            host_ip: port
                .host_ip
                .map_or_else(|| "0.0.0.0".to_owned(), |ip| ip.to_canonical().to_string()),
            host_port: port.published.to_string(),
        });
    }
    ports
}

/// Flattens the ports for the container list.
pub(super) fn summary_ports(ports: PortMap) -> Vec<SummaryPort> {
    let mut flat = Vec::new();
    for (key, bindings) in ports {
        let (number, protocol) = key.split_once('/').unwrap_or((&key, "tcp"));
        let Ok(private_port) = number.parse() else { continue };
        for binding in bindings.unwrap_or_else(|| vec![PortBinding::default()]) {
            flat.push(SummaryPort {
                ip: binding.host_ip,
                private_port,
                public_port: binding.host_port.parse().unwrap_or(0),
                r#type: protocol.to_owned(),
            });
        }
    }
    flat
}
