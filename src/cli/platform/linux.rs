//! The CLI's calls that only Linux has.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use nix::sys::signal::Signal;
use skep_os::file_system::FileSystem;

/// How to get a program that builds images.
pub(crate) const BUILDER_REMEDY: &str = "install one, as with 'apt install buildah'";

/// Takes a lock that all users of this machine share, until the descriptor is closed. `None` if
/// another process holds it. The lock is an abstract socket.
pub(crate) fn try_lock(name: &str) -> io::Result<Option<OwnedFd>> {
    match UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(name)?) {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => Ok(None),
        bound => Ok(Some(bound?.into())),
    }
}

/// The rest of the name of each held lock that starts with `prefix`.
pub(crate) fn held_locks(prefix: &str) -> Vec<String> {
    let (sockets, start) =
        (std::fs::read("/proc/net/unix").unwrap_or_default(), format!(" @{prefix}"));
    let sockets = String::from_utf8_lossy(&sockets);
    sockets.lines().filter_map(|line| Some(line.split_once(&start)?.1.to_owned())).collect()
}

/// Has the kernel kill the program when the thread that spawns it exits.
#[allow(unsafe_code, reason = "std has no option for the parent death signal")]
pub(crate) fn kill_with_parent(command: &mut Command) {
    let set_signal = || Ok(nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?);
    // SAFETY: the closure runs between fork and exec and makes one system call, no allocation.
    unsafe { command.pre_exec(set_signal) };
}

/// Whether `path` is on an overlay whose changes are lost in a reboot.
pub(crate) fn is_on_overlay_in_memory(path: &Path) -> bool {
    FileSystem::of(path).is_ok_and(|it| it.is_overlay && it.is_in_memory)
}

/// Starts to write a file's cached pages to the disk, and drops those that are written.
pub(crate) fn release_cache(file: &File) {
    rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed).unwrap_or_default();
}

pub(crate) fn sync_file_system(directory: &File) -> io::Result<()> {
    Ok(rustix::fs::syncfs(directory)?)
}

/// Whether this machine's builders cannot run programs for this architecture, in QEMU's spelling.
pub(crate) fn lacks_emulation(architecture: &str) -> bool {
    !Path::new(&format!("/proc/sys/fs/binfmt_misc/qemu-{architecture}")).exists()
}
