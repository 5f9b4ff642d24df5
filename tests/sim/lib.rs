//! skep's pure modules, compiled from their production sources for the simulation.
//!
//! The simulation needs optimised code. A separate package lets cargo optimise these modules
//! without the rest of skep and its dependencies.

// `--all-targets` ignores `test = false`.
#![cfg(not(test))]
#![allow(
    dead_code,
    unused_imports,
    unused_macros,
    reason = "the I/O modules that use some of these items are not compiled here"
)]

#[path = "../../src/base/mod.rs"]
pub mod base;
#[path = "../../src/logic/mod.rs"]
pub mod logic;
#[path = "../../src/model/mod.rs"]
pub mod model;
