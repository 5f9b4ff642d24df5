//! Tests of the client-only build. They need neither root nor a node, so they also run on macOS.
//!
//! `SKEP_CLIENT` names another binary to test, such as a release file.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::unwrap_used,
    clippy::panic,
    reason = "test: runs programs and panics on errors"
)]

mod copy;
mod hosts;
mod laptop;
mod signals;
