//! Services as the Engine API shows them.

use super::deployment::Deployment;
use super::task::{NetworkAttachmentConfig, TaskSpec};
use super::{Empty, Labels, Version, engine};
use crate::problem::Problem;
use crate::service::UpdateState;

engine! {
    /// A service and its status.
    Service {
        always {
            id: String = "ID",
            version: Version,
            created_at: String as time,
            updated_at: String as time,
            spec: ServiceSpec,
        }
        omit { previous_spec: Option<ServiceSpec> }
        always { endpoint: Endpoint }
        omit {
            update_status: Option<UpdateStatus>,
            /// Only present with `?status=true`.
            service_status: Option<ServiceStatus>,
            job_status: Option<JobStatus>,
            /// A halted rollout has changed the service. Docker does not have this field.
            has_unfinished_update: bool,
            /// Why the service is held or cannot use its data. Docker does not have this field.
            warnings: Vec<Problem>,
        }
        problems { warnings }
    }

    /// The user-defined settings of a service.
    ServiceSpec {
        always {
            name: String,
            labels: Labels,
            task_template: TaskSpec,
            mode: ServiceMode,
        }
        omit {
            update_config: Option<UpdateConfig>,
            rollback_config: Option<UpdateConfig>,
            /// The deprecated location of `TaskTemplate.Networks`.
            networks: Vec<NetworkAttachmentConfig>,
            endpoint_spec: Option<EndpointSpec>,
            /// skep's extension: the service runs no task until this is cleared.
            stopped: bool,
            /// skep's extension: the cron expression at which the job runs.
            schedule: String,
            /// skep's extension: the schedule's time zone. Empty means UTC.
            time_zone: String,
            /// skep's extension: what a deploy or `run` has recorded.
            deployment: Deployment,
        }
    }

    /// The scheduling mode; one field is set.
    ServiceMode {
        omit {
            replicated: Option<ReplicatedService>,
            global: Option<Empty>,
            replicated_job: Option<ReplicatedJob>,
            global_job: Option<Empty>,
        }
    }

    /// A fixed number of tasks, one by default.
    ReplicatedService {
        omit { replicas: Option<u64> }
    }

    /// Tasks that run to completion.
    ReplicatedJob {
        omit { max_concurrent: Option<u64>, total_completions: Option<u64> }
    }

    /// How tasks are replaced, for updates and rollbacks.
    UpdateConfig {
        always { parallelism: u64 }
        omit { delay: i64 as span, failure_action: String, monitor: Option<i64> as span }
        always {
            #[serde(serialize_with = "super::short")]
            max_failure_ratio: f64,
            order: String,
        }
    }

    /// How clients reach the service.
    EndpointSpec {
        omit { mode: String, ports: Vec<PortConfig> }
    }

    /// One published port.
    PortConfig {
        omit {
            name: String,
            protocol: String,
            target_port: u32,
            published_port: u32,
            publish_mode: String,
            /// skep's extension: the host address to listen on.
            host_ip: String = "HostIP",
            /// skep's extension: listen only on the addresses of this interface.
            interface: String,
            /// skep's extension: with `client`, tasks see the client's source address.
            source: String,
            /// skep's extension: with `v1` or `v2`, tasks receive a PROXY protocol header.
            proxy_protocol: String,
        }
    }

    /// The allocated ports and addresses.
    Endpoint {
        always { spec: EndpointSpec }
        omit { ports: Vec<PortConfig>, virtual_ips: Vec<VirtualIp> = "VirtualIPs" }
    }

    /// The service's address on one network, as `10.0.1.5/24`.
    VirtualIp {
        omit { network_id: String = "NetworkID", addr: String }
    }

    /// The progress of an update.
    UpdateStatus {
        always { state: UpdateState }
        omit {
            started_at: Option<String> as time,
            completed_at: Option<String> as time,
            message: String,
            /// A restore holds the service. Docker does not have this field.
            held: bool,
            /// The task whose failure paused the update or rolled it back. Docker does not have this
            /// field.
            failed_task_id: Option<String> = "FailedTaskID",
        }
    }

    /// Task counts.
    ServiceStatus {
        always { running_tasks: u64, desired_tasks: u64, completed_tasks: u64 }
    }

    /// The latest execution of a job.
    JobStatus {
        always { job_iteration: Version }
        omit {
            last_execution: String as time,
            /// skep's extension, for a scheduled job.
            runs: Option<JobRuns>,
        }
    }

    /// The state of a scheduled job.
    JobRuns {
        always {
            running: bool,
            /// The last run that has ended did not complete.
            failed: bool,
        }
        omit { next: Option<String> as time, last_success: Option<String> as time }
    }

    /// The response to `POST /skep/services/check`, which validates a spec and writes nothing.
    ServiceCheck {
        always {
            /// The spec as the service would have it, with all defaults.
            spec: ServiceSpec,
            /// The IDs of the nodes that satisfy its constraints.
            nodes: Vec<String>,
            warnings: Vec<Problem>,
        }
        omit {
            /// Its container, independent of how it was written.
            normalised_container: Option<super::container_spec::ContainerSpec>,
            /// The paths that its image declares as `VOLUME` and that nodes will keep. Only for
            /// a new service, or a changed image or mount.
            image_volumes: Vec<String>,
        }
        problems { warnings }
    }

    /// The response to a service update.
    ServiceUpdateResponse {
        always {
            #[serde(serialize_with = "super::null_if_empty")]
            warnings: Vec<Problem>,
        }
        problems { warnings }
    }
}

impl ServiceSpec {
    /// Whether an update between the two specs keeps the service's containers.
    #[must_use]
    pub fn keeps_containers_of(&self, other: &Self) -> bool {
        let [own, others] =
            [self, other].map(|it| it.endpoint_spec.iter().flat_map(|it| &it.ports));
        self.task_template == other.task_template && own.eq(others)
    }
}

impl ServiceMode {
    /// Whether it has one task for each node.
    #[must_use]
    pub const fn is_global(&self) -> bool {
        self.global.is_some() || self.global_job.is_some()
    }

    /// The number of replicas or completions, unless it is global.
    #[must_use]
    pub fn count(&self) -> Option<u64> {
        let total = self.replicated_job.as_ref().and_then(|it| it.total_completions);
        self.replicated.as_ref().and_then(|it| it.replicas).or(total)
    }
}

impl Service {
    /// `None` unless the service is a scheduled job.
    #[must_use]
    pub fn runs(&self) -> Option<&JobRuns> {
        self.job_status.as_ref()?.runs.as_ref()
    }
}
