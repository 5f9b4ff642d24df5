//! Runs the daemon under systemd: installs the embedded units if they are missing, then enables and
//! starts them. A unit that an administrator installed or edited is never overwritten. An
//! unmodified unit, recognized by the checksum in its last line, is updated with each release.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use skep_base::io_error::ignore_not_found;

/// The daemon's unit, with the path of an installed binary in it.
const UNIT: &str = include_str!("../../../systemd/skep.service");

/// The unit that owns the tasks' cgroup.
const TASKS_UNIT: &str = include_str!("../../../systemd/skep-tasks.service");

const TASKS_NAME: &str = "skep-tasks.service";

/// The command in [`UNIT`] that is replaced.
const COMMAND: &str = "/usr/local/bin/skep daemon";

/// The command in [`UNIT`] that notifies the daemon of a system shutdown. Also replaced.
const SHUTDOWN: &str = "/usr/local/bin/skep system shutdown";

/// The binary path in the unit's check for an interrupted upgrade. Also replaced.
const UPGRADE_CHECK: &str = "' /usr/local/bin/skep\n";

/// The unit's mount dependency on the data root. Also replaced.
const MOUNTS: &str = "RequiresMountsFor=/var/lib/skep";

/// Where an administrator's units are (`systemd.unit(5)`).
const UNIT_DIR: &str = "/etc/systemd/system";

/// Prefix of the last line of a unit written by skep. A checksum of the preceding text follows.
const CHECKSUM_PREFIX: &str =
    "# skep replaces this file with its next release, as long as nobody changes it: ";

/// Exists if systemd is process 1 (`sd_booted(3)`).
const BOOTED_DIR: &str = "/run/systemd/system";

/// Lines of the journal that are shown when a start fails.
const JOURNAL_LINES_SHOWN: &str = "5";

/// A failed systemd operation.
#[derive(Debug, thiserror::Error)]
pub enum SystemdError {
    /// `systemctl` cannot be run.
    #[error("cannot run systemctl")]
    Run(#[source] io::Error),
    /// `systemctl` refused.
    #[error("cannot {operation} {unit}: {message} (see: journalctl -u {unit})")]
    Refused {
        operation: &'static str,
        unit: String,
        /// The error output.
        message: String,
    },
    /// A unit's file cannot be written or removed.
    #[error("cannot change the unit {path}", path = .path.display())]
    Write { path: PathBuf, source: io::Error },
}

/// Whether systemd is process 1.
#[must_use]
pub fn is_booted() -> bool {
    Path::new(BOOTED_DIR).is_dir()
}

/// Whether the whole system is shutting down. systemd reports `stopping` once the jobs of
/// `shutdown.target` are queued (`systemctl(1)`). False if unknown.
#[must_use]
pub fn is_stopping() -> bool {
    // Ignore the exit status, which also reflects failed units.
    let output = is_booted().then(|| run("systemctl", &["is-system-running"]));
    output.and_then(Result::ok).is_some_and(|output| output.stdout.trim_ascii() == b"stopping")
}

/// Installs and enables the daemon's unit, also in an image that systemd has not booted. `name` is
/// the unit name without suffix, `command` the binary and its arguments, and `host` the daemon's
/// socket.
///
/// # Errors
/// If a unit cannot be written or enabled.
pub(crate) fn enable(
    name: &str,
    command: &[String],
    data_root: &Path,
    host: &str,
) -> Result<(), SystemdError> {
    let unit = format!("{name}.service");
    if !unit_exists(&unit)? {
        if !unit_exists(TASKS_NAME)? {
            write(TASKS_NAME, &with_checksum(TASKS_UNIT))?;
        }
        write(&unit, &with_checksum(&unit_text(command, data_root, host)))?;
        if is_booted() {
            systemctl("reload the units for", &["daemon-reload"], &unit)?;
        }
    }
    systemctl("enable", &["enable", "--quiet", &unit], &unit)
}

/// Starts an enabled unit and waits for readiness. `name` has no suffix.
///
/// # Errors
/// If the unit does not start. Includes the daemon's last log lines.
pub(crate) fn start(name: &str) -> Result<(), SystemdError> {
    let unit = format!("{name}.service");
    systemctl("start", &["start", &unit], &unit).map_err(|error| with_journal(error, &unit))
}

/// The unit of a process that systemd itself has started as a service's main process.
#[must_use]
pub(crate) fn unit_of(pid: u32) -> Option<String> {
    let unit = is_booted().then(|| fs::read_to_string(format!("/proc/{pid}/cgroup")));
    let unit = service_from_cgroups(&unit?.ok()?)?;
    let main = run("systemctl", &["show", "--property=MainPID", "--value", &unit]).ok()?;
    (String::from_utf8_lossy(&main.stdout).trim() == pid.to_string()).then_some(unit)
}

/// The service in the text of `/proc/PID/cgroup`.
fn service_from_cgroups(cgroups: &str) -> Option<String> {
    let is_systemd_line = |line: &&str| line.starts_with("0::") || line.contains(":name=systemd:");
    let names = cgroups.lines().filter(is_systemd_line).filter_map(|line| line.rsplit_once('/'));
    names.map(|(_, name)| name).find(|name| name.ends_with(".service")).map(str::to_owned)
}

/// Updates this process's unit and the tasks' unit to this release, unless they were edited. Takes
/// effect at the next start. `data_root` may have changed in the configuration file.
///
/// # Errors
/// If a unit cannot be written or systemd cannot reload.
pub fn update_units(data_root: &Path) -> Result<(), SystemdError> {
    let Some(unit) = unit_of(std::process::id()) else { return Ok(()) };
    let mut changed = false;
    for name in [unit.as_str(), TASKS_NAME] {
        let old = fs::read_to_string(Path::new(UNIT_DIR).join(name)).unwrap_or_default();
        let Some(text) = verify_checksum(&old) else { continue };
        let new = if name == TASKS_NAME {
            Some(TASKS_UNIT.to_owned())
        } else {
            regenerate(text, data_root)
        };
        if let Some(new) = new.filter(|new| new != text) {
            write(name, &with_checksum(&new))?;
            log::info!("updated {name} to this release");
            changed = true;
        }
    }
    if changed { systemctl("reload the units for", &["daemon-reload"], &unit) } else { Ok(()) }
}

/// Makes a shutdown stop this daemon and its containers before it unmounts `point`. systemd orders
/// nothing against a mount with `nofail`. A transient unit does that, because a dependency in the
/// daemon's own unit would also delay its start while the disk is missing.
pub fn stop_before_unmounting(point: &Path) -> Result<(), SystemdError> {
    let Some(daemon) = unit_of(std::process::id()).filter(|_| is_booted()) else { return Ok(()) };
    let path = point.to_string_lossy();
    let checksum = crc32fast::hash(format!("{daemon} {path}").as_bytes());
    let unit = format!("skep-disk-{checksum:08x}.service");
    if property(&unit, "ActiveState")? == "active" {
        return Ok(());
    }
    let quoted = path.replace('\\', "\\\\").replace('"', "\\\"");
    let args = [
        format!("--unit={unit}"),
        format!("--description=Use of {path} by skep"),
        format!("--property=RequiresMountsFor=\"{quoted}\""),
        format!("--property=Before={daemon} skep-tasks.service"),
    ];
    let flags = ["--quiet", "--collect", "--remain-after-exit", "true"];
    let output = run("systemd-run", &Vec::from_iter(args.iter().map(String::as_str).chain(flags)))?;
    if output.status.success() {
        return Ok(());
    }
    let message = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    Err(SystemdError::Refused { operation: "start", unit, message })
}

/// Appends the checksum line to a unit.
fn with_checksum(text: &str) -> String {
    format!("{text}{CHECKSUM_PREFIX}{:08x}\n", crc32fast::hash(text.as_bytes()))
}

/// The text before the checksum line, if the checksum matches.
fn verify_checksum(text: &str) -> Option<&str> {
    let (text, _) =
        text.rsplit_once(CHECKSUM_PREFIX).filter(|(before, _)| with_checksum(before) == text)?;
    Some(text)
}

/// Regenerates a unit for this release, preserving its command and socket.
fn regenerate(old: &str, data_root: &Path) -> Option<String> {
    let value = |key| old.lines().find_map(|line| line.strip_prefix(key));
    let command = value("ExecStart=")?;
    let program = command.get(..first_arg_end(command)?)?;
    let (host, _) = value("ExecStop=")?.split_once(" -H ")?.1.split_once(" system shutdown")?;
    Some(fill_template(command, program, host, data_root))
}

/// Where the first word of a command line ends, as [`quote`] writes it.
fn first_arg_end(command: &str) -> Option<usize> {
    let Some(inside) = command.strip_prefix('"') else { return command.find(' ') };
    let mut escaped = false;
    let end = inside.find(|c| {
        let is_closing_quote = c == '"' && !escaped;
        escaped = c == '\\' && !escaped;
        is_closing_quote
    })?;
    Some(end + 2)
}

/// Restarts a unit and waits until its daemon is ready.
///
/// # Errors
/// If the restart fails. Includes the daemon's last log lines.
pub(crate) fn restart(unit: &str) -> Result<(), SystemdError> {
    systemctl("restart", &["restart", unit], unit).map_err(|error| with_journal(error, unit))
}

/// Disables, stops and removes a daemon's unit. Also removes the tasks' unit if no other unit needs
/// it.
///
/// # Errors
/// When systemd refuses or a file cannot be removed.
pub(crate) fn remove(unit: &str) -> Result<(), SystemdError> {
    systemctl("disable", &["disable", "--now", "--quiet", unit], unit)?;
    remove_file(unit)?;
    let others = fs::read_dir(UNIT_DIR).into_iter().flatten().flatten();
    // Daemons with other data roots also depend on the tasks' unit.
    let needs_tasks = |path: &Path| {
        !path.ends_with(TASKS_NAME)
            && fs::read_to_string(path).is_ok_and(|text| text.contains(TASKS_NAME))
    };
    let last = !others.map(|entry| entry.path()).any(|path| needs_tasks(&path));
    if last {
        remove_file(TASKS_NAME)?;
    }
    systemctl("reload the units without", &["daemon-reload"], unit)?;
    // The unit file refuses a manual stop, so stop it only after removing the file.
    if last && property(TASKS_NAME, "ActiveState")? != "inactive" {
        systemctl("stop", &["stop", TASKS_NAME], TASKS_NAME)?;
    }
    Ok(())
}

/// Like [`remove`], for the unit of a stopped daemon. `name` has no suffix. Succeeds if there is no
/// such unit.
///
/// # Errors
/// As [`remove`].
pub(crate) fn remove_installed(name: &str) -> Result<(), SystemdError> {
    let unit = format!("{name}.service");
    if is_booted() && Path::new(UNIT_DIR).join(&unit).exists() { remove(&unit) } else { Ok(()) }
}

/// Whether the daemon of this unit was last started with this data root. `name` has no suffix.
pub(crate) fn uses_data_root(name: &str, data_root: &Path) -> bool {
    let text = fs::read_to_string(Path::new(UNIT_DIR).join(format!("{name}.service")));
    text.is_ok_and(|text| text.lines().any(|line| line == mounts_line(data_root)))
}

/// Whether an administrator's unit starts a daemon from this program.
#[must_use]
pub(crate) fn any_unit_starts(program: &Path) -> bool {
    let command = format!("{} daemon", quote(&program.display().to_string()));
    let units = fs::read_dir(UNIT_DIR).into_iter().flatten().flatten();
    let mut texts = units.filter_map(|unit| fs::read_to_string(unit.path()).ok());
    texts.any(|text| text.lines().any(|line| is_start_of(line, &command)))
}

/// Whether a unit's line runs this command, with whatever follows it.
fn is_start_of(line: &str, command: &str) -> bool {
    let rest = line.strip_prefix("ExecStart=").and_then(|line| line.strip_prefix(command));
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(' '))
}

fn remove_file(unit: &str) -> Result<(), SystemdError> {
    let path = Path::new(UNIT_DIR).join(unit);
    ignore_not_found(fs::remove_file(&path)).map_err(|source| SystemdError::Write { path, source })
}

/// Whether systemd knows a unit of this name, from wherever. In a chroot, it does not answer.
fn unit_exists(unit: &str) -> Result<bool, SystemdError> {
    Ok(match property(unit, "LoadState")?.as_str() {
        "" => Path::new(UNIT_DIR).join(unit).exists(),
        state => state != "not-found",
    })
}

fn property(unit: &str, name: &str) -> Result<String, SystemdError> {
    let output = run("systemctl", &["show", "--property", name, "--value", unit])?;
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

fn write(unit: &str, text: &str) -> Result<(), SystemdError> {
    let path = Path::new(UNIT_DIR).join(unit);
    let new = Path::new(UNIT_DIR).join(format!(".{unit}.{}", std::process::id()));
    let written = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o644)
        .open(&new)
        .and_then(|mut file| file.write_all(text.as_bytes()).and_then(|()| file.sync_all()))
        .and_then(|()| fs::rename(&new, &path));
    written.map_err(|source| SystemdError::Write { path, source })
}

fn systemctl(operation: &'static str, args: &[&str], unit: &str) -> Result<(), SystemdError> {
    let output = run("systemctl", args)?;
    if output.status.success() {
        return Ok(());
    }
    let message = String::from_utf8_lossy(&output.stderr);
    let message = message.lines().next().unwrap_or("no reason given").to_owned();
    Err(SystemdError::Refused { operation, unit: unit.to_owned(), message })
}

/// Replaces systemctl's "see the journal" with the daemon's last log lines.
fn with_journal(error: SystemdError, unit: &str) -> SystemdError {
    let args = ["-u", unit, "-n", JOURNAL_LINES_SHOWN, "-o", "cat", "--no-pager", "-q"];
    match (error, run("journalctl", &args)) {
        (SystemdError::Refused { operation, unit, message }, Ok(output)) => {
            let last = String::from_utf8_lossy(&output.stdout).trim().replace('\n', "; ");
            let message = if last.is_empty() { message } else { last };
            SystemdError::Refused { operation, unit, message }
        }
        (error, _) => error,
    }
}

fn run(program: &str, args: &[&str]) -> Result<Output, SystemdError> {
    Command::new(program).args(args).output().map_err(SystemdError::Run)
}

/// The daemon's unit with this command, of a daemon with this data root and socket.
fn unit_text(command: &[String], data_root: &Path, host: &str) -> String {
    let args: Vec<String> = command.iter().map(|arg| quote(arg)).collect();
    let program = args.first().cloned().unwrap_or_default();
    fill_template(&args.join(" "), &program, &quote(host), data_root)
}

/// Fills in the unit template. The strings must already be quoted.
fn fill_template(command: &str, program: &str, host: &str, data_root: &Path) -> String {
    UNIT.replace(COMMAND, command)
        .replace(SHUTDOWN, &format!("{program} -H {host} system shutdown"))
        .replace(UPGRADE_CHECK, &format!("' {program}\n"))
        .replace(MOUNTS, &mounts_line(data_root))
}

fn mounts_line(data_root: &Path) -> String {
    // This is not a command line, so `$` is not escaped.
    format!("RequiresMountsFor={}", quote(&data_root.display().to_string()).replace("$$", "$"))
}

/// Quotes an argument for a unit's command line (`systemd.service(5)`, "Command lines").
fn quote(arg: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "/._-=:,@+".contains(c);
    if !arg.is_empty() && arg.chars().all(plain) {
        return arg.to_owned();
    }
    let mut text = String::from("\"");
    for c in arg.chars() {
        match c {
            '"' | '\\' => text.extend(['\\', c]),
            '%' | '$' => text.extend([c, c]),
            '\n' => text.push_str("\\n"),
            c => text.push(c),
        }
    }
    text.push('"');
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_is_put_into_the_unit_and_quoted() {
        assert_eq!(UNIT.matches(COMMAND).count(), 1, "the unit's command has another form");
        let args = ["/opt/my skep", "daemon", "--data-root", "/a%b", "-H", "unix:///run/x.sock"];
        let text = unit_text(&args.map(str::to_owned), Path::new("/a%b"), "unix:///run/x.sock");
        assert!(text.contains("\nRequiresMountsFor=\"/a%%b\"\n"), "{text}");
        assert!(
            text.contains("\"$$0\"' \"/opt/my skep\"\n") && !text.contains("/usr/local"),
            "{text}"
        );
        let line = "ExecStart=\"/opt/my skep\" daemon --data-root \"/a%%b\" -H unix:///run/x.sock";
        assert!(text.lines().any(|found| found == line), "{text}");
        assert!(text.lines().any(|line| is_start_of(line, "\"/opt/my skep\" daemon")));
        assert!(!text.lines().any(|line| is_start_of(line, "/opt/my daemon")));
        let line = "ExecStop=\"/opt/my skep\" -H unix:///run/x.sock system shutdown --if-stopping";
        assert!(text.lines().any(|found| found == line), "{text}");
        let args = ["/opt/my \"daemon\" x/skep", "daemon"].map(str::to_owned);
        let odd = unit_text(&args, Path::new("/a"), "unix:///run/x.sock");
        assert_eq!(regenerate(&odd, Path::new("/a")).as_deref(), Some(&*odd));
        // Regenerating the unit preserves all values.
        assert_eq!(regenerate(&text, Path::new("/a%b")).as_deref(), Some(&*text));
        let moved = regenerate(&text, Path::new("/c")).unwrap();
        assert!(moved.contains("\nRequiresMountsFor=/c\n"), "{moved}");
        assert_eq!(verify_checksum(&with_checksum(&text)), Some(&*text));
        assert_eq!(
            verify_checksum(&with_checksum(&text).replace("Restart=always", "Restart=no")),
            None
        );
        assert_eq!(verify_checksum(&text), None);
        assert_eq!(quote("a\"b\\c$d"), "\"a\\\"b\\\\c$$d\"");
        assert_eq!(quote(""), "\"\"");
    }

    #[test]
    fn the_service_of_a_process_is_found() {
        let v2 = "0::/system.slice/skep.service\n";
        assert_eq!(service_from_cgroups(v2).as_deref(), Some("skep.service"));
        let v1 = "4:memory:/x\n1:name=systemd:/system.slice/skep-ab12.service\n0::/\n";
        assert_eq!(service_from_cgroups(v1).as_deref(), Some("skep-ab12.service"));
        assert_eq!(service_from_cgroups("0::/user.slice/session-1.scope\n"), None);
        assert_eq!(service_from_cgroups("0::/skep-ab12/daemon\n"), None);
    }

    #[test]
    fn units_have_the_required_settings() {
        for line in [
            "Type=notify",
            "KillMode=process",
            "Restart=always",
            "StartLimitIntervalSec=0",
            "WatchdogSec=300",
            "After=time-set.target",
        ] {
            assert!(UNIT.lines().any(|found| found == line), "{line}");
        }
        assert!(UNIT.contains("\nAfter=network.target "), "the unit starts after the network");
        // The units must not require the network or time synchronization.
        for line in UNIT.lines().chain(TASKS_UNIT.lines()) {
            let needs = ["Wants=", "Requires=", "BindsTo="].iter().any(|it| line.starts_with(it));
            assert!(!needs || line == "Requires=skep-tasks.service", "{line}");
        }
        for line in ["Delegate=yes", "Type=exec", "OOMPolicy=continue", "OOMScoreAdjust=-1000"] {
            assert!(TASKS_UNIT.lines().any(|found| found == line), "{line}");
        }
    }
}
