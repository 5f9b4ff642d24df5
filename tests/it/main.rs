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

mod access;
mod api;
mod api_socket;
mod archive;
mod attached_update;
mod autolock;
mod backup;
mod budgets;
mod busybox;
mod cli;
mod client;
mod client_addresses;
mod cluster;
mod code_lock;
mod compose;
mod compose_commands;
mod compose_json;
mod compose_requests;
mod compose_screens;
mod compose_status;
mod compose_update;
mod config_file;
mod core_dumps;
mod crash_recovery;
mod daemon_info;
mod demo;
mod dial_stdio;
mod disk;
mod edge_cases;
mod egress;
mod flags;
mod gossip;
mod health;
mod host_settings;
mod images;
mod install;
mod isolation;
mod lists;
mod lost_binds;
mod metrics;
mod net;
mod networks;
mod nginx;
mod node;
mod proxy;
mod published_ports;
mod readback;
mod registry_login;
mod released_data;
mod restart_default;
mod rollbacks;
mod runtime;
mod service;
mod service_image;
mod service_requests;
mod shared_ports;
mod slow_registry;
mod stack;
mod stack_config;
mod stack_data;
mod standalone;
mod storage;
mod task_netns;
mod terminal;
mod test_registry;
mod trust;
mod usage;
mod volume_transfer;
mod web_managers;
mod website;
