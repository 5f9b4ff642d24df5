//! Tar archives of directory trees, for the daemon and the CLI.
//!
//! [`TarStream`] parses an archive, [`Packer`] creates one from a tree, and [`extract`] writes one
//! into a tree. All of them stream, so a file's size does not affect their memory. [`Backup`] and
//! [`restore`] make exact copies of a whole directory.
//!
//! **Invariant:** neither an archive nor a tree is trusted, and another process may change a tree
//! at any time. Every file is first opened with `O_PATH`, which has no side effects, and is then
//! checked and used through that descriptor.

mod acl;
mod backup;
mod decompress;
mod error;
mod exact;
mod extract;
pub(crate) mod header;
mod listing;
pub(crate) mod metadata;
pub(crate) mod mounts;
pub(crate) mod origin;
mod pack;
mod privileged;
mod reader;
mod sparse;
#[cfg(test)]
mod tests;
mod tree;

pub(crate) use acl::is_acl;
pub(crate) use backup::{Backup, copy_backup, find_directories, restore};
pub(crate) use decompress::decompress;
pub use error::ArchiveError;
pub(crate) use extract::{ExtractOptions, Extracted, Owner, Rename, extract};
pub(crate) use listing::for_each_file;
pub(crate) use pack::Packer;
pub(crate) use privileged::Privileged;
pub(crate) use reader::{Entry, Kind, TarStream};
pub(crate) use tree::{Symlinks, Tree, descriptor_path, open_child_on_same_mount};
