//! `backup`, `restore` and `takeover`.

use argh::{ArgsInfo, FromArgs};

/// Write the swarm's state, with its secrets and CA, to an encrypted file
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "backup", note = "FILE|-")]
pub struct Backup {
    /// file that holds the passphrase (default: $SKEP_PASSPHRASE, or a prompt)
    #[argh(option, arg_name = "string")]
    pub passphrase_file: Option<String>,
    /// the file to write, or - for standard output
    #[argh(positional)]
    pub file: String,
}

/// Restore a swarm from a backup, with this host as its only manager
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "restore", note = "[FILE|-]")]
pub struct Restore {
    /// advertised address (format: "<ip|interface>[:port]")
    #[argh(option, arg_name = "string")]
    pub advertise_addr: Option<String>,
    /// only check the file and the passphrase
    #[argh(switch)]
    pub check: bool,
    /// directory of the daemon's persistent state, when restore starts it (default: from
    /// daemon.json, or "/var/lib/skep")
    #[argh(option, arg_name = "string")]
    pub data_root: Option<String>,
    /// exit immediately instead of waiting for the workers to reconnect
    #[argh(switch, short = 'd')]
    pub detach: bool,
    /// directory of the daemon's volatile state, when restore starts it (default "/run/skep")
    #[argh(option, arg_name = "string")]
    pub exec_root: Option<String>,
    /// restore even if a manager of the swarm still runs; its state is discarded
    #[argh(switch)]
    pub force: bool,
    /// listen address (format: "<ip|interface>[:port]") (default 0.0.0.0:2377)
    #[argh(option, arg_name = "node-addr")]
    pub listen_addr: Option<String>,
    /// file that holds the passphrase (default: $SKEP_PASSPHRASE, or a prompt)
    #[argh(option, arg_name = "string")]
    pub passphrase_file: Option<String>,
    /// show what is left to do after a restore
    #[argh(switch)]
    pub status: bool,
    /// the backup, or - for standard input
    #[argh(positional)]
    pub file: Option<String>,
}

/// Continue on this node after others were lost: restore a quorum and promote the standby copies
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "takeover", note = "[BACKUP]")]
pub struct Takeover {
    /// promote a copy even if some of its files are damaged
    #[argh(switch)]
    pub allow_damaged: bool,
    /// promote even if the restore points cannot be kept for lack of room or time
    #[argh(switch)]
    pub allow_history_loss: bool,
    /// do not prompt for confirmation
    #[argh(switch, short = 'f')]
    pub force: bool,
    /// file that holds the backup's passphrase (default: $SKEP_PASSPHRASE, or a prompt)
    #[argh(option, arg_name = "string")]
    pub passphrase_file: Option<String>,
    /// a backup of the swarm, which only a worker needs
    #[argh(positional)]
    pub file: Option<String>,
}
