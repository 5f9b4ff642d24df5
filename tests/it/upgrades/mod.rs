//! Installation, upgrades, and the data of earlier releases.

pub(crate) mod cluster;
mod guard;
pub(crate) mod install;
mod released_data;
