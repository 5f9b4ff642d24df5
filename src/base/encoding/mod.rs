//! How stored and transmitted data is framed and versioned.

pub mod schema;
pub mod wire;

/// The highest feature level that this release supports ([`schema`]).
/// Levels up to 13 are released and frozen: an addition needs a higher one.
pub const FEATURE_LEVEL: u32 = 14;
