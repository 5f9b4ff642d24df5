//! Who can reach the API, and the cluster's keys and certificates.

mod access;
mod api_socket;
pub(crate) mod autolock;
mod cluster_view;
mod read_only_socket;
pub(crate) mod trust;
