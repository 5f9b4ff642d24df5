//! `check`, `completion`, `upgrade` and `uninstall`.

use argh::{ArgsInfo, FromArgs};

/// Check that this host meets skep's requirements and suggest fixes
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "check")]
pub struct Check {
    /// on a manager: check all nodes and the connections between them instead
    #[argh(switch)]
    pub cluster: bool,
    /// directory of the daemon's persistent state (default: the running daemon's, or from
    /// daemon.json)
    #[argh(option, arg_name = "string")]
    pub data_root: Option<String>,
    /// with --cluster: the output format, "table" (default) or "json"
    #[argh(option, arg_name = "string")]
    pub format: Option<String>,
    /// with --cluster: also let metered workers test ports, path MTUs and name servers
    #[argh(switch)]
    pub metered: bool,
    /// with --cluster: also fail for every problem that the dashboard lists
    #[argh(switch)]
    pub strict: bool,
}

/// Upgrade skep on this host or on all nodes, without interrupting containers or connections
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "upgrade", note = "[FILE|FOLDER]")]
pub struct Upgrade {
    /// on a manager: upgrade all nodes, one at a time, to the release in FOLDER
    #[argh(switch)]
    pub cluster: bool,
    /// directory of the daemon's persistent state (default: from daemon.json, or "/var/lib/skep")
    #[argh(option, arg_name = "string")]
    pub data_root: Option<String>,
    /// check the release without installing it
    #[argh(switch)]
    pub dry_run: bool,
    /// end the rollback window and enable the new release's features (on a manager, without FILE)
    #[argh(switch)]
    pub finalize: bool,
    /// with --cluster: proceed although a manager is away, or a service may restart
    #[argh(switch)]
    pub force: bool,
    /// install the release that a manager has sent, with the unlock key from standard input
    #[argh(switch, hidden_help)]
    pub staged: bool,
    /// the new binary, or the folder of a release
    #[argh(positional)]
    pub file: Option<String>,
}

/// Leave the swarm and remove skep and all its data from this host
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "uninstall")]
pub struct Uninstall {
    /// directory of the daemon's persistent state (default: from daemon.json, or "/var/lib/skep")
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
    #[argh(positional)]
    pub shell: String,
}
