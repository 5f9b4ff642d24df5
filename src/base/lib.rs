//! Utilities that every crate may use: time, IDs, seeded random numbers, units, the
//! frame format of all stored and transmitted data, and the shim's protocols. No I/O.

#[macro_use]
mod macros;

pub mod api_access;
pub mod base64;
pub mod duration;
pub mod encoding;
pub mod error_chain;
pub mod escape;
pub mod exec_protocol;
pub mod hex;
pub mod http_request;
pub mod id;
pub mod io_error;
pub mod jitter;
pub mod nearest;
pub mod percent;
pub mod probe_protocol;
pub mod rng;
pub mod shim_wire;
pub mod sync;
pub mod text_file;
pub mod time;
pub mod units;
