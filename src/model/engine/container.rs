//! Engine API types for the containers of tasks: the list and the inspection.

use std::collections::BTreeMap;

use super::container_spec::{DeviceMapping, HealthConfig, Mount, Ulimit};
use super::image::GraphDriver;
use super::state::RunState;
use super::{Empty, Labels, engine};

/// The published addresses of each port, such as `80/tcp`. `None` for a port that is only exposed.
pub type PortMap = BTreeMap<String, Option<Vec<PortBinding>>>;

engine! {
    /// An entry of the container list.
    ContainerSummary {
        always {
            id: String,
            names: Vec<String>,
            image: String,
            image_id: String = "ImageID",
            command: String,
            /// Unix seconds.
            created: i64,
            ports: Vec<SummaryPort>,
            labels: Labels,
            state: RunState,
            status: String,
            host_config: SummaryHostConfig,
            network_settings: SummaryNetworks,
            mounts: Vec<MountPoint>,
        }
        omit { size_rw: i64, size_root_fs: i64 }
    }

    /// The response to `POST /containers/{id}/wait`.
    ContainerWait {
        always { status_code: i64 }
    }

    /// A port in the container list.
    SummaryPort {
        omit { ip: String = "IP" }
        always { private_port: u16 }
        omit { public_port: u16 }
        always { r#type: String = "Type" }
    }

    /// The part of [`HostConfig`] that the list has.
    SummaryHostConfig {
        always { network_mode: String }
    }

    /// The part of [`NetworkSettings`] that the list has.
    SummaryNetworks {
        always { networks: BTreeMap<String, EndpointSettings> }
    }

    /// A container's inspection.
    ContainerInspect {
        always {
            id: String,
            created: String,
            path: String,
            args: Vec<String>,
            state: ContainerState,
            image: String,
            log_path: String,
            name: String,
            restart_count: u64,
            driver: String,
            platform: String,
            mount_label: String,
            process_label: String,
            app_armor_profile: String,
            exec_ids: Option<Vec<String>> = "ExecIDs",
            host_config: HostConfig,
            graph_driver: GraphDriver,
            mounts: Vec<MountPoint>,
            config: ContainerConfig,
            network_settings: NetworkSettings,
        }
    }

    /// A container's state.
    ContainerState {
        always {
            status: RunState,
            running: bool,
            paused: bool,
            restarting: bool,
            oom_killed: bool = "OOMKilled",
            dead: bool,
            pid: i64,
            exit_code: i64,
            error: String,
            started_at: String,
            finished_at: String,
        }
        omit { health: Option<Health> }
    }

    /// A container's health.
    Health {
        always { status: String, failing_streak: u32, log: Vec<HealthcheckResult> }
    }

    /// One run of a health check.
    HealthcheckResult {
        always { start: String, end: String, exit_code: i32, output: String }
    }

    /// The settings of a container that do not depend on its host.
    ContainerConfig {
        always {
            hostname: String,
            domainname: String,
            user: String,
            attach_stdin: bool,
            attach_stdout: bool,
            attach_stderr: bool,
        }
        omit { exposed_ports: BTreeMap<String, Empty> }
        always { tty: bool, open_stdin: bool, stdin_once: bool, env: Vec<String>, cmd: Vec<String> }
        omit { healthcheck: Option<HealthConfig> }
        always { image: String, working_dir: String, entrypoint: Vec<String>, labels: Labels }
        omit { stop_signal: String, stop_timeout: Option<u64> }
    }

    /// The settings of a container that depend on its host.
    HostConfig {
        always {
            binds: Option<Vec<String>>,
            log_config: LogConfig,
            network_mode: String,
            port_bindings: PortMap,
            restart_policy: ContainerRestartPolicy,
            auto_remove: bool,
            cap_add: Vec<String>,
            cap_drop: Vec<String>,
            dns: Vec<String>,
            dns_options: Vec<String>,
            dns_search: Vec<String>,
            extra_hosts: Vec<String>,
            group_add: Vec<String>,
            ipc_mode: String,
            oom_score_adj: i32,
            pid_mode: String,
            privileged: bool,
            readonly_rootfs: bool,
            security_opt: Vec<String>,
            shm_size: u64,
            runtime: String,
            cpu_shares: u64,
            memory: u64,
            nano_cpus: u64,
            cpu_period: u64,
            cpu_quota: u64,
            devices: Vec<DeviceMapping>,
            device_cgroup_rules: Vec<String>,
            memory_reservation: u64,
            pids_limit: Option<u64>,
            ulimits: Vec<Ulimit>,
        }
        omit { sysctls: Labels, mounts: Vec<Mount>, init: Option<bool> }
    }

    /// A container's log driver and its options.
    LogConfig {
        always { r#type: String = "Type", config: Labels }
    }

    /// The engine's own restart policy, which is `no` for a task.
    ContainerRestartPolicy {
        always { name: String, maximum_retry_count: u64 }
    }

    /// A mount of a container.
    MountPoint {
        always { r#type: String = "Type" }
        omit { name: String }
        always { source: String, destination: String }
        omit { driver: String }
        always { mode: String, rw: bool = "RW", propagation: String }
    }

    /// A container's ports and networks.
    NetworkSettings {
        always {
            ports: PortMap,
            /// This field and the next two describe the `bridge` network.
            gateway: String,
            ip_address: String = "IPAddress",
            ip_prefix_len: u8 = "IPPrefixLen",
            networks: BTreeMap<String, EndpointSettings>,
        }
    }

    /// An address at which a port is published.
    PortBinding {
        always { host_ip: String, host_port: String }
    }

    /// A container's attachment to one network.
    EndpointSettings {
        always {
            aliases: Vec<String>,
            mac_address: String,
            network_id: String = "NetworkID",
            endpoint_id: String = "EndpointID",
            gateway: String,
            ip_address: String = "IPAddress",
            ip_prefix_len: u8 = "IPPrefixLen",
            ipv6_gateway: String = "IPv6Gateway",
            global_ipv6_address: String = "GlobalIPv6Address",
            global_ipv6_prefix_len: u8 = "GlobalIPv6PrefixLen",
        }
        omit { ipam_config: Option<EndpointIpam> = "IPAMConfig" }
    }

    /// The address that the user has chosen for an attachment.
    EndpointIpam {
        always { ipv4_address: String = "IPv4Address" }
    }
}
