//! Reads processes from `/proc`, so that listing them does not need `ps` on the host.

use std::time::Duration;

use skep_model::process::Process;

use super::kernel_file::{number, pages_to_bytes, read, ticks_to_nanos};
use super::node;

/// Longer command lines are truncated.
const COMMAND_LINE_CHARS_MAX: usize = 4096;

/// Reads these processes, skipping those that have exited.
pub(super) fn list(pids: &[i32]) -> Vec<Process> {
    let (passwd, uptime_nanos) = (read("/etc/passwd"), node::uptime_nanos());
    let process = |pid: &i32| {
        let file = |name| read(format!("/proc/{pid}/{name}"));
        let process = parse_stat(&file("stat"), uptime_nanos)?;
        let status = file("status");
        let uid = effective_id(&status, "Uid:")?;
        Some(Process {
            uid,
            user: user_name(&passwd, uid),
            gid: effective_id(&status, "Gid:")?,
            command_line: command_line(&file("cmdline")),
            ..process
        })
    };
    pids.iter().filter_map(process).collect()
}

/// The sum of the resident memory of these processes. Shared pages count once for each process.
pub(super) fn resident_bytes(pids: &[i32]) -> u64 {
    let pages = |pid: &i32| read(format!("/proc/{pid}/statm")).split(' ').nth(1).map_or(0, number);
    pages_to_bytes(pids.iter().map(pages).sum())
}

/// Parses `/proc/PID/stat`.
fn parse_stat(stat: &str, uptime_nanos: u64) -> Option<Process> {
    // The name can contain spaces and parentheses, but the fields after it cannot.
    let (pid, rest) = stat.split_once(" (")?;
    let (name, rest) = rest.rsplit_once(") ")?;
    let fields: Vec<&str> = rest.split(' ').collect();
    // Positions are those of proc_pid_stat(5), where the state is the third field.
    let text = |position: usize| fields.get(position - 3).copied();
    let value = |position| text(position).map(number);
    Some(Process {
        pid: number(pid),
        state: text(3)?.to_owned(),
        parent: value(4)?,
        process_group: value(5)?,
        session: value(6)?,
        terminal: value(7)?,
        is_foreground: text(8)? == text(5)?,
        cpu_time: Duration::from_nanos(ticks_to_nanos(value(14)? + value(15)?)),
        nice: text(19)?.parse().ok()?,
        threads: value(20)?,
        elapsed: Duration::from_nanos(uptime_nanos.saturating_sub(ticks_to_nanos(value(22)?))),
        virtual_bytes: value(23)?,
        resident_bytes: pages_to_bytes(value(24)?),
        name: name.to_owned(),
        ..Process::default()
    })
}

fn command_line(cmdline: &str) -> String {
    let chars = cmdline.trim_end_matches('\0').chars().take(COMMAND_LINE_CHARS_MAX);
    chars.map(|c| if c == '\0' { ' ' } else { c }).collect()
}

/// The second ID on the `Uid:` or `Gid:` line of `/proc/PID/status`.
fn effective_id(status: &str, key: &str) -> Option<u64> {
    let ids = status.lines().find_map(|line| line.strip_prefix(key))?;
    ids.split_ascii_whitespace().nth(1)?.parse().ok()
}

fn user_name(passwd: &str, uid: u64) -> String {
    let uid = uid.to_string();
    let entry = passwd.lines().find(|line| line.split(':').nth(2) == Some(uid.as_str()));
    entry.and_then(|line| line.split(':').next()).map_or(uid, str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_name_cannot_shift_the_fields() {
        let stat =
            "42 (a) R 1 (\nb) S 7 42 40 34816 42 0 0 0 0 0 150 50 0 0 25 5 3 0 1000 8192 2 0\n";
        let expected = Process {
            pid: 42,
            parent: 7,
            process_group: 42,
            session: 40,
            state: "S".to_owned(),
            terminal: 34816,
            is_foreground: true,
            nice: 5,
            threads: 3,
            cpu_time: Duration::from_secs(2),
            elapsed: Duration::from_secs(5),
            virtual_bytes: 8192,
            resident_bytes: pages_to_bytes(2),
            name: "a) R 1 (\nb".to_owned(),
            ..Process::default()
        };
        assert_eq!(parse_stat(stat, 15_000_000_000), Some(expected));
        assert_eq!(parse_stat("42 (a) S 7", 0), None);
    }

    #[test]
    fn users_are_effective_and_fall_back_to_numbers() {
        assert_eq!(effective_id("Name:\tx\nUid:\t0\t33\t0\t0\n", "Uid:"), Some(33));
        let passwd = "root:x:0:0::/:/bin/sh\nwww-data:x:33:7::/:\n";
        assert_eq!([33, 7].map(|uid| user_name(passwd, uid)), ["www-data", "7"]);
    }

    #[test]
    fn resident_memory_skips_exited_processes() {
        let own = i32::try_from(std::process::id()).unwrap();
        assert!(resident_bytes(&[own, i32::MAX]) > 1 << 20);
        assert_eq!(resident_bytes(&[i32::MAX]), 0);
    }
}
