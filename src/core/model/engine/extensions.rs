//! The fields of a service spec that Docker does not have.
//!
//! An update request is also decoded into these structs, which distinguish a field that is absent
//! from one that is empty. Add every new extension here and in `api::convert::extensions`, or
//! Docker's clients will remove it on each update.

use super::{Empty, engine};

engine! {
    /// The extensions in a `ServiceSpec`.
    ServiceExtensions {
        omit {
            task_template: TaskExtensions,
            endpoint_spec: EndpointExtensions,
            stopped: Option<bool>,
        }
    }

    /// The extensions in a `TaskSpec`.
    TaskExtensions {
        omit { container_spec: ContainerExtensions, on_disconnect: Option<String> }
    }

    /// The extensions in a `ContainerSpec`.
    ContainerExtensions {
        omit {
            devices: Option<Vec<Empty>>,
            privileged: Option<bool>,
            device_cgroup_rules: Option<Vec<String>>,
            shm_size: Option<i64>,
            pid_mode: Option<String>,
            ipc_mode: Option<String>,
            cpu_shares: Option<i64>,
            keep_unhealthy: Option<bool>,
            await_attach: Option<bool>,
            privileges: PrivilegesExtensions,
        }
    }

    /// The extensions in `Privileges`.
    PrivilegesExtensions {
        omit { system_paths_unconfined: Option<bool>, app_armor_profile: Option<String> }
    }

    /// The extensions in an `EndpointSpec`.
    EndpointExtensions {
        omit { ports: Vec<PortExtensions> }
    }

    /// The extensions in a `PortConfig`.
    PortExtensions {
        omit {
            host_ip: Option<String> = "HostIP",
            interface: Option<String>,
            source: Option<String>,
            proxy_protocol: Option<String>,
        }
    }
}
