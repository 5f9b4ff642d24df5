//! The result of loading Compose files, and the loader's access to the file system.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use super::node::Node;

/// Reads the files that a project refers to.
pub trait Files {
    /// Returns the content of the file at the absolute `path`, but at most `limit + 1` bytes.
    fn read(&self, path: &Path, limit: usize) -> io::Result<Vec<u8>>;
}

/// Compose files after interpolation, merging and normalisation.
#[derive(Debug)]
pub struct Project {
    /// The absolute directory against which the relative paths in `root` resolve.
    pub directory: PathBuf,
    /// The variables for interpolation: the process's environment over `.env`.
    pub environment: BTreeMap<String, String>,
    /// The document in long syntax, structured like the output of `docker compose config`.
    pub root: Node,
}
