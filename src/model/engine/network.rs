//! Networks as the Engine API shows them: one shape in lists, another inside a task.

use std::collections::BTreeMap;

use super::{Driver, Labels, Version, engine};

engine! {
    /// An element of `GET /networks`.
    NetworkResource {
        always {
            name: String,
            id: String,
            created: String as time,
            scope: String,
            driver: String,
            enable_ipv4: bool = "EnableIPv4",
            enable_ipv6: bool = "EnableIPv6",
            ipam: Ipam = "IPAM",
            internal: bool,
            attachable: bool,
            ingress: bool,
            config_from: ConfigFrom,
            config_only: bool,
            containers: BTreeMap<String, EndpointResource>,
            options: Labels,
            labels: Labels,
        }
        omit { peers: Vec<Peer>, services: BTreeMap<String, ServiceInfo> }
    }

    /// A node that has a task on the network.
    Peer {
        always { name: String, ip: String = "IP" }
    }

    /// A service on the network. Only present with `verbose`.
    ServiceInfo {
        always {
            vip: String = "VIP",
            ports: Vec<String>,
            local_lb_index: u32 = "LocalLBIndex",
            tasks: Vec<TaskInfo>,
        }
    }

    /// A task of a service on the network.
    TaskInfo {
        always {
            name: String,
            endpoint_id: String = "EndpointID",
            endpoint_ip: String = "EndpointIP",
            info: Labels,
        }
    }

    /// The body of `POST /networks/create`.
    NetworkCreate {
        always { name: String, driver: String }
        omit {
            check_duplicate: bool,
            scope: String,
            enable_ipv4: Option<bool> = "EnableIPv4",
            enable_ipv6: Option<bool> = "EnableIPv6",
            ipam: Option<Ipam> = "IPAM",
            internal: bool,
            attachable: bool,
            ingress: bool,
            config_only: bool,
            config_from: Option<ConfigFrom>,
            options: Labels,
            labels: Labels,
        }
    }

    /// The response to `POST /networks/create`.
    NetworkCreated {
        always { id: String, warning: String }
    }

    /// The response to `POST /networks/prune`.
    NetworksPruneReport {
        always { networks_deleted: Vec<String> }
    }

    /// IP address management settings.
    Ipam {
        always { driver: String, options: Labels, config: Vec<IpamConfig> }
    }

    /// One pool of addresses.
    IpamConfig {
        omit {
            subnet: String,
            ip_range: String = "IPRange",
            gateway: String,
            auxiliary_addresses: Labels,
        }
    }

    /// The network whose settings are used.
    ConfigFrom {
        always { network: String }
    }

    /// A container on a network.
    EndpointResource {
        always {
            name: String,
            endpoint_id: String = "EndpointID",
            mac_address: String,
            ipv4_address: String = "IPv4Address",
            ipv6_address: String = "IPv6Address",
        }
    }

    /// A network as a task's attachment shows it.
    Network {
        always {
            id: String = "ID",
            version: Version,
            created_at: String,
            updated_at: String,
            spec: NetworkSpec,
        }
        omit { driver_state: Option<Driver>, ipam_options: Option<IpamOptions> = "IPAMOptions" }
    }

    /// The user-defined settings of a network.
    NetworkSpec {
        always { name: String, labels: Labels }
        omit {
            driver_configuration: Option<Driver>,
            internal: bool,
            attachable: bool,
            ingress: bool,
            ipam_options: Option<IpamOptions> = "IPAMOptions",
            scope: String,
        }
    }

    /// Pools with their driver.
    IpamOptions {
        omit { driver: Option<Driver>, configs: Vec<IpamConfig> }
    }
}
