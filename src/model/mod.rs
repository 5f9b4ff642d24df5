//! The domain model: data types whose constructors reject invalid values. No I/O.
//!
//! Everything written to the log or the wire is defined here and encoded with postcard in a (kind,
//! version, length) record. Released formats are frozen, and [`schema`] extends them.

pub mod address;
pub mod cluster;
pub mod cluster_trust;
pub mod control;
pub mod delivery;
pub mod digest;
pub mod dispatcher;
pub mod engine;
pub mod entry;
pub mod image_ref;
pub mod join_token;
pub mod name;
pub mod network;
pub mod node;
pub mod object;
pub mod payload;
pub mod peer;
pub mod pem;
pub mod registry_auth;
pub mod resource;
pub mod route;
#[cfg(test)]
pub(crate) mod sample;
pub mod schema;
pub mod service;
pub mod spec_check;
pub mod task;
pub mod tunnel;
pub mod unlock_key;
pub mod v1;
pub mod v2;
pub mod validity;
pub mod volume;
pub mod volume_options;
pub mod wire;
