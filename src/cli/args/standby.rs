//! `volume standby …`, `volume promote`, `volume clear-alarm`, `volume history` and `volume restore`.

use argh::{ArgsInfo, FromArgs};

use super::flatten::flatten;
use super::group::command_group;
use crate::parse::value;

command_group! {
    /// Manage the copies of volumes that other nodes keep
    Standby = "standby", StandbyCommand {
        Add(Add),
        Ls(Ls),
        Rm(Rm),
    }
}

flatten! {
    Add { own: AddTarget, flags: AddFlags }
}

/// Keep a copy of a volume or bind source on another node, or change the settings of that copy
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "add", note = "VOLUME|PATH")]
pub struct AddTarget {
    #[argh(positional)]
    pub volume: String,
}

/// The flags of `volume standby add` and `compose standby add`.
#[derive(Debug, FromArgs, ArgsInfo)]
pub struct AddFlags {
    /// exit immediately instead of waiting for the first copy
    #[argh(switch, short = 'd')]
    pub detach: bool,
    /// leave out a volume or bind source; after a promotion, services get what the
    /// standby's node has there
    #[argh(option, arg_name = "name")]
    pub exclude: Vec<String>,
    /// promote the copy once the volume's node has failed for this long (default 0: never)
    #[argh(option, arg_name = "duration", from_str_fn(value::duration))]
    pub failover_after: Option<i64>,
    /// disk space for restore points (default 1GiB)
    #[argh(option, arg_name = "bytes", from_str_fn(value::bytes))]
    pub history_size: Option<i64>,
    /// copy a volume or bind source that was excluded, or is large and read-only
    #[argh(option, arg_name = "name")]
    pub include: Vec<String>,
    /// time between two rounds of copying (default 1m)
    #[argh(option, arg_name = "duration", from_str_fn(value::duration))]
    pub interval: Option<i64>,
    /// age at which the copy counts as behind (default: 1.5 intervals, at least 90s)
    #[argh(option, arg_name = "duration", from_str_fn(value::duration))]
    pub max_age: Option<i64>,
    /// longest pause of the services in a round (default: what is needed, up to 5s)
    #[argh(option, arg_name = "duration", from_str_fn(value::duration))]
    pub max_pause: Option<i64>,
    /// the node that keeps the copy (default: the one with the fewest standbys)
    #[argh(option, arg_name = "node")]
    pub node: Option<String>,
    /// after a boot, start the services once the node that could have taken over has been missing
    /// for this long; for one or two managers (default 0: never)
    #[argh(option, arg_name = "duration", from_str_fn(value::duration))]
    pub start_alone_after: Option<i64>,
}

/// List standby copies and their ages
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "ls")]
pub struct Ls {
    /// format output: "table", "table TEMPLATE", "json" or a Go template
    #[argh(option, arg_name = "string")]
    pub format: Option<String>,
    /// only display names
    #[argh(switch, short = 'q')]
    pub quiet: bool,
}

/// Delete a standby copy and its restore points
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "rm", note = "VOLUME|PATH")]
pub struct Rm {
    /// delete the oldest Detached copy, even if the data has a standby
    #[argh(switch)]
    pub detached: bool,
    /// do not prompt for confirmation
    #[argh(switch, short = 'f')]
    pub force: bool,
    /// the standby's node, if there are several
    #[argh(option, arg_name = "node")]
    pub node: Option<String>,
    #[argh(positional)]
    pub volume: String,
}

/// Run the services of a volume on its standby copy
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "promote", note = "VOLUME|PATH [NODE]")]
pub struct Promote {
    /// use the copy even if files in it are damaged, when it cannot be repaired
    #[argh(switch)]
    pub allow_damaged: bool,
    /// promote even if the restore points cannot be kept for lack of room or time
    #[argh(switch)]
    pub allow_history_loss: bool,
    /// do not prompt for confirmation, and accept the loss of writes that cannot be copied
    #[argh(switch, short = 'f')]
    pub force: bool,
    #[argh(positional)]
    pub volume: String,
    #[argh(positional)]
    pub node: Option<String>,
}

/// End the alarm about damaged files that a node has found after a promotion
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "clear-alarm", note = "VOLUME|PATH")]
pub struct ClearAlarm {
    /// the node with the alarm (default: this one)
    #[argh(option, arg_name = "node")]
    pub node: Option<String>,
    #[argh(positional)]
    pub volume: String,
}

/// List the restore points of a volume
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "history", note = "VOLUME|PATH")]
pub struct History {
    /// format output: "table", "table TEMPLATE", "json" or a Go template
    #[argh(option, arg_name = "string")]
    pub format: Option<String>,
    /// the standby's node, if there are several; "self" needs no manager
    #[argh(option, arg_name = "node")]
    pub node: Option<String>,
    /// only display times
    #[argh(switch, short = 'q')]
    pub quiet: bool,
    #[argh(positional)]
    pub volume: String,
}

/// Return a volume to a restore point, or copy that point into a new volume
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "restore", note = "VOLUME|PATH")]
pub struct Restore {
    /// with --into: use the copy even if files in it are damaged
    #[argh(switch)]
    pub allow_damaged: bool,
    /// use the last point up to this time (e.g. "2026-01-02T13:23:37") or age (e.g. "42m" or "3d")
    #[argh(option, arg_name = "string")]
    pub at: Option<String>,
    /// do not prompt for confirmation
    #[argh(switch, short = 'f')]
    pub force: bool,
    /// create this volume on the standby's node, and leave the original unchanged
    #[argh(option, arg_name = "string")]
    pub into: Option<String>,
    /// the standby's node, if there are several; "self" needs no manager
    #[argh(option, arg_name = "node")]
    pub node: Option<String>,
    #[argh(positional)]
    pub volume: String,
}
