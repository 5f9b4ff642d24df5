//! Container options that `docker run` has and Docker's services lack.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};
use skep_base::encoding::schema::{Advisory, Since};

use super::sharing::Sharing;
use crate::kind::ServiceKind;

/// The name of the AppArmor profile that skep loads.
pub const DEFAULT_APPARMOR_PROFILE: &str = "skep-default";

/// The feature level of [`ContainerOptions::restrict_egress`].
pub const RESTRICT_EGRESS_LEVEL: u32 = 14;

/// The CPU shares that the kernel accepts.
const CPU_SHARES: RangeInclusive<u64> = 2..=262_144;

/// A longer profile name is refused.
const PROFILE_NAME_BYTES_MAX: usize = 255;

/// The options of one container. The default is an ordinary, isolated container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerOptions {
    /// All capabilities and devices, no confinement, and writable `/sys` and cgroups.
    pub privileged: bool,
    /// The protections that are turned off individually.
    pub unconfined: BTreeSet<Confinement>,
    /// Additional devices that the container may use, in the syntax of [`DeviceRule::parse`].
    pub device_rules: Vec<String>,
    /// Size of `/dev/shm`; 0 is the default.
    pub shm_bytes: u64,
    /// Uses the node's PID namespace.
    pub host_pid: bool,
    /// Uses the node's IPC namespace and `/dev/shm`.
    pub host_ipc: bool,
    /// Relative CPU weight; 0 is the default.
    pub cpu_shares: u64,
    /// The built-in network that replaces the cluster's networks.
    pub network: Option<LocalNetwork>,
    /// The AppArmor profile that replaces the default one, even for a privileged container.
    #[serde(with = "Since::<6>")]
    pub apparmor_profile: String,
    /// A failing health check does not end the task.
    #[serde(with = "Since::<8>")]
    pub keep_unhealthy: bool,
    /// Marks a job that the `compose run` of 0.7.0 or 0.8.0 has left behind. Nodes reject its tasks.
    #[serde(with = "Since::<8>")]
    pub await_attach: bool,
    #[serde(with = "Since::<10>")]
    pub sharing: Sharing,
    /// The rows and columns of its terminal until a client attaches.
    #[serde(with = "Advisory::<12>")]
    pub console_size: Option<[u16; 2]>,
    /// The task cannot reach link-local addresses, apart from its node's gateway and DNS servers. If
    /// the task has only internal networks, a published port does not give it outbound access.
    #[serde(with = "Since::<14>")]
    pub restrict_egress: bool,
    #[serde(with = "Since::<14>")]
    pub kind: ServiceKind,
    /// The name of the container under `compose up` and `run`. It is empty unless the user has chosen
    /// one.
    #[serde(with = "Since::<14>")]
    pub name: String,
    /// Compose's `expose`, with entries of the form `PORT[-PORT][/PROTOCOL]`.
    #[serde(with = "Since::<14>")]
    pub expose: Vec<String>,
    /// How often the user has recreated the container. A change of it is a new definition, whereas
    /// `ForceUpdate` only restarts a container.
    #[serde(with = "Since::<14>")]
    pub recreations: u64,
}

impl ContainerOptions {
    /// Checks that the kernel accepts the numeric options.
    pub(crate) fn check_ranges(&self) -> Result<(), String> {
        let shares = self.cpu_shares;
        if shares != 0 && !CPU_SHARES.contains(&shares) {
            let (min, max) = CPU_SHARES.into_inner();
            return Err(format!("invalid CPU shares {shares}: use a value from {min} to {max}"));
        }
        Ok(())
    }

    /// The size of `/dev/shm` in bytes, with Docker's default.
    #[must_use]
    pub const fn shm_size(&self) -> u64 {
        if self.shm_bytes == 0 { 64 << 20 } else { self.shm_bytes }
    }

    /// Whether a protection applies to the container.
    #[must_use]
    pub fn is_confined(&self, confinement: Confinement) -> bool {
        !self.privileged && !self.unconfined.contains(&confinement)
    }
}

/// A protection that `--security-opt` can turn off.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Confinement {
    /// The system call filter.
    Seccomp,
    /// The default AppArmor profile.
    AppArmor,
    /// Only recorded: skep applies no SELinux label.
    SeLinux,
    /// The masked and read-only paths in `/proc` and `/sys`.
    SystemPaths,
}

/// A built-in network other than `host`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LocalNetwork {
    /// Outbound access and published ports, as for a service without networks.
    Bridge,
    /// Only the loopback interface.
    None,
}

impl LocalNetwork {
    /// The network with this name.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        [Self::Bridge, Self::None].into_iter().find(|network| network.name() == name)
    }

    /// Its name, which is also its ID.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Bridge => "bridge",
            Self::None => "none",
        }
    }
}

/// A rule of the device cgroup that allows access.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeviceRule<'a> {
    /// The device types: `c`, `b` or both.
    pub kinds: &'static [char],
    /// `None` matches every number.
    pub major: Option<u64>,
    /// `None` matches every number.
    pub minor: Option<u64>,
    /// Some of `rwm`.
    pub access: &'a str,
}

impl<'a> DeviceRule<'a> {
    /// Parses `TYPE MAJOR:MINOR ACCESS`, such as `c 188:* rmw`.
    ///
    /// # Errors
    /// With the expected syntax.
    pub fn parse(text: &'a str) -> Result<Self, String> {
        Self::fields(text).ok_or_else(|| {
            format!(
                "invalid device cgroup rule {text:?}: write a type (c, b or a), MAJOR:MINOR and \
                 some of rwm, as in \"c 188:* rwm\""
            )
        })
    }

    fn fields(text: &'a str) -> Option<Self> {
        let [kind, numbers, access] = *text.split_whitespace().collect::<Vec<_>>() else {
            return None;
        };
        let kinds: &[char] = match kind {
            "c" => &['c'],
            "b" => &['b'],
            "a" => &['c', 'b'],
            _ => return None,
        };
        // The kernel has 12 bits for a major number and 20 for a minor one.
        let number = |text: &str, bits: u32| match text {
            "*" => Some(None),
            digits => digits.parse::<u64>().ok().filter(|number| number >> bits == 0).map(Some),
        };
        let (major, minor) = numbers.split_once(':')?;
        let (major, minor) = (number(major, 12)?, number(minor, 20)?);
        let is_access = access.len() <= 3 && access.chars().all(|letter| "rwm".contains(letter));
        is_access.then_some(Self { kinds, major, minor, access })
    }
}

/// Checks the name of an AppArmor profile.
///
/// # Errors
/// With the characters that are allowed.
pub fn check_apparmor_profile(name: &str) -> Result<(), String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_./+".contains(c);
    if (1..=PROFILE_NAME_BYTES_MAX).contains(&name.len()) && name.chars().all(is_allowed) {
        return Ok(());
    }
    Err(format!(
        "invalid AppArmor profile {name:?}: use at most {PROFILE_NAME_BYTES_MAX} letters, digits \
         and characters of -_./+"
    ))
}

/// Mount options of a tmpfs that take no value.
const TMPFS_FLAGS: &str = "ro rw exec noexec suid nosuid dev nodev sync async dirsync atime \
    noatime diratime nodiratime relatime norelatime strictatime nostrictatime defaults";

/// Checks one mount option of a tmpfs, such as `exec` or `uid=1000`.
///
/// # Errors
/// With the values or the options that are allowed.
pub fn check_tmpfs_option(option: &str) -> Result<(), String> {
    let is_count = |value: &str, units: &str| {
        let digits = value.strip_suffix(|unit| units.contains(unit)).unwrap_or(value);
        digits.parse::<u64>().is_ok()
    };
    let (is_valid, expected) = match option.split_once('=') {
        Some(("uid" | "gid", id)) => {
            (id.parse::<u32>().is_ok_and(|id| id != u32::MAX), "use a numeric ID")
        }
        Some(("mode", mode)) => (
            u32::from_str_radix(mode, 8).is_ok_and(|mode| mode <= 0o7777),
            "use an octal mode, such as 1777",
        ),
        Some(("size", size)) => (is_count(size, "kKmMgG%"), "use a size such as 64m or 10%"),
        Some(("nr_inodes" | "nr_blocks", count)) => (is_count(count, "kKmMgG"), "use a number"),
        _ => (
            TMPFS_FLAGS.split(' ').any(|flag| flag == option),
            "use a flag such as exec, suid, dev or noatime, or one of size=, mode=, uid=, gid=, \
             nr_inodes= and nr_blocks=",
        ),
    };
    if is_valid && !option.contains('+') {
        Ok(())
    } else {
        Err(format!("invalid tmpfs option {option:?}: {expected}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_rules() {
        for (text, kinds, major, minor, access) in [
            ("c 188:* rmw", &['c'][..], Some(188), None, "rmw"),
            ("b 7:1048575 r", &['b'], Some(7), Some(1_048_575), "r"),
            (" a  *:*  m ", &['c', 'b'], None, None, "m"),
        ] {
            assert_eq!(DeviceRule::parse(text), Ok(DeviceRule { kinds, major, minor, access }));
        }
        let bad = "|c|c 1:3|x 1:3 r|c 1 r|c -1:3 r|c 4096:0 r|c 1:1048576 r|c 1:3 x|c 1:3 r w";
        for text in bad.split('|') {
            assert!(DeviceRule::parse(text).unwrap_err().contains("c 188:* rwm"), "{text}");
        }
    }

    #[test]
    fn tmpfs_options() {
        for option in
            "exec noatime defaults uid=0 mode=1777 size=64M size=5% nr_inodes=1k".split(' ')
        {
            assert_eq!(check_tmpfs_option(option), Ok(()));
        }
        for (option, remedy) in [
            ("", "such as exec"),
            ("bind", "such as exec"),
            ("exec=1", "such as exec"),
            ("uid", "uid=,"),
            ("uid=www", "numeric ID"),
            ("uid=1,exec", "numeric ID"),
            ("gid=+1", "numeric ID"),
            ("mode=888", "octal"),
            ("mode=17777", "octal"),
            ("size=1.5g", "64m"),
            ("nr_inodes=5%", "a number"),
        ] {
            assert!(check_tmpfs_option(option).unwrap_err().contains(remedy), "{option}");
        }
    }
}
