//! `compose …`.

use argh::{ArgsInfo, FromArgs};

use super::compose_containers as containers;
use super::compose_data as data;
use super::flatten::flatten;
use crate::parse::value;

/// Run the application of a Compose file
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "compose")]
pub struct Compose {
    /// when progress may move the cursor: "auto", "always" or "never" (default "auto")
    #[argh(option, arg_name = "string")]
    pub ansi: Option<String>,
    /// has no effect: the names of containers keep their hyphens
    #[argh(switch)]
    pub compatibility: bool,
    /// print what the command would change, and change nothing
    #[argh(switch)]
    pub dry_run: bool,
    /// has no effect: each node limits its own work
    #[argh(option, arg_name = "string")]
    pub parallel: Option<String>,
    /// the kind of progress output: "auto", "tty", "plain", "json" or "quiet" (default "auto")
    #[argh(option, arg_name = "string")]
    pub progress: Option<String>,
    /// read variables from this file instead of .env
    #[argh(option, arg_name = "list")]
    pub env_file: Vec<String>,
    /// path to a Compose file, or "-" to read from stdin (default: compose.yaml)
    #[argh(option, arg_name = "list", short = 'f')]
    pub file: Vec<String>,
    /// enable the services of a profile
    #[argh(option, arg_name = "list")]
    pub profile: Vec<String>,
    /// resolve relative paths against this directory (default: that of the first file)
    #[argh(option, arg_name = "string")]
    pub project_directory: Option<String>,
    /// project name
    #[argh(option, arg_name = "string", short = 'p')]
    pub project_name: Option<String>,
    #[argh(subcommand)]
    pub command: ComposeCommand,
}

/// Subcommands of `compose`.
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand)]
pub enum ComposeCommand {
    Attach(containers::Attach),
    Backup(data::Backup),
    Build(Build),
    Checkout(Checkout),
    Config(Config),
    Cp(Cp),
    Create(containers::Create),
    Down(Down),
    Events(containers::Events),
    Exec(Exec),
    Images(containers::Images),
    Kill(containers::Kill),
    Logs(Logs),
    Ls(Ls),
    Move(data::Move),
    Pause(containers::Pause),
    Port(containers::Port),
    Ps(Ps),
    Pull(Pull),
    Restart(Restart),
    Restore(data::Restore),
    Rm(containers::Rm),
    Run(Run),
    Scale(containers::Scale),
    Standby(data::Standby),
    Start(Start),
    Stats(containers::Stats),
    Stop(Stop),
    Top(containers::Top),
    Unpause(containers::Unpause),
    Up(Up),
    Update(Update),
    Version(containers::Version),
    Volumes(containers::Volumes),
    Wait(containers::Wait),
}

/// Build images with Docker, Podman or Buildah, and load them into the cluster
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "build", note = "[SERVICE...]")]
pub struct Build {
    /// set a build argument
    #[argh(option, arg_name = "list")]
    pub build_arg: Vec<String>,
    /// do not use the builder's cache
    #[argh(switch)]
    pub no_cache: bool,
    /// pull newer base images
    #[argh(switch)]
    pub pull: bool,
    /// suppress the builder's progress output
    #[argh(switch, short = 'q')]
    pub quiet: bool,
    /// an ssh agent or key for the build, such as "default"
    #[argh(option, arg_name = "string")]
    pub ssh: Option<String>,
    /// also build the images of dependencies
    #[argh(switch)]
    pub with_dependencies: bool,
    /// only these services
    #[argh(positional)]
    pub services: Vec<String>,
}

/// Write the Compose and env files of a project's last deploy into a folder
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "checkout", note = "PROJECT")]
pub struct Checkout {
    /// write the files of a later deploy that has changed services and has not succeeded
    #[argh(switch)]
    pub failed: bool,
    /// replace files that differ
    #[argh(switch)]
    pub force: bool,
    /// delete the files from the managers instead
    #[argh(switch)]
    pub forget: bool,
    /// write only this file, given by its path from the folder
    #[argh(option, arg_name = "list")]
    pub only: Vec<String>,
    /// the folder (default: the project's original one)
    #[argh(option, arg_name = "string", short = 'o')]
    pub output: Option<String>,
    /// the project's name
    #[argh(positional)]
    pub project: String,
}

/// Print the Compose files after merging and interpolation
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "config", note = "[SERVICE...]")]
pub struct Config {
    /// print only the environment for interpolation
    #[argh(switch)]
    pub environment: bool,
    /// print only a checksum of these services, separated by commas, or of "*"
    #[argh(option, arg_name = "string")]
    pub hash: Option<String>,
    /// print only the names of the networks
    #[argh(switch)]
    pub networks: bool,
    /// do not check references
    #[argh(switch)]
    pub no_consistency: bool,
    /// do not make paths absolute
    #[argh(switch)]
    pub no_path_resolution: bool,
    /// write to a file instead of STDOUT
    #[argh(option, arg_name = "string", short = 'o')]
    pub output: Option<String>,
    /// print only the variables that the files use
    #[argh(switch)]
    pub variables: bool,
    /// only these services, and their dependencies
    #[argh(positional)]
    pub names: Vec<String>,
    /// print only the names of the profiles
    #[argh(switch)]
    pub profiles: bool,
    /// output format, "yaml" or "json" (default "yaml")
    #[argh(option, arg_name = "string")]
    pub format: Option<String>,
    /// print only the images
    #[argh(switch)]
    pub images: bool,
    /// do not interpolate variables
    #[argh(switch)]
    pub no_interpolate: bool,
    /// only validate the files
    #[argh(switch, short = 'q')]
    pub quiet: bool,
    /// print only the names of the services
    #[argh(switch)]
    pub services: bool,
    /// print only the names of the volumes
    #[argh(switch)]
    pub volumes: bool,
}

/// Copy files between the local file system and a running service
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "cp", note = "SERVICE:SRC_PATH|SRC_PATH|- DEST_PATH|SERVICE:DEST_PATH|-")]
pub struct Cp {
    /// include the containers of "run"
    #[argh(switch)]
    pub all: bool,
    /// from a service, keep the owners (needs root); to a service, give the files to its user
    #[argh(switch, short = 'a')]
    pub archive: bool,
    /// always follow a symbolic link in SRC_PATH
    #[argh(switch, short = 'L')]
    pub follow_link: bool,
    /// the replica (default: from the first, and to all)
    #[argh(option, arg_name = "uint", from_str_fn(value::uint))]
    pub index: Option<u64>,
    #[argh(positional)]
    pub source: String,
    #[argh(positional)]
    pub destination: String,
}

/// Stop and remove services, with their networks, secrets and configs
#[derive(Debug, Default, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "down", note = "[SERVICE...]")]
pub struct Down {
    /// print what would be removed, and change nothing
    #[argh(switch)]
    pub dry_run: bool,
    /// also remove images from all nodes: "all", or "local" for those without a name in the file
    #[argh(option, arg_name = "string")]
    pub rmi: Option<String>,
    /// also remove the services that are not in the file
    #[argh(switch)]
    pub remove_orphans: bool,
    /// seconds until SIGKILL (default: the stop_grace_period)
    #[argh(option, arg_name = "seconds", from_str_fn(value::seconds), short = 't')]
    pub timeout: Option<u64>,
    /// also remove the volumes on all nodes, except external ones
    #[argh(switch, short = 'v')]
    pub volumes: bool,
    /// only these services
    #[argh(positional)]
    pub services: Vec<String>,
}

/// The flags that `exec` and `run` share.
#[derive(Debug, FromArgs, ArgsInfo)]
pub struct ProcessFlags {
    /// set environment variables
    #[argh(option, arg_name = "list", short = 'e')]
    pub env: Vec<String>,
    /// forward standard input (default true)
    #[argh(option, arg_name = "bool", from_str_fn(value::boolean), short = 'i')]
    pub interactive: Option<bool>,
    /// do not allocate a terminal
    #[argh(switch, short = 'T')]
    pub no_tty: bool,
    /// allocate a terminal (default: if this command has one)
    #[argh(option, arg_name = "bool", from_str_fn(value::boolean), short = 't')]
    pub tty: Option<bool>,
    /// run as this user
    #[argh(option, arg_name = "string", short = 'u')]
    pub user: Option<String>,
    /// working directory in the container
    #[argh(option, arg_name = "string", short = 'w')]
    pub workdir: Option<String>,
}

flatten! {
    /// All arguments of `compose exec`.
    Exec { own: ExecArgs, process: ProcessFlags }
}

/// Execute a command in a running service
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "exec", note = "SERVICE COMMAND [ARG...]")]
pub struct ExecArgs {
    /// run the command in the background
    #[argh(switch, short = 'd')]
    pub detach: bool,
    /// the replica (default: the first)
    #[argh(option, arg_name = "uint", from_str_fn(value::uint))]
    pub index: Option<u64>,
    /// give extended privileges to the command
    #[argh(switch)]
    pub privileged: bool,
    /// the service, the command and its arguments
    #[argh(positional, greedy)]
    pub words: Vec<String>,
}

/// Print the logs of the services
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "logs", note = "[SERVICE...]")]
pub struct Logs {
    /// only the current container of this replica
    #[argh(option, arg_name = "uint", from_str_fn(value::uint))]
    pub index: Option<u64>,
    /// follow log output
    #[argh(switch, short = 'f')]
    pub follow: bool,
    /// print no colours, which is always the case
    #[argh(switch)]
    pub no_color: bool,
    /// do not prefix log lines with their service
    #[argh(switch)]
    pub no_log_prefix: bool,
    /// show logs since a time (e.g. "2013-01-02T13:23:37Z") or duration (e.g. "42m")
    #[argh(option, arg_name = "string")]
    pub since: Option<String>,
    /// number of lines to show from the end of each task's log (default "all")
    #[argh(option, arg_name = "string", short = 'n')]
    pub tail: Option<String>,
    /// show timestamps
    #[argh(switch, short = 't')]
    pub timestamps: bool,
    /// show logs before a time or duration
    #[argh(option, arg_name = "string")]
    pub until: Option<String>,
    /// only these services
    #[argh(positional)]
    pub services: Vec<String>,
}

/// List projects
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "ls")]
pub struct Ls {
    /// only projects whose name contains a text, as "name=TEXT"
    #[argh(option, arg_name = "string")]
    pub filter: Option<String>,
    /// also list stopped projects
    #[argh(switch, short = 'a')]
    pub all: bool,
    /// format output: "table", "table TEMPLATE", "json" or a Go template
    #[argh(option, arg_name = "string")]
    pub format: Option<String>,
    /// only display names
    #[argh(switch, short = 'q')]
    pub quiet: bool,
}

/// List the containers of the project
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "ps", note = "[SERVICE...]")]
pub struct Ps {
    /// also list the services that are not in the file (default true)
    #[argh(option, arg_name = "bool", from_str_fn(value::boolean))]
    pub orphans: Option<bool>,
    /// also list stopped containers and one-off tasks
    #[argh(switch, short = 'a')]
    pub all: bool,
    /// only containers in a state, as "status=STATE"
    #[argh(option, arg_name = "string")]
    pub filter: Option<String>,
    /// format output: "table", "table TEMPLATE", "json" or a Go template
    #[argh(option, arg_name = "string")]
    pub format: Option<String>,
    /// do not truncate output
    #[argh(switch)]
    pub no_trunc: bool,
    /// only display IDs
    #[argh(switch, short = 'q')]
    pub quiet: bool,
    /// only display the names of the services
    #[argh(switch)]
    pub services: bool,
    /// only containers in this state: "created", "running", "restarting" or "exited"
    #[argh(option, arg_name = "list")]
    pub status: Vec<String>,
    /// only these services
    #[argh(positional)]
    pub names: Vec<String>,
}

/// Pull the images of the services, for the next "up"
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "pull", note = "[SERVICE...]")]
pub struct Pull {
    /// print what would be pulled, and change nothing
    #[argh(switch)]
    pub dry_run: bool,
    /// skip the images that can be built
    #[argh(switch)]
    pub ignore_buildable: bool,
    /// when to pull: "always" or "missing" (default: the pull_policy, or else "always")
    #[argh(option, arg_name = "string")]
    pub policy: Option<String>,
    /// exit with 0 even if an image cannot be pulled
    #[argh(switch)]
    pub ignore_pull_failures: bool,
    /// also pull the images of dependencies
    #[argh(switch)]
    pub include_deps: bool,
    /// suppress progress output
    #[argh(switch, short = 'q')]
    pub quiet: bool,
    /// only these services
    #[argh(positional)]
    pub services: Vec<String>,
}

/// Restart services, without applying changes of the file
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "restart", note = "[SERVICE...]")]
pub struct Restart {
    /// print what would restart, and change nothing
    #[argh(switch)]
    pub dry_run: bool,
    /// do not restart dependents that have "restart: true"
    #[argh(switch)]
    pub no_deps: bool,
    /// seconds until SIGKILL (default: the stop_grace_period)
    #[argh(option, arg_name = "seconds", from_str_fn(value::seconds), short = 't')]
    pub timeout: Option<u64>,
    /// only these services
    #[argh(positional)]
    pub services: Vec<String>,
}

flatten! {
    /// All arguments of `compose run`.
    Run { own: RunArgs, process: ProcessFlags }
}

/// Run a one-off command with the settings and data of a service
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "run", note = "SERVICE [COMMAND] [ARG...]")]
pub struct RunArgs {
    /// add a Linux capability
    #[argh(option, arg_name = "list")]
    pub cap_add: Vec<String>,
    /// drop a Linux capability
    #[argh(option, arg_name = "list")]
    pub cap_drop: Vec<String>,
    /// read environment variables from a file
    #[argh(option, arg_name = "list")]
    pub env_from_file: Vec<String>,
    /// the container's name
    #[argh(option, arg_name = "string")]
    pub name: Option<String>,
    /// suppress progress output
    #[argh(switch, short = 'q')]
    pub quiet: bool,
    /// suppress the builder's progress output
    #[argh(switch)]
    pub quiet_build: bool,
    /// suppress the progress of pulls
    #[argh(switch)]
    pub quiet_pull: bool,
    /// build images first, even if they exist
    #[argh(switch)]
    pub build: bool,
    /// run in the background, and print the container's ID
    #[argh(switch, short = 'd')]
    pub detach: bool,
    /// override the entrypoint
    #[argh(option, arg_name = "string")]
    pub entrypoint: Option<String>,
    /// set a container label
    #[argh(option, arg_name = "list", short = 'l')]
    pub label: Vec<String>,
    /// do not start dependencies
    #[argh(switch)]
    pub no_deps: bool,
    /// publish a port
    #[argh(option, arg_name = "list", short = 'p')]
    pub publish: Vec<String>,
    /// when to pull images: "always", "missing" or "never" (default "missing")
    #[argh(option, arg_name = "string")]
    pub pull: Option<String>,
    /// remove the services that are not in the file
    #[argh(switch)]
    pub remove_orphans: bool,
    /// remove the container when it exits
    #[argh(switch)]
    pub rm: bool,
    /// publish the service's ports
    #[argh(switch, short = 'P')]
    pub service_ports: bool,
    /// use the service's names on its networks
    #[argh(switch)]
    pub use_aliases: bool,
    /// mount a volume or path, as [SOURCE:]TARGET[:OPTIONS]
    #[argh(option, arg_name = "list", short = 'v')]
    pub volume: Vec<String>,
    /// the service, the command and its arguments
    #[argh(positional, greedy)]
    pub words: Vec<String>,
}

/// Start services that are stopped or have exited
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "start", note = "[SERVICE...]")]
pub struct Start {
    /// print what would start, and change nothing
    #[argh(switch)]
    pub dry_run: bool,
    /// fail after this many seconds of waiting
    #[argh(option, arg_name = "seconds", from_str_fn(value::seconds))]
    pub wait_timeout: Option<u64>,
    /// wait until the services are healthy
    #[argh(switch)]
    pub wait: bool,
    /// only these services
    #[argh(positional)]
    pub services: Vec<String>,
}

/// Stop services until the next "start" or "up"
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "stop", note = "[SERVICE...]")]
pub struct Stop {
    /// print what would stop, and change nothing
    #[argh(switch)]
    pub dry_run: bool,
    /// seconds until SIGKILL (default: the stop_grace_period)
    #[argh(option, arg_name = "seconds", from_str_fn(value::seconds), short = 't')]
    pub timeout: Option<u64>,
    /// only these services
    #[argh(positional)]
    pub services: Vec<String>,
}

/// Create, update and start services
#[derive(Debug, Default, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "up", note = "[SERVICE...]")]
pub struct Up {
    /// replace the containers of the named services' dependencies
    #[argh(switch)]
    pub always_recreate_deps: bool,
    /// print only the logs of this service
    #[argh(option, arg_name = "list")]
    pub attach: Vec<String>,
    /// also print the logs of dependencies
    #[argh(switch)]
    pub attach_dependencies: bool,
    /// has no effect: skep shows no menu
    #[argh(option, arg_name = "bool", from_str_fn(value::boolean))]
    pub menu: Option<bool>,
    /// do not print the logs of this service
    #[argh(option, arg_name = "list")]
    pub no_attach: Vec<String>,
    /// suppress the builder's progress output
    #[argh(switch)]
    pub quiet_build: bool,
    /// delete the anonymous volumes of the named services, and start with new ones
    #[argh(switch, short = 'V')]
    pub renew_anon_volumes: bool,
    /// seconds until SIGKILL for each container that this command stops
    #[argh(option, arg_name = "seconds", from_str_fn(value::seconds), short = 't')]
    pub timeout: Option<u64>,
    /// has no effect: this command asks no questions
    #[argh(switch, short = 'y')]
    pub yes: bool,
    /// build images first, even if they exist
    #[argh(switch)]
    pub build: bool,
    /// create services, but leave them stopped
    #[argh(switch)]
    pub no_start: bool,
    /// stop all services when a container exits
    #[argh(switch)]
    pub abort_on_container_exit: bool,
    /// stop all services when a container fails
    #[argh(switch)]
    pub abort_on_container_failure: bool,
    /// exit once the services have started, instead of following their logs
    #[argh(switch, short = 'd')]
    pub detach: bool,
    /// print what would be created, changed and removed, and change nothing
    #[argh(switch)]
    pub dry_run: bool,
    /// exit with this service's status; implies --abort-on-container-exit
    #[argh(option, arg_name = "string")]
    pub exit_code_from: Option<String>,
    /// replace the containers even if nothing has changed
    #[argh(switch)]
    pub force_recreate: bool,
    /// build no image, even if it is missing
    #[argh(switch)]
    pub no_build: bool,
    /// print no colours
    #[argh(switch)]
    pub no_color: bool,
    /// do not prefix log lines with their service
    #[argh(switch)]
    pub no_log_prefix: bool,
    /// do not start dependencies
    #[argh(switch)]
    pub no_deps: bool,
    /// do not apply changes to existing services
    #[argh(switch)]
    pub no_recreate: bool,
    /// when to pull images: "always", "missing" or "never" (default "missing")
    #[argh(option, arg_name = "string")]
    pub pull: Option<String>,
    /// suppress progress output
    #[argh(switch)]
    pub quiet_pull: bool,
    /// remove the services that are not in the file
    #[argh(switch)]
    pub remove_orphans: bool,
    /// override a number of replicas, as SERVICE=COUNT
    #[argh(option, arg_name = "list")]
    pub scale: Vec<String>,
    /// deploy although the folder is outdated, lacks a file of the last deploy, or is half restored
    #[argh(switch)]
    pub trust_folder: bool,
    /// show timestamps
    #[argh(switch)]
    pub timestamps: bool,
    /// wait until the services are healthy; implies --detach
    #[argh(switch)]
    pub wait: bool,
    /// fail after this many seconds of waiting
    #[argh(option, arg_name = "seconds", from_str_fn(value::seconds))]
    pub wait_timeout: Option<u64>,
    /// only these services
    #[argh(positional)]
    pub services: Vec<String>,
}

/// Update services to the newest images or to a folder's revision, and roll back if one fails
#[derive(Clone, Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "update", note = "[SERVICE...]")]
pub struct Update {
    /// list what would change, and change nothing
    #[argh(switch)]
    pub dry_run: bool,
    /// apply the revision in this folder, if it is newer than the project's
    #[argh(option, arg_name = "dir")]
    pub from: Option<String>,
    /// also take a newer image that was loaded or built under a service's tag
    #[argh(switch)]
    pub loaded: bool,
    /// seconds for which a new container must work (default 15)
    #[argh(option, arg_name = "seconds", default = "15", from_str_fn(value::seconds))]
    pub monitor: u64,
    /// keep clients out during a migration, and restore the data if it fails; needs a standby
    #[argh(switch)]
    pub restore_data: bool,
    /// accept failed revisions, and failed or older images, and continue an unfinished update
    #[argh(switch)]
    pub retry: bool,
    /// roll back an unfinished update
    #[argh(switch)]
    pub rollback: bool,
    /// apply the revision although it lacks a file of the last deploy, or renames the project
    #[argh(switch)]
    pub trust_folder: bool,
    /// seconds for a service to become healthy or complete (default 600)
    #[argh(option, arg_name = "seconds", default = "600", from_str_fn(value::seconds))]
    pub wait_timeout: u64,
    /// only these services
    #[argh(positional)]
    pub services: Vec<String>,
}
