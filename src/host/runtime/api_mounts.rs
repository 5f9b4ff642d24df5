//! Decides which bind mounts lead to skep's API.
//!
//! Such a mount gets a socket in the task's exec directory, which the shim creates and relays to the
//! daemon (`shim/api_relay`). The source path in the spec is never created on the host.

use std::ffi::OsString;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, UnixAddr, connect, socket};
use skep_base::api_access::{ApiAccess, ApiView};
use skep_model::label;
use skep_model::service::Labels;
use skep_os::docker;

use super::error::{IoContext, RuntimeError};
use super::mounts::BindMount;

/// Symbolic links that are followed from a bind source. A longer chain is an ordinary bind mount.
const LINKS_MAX: usize = 8;

/// The API sockets of one task.
#[derive(Debug)]
pub(super) struct ApiMounts<'a> {
    /// The socket on which the daemon serves the full API.
    pub(super) api_socket: &'a Path,
    pub(super) exec_root: &'a Path,
    /// The task's exec directory.
    pub(super) task_dir: &'a Path,
}

impl ApiMounts<'_> {
    /// The shim's socket that replaces the bind source `source`, if that stands for skep's API.
    pub(super) fn relay_socket(&self, source: &str) -> Result<Option<PathBuf>, RuntimeError> {
        let access = match (self.own_socket(Path::new(source)), ApiAccess::from_source(source)) {
            (Some(access), _) => Some(access),
            (None, Some(ApiAccess::Full)) if is_owned_by_docker(source, self.api_socket)? => None,
            (None, access) => access,
        };
        Ok(access.map(|access| self.task_dir.join(access.socket_name())))
    }

    /// The shim's arguments for the relay sockets among `mounts`. `labels` are the container's.
    /// The full socket belongs to the user `uid`, and to `gid` or else the default group.
    pub(super) fn shim_args(
        &self,
        mounts: &[BindMount],
        labels: &Labels,
        uid: u32,
        gid: Option<u32>,
    ) -> Vec<OsString> {
        let view = label::API_VIEW.get(labels).unwrap_or(ApiView::Node);
        let is_mounted = |access: &ApiAccess| {
            let socket = self.task_dir.join(access.socket_name());
            mounts.iter().any(|mount| mount.source == socket)
        };
        let pair = |access: ApiAccess| {
            [access.socket_name().into(), self.exec_root.join(access.daemon_socket(view)).into()]
        };
        let mut args: Vec<OsString> =
            ApiAccess::ALL.into_iter().filter(is_mounted).flat_map(pair).collect();
        if is_mounted(&ApiAccess::Full) {
            args.extend(["api-uid".into(), uid.to_string().into()]);
            args.extend(gid.into_iter().flat_map(|gid| ["api-gid".into(), gid.to_string().into()]));
        }
        args
    }

    /// Which of the daemon's sockets `source` names, directly or through symbolic links.
    fn own_socket(&self, source: &Path) -> Option<ApiAccess> {
        let read_only = self.exec_root.join(ApiAccess::ReadOnly.daemon_socket(ApiView::Node));
        let own = [(ApiAccess::Full, self.api_socket), (ApiAccess::ReadOnly, read_only.as_path())];
        // Other sources may be on a file system that hangs, and are only accessed with a timeout.
        let is_candidate = own.iter().any(|(access, socket)| {
            source.file_name() == socket.file_name() || source.ends_with(access.socket_name())
        });
        let source = is_candidate.then(|| resolve(source))?;
        own.iter().find(|(_, socket)| resolve(socket) == source).map(|(access, _)| *access)
    }
}

/// Follows symbolic links. The final file may be missing, because the daemon restores its tasks
/// before it creates its sockets.
fn resolve(path: &Path) -> PathBuf {
    let mut path = path.to_owned();
    for _ in 0..LINKS_MAX {
        let (Some(dir), Some(name)) = (path.parent(), path.file_name()) else { break };
        let dir = dir.canonicalize().unwrap_or_else(|_| dir.to_owned());
        match std::fs::read_link(dir.join(name)) {
            Ok(target) => path = dir.join(target),
            Err(_) => return dir.join(name),
        }
    }
    path
}

/// Whether another engine listens at `source`. Fails if Docker is due to start, because the engine
/// that a task controls must not depend on the order in which the node's services boot.
fn is_owned_by_docker(source: &str, api_socket: &Path) -> Result<bool, RuntimeError> {
    if is_listening(source).context("connect to", source)? {
        return Ok(true);
    }
    let Some(link) = docker::boot_link() else { return Ok(false) };
    let reason = format!(
        "Docker is enabled on this node ({link}) but does not listen on {source}: start Docker, \
         or, for skep's API, disable Docker or mount {}",
        api_socket.display()
    );
    Err(RuntimeError::Mount { kind: "bind", reason: reason.into() })
}

fn is_listening(path: &str) -> nix::Result<bool> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let fd = socket(AddressFamily::Unix, SockType::Stream, flags, None)?;
    match connect(fd.as_raw_fd(), &UnixAddr::new(path)?) {
        // EAGAIN: the listener's backlog is full.
        Ok(()) | Err(Errno::EAGAIN) => Ok(true),
        // ECONNREFUSED: a stale socket, a directory or a regular file.
        Err(Errno::ENOENT | Errno::ENOTDIR | Errno::ECONNREFUSED) => Ok(false),
        Err(errno) => Err(errno),
    }
}
