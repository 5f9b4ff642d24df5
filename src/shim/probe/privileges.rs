//! Reduces a root process to a container's limits, seccomp filter, user and capabilities.

use std::ffi::CString;
use std::io;

use nix::errno::Errno;
use nix::libc;
use nix::sys::prctl;
use nix::sys::resource::{Resource, setrlimit};
use nix::unistd::{Gid, Uid, setgid, setgroups, setuid};
use skep_base::probe_protocol::{CapabilityMasks, ProbeRequest, Rlimit};

use super::{Failure, setup_error};

/// `_LINUX_CAPABILITY_VERSION_3`, which has 64-bit sets.
const CAPABILITY_VERSION: u32 = 0x2008_0522;

const KEYCTL_JOIN_SESSION_KEYRING: libc::c_int = 1;

/// Applies the request's restrictions. Each step needs a capability that a later one removes.
pub(super) fn restrict(request: &ProbeRequest) -> Result<(), Failure> {
    join_keyring(&request.keyring).map_err(setup_error("join the container's session keyring"))?;
    for limit in &request.rlimits {
        set_rlimit(limit).map_err(setup_error(&format!("set {}", limit.name)))?;
    }
    if request.no_new_privileges {
        prctl::set_no_new_privs().map_err(setup_error("set no_new_privs"))?;
    }
    if let Some(filter) = &request.seccomp_filter {
        load_filter(filter).map_err(setup_error("load the seccomp filter"))?;
    }
    limit_bounding_set(request.capabilities.bounding)
        .map_err(setup_error("limit the bounding set"))?;
    change_user(request).map_err(setup_error("change the user"))?;
    set_capabilities(request.capabilities).map_err(setup_error("set the capabilities"))
}

/// Makes the next `execve` of this process, or of a later child, switch to an AppArmor profile.
pub(super) fn set_apparmor_profile(profile: &str) -> io::Result<()> {
    std::fs::write("/proc/self/attr/apparmor/exec", format!("exec {profile}"))
}

/// Leaves the daemon's session keyring for the one that runc created for the container.
fn join_keyring(name: &str) -> nix::Result<()> {
    let name = CString::new(name).or(Err(Errno::EINVAL))?;
    // SAFETY: the kernel only reads the string, which outlives the call.
    let result =
        unsafe { libc::syscall(libc::SYS_keyctl, KEYCTL_JOIN_SESSION_KEYRING, name.as_ptr()) };
    match Errno::result(result) {
        // ENOSYS: the kernel has no keyrings.
        Ok(_) | Err(Errno::ENOSYS) => Ok(()),
        Err(errno) => Err(errno),
    }
}

fn set_rlimit(limit: &Rlimit) -> nix::Result<()> {
    let resource = match limit.name.as_str() {
        "RLIMIT_CORE" => Resource::RLIMIT_CORE,
        "RLIMIT_CPU" => Resource::RLIMIT_CPU,
        "RLIMIT_DATA" => Resource::RLIMIT_DATA,
        "RLIMIT_FSIZE" => Resource::RLIMIT_FSIZE,
        "RLIMIT_LOCKS" => Resource::RLIMIT_LOCKS,
        "RLIMIT_MEMLOCK" => Resource::RLIMIT_MEMLOCK,
        "RLIMIT_MSGQUEUE" => Resource::RLIMIT_MSGQUEUE,
        "RLIMIT_NICE" => Resource::RLIMIT_NICE,
        "RLIMIT_NOFILE" => Resource::RLIMIT_NOFILE,
        "RLIMIT_NPROC" => Resource::RLIMIT_NPROC,
        "RLIMIT_RSS" => Resource::RLIMIT_RSS,
        "RLIMIT_RTPRIO" => Resource::RLIMIT_RTPRIO,
        "RLIMIT_RTTIME" => Resource::RLIMIT_RTTIME,
        "RLIMIT_SIGPENDING" => Resource::RLIMIT_SIGPENDING,
        "RLIMIT_STACK" => Resource::RLIMIT_STACK,
        _ => return Err(Errno::EINVAL),
    };
    setrlimit(resource, limit.soft, limit.hard)
}

fn load_filter(filter: &[u64]) -> nix::Result<()> {
    let len = u16::try_from(filter.len()).or(Err(Errno::EINVAL))?;
    let program = libc::sock_fprog { len, filter: filter.as_ptr().cast_mut().cast() };
    // SAFETY: the kernel copies `len` instructions, which `filter` holds, and writes nothing.
    let result = unsafe {
        libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, 0, &raw const program)
    };
    Errno::result(result).map(drop)
}

/// Drops every capability outside `keep`, including those that are newer than this program.
fn limit_bounding_set(keep: u64) -> nix::Result<()> {
    for capability in (0..64).filter(|bit: &libc::c_ulong| keep >> *bit & 1 == 0) {
        // SAFETY: the call takes only integers.
        let result = unsafe { libc::prctl(libc::PR_CAPBSET_DROP, capability, 0, 0, 0) };
        match Errno::result(result) {
            Ok(_) => {}
            // The kernel has no capability with this or a higher number.
            Err(Errno::EINVAL) => break,
            Err(errno) => return Err(errno),
        }
    }
    Ok(())
}

/// Changes the user and groups, and keeps the permitted capabilities.
fn change_user(request: &ProbeRequest) -> nix::Result<()> {
    let groups: Vec<Gid> = request.groups.iter().copied().map(Gid::from_raw).collect();
    prctl::set_keepcaps(true)?;
    setgroups(&groups)?;
    setgid(Gid::from_raw(request.gid))?;
    setuid(Uid::from_raw(request.uid))?;
    // A change of user resets the flag to the value of the sysctl fs.suid_dumpable.
    prctl::set_dumpable(false)?;
    prctl::set_keepcaps(false)
}

/// Sets the effective and permitted sets, and clears the inheritable and thus the ambient set.
fn set_capabilities(masks: CapabilityMasks) -> nix::Result<()> {
    let half = |mask: u64, shift: u32| u32::try_from(mask >> shift & 0xffff_ffff).unwrap_or(0);
    // The version and the pid, where 0 is the caller.
    let mut header = [CAPABILITY_VERSION, 0];
    let sets = [0, 32].map(|shift| [half(masks.effective, shift), half(masks.permitted, shift), 0]);
    // SAFETY: both arrays have the layout and size that this version of the call requires.
    let result = unsafe { libc::syscall(libc::SYS_capset, header.as_mut_ptr(), sets.as_ptr()) };
    Errno::result(result).map(drop)
}
