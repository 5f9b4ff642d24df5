//! The proxy: the data plane process, which serves published ports and traffic between tasks.
//!
//! There is one single-threaded proxy per exec root. It receives routes from the daemon and keeps
//! the last table while the daemon is down. It persists nothing. On an upgrade, the new binary
//! takes over the sockets and the old one drains.
//!
//! [`engine`] runs the event loop and dispatches each event to a component:
//!
//! | Component | Owns | Calls |
//! |---|---|---|
//! | [`tcp`] | flows: connections from a client to a task | `tunnel` |
//! | [`udp`] | sessions: the datagrams of one client | `tcp`, for other nodes |
//! | [`tunnel`] | TLS connections to the proxies of other nodes, and relaying | |
//! | [`dns`] | the resolver for tasks | |
//! | [`redirect`] | the sockets that receive traffic from local tasks | |
//! | [`floating_ip`] | the ARP socket and the address of the floating IP | |
//! | [`control`] | the daemon's control socket, and takeover | |
//!
//! Components have private state and borrow a shared [`context::Context`], which holds the clock,
//! the [`poller`] and the routes ([`routing`]). Results flow back against the direction of calls as
//! return values or queued events. [`net`] and [`slab`] are building blocks without proxy state.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this crate performs I/O and may use clocks, threads and randomness"
)]
#![allow(unsafe_code, reason = "splice and file descriptor passing")]

#[macro_use]
extern crate skep_base;

mod context;
mod control;
mod dns;
mod engine;
mod floating_ip;
mod limit_warning;
mod net;
mod poller;
mod redirect;
mod routing;
mod slab;
mod start;
mod tcp;
mod tunnel;
mod udp;

#[cfg(any(test, feature = "fuzzing"))]
pub use dns::fuzz::dns as fuzz_dns;
pub use start::run;
