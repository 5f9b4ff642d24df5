//! `container run` and `container create`.

use argh::{ArgsInfo, FromArgs};

use super::flatten::flatten;
use crate::parse::value;

flatten! {
    /// All arguments of `container run`.
    Run { own: RunArgs, flags: ContainerFlags }
}

flatten! {
    /// All arguments of `container create`.
    Create { own: CreateArgs, flags: ContainerFlags }
}

/// Create and start a container
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "run", note = "IMAGE [COMMAND] [ARG...]")]
pub struct RunArgs {
    /// run in the background, and print the container's ID
    #[argh(switch, short = 'd')]
    pub detach: bool,
    /// override the key sequence for detaching
    #[argh(option, arg_name = "string")]
    pub detach_keys: Option<String>,
    /// remove the container and its anonymous volumes when it exits
    #[argh(switch)]
    pub rm: bool,
    /// forward SIGINT and SIGTERM to the container (default true)
    #[argh(option, arg_name = "bool", from_str_fn(value::boolean))]
    pub sig_proxy: Option<bool>,
    /// the image, the command and its arguments
    #[argh(positional, greedy)]
    pub words: Vec<String>,
}

/// Create a container, but leave it stopped
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "create", note = "IMAGE [COMMAND] [ARG...]")]
pub struct CreateArgs {
    /// the image, the command and its arguments
    #[argh(positional, greedy)]
    pub words: Vec<String>,
}

/// The settings of the container. The Compose loader checks their values.
#[derive(Debug, FromArgs, ArgsInfo)]
pub struct ContainerFlags {
    /// add a line to /etc/hosts, as HOST:ADDRESS
    #[argh(option, arg_name = "list")]
    pub add_host: Vec<String>,
    /// let the container reach link-local addresses, such as a cloud's metadata service
    #[argh(switch)]
    pub allow_link_local: bool,
    /// add a Linux capability
    #[argh(option, arg_name = "list")]
    pub cap_add: Vec<String>,
    /// drop a Linux capability
    #[argh(option, arg_name = "list")]
    pub cap_drop: Vec<String>,
    /// the cgroup namespace: "private"
    #[argh(option, arg_name = "string")]
    pub cgroupns: Option<String>,
    /// relative CPU weight
    #[argh(option, arg_name = "string", short = 'c')]
    pub cpu_shares: Option<String>,
    /// limit the number of CPUs
    #[argh(option, arg_name = "string")]
    pub cpus: Option<String>,
    /// add a device of the node
    #[argh(option, arg_name = "list")]
    pub device: Vec<String>,
    /// allow devices by their numbers
    #[argh(option, arg_name = "list")]
    pub device_cgroup_rule: Vec<String>,
    /// set a name server
    #[argh(option, arg_name = "list")]
    pub dns: Vec<String>,
    /// set a resolver option
    #[argh(option, arg_name = "list")]
    pub dns_option: Vec<String>,
    /// set a search domain
    #[argh(option, arg_name = "list")]
    pub dns_search: Vec<String>,
    /// the domain of the host name
    #[argh(option, arg_name = "string")]
    pub domainname: Option<String>,
    /// override the entrypoint
    #[argh(option, arg_name = "string")]
    pub entrypoint: Option<String>,
    /// set an environment variable
    #[argh(option, arg_name = "list", short = 'e')]
    pub env: Vec<String>,
    /// read environment variables from a file
    #[argh(option, arg_name = "list")]
    pub env_file: Vec<String>,
    /// declare a port without publishing it
    #[argh(option, arg_name = "list")]
    pub expose: Vec<String>,
    /// join another group
    #[argh(option, arg_name = "list")]
    pub group_add: Vec<String>,
    /// the command of the health check
    #[argh(option, arg_name = "string")]
    pub health_cmd: Option<String>,
    /// the time between health checks
    #[argh(option, arg_name = "string")]
    pub health_interval: Option<String>,
    /// the failures in a row that make the container unhealthy
    #[argh(option, arg_name = "string")]
    pub health_retries: Option<String>,
    /// the time after the start in which failures do not count
    #[argh(option, arg_name = "string")]
    pub health_start_period: Option<String>,
    /// the time limit of a health check
    #[argh(option, arg_name = "string")]
    pub health_timeout: Option<String>,
    /// the container's host name
    #[argh(option, arg_name = "string", short = 'h')]
    pub hostname: Option<String>,
    /// run an init process as PID 1
    #[argh(switch)]
    pub init: bool,
    /// keep standard input open
    #[argh(switch, short = 'i')]
    pub interactive: bool,
    /// a fixed address on the first network
    #[argh(option, arg_name = "string")]
    pub ip: Option<String>,
    /// ignored with a warning, because containers have IPv4 only
    #[argh(option, arg_name = "string")]
    pub ip6: Option<String>,
    /// the IPC namespace: "host" or "private"
    #[argh(option, arg_name = "string")]
    pub ipc: Option<String>,
    /// set a label
    #[argh(option, arg_name = "list", short = 'l')]
    pub label: Vec<String>,
    /// the log driver
    #[argh(option, arg_name = "string")]
    pub log_driver: Option<String>,
    /// set an option of the log driver
    #[argh(option, arg_name = "list")]
    pub log_opt: Vec<String>,
    /// limit the memory
    #[argh(option, arg_name = "string", short = 'm')]
    pub memory: Option<String>,
    /// reserve memory
    #[argh(option, arg_name = "string")]
    pub memory_reservation: Option<String>,
    /// add a mount, as type=TYPE,source=SOURCE,target=TARGET
    #[argh(option, arg_name = "list")]
    pub mount: Vec<String>,
    /// the container's name
    #[argh(option, arg_name = "string")]
    pub name: Option<String>,
    /// connect to a network (default "bridge")
    #[argh(option, arg_name = "list")]
    pub network: Vec<String>,
    /// add a name on the networks
    #[argh(option, arg_name = "list")]
    pub network_alias: Vec<String>,
    /// disable the image's health check
    #[argh(switch)]
    pub no_healthcheck: bool,
    /// adjust the preference of the OOM killer
    #[argh(option, arg_name = "string")]
    pub oom_score_adj: Option<String>,
    /// the PID namespace: "host"
    #[argh(option, arg_name = "string")]
    pub pid: Option<String>,
    /// limit the number of processes
    #[argh(option, arg_name = "string")]
    pub pids_limit: Option<String>,
    /// run only on a node of this platform
    #[argh(option, arg_name = "string")]
    pub platform: Option<String>,
    /// give the container all capabilities and devices of its node
    #[argh(switch)]
    pub privileged: bool,
    /// publish a port
    #[argh(option, arg_name = "list", short = 'p')]
    pub publish: Vec<String>,
    /// publish all exposed ports on free ports
    #[argh(switch, short = 'P')]
    pub publish_all: bool,
    /// when to pull the image: "always", "missing" or "never" (default "missing")
    #[argh(option, arg_name = "string")]
    pub pull: Option<String>,
    /// suppress the progress of the pull
    #[argh(switch, short = 'q')]
    pub quiet: bool,
    /// make the root file system read-only
    #[argh(switch)]
    pub read_only: bool,
    /// the restart policy (default "no")
    #[argh(option, arg_name = "string")]
    pub restart: Option<String>,
    /// set a security option
    #[argh(option, arg_name = "list")]
    pub security_opt: Vec<String>,
    /// the size of /dev/shm
    #[argh(option, arg_name = "string")]
    pub shm_size: Option<String>,
    /// the signal that stops the container
    #[argh(option, arg_name = "string")]
    pub stop_signal: Option<String>,
    /// seconds between that signal and SIGKILL
    #[argh(option, arg_name = "seconds", from_str_fn(value::seconds))]
    pub stop_timeout: Option<u64>,
    /// set a kernel parameter
    #[argh(option, arg_name = "list")]
    pub sysctl: Vec<String>,
    /// mount a tmpfs
    #[argh(option, arg_name = "list")]
    pub tmpfs: Vec<String>,
    /// allocate a terminal
    #[argh(switch, short = 't')]
    pub tty: bool,
    /// set a resource limit, as NAME=SOFT[:HARD]
    #[argh(option, arg_name = "list")]
    pub ulimit: Vec<String>,
    /// run as this user
    #[argh(option, arg_name = "string", short = 'u')]
    pub user: Option<String>,
    /// mount a volume or path, as SOURCE:TARGET[:OPTIONS]
    #[argh(option, arg_name = "list", short = 'v')]
    pub volume: Vec<String>,
    /// mount the volumes and paths of another container
    #[argh(option, arg_name = "list")]
    pub volumes_from: Vec<String>,
    /// the working directory in the container
    #[argh(option, arg_name = "string", short = 'w')]
    pub workdir: Option<String>,
}
