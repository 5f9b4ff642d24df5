//! How stored and transmitted data is framed and versioned.

pub mod schema;
pub mod wire;
