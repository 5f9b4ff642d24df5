//! A volume on this node's disk.

use std::path::PathBuf;

use skep_base::time::Wall;

use super::service::Labels;

/// One volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Volume {
    pub name: String,
    pub labels: Labels,
    /// Its driver options, which may contain a password.
    pub options: Labels,
    pub created: Wall,
    /// Where its content is.
    pub mountpoint: PathBuf,
}

/// A volume's size and users.
#[derive(Clone, Debug)]
pub struct VolumeUsage {
    pub volume: Volume,
    /// `None` for a volume that mounts another file system, which is not measured.
    pub bytes: Option<u64>,
    pub tasks: u64,
}
