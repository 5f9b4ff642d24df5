//! The protocol between the daemon and the process that runs one health probe (`skep shim probe`).
//!
//! The shim's standard input is a stream socket. The daemon sends one byte with two descriptors: a
//! pidfd of the container's first process, and the mount from which the shim was executed. It then
//! sends a [`ProbeRequest`] in postcard encoding and shuts down its sending side. The shim responds
//! with [`STARTED`] once its exit status will be the probe's result. If it exits without that
//! response, its standard error holds the reason.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// The shim's only argument. Raise it with every change, because the binary on disk can be of
/// another release than the running daemon.
pub const VERSION: &str = "2";

/// The shim has entered the container.
pub const STARTED: u8 = b'S';

/// Everything that the shim applies to the probe's process.
#[derive(Debug, Serialize, Deserialize)]
pub struct ProbeRequest {
    pub argv: Vec<String>,
    pub env: Vec<String>,
    pub cwd: PathBuf,
    /// The files to which the process writes `0` to join its cgroups.
    pub cgroup_files: Vec<PathBuf>,
    /// The `CLONE_NEW*` flags of the namespaces to join.
    pub namespaces: i32,
    /// The name of the container's session keyring.
    pub keyring: String,
    pub oom_score_adj: i32,
    pub rlimits: Vec<Rlimit>,
    pub uid: u32,
    pub gid: u32,
    pub groups: Vec<u32>,
    pub capabilities: CapabilityMasks,
    pub no_new_privileges: bool,
    /// The instructions of a classic BPF program, or `None` for an unconfined container.
    pub seccomp_filter: Option<Vec<u64>>,
    pub apparmor_profile: Option<String>,
}

/// A resource limit, with the field names of an OCI bundle.
#[derive(Debug, Serialize, Deserialize)]
pub struct Rlimit {
    /// For example `RLIMIT_NOFILE`.
    #[serde(rename = "type")]
    pub name: String,
    pub soft: u64,
    pub hard: u64,
}

/// Capability sets as bit masks. The inheritable and ambient sets are always empty.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct CapabilityMasks {
    pub bounding: u64,
    pub effective: u64,
    pub permitted: u64,
}
