//! The subset of `tokio` that chitchat uses, implemented on smol. `[patch.crates-io]` substitutes
//! this package for the real one, so that unmodified chitchat runs without tokio's runtime.
//!
//! This is not a general replacement: each item provides only the behaviour that chitchat relies
//! on. Two items differ from tokio. [`runtime::Runtime`] runs on a single thread supplied by its
//! owner, and [`net::Datagram`] is the transport behind a [`net::UdpSocket`], which lets skep
//! encrypt chitchat's messages.

#![forbid(unsafe_code)]
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "I/O shell: sockets and clocks are what tokio is asked for"
)]

pub mod net;
pub mod runtime;
#[doc(hidden)]
pub mod select;
pub mod sync;
pub mod task;
pub mod time;

pub use task::spawn;

#[cfg(test)]
mod tests;
