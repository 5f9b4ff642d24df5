//! Integration tests: real kernel, real runc, real namespaces. They need root and fail loudly without.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::unwrap_used,
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "tests use the host directly and panic on failure"
)]

mod api;
mod attached_update;
mod autolock;
mod busybox;
mod cli;
mod client;
mod cluster;
mod daemon_facts;
mod demo;
mod disk;
mod effort;
mod flags;
mod gossip;
mod health;
mod images;
mod lists;
mod machine;
mod mishaps;
mod net;
mod networks;
mod nginx;
mod node;
mod proxy;
mod published_ports;
mod pushed;
mod released_data;
mod runtime;
mod service;
mod service_image;
mod service_requests;
mod stack;
mod stack_config;
mod storage;
mod survival;
mod terminal;
mod trust;
mod website;
