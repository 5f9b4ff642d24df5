//! Capabilities: Docker's default set, modified by `--cap-add` and `--cap-drop`.

use skep_model::service::ContainerSpec;

use super::error::RuntimeError;

/// Every capability by its number, without `CAP_`.
const ALL: [&str; 41] = [
    "CHOWN",
    "DAC_OVERRIDE",
    "DAC_READ_SEARCH",
    "FOWNER",
    "FSETID",
    "KILL",
    "SETGID",
    "SETUID",
    "SETPCAP",
    "LINUX_IMMUTABLE",
    "NET_BIND_SERVICE",
    "NET_BROADCAST",
    "NET_ADMIN",
    "NET_RAW",
    "IPC_LOCK",
    "IPC_OWNER",
    "SYS_MODULE",
    "SYS_RAWIO",
    "SYS_CHROOT",
    "SYS_PTRACE",
    "SYS_PACCT",
    "SYS_ADMIN",
    "SYS_BOOT",
    "SYS_NICE",
    "SYS_RESOURCE",
    "SYS_TIME",
    "SYS_TTY_CONFIG",
    "MKNOD",
    "LEASE",
    "AUDIT_WRITE",
    "AUDIT_CONTROL",
    "SETFCAP",
    "MAC_OVERRIDE",
    "MAC_ADMIN",
    "SYSLOG",
    "WAKE_ALARM",
    "BLOCK_SUSPEND",
    "AUDIT_READ",
    "PERFMON",
    "BPF",
    "CHECKPOINT_RESTORE",
];

const DEFAULT: [&str; 14] = [
    "CHOWN",
    "DAC_OVERRIDE",
    "FSETID",
    "FOWNER",
    "MKNOD",
    "NET_RAW",
    "SETGID",
    "SETUID",
    "SETFCAP",
    "SETPCAP",
    "NET_BIND_SERVICE",
    "SYS_CHROOT",
    "KILL",
    "AUDIT_WRITE",
];

/// The bounding set of a container. As in Docker, `--privileged` overrides `--cap-drop`.
pub(super) fn container_bounding_set(
    spec: &ContainerSpec,
    available: u64,
) -> Result<Vec<String>, RuntimeError> {
    if spec.options.privileged {
        bounding(&["ALL".to_owned()], &[], available)
    } else {
        bounding(&spec.cap_add, &spec.cap_drop, available)
    }
}

/// Computes a container's bounding set as `CAP_X` names. It is limited to `available`, the bit mask of
/// the daemon's own bounding set.
pub(super) fn bounding(
    add: &[String],
    drop: &[String],
    available: u64,
) -> Result<Vec<String>, RuntimeError> {
    let (add_all, add) = parse_names(add)?;
    let (drop_all, drop) = parse_names(drop)?;
    let base: &[&str] = match (add_all, drop_all) {
        (true, _) => &ALL,
        (false, true) => &[],
        (false, false) => &DEFAULT,
    };
    let mut names = base.to_vec();
    names.retain(|name| !drop.contains(name));
    for name in add {
        if !names.contains(&name) && (!drop.contains(&name) || drop_all) {
            names.push(name);
        }
    }
    let is_available = |name: &&str| {
        let bit = ALL.iter().position(|known| known == name);
        bit.is_some_and(|bit| available >> bit & 1 == 1)
    };
    Ok(names.into_iter().filter(is_available).map(|name| format!("CAP_{name}")).collect())
}

/// Converts capability names to the kernel's bit mask.
pub(super) fn mask(names: &[String]) -> Result<u64, RuntimeError> {
    let (_, names) = parse_names(names)?;
    let bits = ALL.iter().enumerate().filter(|(_, name)| names.contains(name));
    Ok(bits.map(|(bit, _)| 1 << bit).sum())
}

/// Returns whether `ALL` is present, and the other names in canonical form.
fn parse_names(inputs: &[String]) -> Result<(bool, Vec<&'static str>), RuntimeError> {
    let mut all = false;
    let mut names = Vec::new();
    for input in inputs {
        let upper = input.to_ascii_uppercase();
        let name = upper.trim_prefix("CAP_");
        if name == "ALL" {
            all = true;
            continue;
        }
        let known = ALL.iter().find(|known| **known == name);
        let known = known.ok_or_else(|| {
            RuntimeError::Spec(format!("invalid capability: unknown capability: \"{input}\""))
        })?;
        names.push(*known);
    }
    Ok((all, names))
}

/// Parses the bounding set from `/proc/self/status`.
pub(super) fn parse_status(status: &str) -> u64 {
    let line = status.lines().find_map(|line| line.strip_prefix("CapBnd:"));
    line.and_then(|hex| u64::from_str_radix(hex.trim(), 16).ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(add: &[&str], drop: &[&str]) -> Vec<String> {
        let owned = |inputs: &[&str]| inputs.iter().map(|w| (*w).to_owned()).collect::<Vec<_>>();
        bounding(&owned(add), &owned(drop), u64::MAX).unwrap()
    }

    #[test]
    fn add_and_drop() {
        assert_eq!(names(&[], &[]).len(), 14);
        assert_eq!(names(&["net_admin"], &["CAP_MKNOD"]).len(), 14);
        assert!(names(&["net_admin"], &[]).contains(&"CAP_NET_ADMIN".to_owned()));
        assert_eq!(names(&["ALL"], &["SYS_ADMIN"]).len(), 40);
        assert_eq!(names(&["CHOWN"], &["ALL"]), ["CAP_CHOWN"]);
        assert!(bounding(&["CAP_NOPE".to_owned()], &[], u64::MAX).is_err());
        assert_eq!(bounding(&[], &[], 1).unwrap(), ["CAP_CHOWN"]);
    }

    #[test]
    fn capability_numbers_match_the_kernel() {
        let bit = |name| ALL.iter().position(|known| *known == name);
        assert_eq!((bit("SYS_ADMIN"), bit("MKNOD"), bit("BPF")), (Some(21), Some(27), Some(39)));
        assert_eq!(parse_status("Name:\tx\nCapBnd:\t000001ffffffffff\n"), 0x1ff_ffff_ffff);
    }
}
