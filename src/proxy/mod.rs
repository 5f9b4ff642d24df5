//! The proxy: the data plane process, which serves listeners, TCP connections and UDP sessions.
//!
//! There is one single-threaded proxy per exec root. It receives routes from the daemon over a
//! control socket (`crate::model::protocol::control`) and keeps the last table while the daemon is down. On
//! an upgrade, the new binary takes over the sockets and the old one drains. Remote tasks are
//! reached through a tunnel to their node's proxy ([`hop`]).

mod balance;
mod calls;
mod control;
mod datagram;
mod dial;
mod dns;
mod engine;
mod flow;
mod header;
mod hop;
mod hosts;
mod packet;
mod pump;
mod redirect;
mod rival;
mod slab;
mod socket;
mod source;
mod start;
mod tag;
mod takeover;
mod target;

pub use start::run;
