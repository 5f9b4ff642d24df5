//! `check`, `completion`, `upgrade` and `uninstall`.

use argh::{ArgsInfo, FromArgs};

/// Tell whether this machine has what skep needs, and what to do where it has not
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "check")]
pub struct Check {
    /// directory of the daemon's persistent state (default: the running daemon's, or "/var/lib/skep")
    #[argh(option, arg_name = "string")]
    pub data_root: Option<String>,
}

/// Replace this machine's skep by another; containers and connections go on
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "upgrade", note = "[FILE]")]
pub struct Upgrade {
    /// directory of the daemon's persistent state (default "/var/lib/skep")
    #[argh(option, arg_name = "string")]
    pub data_root: Option<String>,
    /// end the rollback window and enable the new release's features (on a manager, without FILE)
    #[argh(switch)]
    pub finalize: bool,
    /// the new program
    #[argh(positional)]
    pub file: Option<String>,
}

/// Leave the swarm and remove skep and all its data from this machine
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "uninstall")]
pub struct Uninstall {
    /// directory of the daemon's persistent state (default "/var/lib/skep")
    #[argh(option, arg_name = "string")]
    pub data_root: Option<String>,
    /// do not prompt for confirmation
    #[argh(switch, short = 'f')]
    pub force: bool,
}

/// Print the completion script for a shell
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "completion", note = "(bash|zsh|fish)")]
pub struct Completion {
    /// the shell
    #[argh(positional)]
    pub shell: String,
}
