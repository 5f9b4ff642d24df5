//! The subcommands of `compose` that apply a top-level command to the objects of a project.

use argh::{ArgsInfo, FromArgs};

use crate::parse::value;

/// Connect this terminal to a running service
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "attach", note = "SERVICE")]
pub struct Attach {
    /// override the key sequence for detaching
    #[argh(option, arg_name = "string")]
    pub detach_keys: Option<String>,
    /// do not forward standard input
    #[argh(switch)]
    pub no_stdin: bool,
    /// forward SIGINT and SIGTERM to the container (default true)
    #[argh(option, arg_name = "bool", from_str_fn(value::boolean))]
    pub sig_proxy: Option<bool>,
    /// the replica (default: the first)
    #[argh(option, arg_name = "uint", from_str_fn(value::uint))]
    pub index: Option<u64>,
    #[argh(positional)]
    pub service: String,
}

/// Create services, but leave them stopped
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "create", note = "[SERVICE...]")]
pub struct Create {
    /// print what would be created, changed and removed, and change nothing
    #[argh(switch)]
    pub dry_run: bool,
    /// build images first, even if they exist
    #[argh(switch)]
    pub build: bool,
    /// replace the containers even if nothing has changed
    #[argh(switch)]
    pub force_recreate: bool,
    /// build no image, even if it is missing
    #[argh(switch)]
    pub no_build: bool,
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
    /// has no effect: this command asks no questions
    #[argh(switch, short = 'y')]
    pub yes: bool,
    /// only these services
    #[argh(positional)]
    pub services: Vec<String>,
}

/// Print the events of the containers
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "events", note = "[SERVICE...]")]
pub struct Events {
    /// print each event as a JSON object
    #[argh(switch)]
    pub json: bool,
    /// also show earlier events since a time or duration
    #[argh(option, arg_name = "string")]
    pub since: Option<String>,
    /// stop at a time or duration
    #[argh(option, arg_name = "string")]
    pub until: Option<String>,
    /// only these services
    #[argh(positional)]
    pub services: Vec<String>,
}

/// List the images of the containers
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "images", note = "[SERVICE...]")]
pub struct Images {
    /// format output: "table", "table TEMPLATE", "json" or a Go template
    #[argh(option, arg_name = "string")]
    pub format: Option<String>,
    /// only display IDs
    #[argh(switch, short = 'q')]
    pub quiet: bool,
    /// only these services
    #[argh(positional)]
    pub services: Vec<String>,
}

/// Stop services at once, or send them a signal
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "kill", note = "[SERVICE...]")]
pub struct Kill {
    /// include the services that are not in the file
    #[argh(switch)]
    pub remove_orphans: bool,
    /// the signal (default "SIGKILL")
    #[argh(option, arg_name = "string", short = 's')]
    pub signal: Option<String>,
    /// only these services
    #[argh(positional)]
    pub services: Vec<String>,
}

/// Freeze the processes of services
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "pause", note = "[SERVICE...]")]
pub struct Pause {
    /// only these services
    #[argh(positional)]
    pub services: Vec<String>,
}

/// Print the address at which a port is published
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "port", note = "SERVICE PRIVATE_PORT")]
pub struct Port {
    /// the replica (default: the first)
    #[argh(option, arg_name = "uint", from_str_fn(value::uint))]
    pub index: Option<u64>,
    /// either "tcp" or "udp" (default "tcp")
    #[argh(option, arg_name = "string")]
    pub protocol: Option<String>,
    #[argh(positional)]
    pub service: String,
    #[argh(positional)]
    pub port: String,
}

/// Remove stopped services
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "rm", note = "[SERVICE...]")]
pub struct Rm {
    /// do not ask for confirmation
    #[argh(switch, short = 'f')]
    pub force: bool,
    /// stop the services first
    #[argh(switch, short = 's')]
    pub stop: bool,
    /// also remove their anonymous volumes
    #[argh(switch, short = 'v')]
    pub volumes: bool,
    /// only these services
    #[argh(positional)]
    pub services: Vec<String>,
}

/// Change the number of replicas
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "scale", note = "SERVICE=COUNT [SERVICE=COUNT...]")]
pub struct Scale {
    /// do not start dependencies
    #[argh(switch)]
    pub no_deps: bool,
    #[argh(positional)]
    pub counts: Vec<String>,
}

/// Display the resource usage of running services
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "stats", note = "[SERVICE...]")]
pub struct Stats {
    /// format output: "table", "table TEMPLATE", "json" or a Go template
    #[argh(option, arg_name = "string")]
    pub format: Option<String>,
    /// print one result and exit
    #[argh(switch)]
    pub no_stream: bool,
    /// do not truncate output
    #[argh(switch)]
    pub no_trunc: bool,
    /// only these services
    #[argh(positional)]
    pub services: Vec<String>,
}

/// Display the processes of running services
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "top", note = "[SERVICE...]")]
pub struct Top {
    /// only these services
    #[argh(positional)]
    pub services: Vec<String>,
}

/// Resume paused services
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "unpause", note = "[SERVICE...]")]
pub struct Unpause {
    /// only these services
    #[argh(positional)]
    pub services: Vec<String>,
}

/// Print the release of Docker Compose that skep follows
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "version")]
pub struct Version {
    /// either "pretty" or "json" (default "pretty")
    #[argh(option, arg_name = "string", short = 'f')]
    pub format: Option<String>,
    /// print only the number
    #[argh(switch)]
    pub short: bool,
}

/// List the volumes of the project on all nodes
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "volumes", note = "[SERVICE...]")]
pub struct Volumes {
    /// format output: "table", "table TEMPLATE", "json" or a Go template
    #[argh(option, arg_name = "string")]
    pub format: Option<String>,
    /// only display names
    #[argh(switch, short = 'q')]
    pub quiet: bool,
    /// only these services
    #[argh(positional)]
    pub services: Vec<String>,
}

/// Wait until services have exited, and exit with their status
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "wait", note = "SERVICE [SERVICE...]")]
pub struct Wait {
    /// then remove the project
    #[argh(switch)]
    pub down_project: bool,
    #[argh(positional)]
    pub services: Vec<String>,
}
