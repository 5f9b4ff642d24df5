//! The operations on this host that the CLI cannot perform through the API.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use skep_model::error_code::CodedError;

/// Host operations that the CLI delegates to its caller.
#[derive(Clone, Copy, Debug)]
pub struct Hooks {
    /// The data root of a daemon without flags. Fails if the configuration file is invalid.
    pub configured_data_root: fn() -> Result<PathBuf, String>,
    /// Starts a daemon and waits until it responds.
    pub start_daemon: fn(&StartOptions) -> Result<(), String>,
    /// Makes systemd start a daemon at every boot.
    pub enable_daemon: fn(&StartOptions) -> Result<(), String>,
    /// Validates the advertise address (`None` for a join) and the listen address. Each is empty if
    /// not given.
    pub check_addresses: fn(Option<&str>, &str) -> Result<(), CodedError>,
    /// Checks the host's requirements for a daemon with this data root, optionally including ports.
    pub check_host: fn(&Path, bool) -> Result<Vec<CheckResult>, String>,
    /// Replaces the binary of a daemon. Returns a summary for the user.
    pub upgrade: fn(&UpgradeOptions<'_>) -> Result<String, String>,
    /// Whether any process of the daemon with this data root is running. Fails if
    /// [`Self::uninstall`] could not proceed. Changes nothing.
    pub check_uninstall: fn(&Path) -> Result<bool, String>,
    /// Removes the data and binary of the daemon with this data root, which must not be in a swarm.
    /// Returns a summary for the user.
    pub uninstall: fn(&Path) -> Result<String, String>,
    /// Whether the service manager reports that the host is shutting down.
    pub is_stopping: fn() -> bool,
    /// Runs the daemon until it exits, with the arguments after `daemon`.
    pub run_daemon: fn(Vec<String>) -> ExitCode,
    /// Runs the demo with this name, or cleans up after it.
    pub run_demo: fn(&str, bool) -> ExitCode,
}

/// The result of one host requirement check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckResult {
    /// The requirement's name.
    pub name: String,
    /// [`Self::OK`], [`Self::WARNING`] or [`Self::MISSING`].
    pub verdict: &'static str,
    /// What was found, or how to fix it.
    pub detail: String,
}

impl CheckResult {
    /// The requirement is met.
    pub const OK: &'static str = "ok";
    /// Some features will not work.
    pub const WARNING: &'static str = "warning";
    /// The daemon cannot run.
    pub const MISSING: &'static str = "missing";
}

/// Options for the daemon that `init` or `join` starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StartOptions {
    /// The socket, as `unix:///run/skep/skep.sock`.
    pub host: String,
    /// The directory of the persistent state; the daemon's default when absent.
    pub data_root: Option<PathBuf>,
    /// The directory of the volatile state; the daemon's default when absent.
    pub exec_root: Option<PathBuf>,
}

/// Options for the upgrade of this host.
#[derive(Clone, Copy)]
pub struct UpgradeOptions<'a> {
    /// The new binary.
    pub file: &'a Path,
    pub data_root: &'a Path,
    pub is_dry_run: bool,
    /// Waits until a restarted daemon has rejoined its swarm, if a manager has staged the file.
    pub rejoin: Option<&'a dyn Fn() -> Result<(), String>>,
}

impl_debug!(UpgradeOptions<'_> { file, .. });
