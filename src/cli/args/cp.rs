//! `cp`.

use argh::{ArgsInfo, FromArgs};

/// Copy files between the local file system and a container on any node
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(
    subcommand,
    name = "cp",
    note = "CONTAINER:SRC_PATH|SRC_PATH|- DEST_PATH|CONTAINER:DEST_PATH|-"
)]
pub struct Cp {
    /// from a container, keep the owners (needs root); to a container, give the files to its user
    #[argh(switch, short = 'a')]
    pub archive: bool,
    /// always follow a symbolic link in SRC_PATH
    #[argh(switch, short = 'L')]
    pub follow_link: bool,
    /// suppress progress output, which is the default without a terminal
    #[argh(switch, short = 'q')]
    pub quiet: bool,
    #[argh(positional)]
    pub source: String,
    #[argh(positional)]
    pub destination: String,
}
