//! `events`, `info`, `version`, `system` and `daemon`.

use argh::{ArgsInfo, FromArgs};

use super::group::command_group;
use crate::parse::value::{self, Filter};

/// Start the daemon in the foreground
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "daemon", note = "[ARG...]")]
pub struct Daemon {
    /// arguments passed to the daemon
    #[argh(positional, greedy)]
    pub args: Vec<String>,
}

/// Run a three-node demo swarm on this host
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "demo")]
pub struct Demo {
    /// remove the demo nodes and all their data
    #[argh(switch)]
    pub clean: bool,
    /// name prefix of the demo nodes (default "skep-demo")
    #[argh(option, arg_name = "string")]
    pub name: Option<String>,
}

command_group! {
    /// Manage skep
    System = "system", SystemCommand {
        Df(Df),
        DialStdio(DialStdio),
        Enable(Enable),
        Events(Events),
        Info(Info),
        Prune(Prune),
        Shutdown(Shutdown),
    }
}

/// Connect standard input and output to the daemon's socket (used by ssh:// hosts)
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "dial-stdio")]
pub struct DialStdio {}

/// Show this node's disk usage
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "df")]
pub struct Df {
    /// format output: "table", "table TEMPLATE", "json" or a Go template
    #[argh(option, arg_name = "string")]
    pub format: Option<String>,
    /// show each image, container and volume
    #[argh(switch, short = 'v')]
    pub verbose: bool,
}

/// Show events as they happen; on a manager, those of the whole cluster
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "events")]
pub struct Events {
    /// provide filter values (e.g. "type=service", "event=die")
    #[argh(option, arg_name = "filter", from_str_fn(value::filter), short = 'f')]
    pub filter: Vec<Filter>,
    /// format output using a Go template, or "json"
    #[argh(option, arg_name = "string")]
    pub format: Option<String>,
    /// also show earlier events since a timestamp or a relative time (e.g. "10m")
    #[argh(option, arg_name = "string")]
    pub since: Option<String>,
    /// stop at a timestamp or a relative time (e.g. "0s" for now)
    #[argh(option, arg_name = "string")]
    pub until: Option<String>,
}

/// Remove unused data
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "prune")]
pub struct Prune {
    /// remove all unused images, not just dangling ones
    #[argh(switch, short = 'a')]
    pub all: bool,
    /// provide filter values (e.g. "label=<key>=<value>", "until=24h")
    #[argh(option, arg_name = "filter", from_str_fn(value::filter))]
    pub filter: Vec<Filter>,
    /// do not prompt for confirmation
    #[argh(switch, short = 'f')]
    pub force: bool,
    /// also remove unused anonymous volumes
    #[argh(switch)]
    pub volumes: bool,
}

/// Make systemd start the daemon at every boot, without starting it now
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "enable")]
pub struct Enable {}

/// Stop this node's containers and reschedule their tasks before the host shuts down
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "shutdown")]
pub struct Shutdown {
    /// do nothing unless systemd reports that the system is stopping
    #[argh(switch)]
    pub if_stopping: bool,
}

/// Display system-wide information
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "info")]
pub struct Info {
    /// format output using a Go template, or "json"
    #[argh(option, arg_name = "string", short = 'f')]
    pub format: Option<String>,
}

/// Show the version information
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "version")]
pub struct Version {
    /// format output using a Go template, or "json"
    #[argh(option, arg_name = "string", short = 'f')]
    pub format: Option<String>,
}
