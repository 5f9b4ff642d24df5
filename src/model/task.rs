//! Tasks, the unit of scheduling, with their states and status.

use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};
use skep_base::encoding::schema::{Advisory, Since};
use skep_base::id::{NetworkId, NodeId, ServiceId, TaskId};
use skep_base::time::{Span, Wall};

use super::compose_labels::project_and_service;
use super::container::ContainerStanding;
use super::deployment::Deployment;
use super::lease::StandbyLease;
use super::name::Name;
use super::object::Meta;
use super::resource::Generic;
use super::service::{ContainerSpec, Labels, Port, Service, TaskSpec};
use crate::label;
use crate::problem::Problem;
use crate::rollout::{Gate, TaskProgress, Trial};
use crate::status::Condition;

/// A worker stops its `on_disconnect=stop` tasks after this long without contact with a leader,
/// measured on its monotonic clock. A standby can extend it ([`super::lease`]).
pub const LEASE: Span = Span::from_secs(5);

/// Maximum time between the worker's stop signal and SIGKILL when a short lease expires.
pub const LEASE_GRACE_MAX: Span = Span::from_secs(2);

/// If no daemon is running, the shim enforces the lease: it sends the stop signal at expiry, and
/// SIGKILL after the shorter of the task's grace period and this.
pub const LEASE_GRACE_SHIM: Span = Span::from_secs(1);

/// The leader waits [`LEASE`] plus this before it starts a replacement. It covers
/// [`LEASE_GRACE_SHIM`], clock drift, and a deposed leader that has not noticed yet.
pub const LEASE_MARGIN: Span = Span::from_secs(2);

/// A task as the store holds it. It is never restarted: its successor is a new task in its slot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct Task {
    /// The task's id, also runc's name for its container.
    pub id: TaskId,
    /// Version and times.
    pub meta: Meta,
    pub service: ServiceId,
    /// The service's name when the task was created.
    pub service_name: Name,
    /// 1… in a replicated service, 0 in a global one.
    pub slot: u64,
    /// Where it runs, once that is decided.
    pub node: Option<NodeId>,
    pub spec: TaskSpec,
    /// `spec_version` of the service that `spec` is from.
    pub spec_version: u64,
    /// The service's labels when the task was created.
    pub service_labels: Labels,
    /// The service's ports when the task was created. Traffic reaches the task through these.
    pub ports: Vec<Port>,
    /// Its addresses, one for each network.
    pub addresses: Vec<Address>,
    /// The desired state. Only the manager writes it, and it never moves backwards.
    pub desired: TaskState,
    /// The observed state. Only the worker writes it, and it never moves backwards.
    pub status: TaskStatus,
    /// Which run of a job it belongs to.
    pub job_iteration: u64,
    /// The end of the restart delay, during which a replacement waits in `Ready`. For display only:
    /// the manager uses its own deadline.
    pub not_before: Option<Wall>,
    /// The node's generic resources that are reserved for this task.
    pub generic: Vec<Generic>,
    /// The predecessor, if a disconnected worker created this task itself ([`TaskId::successor`])
    /// and the managers adopted it later.
    pub adopted_from: Option<TaskId>,
    /// The ID of its container, if that outlives the task ([`super::container`]).
    #[serde(with = "Since::<11>")]
    pub container: Option<TaskId>,
    #[serde(with = "Advisory::<11>")]
    pub standing: ContainerStanding,
    /// It was the only replica of a Compose service when it got its addresses, so it calls from the
    /// virtual IPs that its name resolves to.
    #[serde(with = "Since::<11>")]
    pub is_sole_replica: bool,
    /// That of the service when the task was created.
    #[serde(with = "Since::<14>")]
    pub deployment: Deployment,
    /// The node keeps the paths that the image declares as `VOLUME` in named volumes.
    #[serde(with = "Since::<14>")]
    pub keeps_image_volumes: bool,
    /// Set if the task's data fails over automatically, or if it is the only writer to shared storage.
    #[serde(with = "Since::<14>")]
    pub standby_lease: Option<StandbyLease>,
    /// Extends the lease of a scheduled run, which has `on_disconnect=stop`.
    #[serde(with = "Since::<14>")]
    pub run_stop_after: Option<Span>,
    /// Set once a rollout has closed the task's project.
    #[serde(with = "Since::<14>")]
    pub gate: Option<Gate>,
    #[serde(with = "Advisory::<14>")]
    pub trial: Option<Trial>,
}

impl Task {
    /// `service.slot.taskid`, or `service.nodeid.taskid` for a global service.
    #[must_use]
    pub fn container_name(&self) -> String {
        format!("{}.{}", self.slot_name(), self.id)
    }

    /// `service.slot`, or `service.nodeid` for a global service.
    #[must_use]
    pub fn slot_name(&self) -> String {
        format!("{}.{}", self.service_name, self.slot_or_node())
    }

    fn slot_or_node(&self) -> String {
        match (self.slot, self.node) {
            (0, Some(node)) => node.to_string(),
            (slot, _) => slot.to_string(),
        }
    }

    /// The name that the API shows for its container: Compose's name under `compose up`, otherwise
    /// [`Self::container_name`].
    #[must_use]
    pub fn display_name(&self) -> String {
        let ContainerSpec { labels, options, .. } = &self.spec.container;
        let (true, Some((project, service))) =
            (options.kind.is_compose(), project_and_service(labels))
        else {
            return self.container_name();
        };
        if !options.name.is_empty() {
            options.name.clone()
        } else if options.kind.is_one_off() {
            format!("{project}-{service}-run-{:.12}", self.id.to_string())
        } else {
            format!("{project}-{service}-{}", self.slot_or_node())
        }
    }

    /// The `container_name` that the file had when the task was created.
    #[must_use]
    pub fn declared_name(&self) -> Option<&str> {
        let names = [&self.spec.container.options.name, &self.deployment.container_name];
        names.into_iter().map(String::as_str).find(|name| !name.is_empty())
    }

    /// Whether the task is confined to its internal networks.
    ///
    /// A confined task with an ingress port has an address on `ingress`, because the mesh records of
    /// the port need one. Its node does not configure that address, which would give outbound access.
    pub fn is_internal_only(&self, is_internal: impl Fn(NetworkId) -> bool) -> bool {
        if self.spec.container.options.restrict_egress {
            self.spec.has_only_internal_networks(is_internal)
        } else {
            self.addresses.iter().all(|address| is_internal(address.network))
        }
    }

    /// Whether the task gets a default route even if it [is confined](Self::is_internal_only). It
    /// needs that route to respond to the clients of its published ports.
    #[must_use]
    pub const fn needs_route_to_clients(&self) -> bool {
        self.spec.container.options.restrict_egress && !self.ports.is_empty()
    }

    /// Whether its container runs, healthy or not.
    #[must_use]
    pub const fn has_running_container(&self) -> bool {
        matches!(self.status.state, TaskState::Starting | TaskState::Running)
    }

    /// Whether its container runs or has exited.
    #[must_use]
    pub fn has_run(&self) -> bool {
        self.has_running_container()
            || self.status.exit_code.is_some()
            || self.status.state == TaskState::Failed
    }

    /// The labels of its container: those of the spec, and swarm's own.
    #[must_use]
    pub fn container_labels(&self) -> Labels {
        let swarm = [
            ("node.id", self.node.map(|node| node.to_string()).unwrap_or_default()),
            ("service.id", self.service.to_string()),
            ("service.name", self.service_name.to_string()),
            ("task", String::new()),
            ("task.id", self.id.to_string()),
            ("task.name", self.container_name()),
        ];
        let mut labels = self.spec.container.labels.clone();
        if self.kind().is_compose() {
            self.add_compose_labels(&mut labels);
        }
        match self.declared_name() {
            Some(name) => label::CONTAINER_NAME.set(&mut labels, name),
            None => label::CONTAINER_NAME.remove(&mut labels),
        }
        labels.extend(swarm.map(|(key, value)| (format!("com.docker.swarm.{key}"), value)));
        labels
    }

    /// Whether the desired state allows the task to run (to completion, for a job).
    #[must_use]
    pub fn should_run(&self) -> bool {
        self.desired <= TaskState::Complete
    }

    /// Whether its node may still have to start this task, which has `status`, or a successor.
    #[must_use]
    pub fn may_start(&self, status: &TaskStatus) -> bool {
        let is_completed_job =
            (status.state, self.desired) == (TaskState::Complete, TaskState::Complete);
        let restarts = self.spec.restart.restarts_after(status) && !is_completed_job;
        self.should_run() && (restarts || !status.state.is_terminal())
    }

    /// The lowest feature level at which a node can run the task.
    #[must_use]
    pub fn required_level(&self) -> u32 {
        skep_base::encoding::schema::required_level(self)
    }

    /// Like [`TaskSpec::takes_service_addresses`], but also true for a sole replica.
    #[must_use]
    pub fn takes_service_addresses(&self) -> bool {
        self.is_sole_replica || self.spec.takes_service_addresses()
    }

    /// Whether it would compete with another task of its slot for an address or a namespace.
    pub fn excludes_overlap(&self) -> bool {
        self.is_sole_replica || self.spec.excludes_overlap()
    }

    /// Whether one of its addresses belongs to its service, and so to its successor too.
    #[must_use]
    pub fn borrows(&self, address: &Address) -> bool {
        self.takes_service_addresses()
            && self.spec.attached_networks().any(|it| it == address.network)
    }

    /// Whether the task survives a failing health check.
    #[must_use]
    pub fn keeps_unhealthy(&self) -> bool {
        self.spec.container.options.keep_unhealthy
    }

    /// Whether the task gets clients while it is not healthy, if its service has no healthy task.
    #[must_use]
    pub fn may_be_fallback(&self) -> bool {
        self.keeps_unhealthy() && !self.trial.is_some_and(|trial| trial.awaits_health)
    }

    /// Whether a rollout keeps the task's clients out.
    #[must_use]
    pub const fn is_closed(&self) -> bool {
        self.closure().is_some()
    }

    /// The ID of the closure that keeps the task's clients out.
    #[must_use]
    pub const fn closure(&self) -> Option<u64> {
        if let Some(Gate::Closed { id, .. }) = self.gate { Some(id) } else { None }
    }

    /// The task is past scheduling, so its node receives it.
    #[must_use]
    pub fn is_assigned(&self) -> bool {
        self.status.state >= TaskState::Assigned
    }

    /// Whether the task is allowed to run and has not terminated.
    #[must_use]
    pub fn is_active(&self) -> bool {
        self.should_run() && !self.status.state.is_terminal()
    }

    /// Whether an update must replace this task. A placement change alone does not count (swarmkit
    /// `orchestrator.IsTaskDirty`).
    #[must_use]
    pub fn is_outdated(&self, service: &Service) -> bool {
        self.spec_version != service.spec_version
            && (self.spec.force_update != service.spec.task.force_update
                || !self.has_definition_of(service))
    }

    /// Whether the task is outdated only because the user has restarted its service.
    #[must_use]
    pub fn awaits_restart(&self, service: &Service) -> bool {
        self.is_outdated(service) && self.has_definition_of(service)
    }

    fn has_definition_of(&self, service: &Service) -> bool {
        self.spec.container.is_equivalent(&service.spec.task.container)
            && self.spec.restart == service.spec.task.restart
            && self.has_environment_of(service)
    }

    /// Whether its container has the service's current definition. A container that begins to share
    /// its network or to restrict egress restarts, but keeps its files.
    #[must_use]
    pub fn has_container_of(&self, service: &Service) -> bool {
        let desired = service.spec.task.container.without_namespace_settings();
        self.spec.container.without_namespace_settings().is_equivalent(&desired)
            && self.has_environment_of(service)
    }

    fn has_environment_of(&self, service: &Service) -> bool {
        let (current, desired) = (&self.spec, &service.spec.task);
        current.resources == desired.resources
            && current.log == desired.log
            && current.networks == desired.networks
            && current.on_disconnect == desired.on_disconnect
            && self.ports == service.ports
    }
}

/// One address of a task, or of a service on a network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Address {
    pub network: NetworkId,
    pub address: Ipv4Addr,
}

crate::named_enum! {
    /// The observed or desired state of a task (swarmkit `api/types.proto` TaskState), in lifecycle
    /// order.
    TaskState {
        /// Created by the orchestrator.
        #[default]
        New = "new",
        /// Addresses and ports are allocated.
        Pending = "pending",
        /// A node is chosen.
        Assigned = "assigned",
        /// The node has received it.
        Accepted = "accepted",
        /// The node is pulling the image and creating the container.
        Preparing = "preparing",
        /// Created, not started.
        Ready = "ready",
        /// Started, not yet healthy.
        Starting = "starting",
        Running = "running",
        /// Exited on its own with code 0.
        Complete = "complete",
        /// Stopped on request.
        Shutdown = "shutdown",
        /// Failed at or after its start.
        Failed = "failed",
        /// Could not be started.
        Rejected = "rejected",
        /// Desired state only: delete the task once it has terminated.
        Remove = "remove",
        /// Its node has been gone for too long.
        Orphaned = "orphaned",
    }
}

impl TaskState {
    /// The task will not run any more.
    #[must_use]
    pub fn is_terminal(self) -> bool {
        self > Self::Running
    }
}

/// What a worker observed of a task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskStatus {
    pub state: TaskState,
    /// When the task entered `state`.
    pub timestamp: Wall,
    /// Swarm's message for the phase: `created`, `preparing`, `started`, …
    pub message: String,
    /// What went wrong; empty when nothing did.
    pub err: Problem,
    /// Process id of the container's first process on its node; 0 when there is none.
    pub pid: u32,
    /// Set once the container has exited.
    pub exit_code: Option<i32>,
    /// Host-mode ports, with the numbers that the node bound.
    pub ports: Vec<Port>,

    /// The program has exited by itself, and its policy restarts only an interrupted task
    /// ([`super::service::RestartPolicy::on_interruption`]).
    pub is_final_exit: bool,
    pub condition: Option<Condition>,
    pub progress: TaskProgress,
}

#[cfg(test)]
mod tests {
    use crate::fixture as sample;
    use crate::object::Object;
    use crate::service::OnDisconnect;

    #[test]
    fn on_disconnect_change_outdates_a_task_but_placement_does_not() {
        let mut task = sample::task();
        let Object::Service(mut service) = sample::objects().remove(3) else { unreachable!() };
        task.ports.clone_from(&service.ports);
        service.spec_version += 1;
        assert!(!task.is_outdated(&service), "the spec is unchanged");
        service.spec.task.placement.max_replicas += 1;
        assert!(!task.is_outdated(&service), "only the placement changed");
        service.spec.task.on_disconnect = OnDisconnect::Keep;
        assert!(task.is_outdated(&service));
    }
}
