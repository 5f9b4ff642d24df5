//! Turns the options of the local driver into a mount(2) call.
//!
//! No mount helper runs, so its options do not work. The server's name may be a `.local` name. A
//! task retries an unreachable server for 30 s before its restart policy applies.

use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use nix::errno::Errno;
use nix::mount::MsFlags;
use skep_model::data_name::DataName;
use skep_model::problem::Problem;
use skep_model::volume_options::MountOptions;

use crate::data::error::DataError;
use crate::dns;
use crate::fs::unmount;

/// Waiting longer for DNS would exceed the timeout of the mount and hide the cause.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(3);

/// The flags that mount(8) handles itself: the option that sets each, and the one that clears it.
const FLAGS: [(&str, &str, MsFlags); 11] = [
    ("ro", "rw", MsFlags::MS_RDONLY),
    ("nosuid", "suid", MsFlags::MS_NOSUID),
    ("nodev", "dev", MsFlags::MS_NODEV),
    ("noexec", "exec", MsFlags::MS_NOEXEC),
    ("sync", "async", MsFlags::MS_SYNCHRONOUS),
    ("dirsync", "nodirsync", MsFlags::MS_DIRSYNC),
    ("mand", "nomand", MsFlags::MS_MANDLOCK),
    ("noatime", "atime", MsFlags::MS_NOATIME),
    ("nodiratime", "diratime", MsFlags::MS_NODIRATIME),
    ("relatime", "norelatime", MsFlags::MS_RELATIME),
    ("strictatime", "nostrictatime", MsFlags::MS_STRICTATIME),
];

/// Options that are already the default: containers mount every volume privately.
const IGNORED_OPTIONS: [&str; 5] = ["defaults", "private", "rprivate", "slave", "rslave"];

/// Errors of a server that may be reachable later.
const TRANSIENT_ERRORS: [Errno; 11] = [
    Errno::EAGAIN,
    Errno::ECONNABORTED,
    Errno::ECONNREFUSED,
    Errno::ECONNRESET,
    Errno::EHOSTDOWN,
    Errno::EHOSTUNREACH,
    Errno::EINPROGRESS,
    Errno::EIO,
    Errno::ENETDOWN,
    Errno::ENETUNREACH,
    Errno::ETIMEDOUT,
];

/// Mounts the volume `name` at `point`. May block for as long as its server does not respond.
pub(super) fn mount(
    name: &DataName,
    options: MountOptions<'_>,
    point: &Path,
) -> Result<(), DataError> {
    let MountOptions { fs_type, device, .. } = options;
    // The other options may contain a password.
    let explain = |reason: String| {
        Problem::new(format!("failed to mount local volume {name} ({fs_type} {device}): {reason}"))
            .about(name)
            .about(device)
    };
    let (flags, data) = mount_arguments(options, resolve)
        .map_err(|reason| DataError::Unavailable(explain(reason)))?;
    let failed = |errno: Errno| {
        let problem = explain(format!("{}{}", errno.desc(), advice(errno)));
        if TRANSIENT_ERRORS.contains(&errno) {
            DataError::Unavailable(problem)
        } else {
            DataError::Volume(problem)
        }
    };
    nix::mount::mount(Some(device), point, Some(fs_type), flags, Some(data.as_str()))
        .map_err(failed)?;
    if options.is_bind()
        && let Err(errno) = finish_bind(point, flags)
    {
        unmount(point)?;
        return Err(failed(errno));
    }
    Ok(())
}

fn finish_bind(point: &Path, flags: MsFlags) -> nix::Result<()> {
    let change = |flags| nix::mount::mount(None::<&str>, point, None::<&str>, flags, None::<&str>);
    // Otherwise unmounting the volume would also unmount the host's mounts below its device.
    change(MsFlags::MS_SLAVE | MsFlags::MS_REC)?;
    // The kernel ignores the other flags when it creates a bind mount.
    let flags = flags - MsFlags::MS_REC;
    if flags == MsFlags::MS_BIND { Ok(()) } else { change(flags | MsFlags::MS_REMOUNT) }
}

const fn advice(errno: Errno) -> &'static str {
    match errno {
        Errno::ENODEV => "; the kernel lacks this file system type",
        Errno::ENOENT => "; the device must exist",
        Errno::EACCES | Errno::EPERM => "; check the credentials and the server's access rules",
        Errno::EINVAL => "; check the option o, and see dmesg for the kernel's reason",
        _ => "",
    }
}

/// The flags and the data of mount(2). The kernel needs a server's address, not its name.
fn mount_arguments(
    options: MountOptions<'_>,
    resolve: impl Fn(&str) -> io::Result<IpAddr>,
) -> Result<(MsFlags, String), String> {
    let address = |host: &str| {
        let host = host.trim_start_matches('[').trim_end_matches(']');
        // A link-local address has a zone, which the kernel parses.
        if host.split('%').next().is_some_and(|ip| ip.parse::<IpAddr>().is_ok()) {
            return Ok(format!("addr={host}"));
        }
        let ip = resolve(host).map_err(|err| format!("cannot resolve {host}: {err}"));
        ip.map(|ip| format!("addr={ip}"))
    };
    let (mut flags, mut data, mut needs_address) =
        (MsFlags::empty(), Vec::new(), options.is_remote());
    for option in options.flags() {
        let host = option.strip_prefix("addr=").or_else(|| option.strip_prefix("ip="));
        if let Some((set, _, flag)) = FLAGS.iter().find(|it| it.0 == option || it.1 == option) {
            flags.set(*flag, *set == option);
        } else if option == "bind" {
            flags |= MsFlags::MS_BIND;
        } else if option == "rbind" {
            flags |= MsFlags::MS_BIND | MsFlags::MS_REC;
        } else if let Some(host) = host.filter(|_| options.is_remote()) {
            data.push(address(host)?);
            needs_address = false;
        } else if !IGNORED_OPTIONS.contains(&option) {
            // Keep empty options: two commas escape a comma in a CIFS password.
            data.push(option.to_owned());
        }
    }
    if let Some(host) = options.device_host().filter(|_| needs_address) {
        data.insert(0, address(host)?);
    }
    Ok((flags, data.join(",")))
}

/// Prefers IPv4, as Docker does.
fn resolve(host: &str) -> io::Result<IpAddr> {
    let addresses = dns::lookup(host, RESOLVE_TIMEOUT)?;
    addresses.into_iter().min_by_key(IpAddr::is_ipv6).ok_or_else(|| io::ErrorKind::NotFound.into())
}

#[cfg(test)]
mod tests {
    use skep_model::volume_options::from_text;

    use super::*;

    fn arguments_of(text: &str) -> Result<(MsFlags, String), String> {
        let resolve = |host: &str| match host {
            "nas" => Ok(IpAddr::from([192, 0, 2, 7])),
            _ => Err(io::Error::other("no such host")),
        };
        mount_arguments(MountOptions::parse(&from_text(text)).unwrap().unwrap(), resolve)
    }

    #[test]
    fn flags_are_split_from_the_data_and_servers_are_resolved() {
        let none = MsFlags::empty();
        for (text, flags, data) in [
            ("type=none device=/srv o=bind,ro", MsFlags::MS_BIND | MsFlags::MS_RDONLY, ""),
            (
                "type=tmpfs device=tmpfs o=ro,size=1m,rw,defaults,noexec",
                MsFlags::MS_NOEXEC,
                "size=1m",
            ),
            ("type=nfs device=:/x o=addr=nas,nfsvers=4", none, "addr=192.0.2.7,nfsvers=4"),
            ("type=nfs device=other:/x o=addr=fe80::1%eth0", none, "addr=fe80::1%eth0"),
            ("type=nfs4 device=[fd00::1]:/x o=soft", none, "addr=fd00::1,soft"),
            ("type=cifs device=//nas/x o=password=a,,b", none, "addr=192.0.2.7,password=a,,b"),
            ("type=cifs device=//other/x o=ip=nas", none, "addr=192.0.2.7"),
        ] {
            assert_eq!(arguments_of(text), Ok((flags, data.to_owned())), "{text}");
        }
        let failed = arguments_of("type=cifs device=//typo/x o=password=hunter2");
        assert_eq!(failed, Err("cannot resolve typo: no such host".to_owned()));
    }
}
