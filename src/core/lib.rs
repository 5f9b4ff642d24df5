//! The part of skep that performs no I/O. The binary and the simulator both depend on it.

#[macro_use]
pub mod base;
pub mod logic;
pub mod model;
