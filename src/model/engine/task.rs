//! Tasks and the template they are made from, as the Engine API shows them.

use skep_base::units::human_size_3;

use super::container_spec::ContainerSpec;
use super::network::Network;
use super::service::PortConfig;
use super::{Driver, Labels, Version, engine};
use crate::problem::Problem;
use crate::status::ConditionKind;
use crate::task::TaskState;

/// With this request header, the lists of services, tasks and nodes, and their logs, show only what the
/// daemon's own node runs. They then need no manager.
pub const LOCAL_VIEW_HEADER: &str = "X-Skep-Local-View";

engine! {
    /// `GET /skep/tasks`: the tasks of the daemon's own node. Docker does not have it.
    LocalTasks {
        always {
            hostname: String,
            /// The names of the tasks' services, by ID.
            services: std::collections::BTreeMap<String, String>,
            tasks: Vec<Task>,
        }
    }

    /// One task.
    Task {
        always {
            id: String = "ID",
            version: Version,
            created_at: String,
            updated_at: String,
        }
        omit { name: String }
        always { labels: Labels, spec: TaskSpec, service_id: String = "ServiceID" }
        omit { slot: u64, node_id: String = "NodeID" }
        always { status: TaskStatus, desired_state: TaskState }
        omit {
            networks_attachments: Vec<NetworkAttachment>,
            generic_resources: Vec<GenericResource>,
            job_iteration: Option<Version>,
            /// When the restart delay of a waiting task ends. Docker does not have this field.
            not_before: String,
            /// Its slot uses another container. Docker does not have this field.
            superseded: bool,
        }
    }

    /// A task's last reported status.
    TaskStatus {
        always { timestamp: String, state: TaskState }
        omit { message: String, err: Problem, container_status: Option<ContainerStatus> }
        always { port_status: PortStatus }
        omit {
            /// The pull that the task waits for. Docker does not have this field.
            pull: Option<PullStatus>,
            /// The task runs although its health check fails. Docker does not have this field.
            unhealthy: bool,
            /// What the state does not say. Docker does not have this field.
            condition: ConditionKind,
        }
        problems { err }
    }

    /// The progress of an image pull. `GET /skep/pulls` maps image names to these.
    PullStatus {
        always {
            /// For example `downloading`, `extracting` or `waiting for pi2 to pull the image`.
            phase: String,
            /// Compressed bytes. The total is 0 until the layers are known.
            current: u64,
            total: u64,
        }
    }

    /// The container of a task.
    ContainerStatus {
        always { container_id: String = "ContainerID", pid: i64 = "PID", exit_code: i64 }
    }

    /// The ports a task holds on its node.
    PortStatus {
        omit { ports: Vec<PortConfig> }
    }

    /// A task's attachment to a network.
    NetworkAttachment {
        omit { network: Network, addresses: Vec<String> }
    }

    /// The template for a service's tasks.
    TaskSpec {
        omit {
            container_spec: Option<ContainerSpec>,
            resources: Option<ResourceRequirements>,
            restart_policy: Option<RestartPolicy>,
            placement: Option<Placement>,
            networks: Vec<NetworkAttachmentConfig>,
            log_driver: Option<Driver>,
        }
        always { force_update: u64 }
        omit {
            runtime: String,
            /// skep's extension: `keep` or `stop` the task when its node loses contact with the
            /// managers.
            on_disconnect: String,
        }
    }

    /// A requested network attachment.
    NetworkAttachmentConfig {
        omit {
            target: String,
            aliases: Vec<String>,
            driver_opts: Labels,
            /// skep's extension: the fixed address of the service's only task.
            ipv4_address: String = "IPv4Address",
        }
    }

    /// A task's resource limits and reservations.
    ResourceRequirements {
        omit { limits: Option<Limit>, reservations: Option<Resources> }
    }

    /// Resource limits; zero means unlimited.
    Limit {
        omit { nano_cpus: i64 = "NanoCPUs", memory_bytes: i64, pids: i64 }
    }

    /// What a node has, or a task reserves.
    Resources {
        omit {
            nano_cpus: i64 = "NanoCPUs",
            memory_bytes: i64,
            generic_resources: Vec<GenericResource>,
        }
    }

    /// A user-defined resource; one field is set.
    GenericResource {
        omit {
            named_resource_spec: Option<NamedGenericResource>,
            discrete_resource_spec: Option<DiscreteGenericResource>,
        }
    }

    /// A single named resource.
    NamedGenericResource {
        omit { kind: String, value: String }
    }

    /// A countable resource.
    DiscreteGenericResource {
        omit { kind: String, value: i64 }
    }

    /// When and how often a task is replaced.
    RestartPolicy {
        omit {
            condition: String,
            delay: Option<i64> as span,
            max_attempts: Option<u64>,
            window: Option<i64> as span,
            /// skep's extension for the condition `none`: replace a task whose program has not exited
            /// by itself.
            on_interruption: bool,
        }
    }

    /// Where a task may run.
    Placement {
        omit {
            constraints: Vec<String>,
            preferences: Vec<PlacementPreference>,
            max_replicas: u64,
            platforms: Vec<Platform>,
        }
    }

    /// One rule for spreading tasks.
    PlacementPreference {
        omit { spread: Option<SpreadOver> }
    }

    /// Spreads tasks evenly over the values of a label.
    SpreadOver {
        omit { spread_descriptor: String }
    }

    /// An architecture and operating system.
    Platform {
        omit { architecture: String, os: String = "OS" }
    }
}

impl std::fmt::Display for PullStatus {
    /// `downloading 12MB/50MB`.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.phase)?;
        match self.total {
            0 => Ok(()),
            total => write!(f, " {}/{}", human_size_3(self.current), human_size_3(total)),
        }
    }
}

impl NetworkAttachmentConfig {
    /// A warning if the attachment has driver options.
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        (!self.driver_opts.is_empty())
            .then(|| "the driver options of a service's network have no effect".to_owned())
    }
}

impl Platform {
    /// The placement constraint for an image's platform. As in Docker, `arm` matches any
    /// architecture, because its variants cannot be compared.
    #[must_use]
    pub fn for_placement(os: String, architecture: String) -> Self {
        Self { os, architecture: if architecture == "arm" { String::new() } else { architecture } }
    }
}
