//! The flags that `service create` and `service update` share, as they do in Docker.

use argh::{ArgsInfo, FromArgs};

use crate::parse::value;
use crate::parse::words::{self, Words};

/// The general flags.
#[derive(Debug, FromArgs, ArgsInfo)]
pub struct ServiceFlags {
    /// add Linux capabilities
    #[argh(option, arg_name = "list")]
    pub cap_add: Vec<String>,
    /// drop Linux capabilities
    #[argh(option, arg_name = "list")]
    pub cap_drop: Vec<String>,
    /// credential spec for managed service account (Windows only)
    #[argh(option, arg_name = "credential-spec")]
    pub credential_spec: Option<String>,
    /// exit immediately instead of waiting for the service to converge
    #[argh(switch, short = 'd')]
    pub detach: bool,
    /// endpoint mode (vip or dnsrr) [create: (default "vip")]
    #[argh(option, arg_name = "string")]
    pub endpoint_mode: Option<String>,
    /// overwrite the default ENTRYPOINT of the image
    #[argh(option, arg_name = "command", from_str_fn(words::parse))]
    pub entrypoint: Option<Words>,
    /// container hostname
    #[argh(option, arg_name = "string")]
    pub hostname: Option<String>,
    /// use an init inside each service container to forward signals and reap processes
    #[argh(option, arg_name = "bool", from_str_fn(value::boolean))]
    pub init: Option<bool>,
    /// service container isolation mode
    #[argh(option, arg_name = "string")]
    pub isolation: Option<String>,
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
    /// do not query the registry to resolve image digest and supported platforms
    #[argh(switch)]
    pub no_resolve_image: bool,
    /// tune host's OOM preferences (-1000 to 1000)
    #[argh(option, arg_name = "int", from_str_fn(value::int))]
    pub oom_score_adj: Option<i64>,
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
    /// restart when condition is met ("none", "on-failure", "any") [create: (default "any")]
    #[argh(option, arg_name = "string")]
    pub restart_condition: Option<String>,
    /// delay between restart attempts (ns|us|ms|s|m|h) [create: (default 5s)]
    #[argh(option, arg_name = "duration", from_str_fn(value::duration))]
    pub restart_delay: Option<i64>,
    /// maximum number of restarts before giving up
    #[argh(option, arg_name = "uint", from_str_fn(value::uint))]
    pub restart_max_attempts: Option<u64>,
    /// window used to evaluate the restart policy (ns|us|ms|s|m|h)
    #[argh(option, arg_name = "duration", from_str_fn(value::duration))]
    pub restart_window: Option<i64>,
    /// delay between task rollbacks (ns|us|ms|s|m|h) [create: (default 0s)]
    #[argh(option, arg_name = "duration", from_str_fn(value::duration))]
    pub rollback_delay: Option<i64>,
    /// action on rollback failure ("pause", "continue") [create: (default "pause")]
    #[argh(option, arg_name = "string")]
    pub rollback_failure_action: Option<String>,
    /// failure rate to tolerate during a rollback [create: (default 0)]
    #[argh(option, arg_name = "float", from_str_fn(value::float))]
    pub rollback_max_failure_ratio: Option<f64>,
    /// duration after each task rollback to monitor for failure (ns|us|ms|s|m|h)
    /// [create: (default 5s)]
    #[argh(option, arg_name = "duration", from_str_fn(value::duration))]
    pub rollback_monitor: Option<i64>,
    /// rollback order ("start-first", "stop-first") [create: (default "stop-first")]
    #[argh(option, arg_name = "string")]
    pub rollback_order: Option<String>,
    /// maximum number of tasks rolled back simultaneously (0 to roll back all at once)
    /// [create: (default 1)]
    #[argh(option, arg_name = "uint", from_str_fn(value::uint))]
    pub rollback_parallelism: Option<u64>,
    /// time to wait before force killing a container (ns|us|ms|s|m|h) [create: (default 10s)]
    #[argh(option, arg_name = "duration", from_str_fn(value::duration))]
    pub stop_grace_period: Option<i64>,
    /// signal to stop the container
    #[argh(option, arg_name = "string")]
    pub stop_signal: Option<String>,
    /// allocate a pseudo-TTY
    #[argh(option, arg_name = "bool", from_str_fn(value::boolean), short = 't')]
    pub tty: Option<bool>,
    /// delay between updates (ns|us|ms|s|m|h) [create: (default 0s)]
    #[argh(option, arg_name = "duration", from_str_fn(value::duration))]
    pub update_delay: Option<i64>,
    /// action on update failure ("pause", "continue", "rollback") [create: (default "pause")]
    #[argh(option, arg_name = "string")]
    pub update_failure_action: Option<String>,
    /// failure rate to tolerate during an update [create: (default 0)]
    #[argh(option, arg_name = "float", from_str_fn(value::float))]
    pub update_max_failure_ratio: Option<f64>,
    /// duration after each task update to monitor for failure (ns|us|ms|s|m|h)
    /// [create: (default 5s)]
    #[argh(option, arg_name = "duration", from_str_fn(value::duration))]
    pub update_monitor: Option<i64>,
    /// update order ("start-first", "stop-first") [create: (default "stop-first")]
    #[argh(option, arg_name = "string")]
    pub update_order: Option<String>,
    /// maximum number of tasks updated simultaneously (0 to update all at once)
    /// [create: (default 1)]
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
    /// action on tasks when their node cannot reach a manager ("keep", "stop")
    /// [create: (default "keep", but one replica on shared storage stops)]
    #[argh(option, arg_name = "string")]
    pub on_disconnect: Option<String>,
    /// run as a job at the times of a cron expression, such as "30 3 * * *"
    #[argh(option, arg_name = "string", from_str_fn(value::schedule))]
    pub schedule: Option<String>,
    /// time zone of the schedule, such as "Europe/Berlin" [create: (default "UTC")]
    #[argh(option, arg_name = "string")]
    pub time_zone: Option<String>,
}

/// The flags of the health check.
#[derive(Debug, FromArgs, ArgsInfo)]
pub struct HealthFlags {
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
    /// disable any container-specified HEALTHCHECK
    #[argh(option, arg_name = "bool", from_str_fn(value::boolean))]
    pub no_healthcheck: Option<bool>,
}
