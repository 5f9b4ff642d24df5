//! Conversions between the model's types and Engine API JSON.
//!
//! Conversion to JSON cannot fail. Client input is parsed into validated types, or rejected with
//! Docker's error message.

pub(crate) mod as_written;
pub(crate) mod container;
pub(crate) mod container_inspect;
mod container_network;
mod container_options;
pub(crate) mod container_spec;
mod data_guards;
pub(crate) mod egress;
pub(crate) mod extensions;
pub(crate) mod image;
pub(crate) mod network;
pub(crate) mod node;
pub(crate) mod payload;
pub mod service;
pub mod service_request;
pub(crate) mod service_spec;
pub(crate) mod swarm;
pub(crate) mod task;
mod unenforced;
pub(super) mod validate;

use skep_base::time::Span;

/// Converts to the API's signed integer, saturating at `i64::MAX`.
#[must_use]
pub(crate) fn int(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

/// A span as nanoseconds.
#[must_use]
pub(crate) fn nanos(span: Span) -> i64 {
    int(span.as_nanos())
}
