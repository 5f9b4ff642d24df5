//! `volume …`.

use argh::{ArgsInfo, FromArgs};

use super::group::command_group;
use super::standby::{ClearAlarm, History, Promote, Restore, Standby};
use crate::parse::value::{self, Filter};

command_group! {
    /// Manage volumes
    Volume = "volume", VolumeCommand {
        AcceptDisk(AcceptDisk),
        ClearAlarm(ClearAlarm),
        Create(Create),
        Export(Export),
        History(History),
        Import(Import),
        Inspect(Inspect),
        Ls(Ls),
        Move(Move),
        Promote(Promote),
        Prune(Prune),
        Release(Release),
        Restore(Restore),
        Rm(Rm),
        Standby(Standby),
        Synchronize(Synchronize),
    }
}

/// Let services start on the disk that has replaced the one with their data, even if it is empty
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "accept-disk", note = "VOLUME")]
pub struct AcceptDisk {
    /// the node with the disk (default: this one)
    #[argh(option, arg_name = "string")]
    pub node: Option<String>,
    #[argh(positional)]
    pub volume: String,
}

/// Create a volume
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "create", note = "[VOLUME]")]
pub struct Create {
    /// specify volume driver name (default "local")
    #[argh(option, arg_name = "string", short = 'd')]
    pub driver: Option<String>,
    /// set metadata for a volume
    #[argh(option, arg_name = "list")]
    pub label: Vec<String>,
    /// set driver specific options
    #[argh(option, arg_name = "map", short = 'o')]
    pub opt: Vec<String>,
    /// the volume's name, instead of the argument
    #[argh(option, arg_name = "string")]
    pub name: Option<String>,
    #[argh(positional)]
    pub volume: Option<String>,
}

/// Write a volume or bind source of any node to a tar archive, briefly pausing its writers
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "export", note = "VOLUME")]
pub struct Export {
    /// pause the tasks for the whole export instead of making a temporary copy
    #[argh(switch)]
    pub no_copy: bool,
    /// keep the tasks running, although the archive may then be inconsistent
    #[argh(switch)]
    pub no_pause: bool,
    /// the node to read from (default: the node with the claim or the only copy)
    #[argh(option, arg_name = "string")]
    pub node: Option<String>,
    /// write to a file instead of STDOUT
    #[argh(option, arg_name = "string", short = 'o')]
    pub output: Option<String>,
    /// suppress progress output
    #[argh(switch, short = 'q')]
    pub quiet: bool,
    #[argh(positional)]
    pub volume: String,
}

/// Create or fill a volume or bind source on any node from a tar archive (plain, gzip or zstd)
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "import", note = "VOLUME")]
pub struct Import {
    /// read from a file instead of STDIN
    #[argh(option, arg_name = "string", short = 'i')]
    pub input: Option<String>,
    /// the node to write to (default: the node with the claim or the only copy, or this one)
    #[argh(option, arg_name = "string")]
    pub node: Option<String>,
    /// suppress progress output
    #[argh(switch, short = 'q')]
    pub quiet: bool,
    /// delete the content of a volume, or rename a bind source, that is not empty
    #[argh(switch)]
    pub replace: bool,
    #[argh(positional)]
    pub volume: String,
}

/// Display detailed information on one or more volumes
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "inspect", note = "VOLUME [VOLUME...]")]
pub struct Inspect {
    /// format output using a Go template, or "json"
    #[argh(option, arg_name = "string", short = 'f')]
    pub format: Option<String>,
    #[argh(positional)]
    pub volumes: Vec<String>,
}

/// List volumes
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "ls")]
pub struct Ls {
    /// list the bind sources that services have claimed (managers only)
    #[argh(switch)]
    pub binds: bool,
    /// list the named volumes of all nodes, with their services (managers only)
    #[argh(switch)]
    pub cluster: bool,
    /// provide filter values (e.g. "label=<label>")
    #[argh(option, arg_name = "filter", from_str_fn(value::filter), short = 'f')]
    pub filter: Vec<Filter>,
    /// format output: "table", "table TEMPLATE", "json" or a Go template
    #[argh(option, arg_name = "string")]
    pub format: Option<String>,
    /// only display volume names
    #[argh(switch, short = 'q')]
    pub quiet: bool,
}

/// Move a volume or bind source and its services to NODE
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "move", note = "[VOLUME] [NODE]")]
pub struct Move {
    /// cancel the move of VOLUME, or the report of its old copy
    #[argh(switch)]
    pub cancel: bool,
    /// exit immediately instead of waiting for the move to complete
    #[argh(switch, short = 'd')]
    pub detach: bool,
    /// do not prompt for confirmation on a terminal if other bind sources move too
    #[argh(switch, short = 'f')]
    pub force: bool,
    /// the source node, if several nodes have the volume
    #[argh(option, arg_name = "node")]
    pub from: Option<String>,
    /// list current and recent moves
    #[argh(switch)]
    pub list: bool,
    /// the volume and the target node
    #[argh(positional)]
    pub arguments: Vec<String>,
}

/// Remove unused local volumes
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "prune")]
pub struct Prune {
    /// remove all unused volumes, not just anonymous ones
    #[argh(switch, short = 'a')]
    pub all: bool,
    /// provide filter values (e.g. "label=<label>")
    #[argh(option, arg_name = "filter", from_str_fn(value::filter))]
    pub filter: Vec<Filter>,
    /// do not prompt for confirmation
    #[argh(switch, short = 'f')]
    pub force: bool,
}

/// Let the services that use a volume or bind source start on another copy, or without its data
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "release", note = "VOLUME|PATH")]
pub struct Release {
    /// do not prompt for confirmation
    #[argh(switch, short = 'f')]
    pub force: bool,
    /// the node whose copy the services use from now on
    #[argh(option, arg_name = "node")]
    pub to: Option<String>,
    /// the volume, or the absolute path of a bind source
    #[argh(positional)]
    pub volume: String,
}

/// Remove one or more volumes. You cannot remove a volume that is in use by a running container.
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "rm", note = "VOLUME [VOLUME...]")]
pub struct Rm {
    /// force the removal of one or more volumes
    #[argh(switch, short = 'f')]
    pub force: bool,
    /// the node to remove them from (default: the one with the only copy)
    #[argh(option, arg_name = "string")]
    pub node: Option<String>,
    #[argh(positional)]
    pub volumes: Vec<String>,
}

/// Merge the edits that this node and NODE have made to a configuration file or directory
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "sync", note = "PATH NODE")]
pub struct Synchronize {
    /// take all files from this node, and set the edits of the other one aside
    #[argh(option, arg_name = "node")]
    pub from: Option<String>,
    /// the node whose version wins where both have changed a file
    #[argh(option, arg_name = "node")]
    pub prefer: Option<String>,
    #[argh(positional)]
    pub path: String,
    #[argh(positional)]
    pub node: String,
}
