//! How stored and transmitted data is framed and versioned.

pub mod schema;
pub mod v1;
pub mod v2;
pub mod wire;
