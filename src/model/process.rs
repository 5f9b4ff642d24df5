//! A process of a container.

use std::time::Duration;

/// A process, with the IDs that it has on the host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Process {
    pub pid: u64,
    pub parent: u64,
    pub process_group: u64,
    pub session: u64,
    /// The effective user ID, and its name on the host or else the number.
    pub uid: u64,
    pub user: String,
    /// The effective group ID.
    pub gid: u64,
    /// A letter such as `R` or `S`.
    pub state: String,
    /// Device number of the controlling terminal, or zero.
    pub terminal: u64,
    /// Whether its process group is in the foreground of that terminal.
    pub is_foreground: bool,
    pub nice: i64,
    pub threads: u64,
    pub cpu_time: Duration,
    /// Time since the process started.
    pub elapsed: Duration,
    pub virtual_bytes: u64,
    pub resident_bytes: u64,
    /// The executable's name. The process controls it, so it may contain any character.
    pub name: String,
    /// The arguments joined with spaces. Empty for a zombie. May contain any character.
    pub command_line: String,
}
