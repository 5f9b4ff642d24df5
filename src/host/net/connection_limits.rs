//! Warnings about the limits on this node's connections: those of the proxy, which leaves a file in
//! the exec root, and that of the kernel's connection tracking.

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use skep_model::problem::Problem;

const WARNING_FILE: &str = "connection-limit";

/// The proxy's warning ends this long after it was last written.
const WARNING_MINUTES: u64 = 10;

/// The share of the connection tracking table, in percent, from which it counts as full.
const CONNTRACK_FULL_PERCENT: u64 = 90;

/// Replaces the proxy's warning.
///
/// # Errors
/// If the file cannot be written.
pub fn write_warning(exec_root: &Path, text: &str) -> io::Result<()> {
    fs::write(exec_root.join(WARNING_FILE), text)
}

/// Ends the proxy's warning, as a restart of the daemon is expected to. The proxy writes it again if
/// the limit is reached again.
pub fn clear_warning(exec_root: &Path) {
    if exec_root.join(WARNING_FILE).exists() {
        log_err!(
            warn,
            write_warning(exec_root, ""),
            "cannot end the warning of a connection limit"
        );
    }
}

/// The limits that have been reached recently.
pub fn warnings(exec_root: &Path) -> impl Iterator<Item = Problem> + use<> {
    let read = |name: &str| {
        let text = fs::read_to_string(Path::new("/proc/sys/net/netfilter").join(name)).ok()?;
        text.trim().parse::<u64>().ok()
    };
    let conntrack = read("nf_conntrack_count").zip(read("nf_conntrack_max"));
    let conntrack = conntrack.and_then(|(count, max)| conntrack_warning(count, max));
    proxy_warning(exec_root).into_iter().chain(conntrack)
}

fn proxy_warning(exec_root: &Path) -> Option<Problem> {
    let path = exec_root.join(WARNING_FILE);
    let age = fs::metadata(&path).ok()?.modified().ok()?.elapsed().unwrap_or_default();
    let is_recent = age < Duration::from_secs(60 * WARNING_MINUTES);
    let text = fs::read_to_string(path).ok().filter(|text| is_recent && !text.is_empty())?;
    Some(Problem::new(format!(
        "{text}. This warning ends after {WARNING_MINUTES} minutes below the limit"
    )))
}

fn conntrack_warning(count: u64, max: u64) -> Option<Problem> {
    (max > 0 && count * 100 >= max * CONNTRACK_FULL_PERCENT).then(|| {
        Problem::new(format!(
            "the kernel tracks {count} connections, and drops new ones at its connection limit of {max}"
        ))
        .separated_by("; ")
        .mention("raise it with", format!("sysctl -w net.netfilter.nf_conntrack_max={}", 4 * max))
        .advise(", and in /etc/sysctl.d")
    })
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn a_nearly_full_conntrack_table_is_reported() {
        assert_eq!(conntrack_warning(7_000, 8_192), None);
        assert_eq!(conntrack_warning(7_000, 0), None);
        let warning = conntrack_warning(8_000, 8_192).unwrap().to_string();
        assert!(warning.contains("nf_conntrack_max=32768"), "{warning}");
    }

    #[test]
    fn the_proxys_warning_expires() {
        let dir = std::env::temp_dir().join(format!("skep-limits-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        write_warning(&dir, "full").unwrap();
        assert!(proxy_warning(&dir).unwrap().to_string().starts_with("full. "));
        let file = fs::File::options().write(true).open(dir.join(WARNING_FILE)).unwrap();
        file.set_modified(SystemTime::now() - Duration::from_secs(601)).unwrap();
        assert_eq!(proxy_warning(&dir), None);
        fs::remove_dir_all(&dir).unwrap();
    }
}
