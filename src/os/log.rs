//! Logger for the daemon and its child processes. Writes one line per record to stderr.
//!
//! Under systemd a line starts with the journal priority `<N>` (`sd-daemon(3)`), and the journal
//! adds the time. Otherwise it starts with an RFC 3339 time and the level. If stderr is a file, as
//! for a detached daemon, it is rotated to `NAME.1` at [`FILE_BYTES_MAX`] so that logs cannot fill
//! an SD card. A line that cannot be written is lost, and [`Repeats`] drops repeated errors.
//!
//! A thread writes its records synchronously, unless it has called [`never_block`].

use std::cell::Cell;
use std::fmt::Write as _;
use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::mem::ManuallyDrop;
use std::os::fd::{AsRawFd as _, FromRawFd as _};
use std::os::unix::fs::MetadataExt as _;
use std::time::Instant;

use log::{Level, LevelFilter, Log, Metadata, Record};
use skep_base::escape;
use skep_base::sync::Mutex;

use crate::clock;
use crate::log_repeats::Repeats;

/// Size at which the log file is rotated to `NAME.1`.
pub(crate) const FILE_BYTES_MAX: u64 = 1 << 20;

/// Longer lines are truncated.
const LINE_BYTES_MAX: usize = 8 << 10;

/// Text that may wait for a stalled stderr. Further lines are dropped.
const PENDING_BYTES_MAX: usize = 256 << 10;

/// Variable that sets the level: `error`, `warn`, `info`, `debug` or `trace`.
const LEVEL_VARIABLE: &str = "SKEP_LOG";

thread_local!(static MAY_BLOCK: Cell<bool> = const { Cell::new(true) });

/// Starts logging; a second call does nothing.
pub fn init() {
    let configured = std::env::var(LEVEL_VARIABLE).ok();
    let level = configured.and_then(|text| text.parse().ok()).unwrap_or(LevelFilter::Info);
    let logger = Logger {
        journal: std::env::var("JOURNAL_STREAM").is_ok_and(|stream| is_journal(&stream)),
        repeats: Mutex::default(),
        pending: Mutex::default(),
        is_file: Mutex::new(stderr_file().metadata().is_ok_and(|meta| meta.is_file())),
    };
    if log::set_boxed_logger(Box::new(logger)).is_ok() {
        log::set_max_level(level);
        let print_panic = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            log::logger().flush();
            print_panic(panic);
        }));
    }
}

/// Lets the blocking pool write this thread's records, so that a stalled disk or journal cannot
/// stall the thread. The process must flush the logger before it exits; a panic does so.
pub fn never_block() {
    MAY_BLOCK.set(false);
}

/// Prints unformatted text, such as usage or version, to stderr or stdout.
pub fn print_plain(text: &str, error: bool) {
    let written = if error {
        io::stderr().lock().write_all(text.as_bytes())
    } else {
        io::stdout().lock().write_all(text.as_bytes())
    };
    log_err!(debug, written, "cannot print");
}

struct Logger {
    journal: bool,
    repeats: Mutex<Repeats>,
    /// Lines that are not written yet. If there are any, a flush is on its way.
    pending: Mutex<String>,
    /// Whether stderr is a file. The lock also serialises writes and rotation.
    is_file: Mutex<bool>,
}

impl Log for Logger {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        // Log only warnings and errors from libraries.
        metadata.target().starts_with("skep") || metadata.level() <= Level::Warn
    }

    fn log(&self, record: &Record<'_>) {
        if !self.enabled(record.metadata()) {
            return;
        }
        let (level, mut text) = (record.level(), String::new());
        if write!(text, "{}", record.args()).is_err() {
            text.push_str(" (a part of this record cannot be formatted)");
        }
        let Some(text) = self.repeats.lock().filter(Instant::now(), level, text) else { return };
        let line = line(level, &text, self.journal);
        let mut pending = self.pending.lock();
        let was_empty = pending.is_empty();
        if pending.len() < PENDING_BYTES_MAX {
            pending.push_str(&line);
        }
        drop(pending);
        if MAY_BLOCK.get() {
            self.flush();
        } else if was_empty {
            smol::unblock(|| log::logger().flush()).detach();
        }
    }

    fn flush(&self) {
        let file = self.is_file.lock();
        let lines = std::mem::take(&mut *self.pending.lock());
        // A failure to write to stderr cannot be reported anywhere.
        if io::stderr().lock().write_all(lines.as_bytes()).is_ok() && *file {
            let stderr = stderr_file();
            if stderr.metadata().is_ok_and(|meta| meta.len() > FILE_BYTES_MAX) {
                drop(rotate(&stderr));
            }
        }
    }
}

/// Formats a record as one line, with control characters escaped.
fn line(level: Level, text: &str, journal: bool) -> String {
    let mut line = if journal {
        format!("<{}>", priority(level))
    } else {
        format!("{:#} {:5} ", clock::wall(), level.as_str())
    };
    line.push_str(&escape::single_line(&text.replace(['\n', '\r'], " ")));
    if line.len() > LINE_BYTES_MAX {
        let end = (0..=LINE_BYTES_MAX).rev().find(|at| line.is_char_boundary(*at)).unwrap_or(0);
        line.truncate(end);
        line.push('…');
    }
    line.push('\n');
    line
}

/// The journal's priority (`syslog(3)`).
const fn priority(level: Level) -> u8 {
    match level {
        Level::Error => 3,
        Level::Warn => 4,
        Level::Info => 6,
        Level::Debug | Level::Trace => 7,
    }
}

/// Standard error as a file that is not closed when dropped.
fn stderr_file() -> ManuallyDrop<File> {
    // SAFETY: descriptor 2 is open for the whole life of the process, and `ManuallyDrop` keeps the
    // file from closing it.
    ManuallyDrop::new(unsafe { File::from_raw_fd(io::stderr().as_raw_fd()) })
}

/// Whether stderr is the journal stream. Compares device and inode, because a child with its own
/// stderr still inherits `JOURNAL_STREAM`.
fn is_journal(stream: &str) -> bool {
    let metadata = stderr_file().metadata();
    metadata.is_ok_and(|meta| stream == format!("{}:{}", meta.dev(), meta.ino()))
}

/// Copies the log to `NAME.1` and truncates it. All writers, including the proxy and the shims, use
/// append mode and so continue in the truncated file.
fn rotate(log: &File) -> io::Result<()> {
    let path = std::fs::read_link(format!("/proc/self/fd/{}", log.as_raw_fd()))?;
    let mut old = path.clone().into_os_string();
    old.push(".1");
    let mut from = File::open(&path)?;
    let mut to = File::create(&old)?;
    to.set_permissions(log.metadata()?.permissions())?;
    let len = from.seek(SeekFrom::End(0))?;
    from.seek(SeekFrom::Start(len.saturating_sub(FILE_BYTES_MAX)))?;
    io::copy(&mut from.take(FILE_BYTES_MAX), &mut to)?;
    log.set_len(0)
}

#[cfg(test)]
mod tests {
    use std::fs::{self, OpenOptions};

    use super::*;

    #[test]
    fn prefix_is_priority_for_the_journal_and_time_otherwise() {
        assert_eq!(line(Level::Warn, "a\nb", true), "<4>a b\n");
        let formatted = line(Level::Info, "hello", false);
        assert!(formatted.ends_with("Z INFO  hello\n"), "{formatted}");
        assert_eq!(formatted.as_bytes()[10], b'T');
    }

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(line(Level::Info, "pi\x1b[2J\u{9b}", true), "<6>pi\\u001b[2J\\u009b\n");
    }

    #[test]
    fn long_record_is_truncated_at_a_char_boundary() {
        let formatted = line(Level::Error, &"é".repeat(LINE_BYTES_MAX), true);
        assert!(formatted.len() <= LINE_BYTES_MAX + 4 && formatted.ends_with("…\n"));
    }

    #[test]
    fn rotation_keeps_open_writers_working() {
        let path = std::env::temp_dir().join(format!("skep-log-{}", std::process::id()));
        let mut writer = OpenOptions::new().create(true).append(true).open(&path).unwrap();
        writer.write_all(&vec![b'a'; usize::try_from(FILE_BYTES_MAX).unwrap()]).unwrap();
        writer.write_all(b"b").unwrap();
        writer.set_permissions(std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
        rotate(&writer).unwrap();
        writer.write_all(b"next\n").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"next\n");
        let old = format!("{}.1", path.display());
        let rotated = fs::read(&old).unwrap();
        assert_eq!(u64::try_from(rotated.len()).unwrap(), FILE_BYTES_MAX);
        assert_eq!(rotated.last(), Some(&b'b'));
        assert_eq!(fs::metadata(&old).unwrap().mode() & 0o777, 0o600);
        fs::remove_file(&path).unwrap();
        fs::remove_file(&old).unwrap();
    }
}
