//! Converts networks to Engine API JSON.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use skep_base::id::NetworkId;
use skep_logic::view::View;
use skep_model::engine::{Driver, Labels, Version};
use skep_model::engine::{network as json, task as json_task};
use skep_model::network::{GWBRIDGE, HOST, Network};
use skep_model::service::{PublishMode, Service};
use skep_model::task::{Address, Task, TaskState};

use super::as_written;

/// The only driver.
pub(crate) const DRIVER: &str = "overlay";

/// The settings of a request that only have to read back. Earlier releases read it as an `IPAM`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Written {
    pub options: Labels,
    /// Tools replace a network that reads back with another driver.
    pub is_bridge: bool,
}

/// Whether `name_or_id` is the name or ID of the host network.
#[must_use]
pub(crate) fn is_host(name_or_id: &str) -> bool {
    name_or_id == "host" || name_or_id == HOST.to_string()
}

/// An entry of the network list.
#[must_use]
pub(crate) fn network(network: &Network) -> json::NetworkResource {
    let Written { options, is_bridge } =
        as_written::restore(Written::default(), &network.as_written);
    // In Docker, the gateway bridge is a node-local network.
    let scope = if network.name == GWBRIDGE { "local" } else { "swarm" };
    let driver = if is_bridge || network.name == GWBRIDGE { "bridge" } else { DRIVER };
    json::NetworkResource {
        name: network.name.clone(),
        id: network.id.to_string(),
        created: network.meta.created.to_string(),
        scope: scope.to_owned(),
        driver: driver.to_owned(),
        enable_ipv4: true,
        ipam: json::Ipam { driver: "default".to_owned(), config: vec![ipam(network)], options },
        internal: network.internal,
        attachable: network.attachable,
        ingress: network.ingress,
        options: network.options.clone(),
        labels: network.labels.clone(),
        ..json::NetworkResource::default()
    }
}

fn ipam(network: &Network) -> json::IpamConfig {
    json::IpamConfig {
        subnet: network.subnet.to_string(),
        ip_range: network.range.map(|range| range.to_string()).unwrap_or_default(),
        gateway: network.gateway.to_string(),
        ..json::IpamConfig::default()
    }
}

/// A network with its members: this node's containers, the peer nodes and, if `verbose`, the
/// services.
#[must_use]
pub(crate) fn detailed(overlay: &Network, view: &View, verbose: bool) -> json::NetworkResource {
    let tasks =
        || view.tasks.iter().filter_map(|task| Some((&**task, running_address(task, overlay.id)?)));
    let local_tasks = tasks().filter(|(task, _)| task.node == view.node);
    let containers = local_tasks.map(|(task, address)| {
        let endpoint = json::EndpointResource {
            name: task.display_name(),
            endpoint_id: task.id.to_string(),
            mac_address: mac_address(address),
            ipv4_address: format!("{}/{}", address.address, overlay.subnet.prefix),
            ipv6_address: String::new(),
        };
        (task.container_id().to_string(), endpoint)
    });
    let peers =
        view.nodes.iter().filter(|(node, _)| tasks().any(|(task, _)| task.node == Some(node.id)));
    let peers = peers.map(|(node, _)| json::Peer {
        name: node.description.hostname.clone(),
        ip: node.address.clone(),
    });
    let mut services = BTreeMap::new();
    if verbose {
        for service in &view.services {
            let service_tasks = tasks().filter(|(task, _)| task.service == service.id);
            let service_tasks: Vec<_> =
                service_tasks.map(|(task, at)| task_info(task, at, view)).collect();
            let vip = service.vips.iter().find(|vip| vip.network == overlay.id);
            if vip.is_some() || !service_tasks.is_empty() {
                services.insert(
                    service.spec.name.to_string(),
                    service_info(service, overlay, vip, service_tasks),
                );
            }
        }
    }
    json::NetworkResource {
        containers: containers.collect(),
        peers: peers.collect(),
        services,
        ..network(overlay)
    }
}

/// The MAC address that Docker derives from an IP address.
pub(super) fn mac_address(address: &Address) -> String {
    let [a, b, c, d] = address.address.octets();
    format!("02:42:{a:02x}:{b:02x}:{c:02x}:{d:02x}")
}

/// A running task's address on `network`.
fn running_address(task: &Task, network: NetworkId) -> Option<&Address> {
    let is_running = task.status.state == TaskState::Running;
    task.addresses.iter().find(|address| is_running && address.network == network)
}

fn service_info(
    service: &Service,
    network: &Network,
    vip: Option<&Address>,
    tasks: Vec<json::TaskInfo>,
) -> json::ServiceInfo {
    let published =
        service.ports.iter().filter(|port| network.ingress && port.mode == PublishMode::Ingress);
    json::ServiceInfo {
        vip: vip.map(|vip| vip.address.to_string()).unwrap_or_default(),
        ports: published
            .map(|port| format!("Target: {}, Publish: {}", port.target, port.published))
            .collect(),
        local_lb_index: 0,
        tasks,
    }
}

fn task_info(task: &Task, address: &Address, view: &View) -> json::TaskInfo {
    let node = view.nodes.iter().find(|(node, _)| Some(node.id) == task.node);
    let host = node.map(|(node, _)| ("Host IP".to_owned(), node.address.clone()));
    json::TaskInfo {
        name: task.container_name(),
        endpoint_id: task.id.to_string(),
        endpoint_ip: address.address.to_string(),
        info: host.into_iter().collect::<Labels>(),
    }
}

/// An address with the length of its network's prefix: `10.0.1.5/24`.
#[must_use]
pub(crate) fn cidr(address: &Address, view: &View) -> String {
    let network = view.networks.iter().find(|network| network.id == address.network);
    format!("{}/{}", address.address, network.map_or(32, |network| network.subnet.prefix))
}

/// A task's address with its network. `None` for the gateway bridge, which Docker does not treat as
/// a swarm network: clients use the first attachment as the task's address.
#[must_use]
pub(crate) fn attachment(address: &Address, view: &View) -> Option<json_task::NetworkAttachment> {
    let network = view.networks.iter().find(|network| network.id == address.network);
    if network.is_some_and(|network| network.name == GWBRIDGE) {
        return None;
    }
    let network_json = network.map_or_else(json::Network::default, |network| {
        let driver = Driver { name: DRIVER.to_owned(), options: network.options.clone() };
        let pools = json::IpamOptions {
            driver: Some(Driver { name: "default".to_owned(), ..Driver::default() }),
            configs: vec![ipam(network)],
        };
        json::Network {
            id: network.id.to_string(),
            version: Version { index: network.meta.version },
            created_at: network.meta.created.to_string(),
            updated_at: network.meta.updated.to_string(),
            spec: json::NetworkSpec {
                name: network.name.clone(),
                labels: network.labels.clone(),
                driver_configuration: Some(driver.clone()),
                internal: network.internal,
                attachable: network.attachable,
                ingress: network.ingress,
                ipam_options: None,
                scope: "swarm".to_owned(),
            },
            driver_state: Some(driver),
            ipam_options: Some(pools),
        }
    });
    Some(json_task::NetworkAttachment {
        network: network_json,
        addresses: vec![cidr(address, view)],
    })
}
