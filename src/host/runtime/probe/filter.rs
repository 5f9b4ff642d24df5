//! Obtains the seccomp filter that runc compiles from a profile.
//!
//! The filter depends on the system calls that the host's libseccomp knows, and runc adds rules of
//! its own. To get the same program on every architecture, the daemon lets runc create a scratch
//! container with the profile and reads the filter from its process with ptrace. That container is
//! never started. No process of a task is traced, because stopping it would interrupt its system
//! calls.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::libc;
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;
use serde_json::{Value, json};
use skep_base::sync::Mutex;

use crate::fs::create_dir;
use crate::runtime::Runtime;
use crate::runtime::error::{IoContext, RuntimeError, ignore_not_found};

/// The scratch container's ID, and the name of its cgroup and of its bundle in the exec root.
const SCRATCH: &str = "seccomp";

/// The cache is emptied when it has this many profiles. They differ only by a few capabilities.
const PROFILES_MAX: usize = 32;

/// How long a failure is cached. Probes use runc in the meantime.
const RETRY_AFTER: Duration = Duration::from_secs(600);

/// The kernel's limit on the length of a filter (`BPF_MAXINSNS`).
const INSTRUCTIONS_MAX: usize = 4_096;

const PTRACE_DETACH: libc::c_long = 17;
const PTRACE_SEIZE: libc::c_long = 0x4206;
const PTRACE_INTERRUPT: libc::c_long = 0x4207;
const PTRACE_SECCOMP_GET_FILTER: libc::c_long = 0x420c;

/// Filters by the JSON text of their profile. The lock also guards the scratch container.
#[derive(Debug, Default)]
pub(in crate::runtime) struct FilterCache(Mutex<BTreeMap<String, CachedFilter>>);

#[derive(Debug)]
struct CachedFilter {
    result: Result<Vec<u64>, String>,
    created: Instant,
}

impl Runtime {
    /// Returns the filter for a bundle's `linux.seccomp`. Only the first call for a profile runs
    /// runc.
    pub(super) fn seccomp_filter(&self, profile: &Value) -> Result<Vec<u64>, RuntimeError> {
        let key = profile.to_string();
        let mut cache = self.seccomp_filters.0.lock();
        cache.retain(|_, entry| entry.result.is_ok() || entry.created.elapsed() < RETRY_AFTER);
        if cache.len() >= PROFILES_MAX && !cache.contains_key(&key) {
            cache.clear();
        }
        let entry = cache.entry(key).or_insert_with(|| {
            self.remove_scratch_container();
            let result = self.compile_filter(profile).map_err(|err| err.full_text());
            self.remove_scratch_container();
            CachedFilter { result, created: Instant::now() }
        });
        entry.result.clone().map_err(RuntimeError::Runc)
    }

    fn compile_filter(&self, profile: &Value) -> Result<Vec<u64>, RuntimeError> {
        let bundle = self.scratch_bundle();
        create_dir(&bundle.join("rootfs"), 0o700)?;
        let config = json!({
            "ociVersion": "1.0.2",
            // runc requires a program that exists, although it never runs.
            "process": {"args": ["/proc/self/exe"], "cwd": "/", "user": {"uid": 0, "gid": 0}},
            "root": {"path": "rootfs"},
            "mounts": [
                {"destination": "/proc", "type": "proc", "source": "proc"},
                {"destination": "/dev", "type": "tmpfs", "source": "tmpfs"},
            ],
            "linux": {
                "cgroupsPath": self.cgroups.path(SCRATCH),
                "namespaces": [{"type": "mount"}, {"type": "pid"}],
                "seccomp": profile,
            },
        });
        let path = bundle.join("config.json");
        std::fs::write(&path, config.to_string()).context("write", &path)?;
        read_filter(self.runc.create(SCRATCH, &bundle)?).map_err(|source| RuntimeError::System {
            operation: "read the seccomp filter, which needs ptrace and CONFIG_CHECKPOINT_RESTORE",
            source,
        })
    }

    /// Removes the scratch container, if there is one. A daemon that was killed may have left it.
    pub(in crate::runtime) fn remove_scratch_container(&self) {
        let remove = |bundle: &Path| {
            // Killing the process first saves the time that runc would wait for its exit.
            self.cgroups.remove(SCRATCH)?;
            self.runc.delete(SCRATCH)?;
            ignore_not_found(std::fs::remove_dir_all(bundle)).context("remove", bundle)
        };
        let bundle = self.scratch_bundle();
        if bundle.exists()
            && let Err(err) = remove(&bundle)
        {
            log_chain!(warn, err, "cannot remove the container {SCRATCH:?}");
        }
    }

    /// Waits until no probe uses the scratch container. A probe may outlast its task.
    pub(in crate::runtime) fn wait_for_scratch_container(&self) {
        drop(self.seccomp_filters.0.lock());
    }

    fn scratch_bundle(&self) -> PathBuf {
        self.config.exec_root.join(SCRATCH)
    }
}

/// Stops a process and reads its seccomp filter.
fn read_filter(pid: Pid) -> nix::Result<Vec<u64>> {
    let pid_argument = libc::c_long::from(pid.as_raw());
    let ptrace = |request: libc::c_long, data: *mut u64| {
        // SAFETY: only the request for the filter uses `data`, and gets room for the longest one.
        let result =
            unsafe { libc::syscall(libc::SYS_ptrace, request, pid_argument, 0usize, data) };
        Errno::result(result)
    };
    let none = std::ptr::null_mut();
    let mut filter = vec![0; INSTRUCTIONS_MAX];
    ptrace(PTRACE_SEIZE, none)?;
    let count = ptrace(PTRACE_INTERRUPT, none)
        .and_then(|_| waitpid(pid, Some(WaitPidFlag::__WALL)))
        .and_then(|_| ptrace(PTRACE_SECCOMP_GET_FILTER, filter.as_mut_ptr()));
    ptrace(PTRACE_DETACH, none)?;
    let count = usize::try_from(count?).or(Err(Errno::EINVAL))?;
    Ok(filter[..count].to_vec())
}
