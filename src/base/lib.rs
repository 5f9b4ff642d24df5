//! Leaf utilities with no I/O and no domain logic.

#[macro_use]
mod macros;

pub mod api_access;
pub mod base64;
pub mod collections;
pub mod duration;
pub mod error_chain;
pub mod escape;
pub mod exec_protocol;
pub mod http_request;
pub mod id;
pub mod io_error;
pub mod nearest;
pub mod probe_protocol;
pub mod rng;
pub mod shim_wire;
pub mod sync;
pub mod text_file;
pub mod time;
pub mod units;
