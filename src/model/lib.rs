//! The domain model: data types whose constructors reject invalid values. No I/O.
//!
//! Everything written to the log or the wire is defined here and encoded with postcard in a (kind,
//! version, length) record. Released formats are frozen, and `skep_base::encoding` extends them.

#[macro_use]
extern crate skep_base;

pub mod address;
pub mod as_written;
pub mod cluster;
pub mod compose_labels;
pub mod container;
pub mod data_name;
pub mod dependency;
pub mod deployment;
pub mod dispatcher;
pub mod edits;
pub mod engine;
pub mod entry;
pub mod error_code;
pub mod event;
pub mod firewall;
#[cfg(any(test, feature = "fixtures"))]
#[allow(clippy::unwrap_used, reason = "only tests use the sample objects")]
pub mod fixture;
pub mod floating_ip;
pub mod folder_result;
pub mod host_error;
pub mod host_network;
pub mod host_path;
pub mod image;
pub mod kind;
pub mod label;
pub mod lease;
pub mod load;
pub mod local_data;
pub mod local_volume;
pub mod migration;
pub mod name;
pub mod network;
pub mod network_options;
pub mod node;
pub mod object;
pub mod payload;
pub mod problem;
pub mod process;
pub mod project_record;
pub mod protocol;
pub mod redaction;
pub mod resource;
pub mod restore;
pub mod restore_point;
pub mod revision;
pub mod rollout;
pub mod security;
pub mod service;
pub mod site;
pub mod spec_check;
pub mod standby;
pub mod standby_history;
pub mod status;
pub mod task;
pub mod verdict;
pub mod volume;
pub mod volume_copy;
pub mod volume_move;
pub mod volume_options;
