//! Installation, upgrades, and the data of earlier releases.

pub(crate) mod cluster;
pub(crate) mod install;
mod released_data;
