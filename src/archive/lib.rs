//! Tar archives of directory trees, for the daemon and the CLI.
//!
//! [`TarStream`] parses an archive, [`Packer`] creates one from a tree, and [`extract`] writes one
//! into a tree. All of them stream, so a file's size does not affect their memory. [`Backup`] and
//! [`restore`] make exact copies of a whole directory.
//!
//! **Invariant:** neither an archive nor a tree is trusted, and another process may change a tree
//! at any time. On a node, every file is first opened with `O_PATH`, which has no side effects, and is then
//! checked and used through that descriptor.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this crate performs I/O and may use clocks, threads and randomness"
)]

mod acl;
mod backup;
mod decompress;
mod error;
mod exact;
mod extract;
pub mod header;
mod listing;
pub mod metadata;
pub mod mounts;
pub mod origin;
mod pack;
mod platform;
mod privileged;
mod reader;
mod sparse;
#[cfg(test)]
mod tests;
mod tree;

pub use acl::is_acl;
pub use backup::{Backup, copy_backup, find_directories, restore};
pub use decompress::decompress;
pub use error::ArchiveError;
pub use extract::{ExtractOptions, Extracted, Owner, Rename, extract};
pub use listing::for_each_file;
pub use pack::Packer;
pub use platform::{create_unnamed, link_unnamed, open_child_on_same_mount, open_handle};
#[cfg(target_os = "linux")]
pub use platform::{descriptor_path, open_with_retries};
pub use privileged::Privileged;
pub use reader::{Entry, Kind, TarStream};
pub use tree::{Symlinks, Tree};
