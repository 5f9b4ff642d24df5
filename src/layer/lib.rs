//! Describes an image layer in terms of the files of another, for the daemon and the CLI.
//!
//! A *patch* is a list of operations that yields a layer's tar stream, byte for byte. Each operation
//! has literal bytes, names a file of the *base* layer, or has a zstd delta against such a file. The
//! same operations serve three purposes:
//!
//! - A client or a node sends a layer as a patch against a layer that the receiver has.
//! - A [patch archive](archive) holds such patches, with the other files of an image archive.
//! - A node stores a layer as its unpacked files and a [recipe], which is a patch against those.
//!
//! **Invariant:** no patch is trusted. Its reader opens files only through [`Files`], and needs a
//! bounded amount of memory. The caller verifies the diff ID of the result.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this crate performs I/O and may use clocks, threads and randomness"
)]

#[macro_use]
extern crate skep_base;

mod apply;
pub mod archive;
mod base;
mod delta;
mod encode;
mod hashing;
mod operations;
pub mod recipe;
mod records;
mod region;
mod split;
pub mod stream;
#[cfg(test)]
mod tests;

pub use apply::{PatchError, PatchReader};
pub use base::{Base, Sample};
pub use hashing::{ContentHasher, HashingReader, digest_of, finish_digest};
pub use records::Effort;
pub use region::{Files, Region};
pub use split::{Compression, FileInfo, Listing, Splitter, Totals, stored_path};
