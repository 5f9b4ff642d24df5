//! Replacements for the standard `BTreeMap` and `BTreeSet` that compile to much less code.
//!
//! The standard B-tree is compiled again for each key and value type, and skep has hundreds of
//! them. Here the entries are in a `Vec`, and one non-generic B-tree orders their positions.
//!
//! Methods, iteration order, `Debug` output and serde encoding match the standard types. Lookups
//! take O(log n), and insertions and removals amortised O(log n). The differences:
//! - Creating a mutable or consuming iterator takes O(n), even if the caller stops early.
//! - Dropping a map drops its entries in an unspecified but deterministic order.

mod entry;
mod index;
mod iter;
mod map;
mod serialization;
mod set;
#[cfg(test)]
mod tests;

pub use entry::Entry;
pub use map::BTreeMap;
pub use set::BTreeSet;
