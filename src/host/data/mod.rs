//! The stored data of one node: its volumes, the bind sources of services, and standby copies.
//!
//! [`DataStore`] owns three parts:
//!
//! - [`Volumes`] creates, mounts and removes volumes, and checks volumes and bind sources (`bind`)
//!   against their claims. The container runtime uses only this part.
//! - [`Moves`] performs the steps that move data to another node.
//! - [`Standbys`] sends, receives, restores and promotes standby copies.
//!
//! `archive` imports data, `snapshot` copies it for an export, `status` describes it, and `defect`
//! finds file systems that cannot keep it.
//!
//! This module does not depend on `runtime`. An operation that must find or pause the containers
//! that use some data takes a [`Tasks`](tasks::Tasks) argument.
//!
//! **Threads.** Calls may block, and may be made from any thread. Those that may hang get temporary
//! threads (`fs_timeout`).

pub mod archive;
pub(crate) mod bind;
pub(crate) mod copyup;
pub mod defect;
pub mod error;
mod files;
pub(crate) mod fs_timeout;
mod serve;
pub mod snapshot;
mod standby;
mod status;
pub mod tasks;
mod transfer;
mod version;
pub mod volume;

use std::path::Path;
use std::sync::Arc;

use self::error::DataError;
use self::standby::Standbys;
use self::transfer::Moves;
use self::volume::{Mounter, Volumes};

/// The stored data of one daemon.
#[derive(Debug)]
pub struct DataStore {
    volumes: Arc<Volumes>,
    moves: Moves,
    standbys: Standbys,
}

impl DataStore {
    /// Opens the data below `data_root`, and cleans up after operations that a crash has
    /// interrupted. Volumes with driver options are mounted below `exec_root`.
    ///
    /// # Errors
    /// If the directory of the volumes cannot be created or read.
    pub fn open(data_root: &Path, exec_root: &Path) -> Result<Self, DataError> {
        let mounter = Mounter { data_root: data_root.to_owned(), exec_root: exec_root.to_owned() };
        Volumes::open(data_root.join("volumes"), mounter).map(Self::new)
    }

    fn new(volumes: Volumes) -> Self {
        let volumes = Arc::new(volumes);
        Self {
            moves: Moves::new(Arc::clone(&volumes)),
            standbys: Standbys::new(Arc::clone(&volumes)),
            volumes,
        }
    }

    #[must_use]
    pub const fn volumes(&self) -> &Arc<Volumes> {
        &self.volumes
    }

    #[must_use]
    pub const fn moves(&self) -> &Moves {
        &self.moves
    }

    #[must_use]
    pub const fn standbys(&self) -> &Standbys {
        &self.standbys
    }
}
