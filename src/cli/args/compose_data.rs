//! `compose standby …`, `compose move`, `compose backup` and `compose restore`.

use argh::{ArgsInfo, FromArgs};

use super::flatten::flatten;
use super::group::command_group;
use super::standby::{AddFlags, Ls};

command_group! {
    /// Manage the copy of the project's data that another node keeps
    Standby = "standby", StandbyCommand {
        Add(Add),
        Ls(Ls),
        Rm(Rm),
    }
}

flatten! {
    Add { own: AddProject, flags: AddFlags }
}

/// Keep a copy of all the project's data on another node, or change the settings of that copy
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "add")]
pub struct AddProject {}

/// Delete the project's standby copies and their restore points
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "rm")]
pub struct Rm {
    /// do not prompt for confirmation
    #[argh(switch, short = 'f')]
    pub force: bool,
}

/// Move the project with its data to a node, by default to this one
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "move", note = "[NODE]")]
pub struct Move {
    /// do not prompt for confirmation
    #[argh(switch, short = 'f')]
    pub force: bool,
    #[argh(positional)]
    pub node: Option<String>,
}

/// Write the project's files, images, volumes and binds to a folder
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "backup", note = "FOLDER")]
pub struct Backup {
    /// leave out a volume, a bind source or a path in the project's folder
    #[argh(option, arg_name = "name")]
    pub exclude: Vec<String>,
    /// save a volume or bind source although it is large and read-only, or unused
    #[argh(option, arg_name = "name")]
    pub include: Vec<String>,
    /// replace the previous backup even if data has been lost or recreated since
    #[argh(switch)]
    pub replace: bool,
    /// stop the services meanwhile, so that all data shows one instant
    #[argh(switch)]
    pub stop: bool,
    /// also save the pulled images, so that a restore needs no registry
    #[argh(switch)]
    pub with_images: bool,
    #[argh(positional)]
    pub folder: String,
}

/// Restore a backup of a project into the current directory
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "restore", note = "FOLDER")]
pub struct Restore {
    /// do not prompt for confirmation
    #[argh(switch, short = 'f')]
    pub force: bool,
    #[argh(positional)]
    pub folder: String,
}
