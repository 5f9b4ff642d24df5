//! Encryption at rest of the keys and secrets that a node stores.

pub mod sealed_copies;
pub mod vault;
