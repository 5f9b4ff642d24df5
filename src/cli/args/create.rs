//! The flags of `service create`.

use argh::{ArgsInfo, FromArgs};

use crate::cli::parse::file_ref::{self, FileFlag};
use crate::cli::parse::value::{self};
use crate::cli::parse::words::{self, Words};
use crate::cli::parse::{device, mount, network, port, tmpfs};
use crate::model::engine::container_spec::{DeviceMapping, Mount, Ulimit};
use crate::model::engine::service::PortConfig;
use crate::model::engine::task::NetworkAttachmentConfig;

/// Create a new service
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "create", note = "IMAGE [COMMAND] [ARG...]")]
pub struct Create {
    /// add Linux capabilities
    #[argh(option, arg_name = "list")]
    pub cap_add: Vec<String>,
    /// drop Linux capabilities
    #[argh(option, arg_name = "list")]
    pub cap_drop: Vec<String>,
    /// specify configurations to expose to the service
    #[argh(option, arg_name = "config", from_str_fn(file_ref::parse))]
    pub config: Vec<FileFlag>,
    /// placement constraints
    #[argh(option, arg_name = "list")]
    pub constraint: Vec<String>,
    /// container labels
    #[argh(option, arg_name = "list")]
    pub container_label: Vec<String>,
    /// credential spec for managed service account (Windows only)
    #[argh(option, arg_name = "credential-spec")]
    pub credential_spec: Option<String>,
    /// exit immediately instead of waiting for the service to converge
    #[argh(switch, short = 'd')]
    pub detach: bool,
    /// set custom DNS servers
    #[argh(option, arg_name = "list")]
    pub dns: Vec<String>,
    /// set DNS options
    #[argh(option, arg_name = "list")]
    pub dns_option: Vec<String>,
    /// set custom DNS search domains
    #[argh(option, arg_name = "list")]
    pub dns_search: Vec<String>,
    /// endpoint mode (vip or dnsrr) (default "vip")
    #[argh(option, arg_name = "string")]
    pub endpoint_mode: Option<String>,
    /// overwrite the default ENTRYPOINT of the image
    #[argh(option, arg_name = "command", from_str_fn(words::parse))]
    pub entrypoint: Option<Words>,
    /// set environment variables
    #[argh(option, arg_name = "list", short = 'e')]
    pub env: Vec<String>,
    /// read in a file of environment variables
    #[argh(option, arg_name = "list")]
    pub env_file: Vec<String>,
    /// user defined resources
    #[argh(option, arg_name = "list")]
    pub generic_resource: Vec<String>,
    /// set one or more supplementary user groups for the container
    #[argh(option, arg_name = "list")]
    pub group: Vec<String>,
    /// command to run to check health
    #[argh(option, arg_name = "string")]
    pub health_cmd: Option<String>,
    /// time between running the check (ms|s|m|h)
    #[argh(option, arg_name = "duration", from_str_fn(value::duration))]
    pub health_interval: Option<i64>,
    /// consecutive failures needed to report unhealthy
    #[argh(option, arg_name = "int", from_str_fn(value::int))]
    pub health_retries: Option<i64>,
    /// time between running the check during the start period (ms|s|m|h)
    #[argh(option, arg_name = "duration", from_str_fn(value::duration))]
    pub health_start_interval: Option<i64>,
    /// start period for the container to initialize before counting retries towards unstable (ms|s|m|h)
    #[argh(option, arg_name = "duration", from_str_fn(value::duration))]
    pub health_start_period: Option<i64>,
    /// maximum time to allow one check to run (ms|s|m|h)
    #[argh(option, arg_name = "duration", from_str_fn(value::duration))]
    pub health_timeout: Option<i64>,
    /// set one or more custom host-to-IP mappings (host:ip)
    #[argh(option, arg_name = "list")]
    pub host: Vec<String>,
    /// container hostname
    #[argh(option, arg_name = "string")]
    pub hostname: Option<String>,
    /// use an init inside each service container to forward signals and reap processes
    #[argh(option, arg_name = "bool", from_str_fn(value::boolean))]
    pub init: Option<bool>,
    /// service container isolation mode
    #[argh(option, arg_name = "string")]
    pub isolation: Option<String>,
    /// service labels
    #[argh(option, arg_name = "list", short = 'l')]
    pub label: Vec<String>,
    /// limit CPUs
    #[argh(option, arg_name = "decimal", from_str_fn(value::cpus))]
    pub limit_cpu: Option<i64>,
    /// limit Memory
    #[argh(option, arg_name = "bytes", from_str_fn(value::bytes))]
    pub limit_memory: Option<i64>,
    /// limit maximum number of processes (default 0 = unlimited)
    #[argh(option, arg_name = "int", from_str_fn(value::int))]
    pub limit_pids: Option<i64>,
    /// logging driver for service
    #[argh(option, arg_name = "string")]
    pub log_driver: Option<String>,
    /// logging driver options
    #[argh(option, arg_name = "list")]
    pub log_opt: Vec<String>,
    /// number of job tasks to run concurrently (default equal to --replicas)
    #[argh(option, arg_name = "uint", from_str_fn(value::uint))]
    pub max_concurrent: Option<u64>,
    /// service mode ("replicated", "global", "replicated-job", "global-job") (default "replicated")
    #[argh(option, arg_name = "string")]
    pub mode: Option<String>,
    /// attach a filesystem mount to the service
    #[argh(option, arg_name = "mount", from_str_fn(mount::parse))]
    pub mount: Vec<Mount>,
    /// service name
    #[argh(option, arg_name = "string")]
    pub name: Option<String>,
    /// network attachments
    #[argh(option, arg_name = "network", from_str_fn(network::parse))]
    pub network: Vec<NetworkAttachmentConfig>,
    /// disable any container-specified HEALTHCHECK
    #[argh(option, arg_name = "bool", from_str_fn(value::boolean))]
    pub no_healthcheck: Option<bool>,
    /// do not query the registry to resolve image digest and supported platforms
    #[argh(switch)]
    pub no_resolve_image: bool,
    /// tune host's OOM preferences (-1000 to 1000)
    #[argh(option, arg_name = "int", from_str_fn(value::int))]
    pub oom_score_adj: Option<i64>,
    /// add a placement preference
    #[argh(option, arg_name = "pref", from_str_fn(value::preference))]
    pub placement_pref: Vec<String>,
    /// publish a port as a node port
    #[argh(option, arg_name = "port", from_str_fn(port::parse), short = 'p')]
    pub publish: Vec<Vec<PortConfig>>,
    /// suppress progress output
    #[argh(switch, short = 'q')]
    pub quiet: bool,
    /// mount the container's root filesystem as read only
    #[argh(option, arg_name = "bool", from_str_fn(value::boolean))]
    pub read_only: Option<bool>,
    /// number of tasks
    #[argh(option, arg_name = "uint", from_str_fn(value::uint))]
    pub replicas: Option<u64>,
    /// maximum number of tasks per node (default 0 = unlimited)
    #[argh(option, arg_name = "uint", from_str_fn(value::uint))]
    pub replicas_max_per_node: Option<u64>,
    /// reserve CPUs
    #[argh(option, arg_name = "decimal", from_str_fn(value::cpus))]
    pub reserve_cpu: Option<i64>,
    /// reserve Memory
    #[argh(option, arg_name = "bytes", from_str_fn(value::bytes))]
    pub reserve_memory: Option<i64>,
    /// restart when condition is met ("none", "on-failure", "any") (default "any")
    #[argh(option, arg_name = "string")]
    pub restart_condition: Option<String>,
    /// delay between restart attempts (ns|us|ms|s|m|h) (default 5s)
    #[argh(option, arg_name = "duration", from_str_fn(value::duration))]
    pub restart_delay: Option<i64>,
    /// maximum number of restarts before giving up
    #[argh(option, arg_name = "uint", from_str_fn(value::uint))]
    pub restart_max_attempts: Option<u64>,
    /// window used to evaluate the restart policy (ns|us|ms|s|m|h)
    #[argh(option, arg_name = "duration", from_str_fn(value::duration))]
    pub restart_window: Option<i64>,
    /// delay between task rollbacks (ns|us|ms|s|m|h) (default 0s)
    #[argh(option, arg_name = "duration", from_str_fn(value::duration))]
    pub rollback_delay: Option<i64>,
    /// action on rollback failure ("pause", "continue") (default "pause")
    #[argh(option, arg_name = "string")]
    pub rollback_failure_action: Option<String>,
    /// failure rate to tolerate during a rollback (default 0)
    #[argh(option, arg_name = "float", from_str_fn(value::float))]
    pub rollback_max_failure_ratio: Option<f64>,
    /// duration after each task rollback to monitor for failure (ns|us|ms|s|m|h) (default 5s)
    #[argh(option, arg_name = "duration", from_str_fn(value::duration))]
    pub rollback_monitor: Option<i64>,
    /// rollback order ("start-first", "stop-first") (default "stop-first")
    #[argh(option, arg_name = "string")]
    pub rollback_order: Option<String>,
    /// maximum number of tasks rolled back simultaneously (0 to roll back all at once) (default 1)
    #[argh(option, arg_name = "uint", from_str_fn(value::uint))]
    pub rollback_parallelism: Option<u64>,
    /// specify secrets to expose to the service
    #[argh(option, arg_name = "secret", from_str_fn(file_ref::parse))]
    pub secret: Vec<FileFlag>,
    /// time to wait before force killing a container (ns|us|ms|s|m|h) (default 10s)
    #[argh(option, arg_name = "duration", from_str_fn(value::duration))]
    pub stop_grace_period: Option<i64>,
    /// signal to stop the container
    #[argh(option, arg_name = "string")]
    pub stop_signal: Option<String>,
    /// sysctl options
    #[argh(option, arg_name = "list")]
    pub sysctl: Vec<String>,
    /// allocate a pseudo-TTY
    #[argh(option, arg_name = "bool", from_str_fn(value::boolean), short = 't')]
    pub tty: Option<bool>,
    /// ulimit options
    #[argh(option, arg_name = "ulimit", from_str_fn(value::ulimit))]
    pub ulimit: Vec<Ulimit>,
    /// delay between updates (ns|us|ms|s|m|h) (default 0s)
    #[argh(option, arg_name = "duration", from_str_fn(value::duration))]
    pub update_delay: Option<i64>,
    /// action on update failure ("pause", "continue", "rollback") (default "pause")
    #[argh(option, arg_name = "string")]
    pub update_failure_action: Option<String>,
    /// failure rate to tolerate during an update (default 0)
    #[argh(option, arg_name = "float", from_str_fn(value::float))]
    pub update_max_failure_ratio: Option<f64>,
    /// duration after each task update to monitor for failure (ns|us|ms|s|m|h) (default 5s)
    #[argh(option, arg_name = "duration", from_str_fn(value::duration))]
    pub update_monitor: Option<i64>,
    /// update order ("start-first", "stop-first") (default "stop-first")
    #[argh(option, arg_name = "string")]
    pub update_order: Option<String>,
    /// maximum number of tasks updated simultaneously (0 to update all at once) (default 1)
    #[argh(option, arg_name = "uint", from_str_fn(value::uint))]
    pub update_parallelism: Option<u64>,
    /// username or UID (format: <name|uid>[:<group|gid>])
    #[argh(option, arg_name = "string", short = 'u')]
    pub user: Option<String>,
    /// send registry authentication details to swarm agents
    #[argh(switch)]
    pub with_registry_auth: bool,
    /// working directory inside the container
    #[argh(option, arg_name = "string", short = 'w')]
    pub workdir: Option<String>,
    /// add a host device to the containers
    #[argh(option, arg_name = "device", from_str_fn(device::parse))]
    pub device: Vec<DeviceMapping>,
    /// add a rule to the cgroup allowed devices list
    #[argh(option, arg_name = "list")]
    pub device_cgroup_rule: Vec<String>,
    /// security options
    #[argh(option, arg_name = "list")]
    pub security_opt: Vec<String>,
    /// mount a tmpfs directory (PATH[:OPTIONS])
    #[argh(option, arg_name = "tmpfs", from_str_fn(tmpfs::parse))]
    pub tmpfs: Vec<Mount>,
    /// give the containers all capabilities and devices of their node
    #[argh(option, arg_name = "bool", from_str_fn(value::boolean))]
    pub privileged: Option<bool>,
    /// PID namespace to use ("host", "private")
    #[argh(option, arg_name = "string")]
    pub pid: Option<String>,
    /// IPC namespace to use ("host", "private")
    #[argh(option, arg_name = "string")]
    pub ipc: Option<String>,
    /// size of /dev/shm (default 64MiB)
    #[argh(option, arg_name = "bytes", from_str_fn(value::bytes))]
    pub shm_size: Option<i64>,
    /// CPU shares (relative weight) (default 1024)
    #[argh(option, arg_name = "int", from_str_fn(value::int))]
    pub cpu_shares: Option<i64>,
    /// action on tasks when their node cannot reach a manager ("keep", "stop") (default "keep")
    #[argh(option, arg_name = "string")]
    pub on_disconnect: Option<String>,
    /// the image
    #[argh(positional)]
    pub image: String,
    /// the command and its arguments
    #[argh(positional, greedy)]
    pub command: Vec<String>,
}
