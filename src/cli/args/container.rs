//! `container …` and `inspect`.

use argh::{ArgsInfo, FromArgs};

use super::group::command_group;
use crate::parse::value::{self, Filter};

command_group! {
    /// Manage the containers of tasks on any node
    Container = "container", ContainerCommand {
        Attach(Attach),
        Cp(super::cp::Cp),
        Create(super::run::Create),
        Exec(super::exec::Exec),
        Inspect(Inspect),
        Kill(Kill),
        Logs(Logs),
        Ls(Ls),
        Pause(Pause),
        Port(Port),
        Prune(Prune),
        Restart(Restart),
        Rm(Rm),
        Run(super::run::Run),
        Start(Start),
        Stats(super::usage::Stats),
        Stop(Stop),
        Top(super::usage::Top),
        Unpause(Unpause),
        Wait(Wait),
    }
}

/// Display detailed information on objects of any type
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "inspect", note = "NAME|ID [NAME|ID...]")]
pub struct InspectAny {
    /// format output using a Go template, or "json"
    #[argh(option, arg_name = "string", short = 'f')]
    pub format: Option<String>,
    /// only inspect objects of this type, such as "container" or "task"
    #[argh(option, arg_name = "string", long = "type")]
    pub kind: Option<String>,
    #[argh(positional)]
    pub names: Vec<String>,
}

/// Display detailed information on one or more containers
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "inspect", note = "CONTAINER [CONTAINER...]")]
pub struct Inspect {
    /// format output using a Go template, or "json"
    #[argh(option, arg_name = "string", short = 'f')]
    pub format: Option<String>,
    #[argh(positional)]
    pub containers: Vec<String>,
}

/// Send a signal to one or more running containers
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "kill", note = "CONTAINER [CONTAINER...]")]
pub struct Kill {
    /// signal to send to the container (default "KILL")
    #[argh(option, arg_name = "string", short = 's')]
    pub signal: Option<String>,
    #[argh(positional)]
    pub containers: Vec<String>,
}

/// Fetch the logs of a container
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "logs", note = "CONTAINER")]
pub struct Logs {
    /// show extra details provided to logs
    #[argh(switch)]
    pub details: bool,
    /// follow log output
    #[argh(switch, short = 'f')]
    pub follow: bool,
    /// show logs since timestamp (e.g. "2013-01-02T13:23:37Z") or relative (e.g. "42m" for 42
    /// minutes)
    #[argh(option, arg_name = "string")]
    pub since: Option<String>,
    /// number of lines to show from the end of the logs (default "all")
    #[argh(option, arg_name = "string", short = 'n')]
    pub tail: Option<String>,
    /// show timestamps
    #[argh(switch, short = 't')]
    pub timestamps: bool,
    /// show logs before a timestamp or relative time
    #[argh(option, arg_name = "string")]
    pub until: Option<String>,
    #[argh(positional)]
    pub container: String,
}

/// List containers
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "ls")]
pub struct Ls {
    /// show all containers (default shows just running)
    #[argh(switch, short = 'a')]
    pub all: bool,
    /// filter output based on conditions provided; "node=NAME" selects a node
    #[argh(option, arg_name = "filter", from_str_fn(value::filter), short = 'f')]
    pub filter: Vec<Filter>,
    /// format output: "table", "table TEMPLATE", "json" or a Go template
    #[argh(option, arg_name = "string")]
    pub format: Option<String>,
    /// show the n last created containers (includes all states)
    #[argh(option, arg_name = "int", short = 'n')]
    pub last: Option<i64>,
    /// show the latest created container (includes all states)
    #[argh(switch, short = 'l')]
    pub latest: bool,
    /// do not truncate output
    #[argh(switch)]
    pub no_trunc: bool,
    /// only display container IDs
    #[argh(switch, short = 'q')]
    pub quiet: bool,
}

/// Restart one or more containers
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "restart", note = "CONTAINER [CONTAINER...]")]
pub struct Restart {
    /// signal to send to the container
    #[argh(option, arg_name = "string", short = 's')]
    pub signal: Option<String>,
    /// seconds to wait before killing the container; -1 waits without a limit
    #[argh(option, arg_name = "seconds", from_str_fn(value::stop_timeout), short = 't')]
    pub timeout: Option<String>,
    #[argh(positional)]
    pub containers: Vec<String>,
}

/// Stop one or more running containers
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "stop", note = "CONTAINER [CONTAINER...]")]
pub struct Stop {
    /// signal to send to the container
    #[argh(option, arg_name = "string", short = 's')]
    pub signal: Option<String>,
    /// seconds to wait before killing the container; -1 waits without a limit
    #[argh(option, arg_name = "seconds", from_str_fn(value::stop_timeout), short = 't')]
    pub timeout: Option<String>,
    #[argh(positional)]
    pub containers: Vec<String>,
}

/// Connect this terminal to a running container
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "attach", note = "CONTAINER")]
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
    #[argh(positional)]
    pub container: String,
}

/// Freeze the processes of one or more containers
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "pause", note = "CONTAINER [CONTAINER...]")]
pub struct Pause {
    #[argh(positional)]
    pub containers: Vec<String>,
}

/// Resume one or more paused containers
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "unpause", note = "CONTAINER [CONTAINER...]")]
pub struct Unpause {
    #[argh(positional)]
    pub containers: Vec<String>,
}

/// List the published ports of a container
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "port", note = "CONTAINER [PRIVATE_PORT]")]
pub struct Port {
    #[argh(positional)]
    pub container: String,
    #[argh(positional)]
    pub port: Option<String>,
}

/// Remove the stopped containers of "run", "create" and "compose run"
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "prune")]
pub struct Prune {
    /// only containers created before a time, as in "until=24h"
    #[argh(option, arg_name = "filter")]
    pub filter: Option<String>,
    /// do not prompt for confirmation
    #[argh(switch, short = 'f')]
    pub force: bool,
}

/// Remove one or more containers of "run" or "compose up"
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "rm", note = "CONTAINER [CONTAINER...]")]
pub struct Rm {
    /// kill a running container, and ignore a missing one
    #[argh(switch, short = 'f')]
    pub force: bool,
    /// also remove its anonymous volumes
    #[argh(switch, short = 'v')]
    pub volumes: bool,
    #[argh(positional)]
    pub containers: Vec<String>,
}

/// Start one or more stopped containers
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "start", note = "CONTAINER [CONTAINER...]")]
pub struct Start {
    /// print its output, and exit with its status
    #[argh(switch, short = 'a')]
    pub attach: bool,
    /// override the key sequence for detaching
    #[argh(option, arg_name = "string")]
    pub detach_keys: Option<String>,
    /// also forward standard input
    #[argh(switch, short = 'i')]
    pub interactive: bool,
    #[argh(positional)]
    pub containers: Vec<String>,
}

/// Wait until one or more containers have exited, and print their exit codes
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "wait", note = "CONTAINER [CONTAINER...]")]
pub struct Wait {
    #[argh(positional)]
    pub containers: Vec<String>,
}
