//! Runs a probe through `skep shim probe`, which enters the container without runc.
//!
//! That needs Linux 5.12 and, for a container with a seccomp filter, ptrace and a kernel with
//! `CONFIG_CHECKPOINT_RESTORE`. Otherwise the daemon logs once for each task why it uses `runc
//! exec`.

use std::io::{self, IoSlice, Write};
use std::net::Shutdown;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::Command;

use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use skep_base::id::TaskId;
use skep_base::probe_protocol::{ProbeRequest, VERSION};
use skep_os::{child, process};

use super::request::Bundle;
use super::run::{self, RunOutcome, StartSignal, Timeouts};
use super::{CGROUP, OUTPUT_BYTES_MAX};
use crate::fs::detached_mount;
use crate::runtime::Runtime;
use crate::runtime::error::{IoContext, RuntimeError};

impl Runtime {
    /// Runs a probe in the container whose first process is `pid`.
    ///
    /// # Errors
    /// The container cannot be entered exactly as runc would enter it.
    pub(super) fn probe_directly<T>(
        &self,
        task: TaskId,
        pid: u32,
        argv: &[String],
        timeouts: Timeouts,
        permit: T,
    ) -> Result<RunOutcome, RuntimeError> {
        let id = task.to_string();
        if self.cgroups.is_frozen(&id) {
            return Err(RuntimeError::Spec("the container is frozen".to_owned()));
        }
        let bundle = Bundle::read(&self.paths(task).exec.join("bundle/config.json"))?;
        let filter = bundle.seccomp_profile().map(|it| self.seccomp_filter(it)).transpose()?;
        let container = self.open_first_process(&id, pid)?;
        let cgroup_files = self.cgroups.create_tracking_child(&id, CGROUP)?;
        let request = bundle.into_request(&id, argv, cgroup_files, filter)?;

        let exe = &self.config.exe;
        let exe_mount = detached_mount(exe).context("create a detached mount of", exe)?;
        let (control, shim_end) = UnixStream::pair().context("create a socket for", exe)?;
        control.set_write_timeout(Some(timeouts.start)).context("create a socket for", exe)?;
        let mut shim = run::spawn(
            Command::new(format!("/proc/self/fd/{}", exe_mount.as_raw_fd()))
                .arg0(exe)
                .args(["shim", "probe", VERSION])
                .env_clear()
                .stdin(OwnedFd::from(shim_end)),
        )
        .context("run the shim", exe)?;
        match send_request(&control, [container, exe_mount], &request) {
            // A shim that has exited prints the reason.
            Err(err) if err.kind() != io::ErrorKind::BrokenPipe => {
                child::kill_group(&mut shim);
                return Err(err).context("send the request to the shim", exe);
            }
            Ok(()) | Err(_) => {}
        }
        let signal = StartSignal::Socket(&control);
        let outcome = run::wait(shim, signal, timeouts, OUTPUT_BYTES_MAX, permit);
        match outcome.context("wait for the shim", exe)? {
            RunOutcome::Exited { started: false, status, output } => {
                let reason = String::from_utf8_lossy(&output);
                Err(RuntimeError::Shim(format!("failed ({status}): {}", reason.trim())))
            }
            outcome => Ok(outcome),
        }
    }

    /// Opens a pidfd of a container's first process. The cgroup shows whether the pid was reused
    /// before that.
    fn open_first_process(&self, id: &str, pid: u32) -> Result<OwnedFd, RuntimeError> {
        let path = format!("/proc/{pid}/cgroup");
        let pidfd = process::pidfd(pid).context("open a pidfd for", format!("/proc/{pid}"))?;
        if !std::fs::read_to_string(&path).context("read", &path)?.contains(&self.cgroups.path(id))
        {
            return Err(RuntimeError::Spec(format!("process {pid} is not in the task's cgroup")));
        }
        Ok(pidfd)
    }
}

/// Sends the descriptors and the request. The daemon's descriptors are closed first, so the mount
/// is immutable before the shim enters the container.
fn send_request(
    mut control: &UnixStream,
    fds: [OwnedFd; 2],
    request: &ProbeRequest,
) -> io::Result<()> {
    let raw_fds = fds.each_ref().map(AsRawFd::as_raw_fd);
    let rights = [ControlMessage::ScmRights(&raw_fds)];
    let data = [IoSlice::new(b"x")];
    sendmsg::<()>(control.as_raw_fd(), &data, &rights, MsgFlags::MSG_NOSIGNAL, None)?;
    drop(fds);
    control.write_all(&postcard::to_vec(request).map_err(io::Error::other)?)?;
    control.shutdown(Shutdown::Write)
}
