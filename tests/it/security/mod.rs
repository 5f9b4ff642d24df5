//! Tests of API access control, autolock, and the rotation of keys and certificates.

mod access;
mod api_socket;
pub(crate) mod autolock;
mod cluster_view;
mod read_only_socket;
pub(crate) mod trust;
