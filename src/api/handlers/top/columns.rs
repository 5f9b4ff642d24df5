//! The `ps` columns that skep supports, with procps's titles and number formats. Times are in UTC.

use std::time::Duration;

use skep_base::escape;
use skep_base::time::Wall;
use skep_model::process::Process;

const DAY_SECS: u64 = 86_400;

/// The facts about the host that some columns need.
pub(super) struct Host {
    pub now: Wall,
    pub memory: u64,
}

type Formatter = fn(&Process, &Host) -> String;

/// Each column's names with their default titles, and its formatter.
const COLUMNS: &[(&[(&str, &str)], Formatter)] = &[
    (&[("pid", "PID")], |it, _| it.pid.to_string()),
    (&[("ppid", "PPID")], |it, _| it.parent.to_string()),
    (&[("pgid", "PGID")], |it, _| it.process_group.to_string()),
    (&[("sid", "SID")], |it, _| it.session.to_string()),
    (&[("user", "USER"), ("euser", "EUSER")], |it, _| it.user.clone()),
    (&[("uid", "UID"), ("euid", "EUID")], |it, _| it.uid.to_string()),
    (&[("gid", "GID"), ("egid", "EGID")], |it, _| it.gid.to_string()),
    (&[("c", "C")], |it, _| (cpu_permille(it) / 10).min(99).to_string()),
    (&[("%cpu", "%CPU"), ("pcpu", "%CPU")], |it, _| percent(cpu_permille(it))),
    (&[("%mem", "%MEM"), ("pmem", "%MEM")], |it, host| {
        percent(permille(it.resident_bytes.into(), host.memory.into()))
    }),
    (&[("vsz", "VSZ"), ("vsize", "VSZ")], |it, _| (it.virtual_bytes / 1024).to_string()),
    (&[("rss", "RSS")], |it, _| (it.resident_bytes / 1024).to_string()),
    (&[("tty", "TT"), ("tt", "TT"), ("tname", "TTY")], |it, _| terminal(it.terminal)),
    (&[("stat", "STAT")], |it, _| state_with_flags(it)),
    (&[("state", "S"), ("s", "S")], |it, _| it.state.clone()),
    (&[("ni", "NI"), ("nice", "NI")], |it, _| it.nice.to_string()),
    (&[("nlwp", "NLWP"), ("thcount", "THCNT")], |it, _| it.threads.to_string()),
    (&[("stime", "STIME"), ("start_time", "START")], start_time),
    (&[("etime", "ELAPSED")], |it, _| {
        let text = clock_time(it.elapsed);
        text.trim_prefix("00:").to_owned()
    }),
    (&[("etimes", "ELAPSED")], |it, _| it.elapsed.as_secs().to_string()),
    (&[("time", "TIME"), ("cputime", "TIME")], |it, _| clock_time(it.cpu_time)),
    (&[("bsdtime", "TIME")], |it, _| {
        format!("{}:{:02}", it.cpu_time.as_secs() / 60, it.cpu_time.as_secs() % 60)
    }),
    (&[("comm", "COMMAND"), ("ucmd", "CMD")], |it, _| it.name.clone()),
    (&[("args", "COMMAND"), ("command", "COMMAND"), ("cmd", "CMD")], |it, _| command(it)),
];

/// A selected column.
pub(super) struct Column {
    pub title: String,
    formatter: Formatter,
}

impl Column {
    /// Parses `NAME` or `NAME=TITLE`.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let (name, title) = text.split_once('=').map_or((text, None), |(l, r)| (l, Some(r)));
        for &(names, formatter) in COLUMNS {
            if let Some((_, default)) = names.iter().find(|(known, _)| *known == name) {
                return Ok(Self { title: title.unwrap_or(default).to_owned(), formatter });
            }
        }
        let known: Vec<&str> = COLUMNS.iter().map(|(names, _)| names[0].0).collect();
        Err(format!("unsupported ps column {name:?}: use {}", known.join(", ")))
    }

    /// Control characters are escaped here, because Docker's CLI prints cells unchanged.
    pub(super) fn cell(&self, process: &Process, host: &Host) -> String {
        escape::single_line(&(self.formatter)(process, host)).into_owned()
    }
}

/// CPU time relative to the lifetime of the process.
fn cpu_permille(process: &Process) -> u128 {
    permille(process.cpu_time.as_nanos(), process.elapsed.as_nanos())
}

fn permille(part: u128, whole: u128) -> u128 {
    (part * 1000).checked_div(whole).unwrap_or(0)
}

fn percent(permille: u128) -> String {
    format!("{}.{}", permille / 10, permille % 10)
}

/// `[DAYS-]HH:MM:SS`.
fn clock_time(duration: Duration) -> String {
    let secs = duration.as_secs();
    let time = format!("{:02}:{:02}:{:02}", secs / 3600 % 24, secs / 60 % 60, secs % 60);
    if secs < DAY_SECS { time } else { format!("{}-{time}", secs / DAY_SECS) }
}

/// `HH:MM` for a process that started today, otherwise a date such as `Dec24`.
fn start_time(process: &Process, host: &Host) -> String {
    let start = Duration::from_micros(host.now.0).saturating_sub(process.elapsed);
    let start = Wall(start.as_secs() * 1_000_000).civil();
    let format = if start.date() == host.now.civil().date() { "%H:%M" } else { "%b%d" };
    start.strftime(format).to_string()
}

/// The name of a pseudo-terminal, which is the only kind of terminal that a container gets.
fn terminal(device: u64) -> String {
    const PTS_MAJOR: u64 = 136;
    if nix::sys::stat::major(device) == PTS_MAJOR {
        format!("pts/{}", nix::sys::stat::minor(device))
    } else {
        "?".to_owned()
    }
}

fn state_with_flags(process: &Process) -> String {
    let flags = [
        (process.nice < 0, '<'),
        (process.nice > 0, 'N'),
        (process.session == process.pid, 's'),
        (process.threads > 1, 'l'),
        (process.is_foreground, '+'),
    ];
    let flags = flags.into_iter().filter_map(|(is_set, flag)| is_set.then_some(flag));
    process.state.chars().chain(flags).collect()
}

fn command(process: &Process) -> String {
    match (process.command_line.as_str(), process.state.as_str()) {
        ("", "Z") => format!("[{}] <defunct>", process.name),
        ("", _) => format!("[{}]", process.name),
        (line, _) => line.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cells_are_formatted_like_procps() {
        // 2026-11-22T10:30:45.5Z
        let host = Host { now: Wall(1_795_343_445_500_000), memory: 1 << 20 };
        let young = Process {
            pid: 7,
            session: 7,
            state: "S".to_owned(),
            threads: 2,
            terminal: 34817,
            is_foreground: true,
            cpu_time: Duration::from_secs(75),
            elapsed: Duration::from_secs(600),
            resident_bytes: 1 << 18,
            command_line: "sh -c \x1b[2J\n".to_owned(),
            ..Process::default()
        };
        let zombie = Process {
            pid: 8,
            state: "Z".to_owned(),
            nice: 5,
            elapsed: Duration::from_secs(20 * DAY_SECS + 61),
            name: "cron".to_owned(),
            ..Process::default()
        };
        for (name, expected) in [
            ("c", ["12", "0"]),
            ("%cpu", ["12.5", "0.0"]),
            ("pmem", ["25.0", "0.0"]),
            ("rss", ["256", "0"]),
            ("tty", ["pts/1", "?"]),
            ("stat", ["Ssl+", "ZN"]),
            ("stime", ["10:20", "Nov02"]),
            ("etime", ["10:00", "20-00:01:01"]),
            ("time", ["00:01:15", "00:00:00"]),
            ("bsdtime", ["1:15", "0:00"]),
            ("args", [r"sh -c \u001b[2J\n", "[cron] <defunct>"]),
        ] {
            let column = Column::parse(name).unwrap();
            assert_eq!([&young, &zombie].map(|it| column.cell(it, &host)), expected, "{name}");
        }
    }
}
