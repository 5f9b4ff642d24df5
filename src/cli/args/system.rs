//! `info`, `version`, `system` and `daemon`.

use argh::{ArgsInfo, FromArgs};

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

/// Manage skep
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "system")]
pub struct System {
    #[argh(subcommand)]
    /// the command
    pub command: SystemCommand,
}

/// Subcommands of `system`.
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand)]
#[allow(missing_docs, reason = "each variant carries the documented arguments of one command")]
pub enum SystemCommand {
    DialStdio(DialStdio),
    Info(Info),
    Shutdown(Shutdown),
}

/// Connect standard input and output to the daemon's socket (used by ssh:// hosts)
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "dial-stdio")]
pub struct DialStdio {}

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
