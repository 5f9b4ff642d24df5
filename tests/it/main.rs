//! Integration tests: real kernel, real runc, real namespaces. They need root and fail loudly without.
//!
//! A plain `cargo test` leaves them out. `tests/run.sh` installs the programs that they run; after
//! that, `cargo test --test it NAME` works as root.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::unwrap_used,
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "tests use the host directly and panic on failure"
)]

mod api;
mod backups;
mod budgets;
mod busybox;
mod cli;
mod client;
mod cluster;
mod compose;
mod compose_update;
mod daemon;
mod data_kinds;
mod disk;
mod gossip;
mod images;
mod isolation;
mod net;
mod networking;
mod nginx;
mod node;
mod proxy;
mod runtime;
mod security;
mod services;
mod site;
mod standbys;
mod task_netns;
mod terminal;
mod test_registry;
mod upgrades;
mod volumes;
