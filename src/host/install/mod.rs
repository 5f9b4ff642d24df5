//! The daemon as an installed program: starting it, its systemd units, upgrades and removal.

pub mod installed;
pub mod notify;
pub mod prerequisites;
pub mod staging;
pub mod start;
pub mod stored_level;
pub mod systemd;
pub mod uninstall;
pub mod upgrade;

/// The file in the data root with which the user allows an upgrade that skips a release.
pub const DIRECT_UPGRADE_FILE: &str = "allow-direct-upgrade";
