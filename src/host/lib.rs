//! The components that act on one machine: containers, stored data, images, task networks, the
//! connections to other nodes, and the installation.
//!
//! They make no cluster decisions. `skep_daemon` calls them with the outputs of `skep_logic`.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this crate performs I/O and may use clocks, threads and randomness"
)]
#![allow(unsafe_code, reason = "system calls that nix does not wrap")]

#[macro_use]
extern crate skep_base;

pub mod cgroup_home;
pub mod data;
pub mod dataplane;
pub mod dns;
pub mod flag_help;
pub mod floating_ip;
mod fs;
pub mod gossip;
pub mod images;
pub mod install;
pub mod net;
pub mod netlink;
pub mod peers;
pub mod pki;
pub mod runtime;
pub mod secrets;
pub mod usage;
