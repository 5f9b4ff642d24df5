//! The fields of a service spec that Docker does not have.
//!
//! An update request is also decoded into these structs, which distinguish a field that is absent
//! from one that is empty. Without that, Docker's clients would remove an extension on each update.
//! `container_spec` declares the extensions of a container.

use super::container_spec::ContainerExtensions;
use super::{Empty, engine};

engine! {
    /// The extensions in a `ServiceSpec`.
    ServiceExtensions {
        omit {
            task_template: TaskExtensions,
            endpoint_spec: EndpointExtensions,
            stopped: Option<bool>,
            schedule: Option<String>,
            time_zone: Option<String>,
            deployment: Option<Empty>,
        }
    }

    /// The extensions in a `TaskSpec`.
    TaskExtensions {
        omit {
            container_spec: ContainerExtensions,
            on_disconnect: Option<String>,
            restart_policy: Option<RestartExtensions>,
            networks: Vec<AttachmentExtensions>,
        }
    }

    /// The extensions in a `RestartPolicy`.
    RestartExtensions {
        omit { on_interruption: Option<bool> }
    }

    /// The extensions in a `NetworkAttachmentConfig`.
    AttachmentExtensions {
        omit { ipv4_address: Option<String> = "IPv4Address" }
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
