//! Translates a container's bundle to the request for `skep shim probe`.
//!
//! A process setting or namespace that the shim cannot apply is an error, so that no restriction is
//! lost silently. The probe then runs through runc.

use std::io;
use std::path::{Path, PathBuf};

use nix::sched::CloneFlags;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;
use skep_base::probe_protocol::{CapabilityMasks, ProbeRequest, Rlimit};

use crate::runtime::caps;
use crate::runtime::error::{IoContext, RuntimeError};

/// The parts of `config.json` that apply to an additional process.
#[derive(Debug, Deserialize)]
pub(super) struct Bundle {
    process: Process,
    linux: Linux,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Process {
    #[serde(rename = "terminal")]
    _terminal: IgnoredAny,
    #[serde(rename = "args")]
    _args: IgnoredAny,
    user: User,
    env: Vec<String>,
    cwd: PathBuf,
    capabilities: Capabilities,
    rlimits: Vec<Rlimit>,
    no_new_privileges: bool,
    oom_score_adj: i32,
    apparmor_profile: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct User {
    uid: u32,
    gid: u32,
    additional_gids: Vec<u32>,
}

#[derive(Debug, Deserialize)]
struct Capabilities {
    bounding: Vec<String>,
    effective: Vec<String>,
    permitted: Vec<String>,
    inheritable: Vec<String>,
    ambient: Vec<String>,
}

#[derive(Debug, Deserialize)]
struct Linux {
    namespaces: Vec<Namespace>,
    seccomp: Option<Value>,
}

#[derive(Debug, Deserialize)]
#[serde(tag = "type", rename_all = "lowercase")]
enum Namespace {
    Cgroup,
    Ipc,
    Mount,
    Network,
    Pid,
    Uts,
}

impl Namespace {
    const fn flag(&self) -> CloneFlags {
        match self {
            Self::Cgroup => CloneFlags::CLONE_NEWCGROUP,
            Self::Ipc => CloneFlags::CLONE_NEWIPC,
            Self::Mount => CloneFlags::CLONE_NEWNS,
            Self::Network => CloneFlags::CLONE_NEWNET,
            Self::Pid => CloneFlags::CLONE_NEWPID,
            Self::Uts => CloneFlags::CLONE_NEWUTS,
        }
    }
}

impl Bundle {
    pub(super) fn read(path: &Path) -> Result<Self, RuntimeError> {
        let text = std::fs::read(path).context("read", path)?;
        serde_json::from_slice(&text).map_err(io::Error::from).context("read", path)
    }

    pub(super) const fn seccomp_profile(&self) -> Option<&Value> {
        self.linux.seccomp.as_ref()
    }

    /// Builds the request for container `id`. `seccomp_filter` is the compiled profile.
    pub(super) fn into_request(
        self,
        id: &str,
        argv: &[String],
        cgroup_files: Vec<PathBuf>,
        seccomp_filter: Option<Vec<u64>>,
    ) -> Result<ProbeRequest, RuntimeError> {
        let Self { process, linux } = self;
        let sets = &process.capabilities;
        if !sets.inheritable.is_empty() || !sets.ambient.is_empty() {
            let reason = "the container has inheritable or ambient capabilities";
            return Err(RuntimeError::Spec(reason.to_owned()));
        }
        let capabilities = CapabilityMasks {
            bounding: caps::mask(&sets.bounding)?,
            effective: caps::mask(&sets.effective)?,
            permitted: caps::mask(&sets.permitted)?,
        };
        Ok(ProbeRequest {
            argv: argv.to_vec(),
            env: process.env,
            cwd: process.cwd,
            cgroup_files,
            namespaces: linux.namespaces.iter().map(Namespace::flag).collect::<CloneFlags>().bits(),
            keyring: format!("_ses.{id}"),
            oom_score_adj: process.oom_score_adj,
            rlimits: process.rlimits,
            uid: process.user.uid,
            gid: process.user.gid,
            groups: process.user.additional_gids,
            capabilities,
            no_new_privileges: process.no_new_privileges,
            seccomp_filter,
            apparmor_profile: process.apparmor_profile,
        })
    }
}
