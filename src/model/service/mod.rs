//! A service and its specification.
//!
//! The shapes follow the Engine API's `ServiceSpec`; units are in the names or the types.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use serde::{Deserialize, Serialize};
use skep_base::encoding::schema::{Advisory, Since};
use skep_base::id::{ConfigId, NetworkId, SecretId, ServiceId};
use skep_base::time::{Span, Wall};

use super::as_written::AsWritten;
use super::deployment::Deployment;
use super::name::Name;
use super::network::HOST;
use super::object::Meta;
use super::payload::FileRef;
use super::task::Address;
use crate::task::{TaskState, TaskStatus};

pub mod cron_dialects;
mod options;
mod port;
mod schedule;
pub mod sharing;
mod update;

pub use self::options::{Confinement, ContainerOptions, LocalNetwork};
pub use self::options::{DEFAULT_APPARMOR_PROFILE, check_apparmor_profile};
pub use self::options::{DeviceRule, RESTRICT_EGRESS_LEVEL, check_tmpfs_option};
pub use self::port::{Port, Protocol, PublishMode};
pub use self::schedule::{Runs, Schedule};
pub use self::update::{FailureAction, UpdateConfig, UpdateOrder, UpdateState, UpdateStatus};

/// Stands for the address of the task's own node in a line of its `/etc/hosts`.
pub const HOST_GATEWAY: &str = "host-gateway";

/// Key and value pairs in key order.
pub type Labels = BTreeMap<String, String>;

/// A service as the store holds it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    pub id: ServiceId,
    pub meta: Meta,
    /// The desired state.
    pub spec: ServiceSpec,
    /// The spec before the last update.
    pub previous_spec: Option<Box<ServiceSpec>>,
    /// Index of the Raft entry that last changed the spec. Tasks record it to identify their spec.
    pub spec_version: u64,
    /// Allocated ports. `published` is set, except for host-mode ports whose number the node picks.
    pub ports: Vec<Port>,
    /// Progress of the last update.
    pub update_status: Option<UpdateStatus>,
    /// `None` unless the service is a job.
    pub job: Option<JobStatus>,
    /// Its virtual addresses, at most one for each network; none in mode `dnsrr`.
    pub vips: Vec<Address>,
}

impl Service {
    /// The spec that a rollback installs. It keeps the guard of the volumes, because the service
    /// would otherwise start without the image volumes that it has kept since the previous spec.
    #[must_use]
    pub fn rollback_target(&self) -> Option<ServiceSpec> {
        let mut spec = self.previous_spec.as_deref()?.clone();
        spec.data_guards.stays_with_volumes |= self.spec.data_guards.stays_with_volumes;
        Some(spec)
    }
}

/// The current run of a job (swarmkit `api/objects.proto` JobStatus).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobStatus {
    /// Identifies the tasks of this run. Without a schedule, every update increments it.
    pub iteration: u64,
    /// When this run started.
    pub last_execution: Wall,
    /// Only set for a job with a schedule.
    #[serde(with = "Since::<10>")]
    pub runs: Runs,
}

/// The desired state of a service. [`super::spec_check::ValidSpec`] is the validated form.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct ServiceSpec {
    /// Unique in the cluster.
    pub name: Name,
    /// Labels of the service, not of its containers.
    pub labels: Labels,
    /// What each task runs.
    pub task: TaskSpec,
    pub mode: Mode,
    /// How an update proceeds; swarm's defaults when absent.
    pub update: Option<UpdateConfig>,
    /// How a rollback proceeds; swarm's defaults when absent.
    pub rollback: Option<UpdateConfig>,
    pub endpoint: EndpointSpec,
    /// The written values that the other fields do not preserve.
    #[serde(with = "Advisory::<4>")]
    pub as_written: AsWritten,
    /// The service runs no task, but keeps its slots, logs, ports and claims.
    #[serde(with = "Since::<8>")]
    pub stopped: bool,
    /// The job runs at these times, instead of after each update.
    #[serde(with = "Since::<10>")]
    pub schedule: Option<Box<Schedule>>,
    #[serde(with = "Since::<14>")]
    pub data_guards: DataGuards,
    #[serde(with = "Since::<14>")]
    pub deployment: Deployment,
}

/// The protections of a replicated service's data that a service from an earlier release lacks. The
/// API turns them on. They are not part of the task spec, so doing that replaces no task by itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataGuards {
    /// A single replica keeps the `VOLUME` paths of its image also outside a stack. Replicas that
    /// write to one volume name move only to nodes that have that volume.
    pub stays_with_volumes: bool,
    /// A single replica that writes to shared storage gets a lease if another node could replace it.
    pub fences_shared_storage: bool,
}

impl DataGuards {
    /// The feature level that they need.
    pub const LEVEL: u32 = 14;
}

impl ServiceSpec {
    /// Whether the service keeps the `VOLUME` paths of its image while it has a single replica.
    #[must_use]
    pub fn may_keep_image_volumes(&self) -> bool {
        self.data_guards.stays_with_volumes || super::label::STACK.is_set(&self.labels)
    }

    /// Whether the service belongs to this project or stack, and is no one-off task.
    #[must_use]
    pub fn is_part_of(&self, project: &str) -> bool {
        super::label::STACK.get(&self.labels) == Some(project) && !self.kind().is_one_off()
    }

    /// Whether the specs differ at most in how they were written, by a stop or a restart, and by a
    /// failed image.
    #[must_use]
    pub fn has_same_definition(&self, other: &Self) -> bool {
        let mut other = Self { as_written: self.as_written.clone(), ..other.clone() };
        (other.stopped, other.task.force_update) = (self.stopped, self.task.force_update);
        other.deployment.failed_image.clone_from(&self.deployment.failed_image);
        *self == other
    }

    /// Whether the specs differ in a way that affects tasks. An update then replaces the tasks that
    /// are outdated ([`super::task::Task::is_outdated`]) or violate their placement.
    #[must_use]
    pub fn differs_for_tasks(&self, other: &Self) -> bool {
        self.task != other.task || self.endpoint != other.endpoint
    }
}

/// How many tasks a service has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mode {
    /// A fixed number of tasks.
    Replicated { replicas: u64 },
    /// One task on every eligible node.
    Global,
    /// Run to completion: `total` times, `max_concurrent` at once.
    ReplicatedJob { max_concurrent: u64, total: u64 },
    /// Run to completion once on every eligible node.
    GlobalJob,
}

impl Mode {
    /// Its tasks run to completion.
    #[must_use]
    pub const fn is_job(self) -> bool {
        matches!(self, Self::ReplicatedJob { .. } | Self::GlobalJob)
    }

    /// One task on each node instead of numbered slots.
    #[must_use]
    pub const fn is_global(self) -> bool {
        matches!(self, Self::Global | Self::GlobalJob)
    }
}

/// Time between the stop signal and SIGKILL when the spec has none.
pub const STOP_GRACE: Span = Span::from_secs(10);

impl TaskSpec {
    /// Time between a task's stop signal and SIGKILL.
    pub fn stop_grace(&self) -> Span {
        self.container.stop_grace.unwrap_or(STOP_GRACE)
    }

    /// Its tasks use their node's own network instead of one of their own.
    #[must_use]
    pub fn uses_host_network(&self) -> bool {
        self.networks.iter().any(|attachment| attachment.network == HOST)
    }

    /// Its tasks have only a loopback interface.
    #[must_use]
    pub fn has_no_network(&self) -> bool {
        self.container.options.network == Some(LocalNetwork::None)
    }

    /// Its tasks get interfaces that lead to their node.
    #[must_use]
    pub fn has_own_network(&self) -> bool {
        !self.uses_host_network()
            && !self.has_no_network()
            && self.sharing().network.joined().is_none()
    }

    /// It is attached to at least one network, and all its networks are internal.
    pub fn has_only_internal_networks(&self, is_internal: impl Fn(NetworkId) -> bool) -> bool {
        self.attached_networks().next().is_some() && self.attached_networks().all(is_internal)
    }

    /// The addresses that the user has chosen.
    pub fn fixed_addresses(&self) -> impl Iterator<Item = Address> {
        self.networks
            .iter()
            .filter_map(|it| Some(Address { network: it.network, address: it.address? }))
    }

    /// The cluster's networks that it is attached to.
    pub fn attached_networks(&self) -> impl Iterator<Item = NetworkId> + Clone {
        let all = self.networks.iter().map(|attachment| attachment.network);
        all.filter(|network| *network != HOST)
    }
}

/// What one task runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskSpec {
    pub container: ContainerSpec,
    /// Limits and reservations.
    pub resources: Resources,
    /// When and how often a task is replaced.
    pub restart: RestartPolicy,
    /// Where it may run.
    pub placement: Placement,
    /// Log driver; the node's default when absent.
    pub log: Option<LogDriver>,
    /// Networks it is attached to, besides the ingress network.
    pub networks: Vec<NetworkAttachment>,
    /// Incremented by `--force` to replace every task.
    pub force_update: u64,
    pub on_disconnect: OnDisconnect,
}

/// What a worker does with a task while it cannot reach a manager.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum OnDisconnect {
    /// Keeps it running, as swarm does. A replacement may run elsewhere at the same time.
    #[default]
    Keep,
    /// Stops it when its lease expires, before the managers may start a replacement, so two never
    /// run at once.
    Stop,
}

impl OnDisconnect {
    /// The default policy. A task with a device and a reserved generic resource needs exclusive
    /// access, so it must not run twice.
    #[must_use]
    pub const fn default_for(container: &ContainerSpec, resources: &Resources) -> Self {
        let is_exclusive = !container.devices.is_empty() && !resources.reserve_generic.is_empty();
        if is_exclusive { Self::Stop } else { Self::Keep }
    }
}

/// The container of a task.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerSpec {
    /// Image reference as the user gave it, with a digest where one was resolved.
    pub image: String,
    /// Labels of the container.
    pub labels: Labels,
    /// Replaces the image's entrypoint when not empty.
    pub command: Vec<String>,
    /// Replaces the image's command when not empty.
    pub args: Vec<String>,
    /// Host name; may contain a template.
    pub hostname: String,
    /// `K=V` in the user's order; may contain templates.
    pub env: Vec<String>,
    /// Working directory; the image's when empty.
    pub dir: String,
    /// `user[:group]` by name or number; the image's when empty.
    pub user: String,
    /// Extra groups by name or number.
    pub groups: Vec<String>,
    /// A terminal instead of pipes.
    pub tty: bool,
    /// Keep stdin open.
    pub open_stdin: bool,
    /// Root file system read-only.
    pub read_only: bool,
    /// A tiny init as process 1; the node's default when absent.
    pub init: Option<bool>,
    /// Defaults to the image's stop signal, then SIGTERM, when empty.
    pub stop_signal: String,
    /// Time between that signal and SIGKILL; 10 s when absent.
    pub stop_grace: Option<Span>,
    pub mounts: Vec<Mount>,
    /// Extra lines for /etc/hosts in the form `IP name [alias…]`.
    pub hosts: Vec<String>,
    /// Resolver settings; the node's when absent.
    pub dns: Option<Dns>,
    /// Kernel settings of the container's namespaces.
    pub sysctls: BTreeMap<String, String>,
    /// Capabilities added, in the form `CAP_NET_ADMIN`, or `ALL`.
    pub cap_add: Vec<String>,
    /// Capabilities dropped.
    pub cap_drop: Vec<String>,
    /// Resource limits of the processes.
    pub ulimits: Vec<Ulimit>,
    /// Host devices (Docker's services do not support them).
    pub devices: Vec<Device>,
    /// No new privileges by setuid files.
    pub no_new_privileges: bool,
    /// −1000…1000.
    pub oom_score_adj: i32,
    /// Health check; the image's when absent.
    pub health: Option<Health>,
    /// Secrets, each a file in memory below `/run/secrets`.
    pub secrets: Vec<FileRef<SecretId>>,
    /// Configs, each a file.
    pub configs: Vec<FileRef<ConfigId>>,
    /// Options that Docker's services lack, such as `privileged`.
    #[serde(with = "Since::<3>")]
    pub options: ContainerOptions,
}

/// Resolver settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dns {
    pub servers: Vec<IpAddr>,
    pub search: Vec<String>,
    pub options: Vec<String>,
}

/// One resource limit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ulimit {
    /// Name without `RLIMIT_`, in lower case: `nofile`.
    pub name: String,
    /// Soft limit; −1 is unlimited.
    pub soft: i64,
    /// Hard limit; −1 is unlimited.
    pub hard: i64,
}

/// Whether Docker accepts this name for a [`Ulimit`].
#[must_use]
pub fn is_ulimit_name(name: &str) -> bool {
    let names = "core cpu data fsize locks memlock msgqueue nice nofile nproc rss rtprio rttime \
                 sigpending stack";
    names.split(' ').any(|known| known == name)
}

/// A host device exposed to the container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Device {
    /// Path on the node.
    pub path_on_host: String,
    /// Path in the container.
    pub path_in_container: String,
    /// Some of `rwm`.
    pub permissions: String,
}

/// A health check.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Health {
    /// `["NONE"]`, `["CMD", …]` or `["CMD-SHELL", command]`; empty inherits the image's.
    pub test: Vec<String>,
    /// Time between checks.
    pub interval: Option<Span>,
    /// Timeout of one check.
    pub timeout: Option<Span>,
    /// Failures in a row that make a container unhealthy.
    pub retries: Option<u32>,
    /// After the start, failures do not count for this long.
    pub start_period: Option<Span>,
    /// Time between checks during the start period.
    pub start_interval: Option<Span>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mount {
    /// Absolute path in the container.
    pub target: String,
    pub read_only: bool,
    pub kind: MountKind,
    /// The node creates the source of a bind mount as a directory if it is missing.
    #[serde(with = "Since::<2>")]
    pub create_source: bool,
    /// Options of the local driver (`type`, `device`, `o`) for a volume that this mount creates.
    #[serde(with = "Since::<2>")]
    pub driver_options: Labels,
    /// Mount options of a tmpfs, such as `exec` or `uid=1000`.
    #[serde(with = "Since::<3>")]
    pub tmpfs_options: Vec<String>,
}

impl Mount {
    /// A mount with default options.
    #[must_use]
    pub const fn new(target: String, read_only: bool, kind: MountKind) -> Self {
        Self {
            target,
            read_only,
            kind,
            create_source: false,
            driver_options: Labels::new(),
            tmpfs_options: Vec::new(),
        }
    }
}

/// The type and source of a mount.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MountKind {
    /// A bind mount of a host path.
    Bind {
        /// Absolute path; may contain a template.
        source: String,
        propagation: Propagation,
        /// Excludes submounts.
        non_recursive: bool,
    },
    /// A volume, created on first use.
    Volume {
        /// Empty for an anonymous volume. May contain a template.
        name: String,
        /// Labels for a volume that this mount creates.
        labels: Labels,
        /// Do not fill a new volume from the image.
        no_copy: bool,
        /// A directory inside the volume; empty means its root.
        subpath: String,
    },
    /// An in-memory file system.
    Tmpfs {
        /// 0 means the kernel's default, half of the memory.
        size_bytes: u64,
        /// Mode of the root; 0 is 1777.
        mode: u32,
    },
    /// A read-only bind mount with an explicit `bind-recursive` option.
    BindReadOnly {
        /// As in [`MountKind::Bind`].
        source: String,
        propagation: Propagation,
        /// Makes submounts read-only too, and rejects the task if the kernel cannot. If false,
        /// submounts keep their flags.
        recursive: bool,
    },
}

crate::named_enum! {
    /// Propagation of mounts below a bind mount.
    Propagation {
        /// Docker's default.
        #[default]
        Rprivate = "rprivate",
        /// Not recursive.
        Private = "private",
        /// Both ways, recursive.
        Rshared = "rshared",
        /// Both ways.
        Shared = "shared",
        /// From the node, recursive.
        Rslave = "rslave",
        /// From the node.
        Slave = "slave",
    }
}

/// Limits and reservations of a task.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resources {
    /// 10⁻⁹ of a CPU; 0 is no limit.
    pub limit_nano_cpus: u64,
    /// 0 is no limit.
    pub limit_memory_bytes: u64,
    /// 0 is no limit.
    pub limit_pids: u64,
    /// Reserved CPU, in 10⁻⁹ of a CPU.
    pub reserve_nano_cpus: u64,
    pub reserve_memory_bytes: u64,
    /// Counted resources: kind and number.
    pub reserve_generic: Vec<(String, u64)>,
}

/// When an exited task is replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestartPolicy {
    pub condition: RestartCondition,
    /// Delay before the replacement starts.
    pub delay: Span,
    /// 0 is no limit.
    pub max_attempts: u64,
    /// Attempts older than this do not count; zero counts all.
    pub window: Span,
    /// With condition `none`: only an exit of the program itself ends the slot. A task that a reboot,
    /// the loss of its node or skep has interrupted is replaced, and so is one that could not start.
    /// This is the policy of a Compose service without `restart`.
    #[serde(with = "Since::<14>")]
    pub on_interruption: bool,
}

impl RestartPolicy {
    /// The feature level of [`Self::on_interruption`].
    pub const ON_INTERRUPTION_LEVEL: u32 = 14;

    /// The default delay under Compose. Docker restarts a container after 100 ms, but each restart
    /// here also writes to the managers' disks.
    pub const COMPOSE_DELAY: Span = Span::from_secs(1);

    /// Whether a task runs again after an interruption, such as a reboot or a drain.
    #[must_use]
    pub fn restarts_interrupted(&self) -> bool {
        self.condition != RestartCondition::None || self.on_interruption
    }

    /// Whether the condition replaces a task that ends with `status`. The caller counts the attempts.
    #[must_use]
    pub fn restarts_after(&self, status: &TaskStatus) -> bool {
        let is_complete = status.state == TaskState::Complete;
        match self.condition {
            RestartCondition::Any => true,
            RestartCondition::OnFailure => !is_complete,
            RestartCondition::None => self.on_interruption && !is_complete && !status.is_final_exit,
        }
    }
}

impl Default for RestartPolicy {
    fn default() -> Self {
        Self {
            condition: RestartCondition::Any,
            delay: Span::from_secs(5),
            max_attempts: 0,
            window: Span::ZERO,
            on_interruption: false,
        }
    }
}

crate::named_enum! {
    /// Which task exits cause a restart.
    RestartCondition {
        /// Never.
        None = "none",
        /// Only when it failed.
        OnFailure = "on-failure",
        /// Always.
        #[default]
        Any = "any",
    }
}

/// Where tasks may run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// `key==value` or `key!=value`, validated with the spec.
    pub constraints: Vec<String>,
    /// `node.labels.X` or `engine.labels.X` to spread over.
    pub spread: Vec<String>,
    /// 0 is no limit.
    pub max_replicas: u64,
    /// Platforms of the image; empty matches all.
    pub platforms: Vec<super::node::Platform>,
}

/// Where a container's output goes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogDriver {
    /// `json-file`, `local` or `none`.
    pub name: String,
    /// `max-size`, `max-file`, …
    pub options: Labels,
}

/// A task's attachment to a network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkAttachment {
    pub network: NetworkId,
    /// DNS aliases of the service on this network.
    pub aliases: Vec<String>,
    /// The fixed address of the service's only task.
    #[serde(with = "Since::<10>")]
    pub address: Option<Ipv4Addr>,
}

/// How a service is reached.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointSpec {
    pub mode: EndpointMode,
    /// Published ports as requested.
    pub ports: Vec<Port>,
}

crate::named_enum! {
    /// How a service name resolves.
    EndpointMode {
        /// To one virtual IP address.
        #[default]
        Vip = "vip",
        /// To the tasks' addresses (DNS round robin).
        Dnsrr = "dnsrr",
    }
}
