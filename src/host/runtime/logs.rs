//! Reading a container's log: the rotated files of JSON lines that its shim writes.
//!
//! A reader belongs to one thread and holds one entry and at most three open files, regardless of
//! log size. It tracks the open file by inode, so rotation does not make it miss entries that
//! existed when it was opened. Files deleted by rotation before the reader reaches them are
//! skipped, as in Docker.

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Seek, SeekFrom};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use serde::Deserialize;
use skep_base::id::TaskId;
use skep_os::poll;

use super::error::{IoContext, RuntimeError};
use super::lifecycle::log_counts;
use super::log_files::{LogSelector, list_log_files, open_log_file, open_tail};
use super::{Runtime, TaskPaths};

/// The longest entry that is read; the shim writes none as long as this.
const ENTRY_BYTES_MAX: u64 = 256 * 1024;

/// Polling interval when inotify is unavailable.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Selects log entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogQuery {
    /// Stream new entries until the container exits.
    pub follow: bool,
    /// Return only this many entries from the end.
    pub tail: Option<u64>,
    /// Only entries at or after this: nanoseconds since 1970.
    pub since_ns: Option<i128>,
    /// Only entries before this: nanoseconds since 1970.
    pub until_ns: Option<i128>,
}

/// One entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogLine {
    /// It came from standard error.
    pub is_stderr: bool,
    /// Nanoseconds since the Unix epoch.
    pub time_ns: i128,
    /// The text, including its line ending if it had one.
    pub text: String,
}

/// The result of [`LogReader::next`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogNext {
    Line(LogLine),
    /// No new entry before the timeout. Check that the client is still connected, then retry.
    Idle,
    /// The log has ended.
    End,
}

/// An entry as it is in the file.
#[derive(Deserialize)]
struct Entry {
    log: String,
    stream: String,
    time: String,
}

/// Reads one log.
#[derive(Debug)]
pub struct LogReader {
    paths: TaskPaths,
    query: LogQuery,
    /// The file that is read, none before the first one exists.
    current: Option<BufReader<File>>,
    /// The newest file when the log was opened: the last that is read without `follow`.
    last: Option<File>,
    /// The partially read entry.
    partial: Vec<u8>,
    /// The rest of an entry that is too long is skipped.
    skip: bool,
    /// Timestamp of the last returned entry.
    time_ns: i128,
    /// The check for dropped entries has been done.
    drops_reported: bool,
    notify: Option<Inotify>,
}

impl Runtime {
    /// Opens a task's log.
    ///
    /// # Errors
    /// When its files cannot be read. A task without any log is an empty one.
    pub fn logs(&self, task: TaskId, query: LogQuery) -> Result<LogReader, RuntimeError> {
        LogReader::open(self.paths(task), query)
    }
}

impl LogReader {
    fn open(paths: TaskPaths, query: LogQuery) -> Result<Self, RuntimeError> {
        // Watch before opening the files, so that no write in between is missed.
        let notify = if query.follow { watch(&paths) } else { None };
        let log = paths.log();
        let (first, last) = match query.tail {
            // Open the oldest first, so that `last` is never older than it.
            None => (
                open_log_file(&log, LogSelector::Oldest)?,
                open_log_file(&log, LogSelector::Newest)?,
            ),
            Some(count) => (open_tail(&log, count)?, open_log_file(&log, LogSelector::Newest)?),
        };
        let current = first.map(BufReader::new);
        let (partial, skip) = (Vec::new(), false);
        let last = last.filter(|_| !query.follow);
        let (time_ns, drops_reported) = (0, false);
        Ok(Self { paths, query, current, last, partial, skip, time_ns, drops_reported, notify })
    }

    /// The next entry. With `follow`, waits up to `wait` for one.
    ///
    /// # Errors
    /// When a file cannot be read.
    pub fn next(&mut self, wait: Duration) -> Result<LogNext, RuntimeError> {
        let until = Instant::now() + wait;
        let mut exited = false;
        loop {
            if let Some(line) = self.read_line()? {
                if self.query.until_ns.is_some_and(|until| line.time_ns >= until) {
                    return Ok(LogNext::End);
                }
                if self.query.since_ns.is_none_or(|since| line.time_ns >= since) {
                    self.time_ns = line.time_ns;
                    return Ok(LogNext::Line(line));
                }
                continue;
            }
            if self.advance()? {
                continue;
            }
            if let Some(line) = self.dropped_lines_notice() {
                return Ok(LogNext::Line(line));
            }
            if !self.query.follow || exited {
                return Ok(LogNext::End);
            }
            // After seeing the exit, read once more to get the final output.
            exited = self.has_exited();
            let remaining = until.saturating_duration_since(Instant::now());
            if !exited && remaining.is_zero() {
                return Ok(LogNext::Idle);
            }
            if !exited {
                self.wait(remaining)?;
            }
        }
    }

    /// Reports once, at the end of the log, how many entries the shim dropped. The count is
    /// available only while the shim runs. The shim drops entries so that a full disk does not
    /// block the container.
    fn dropped_lines_notice(&mut self) -> Option<LogLine> {
        if std::mem::replace(&mut self.drops_reported, true) {
            return None;
        }
        let (_, dropped) = log_counts(&self.paths).filter(|(_, dropped)| *dropped > 0)?;
        let text = format!(
            "skep: {dropped} lines of this log are lost: they could not be written, as on a full disk\n"
        );
        Some(LogLine { is_stderr: true, time_ns: self.time_ns, text })
    }

    /// Whether the container has exited or been removed.
    fn has_exited(&self) -> bool {
        self.paths.exit_record().exists()
            || self.paths.lost_marker().exists()
            || !self.paths.data.exists()
    }

    /// The next entry of the current file. None at its end.
    fn read_line(&mut self) -> Result<Option<LogLine>, RuntimeError> {
        let path = self.paths.log();
        loop {
            let Some(current) = &mut self.current else { return Ok(None) };
            let capacity = ENTRY_BYTES_MAX.saturating_sub(self.partial.len() as u64);
            current
                .by_ref()
                .take(capacity)
                .read_until(b'\n', &mut self.partial)
                .context("read", &path)?;
            let is_complete = self.partial.ends_with(b"\n");
            if !is_complete && (self.partial.len() as u64) < ENTRY_BYTES_MAX {
                return Ok(None);
            }
            let line = if is_complete && !self.skip { parse(&self.partial) } else { None };
            self.skip = !is_complete;
            self.partial.clear();
            if line.is_some() {
                return Ok(line);
            }
        }
    }

    /// Moves to the next file at EOF, handling rotation. Returns true if there may be more to read.
    fn advance(&mut self) -> Result<bool, RuntimeError> {
        let path = self.paths.log();
        let Some(current) = &mut self.current else {
            if self.query.follow {
                self.current = open_log_file(&path, LogSelector::Oldest)?.map(BufReader::new);
            }
            return Ok(self.current.is_some());
        };
        let meta = current.get_ref().metadata().context("inspect", &path)?;
        let next = if self.query.follow {
            let position = current.stream_position().context("read", &path)?;
            if meta.len() < position {
                // A single-file log was truncated by rotation.
                current.seek(SeekFrom::Start(0)).context("read", &path)?;
                self.partial.clear();
                return Ok(true);
            }
            if meta.len() > position {
                return Ok(true);
            }
            match std::fs::metadata(&path) {
                Ok(newest) if newest.ino() != meta.ino() => {}
                _ => return Ok(false),
            }
            let next = open_log_file(&path, LogSelector::After(meta.ino()))?;
            // Finish the current file first: it may have grown before it was rotated.
            if current.get_ref().metadata().is_ok_and(|now| now.len() > position) {
                return Ok(true);
            }
            next
        } else {
            let Some(last) = &self.last else { return Ok(false) };
            let last = last.metadata().context("inspect", &path)?.ino();
            if last == meta.ino() {
                return Ok(false);
            }
            // Stop at `last`, even if the container writes faster than this reads.
            let exists = list_log_files(&path)?.iter().any(|(_, inode)| *inode == last);
            let next =
                if exists { open_log_file(&path, LogSelector::After(meta.ino()))? } else { None };
            if next.is_none() { self.last.take() } else { next }
        };
        let Some(next) = next else { return Ok(false) };
        self.current = Some(BufReader::new(next));
        self.partial.clear();
        Ok(true)
    }

    fn wait(&mut self, timeout: Duration) -> Result<(), RuntimeError> {
        let Some(notify) = &self.notify else {
            let timeout =
                PollTimeout::try_from(timeout.min(POLL_INTERVAL)).unwrap_or(PollTimeout::ZERO);
            poll(&mut [], timeout).context("wait for", self.paths.log())?;
            return Ok(());
        };
        let timeout = PollTimeout::try_from(timeout).unwrap_or(PollTimeout::MAX);
        let mut polls = [PollFd::new(notify.as_fd(), PollFlags::POLLIN)];
        poll::wait(&mut polls, timeout).context("wait for", self.paths.log())?;
        // Drain the events. Only the wakeup matters.
        while notify.read_events().is_ok_and(|events| !events.is_empty()) {}
        Ok(())
    }
}

/// Watches for log writes and for the exit record. Returns `None` if inotify is unavailable.
fn watch(paths: &TaskPaths) -> Option<Inotify> {
    let notify = Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK).ok()?;
    let log = paths.log();
    let written = AddWatchFlags::IN_MODIFY | AddWatchFlags::IN_CREATE | AddWatchFlags::IN_MOVED_TO;
    let removed = AddWatchFlags::IN_DELETE_SELF | AddWatchFlags::IN_ONLYDIR;
    notify.add_watch(log.parent()?, written | removed).ok()?;
    let exited = AddWatchFlags::IN_CREATE | AddWatchFlags::IN_MOVED_TO;
    notify.add_watch(&paths.data, exited | removed).ok()?;
    Some(notify)
}

fn parse(line: &[u8]) -> Option<LogLine> {
    let entry: Entry = serde_json::from_slice(line).ok()?;
    let time: jiff::Timestamp = entry.time.parse().ok()?;
    Some(LogLine {
        is_stderr: entry.stream == "stderr",
        time_ns: time.as_nanosecond(),
        text: entry.log,
    })
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::path::PathBuf;

    use super::*;

    struct TestDir(PathBuf);

    impl TestDir {
        fn new(name: &str) -> Self {
            let path =
                std::env::temp_dir().join(format!("skep-logs-{name}-{}", std::process::id()));
            std::fs::create_dir_all(path.join("log")).unwrap();
            Self(path)
        }

        fn paths(&self) -> TaskPaths {
            TaskPaths { exec: self.0.clone(), data: self.0.clone() }
        }

        fn write(&self, name: &str, from: u32, to: u32) {
            let mut file = std::fs::OpenOptions::new()
                .append(true)
                .create(true)
                .open(self.0.join("log").join(name))
                .unwrap();
            for n in from..to {
                writeln!(
                    file,
                    r#"{{"log":"{n}\n","stream":"stdout","time":"2026-01-01T00:00:{n:02}.5Z"}}"#
                )
                .unwrap();
            }
        }

        fn read(&self, query: LogQuery) -> Vec<u32> {
            let mut reader = LogReader::open(self.paths(), query).unwrap();
            drain(&mut reader)
        }
    }

    impl Drop for TestDir {
        fn drop(&mut self) {
            std::fs::remove_dir_all(&self.0).unwrap();
        }
    }

    fn drain(reader: &mut LogReader) -> Vec<u32> {
        let mut lines = Vec::new();
        while let LogNext::Line(line) = reader.next(Duration::ZERO).unwrap() {
            lines.push(line.text.trim().parse().unwrap());
        }
        lines
    }

    #[test]
    fn tails_over_rotated_files() {
        let dir = TestDir::new("tail");
        assert_eq!(dir.read(LogQuery::default()), Vec::<u32>::new());
        dir.write("json.log.2", 0, 3);
        dir.write("json.log.1", 3, 6);
        dir.write("json.log", 6, 8);
        let all: Vec<u32> = (0..8).collect();
        assert_eq!(dir.read(LogQuery::default()), all);
        for count in 0..12u64 {
            let expected =
                all[all.len().saturating_sub(usize::try_from(count).unwrap())..].to_vec();
            let query = LogQuery { tail: Some(count), ..LogQuery::default() };
            assert_eq!(dir.read(query), expected, "tail {count}");
        }
        let second = |n: i128| jiff::Timestamp::from_nanosecond(n).unwrap().as_nanosecond();
        let start: jiff::Timestamp = "2026-01-01T00:00:00Z".parse().unwrap();
        let at = |n: i128| Some(second(start.as_nanosecond() + n * 1_000_000_000));
        let query = LogQuery { since_ns: at(2), until_ns: at(7), ..LogQuery::default() };
        assert_eq!(dir.read(query), [2, 3, 4, 5, 6]);
    }

    /// How many of the log's files this process has open.
    fn open_files(dir: &TestDir) -> usize {
        let all = std::fs::read_dir("/proc/self/fd").unwrap().flatten();
        let links = all.filter_map(|entry| std::fs::read_link(entry.path()).ok());
        links.filter(|to| to.starts_with(dir.0.join("log")) && to.is_file()).count()
    }

    #[test]
    fn a_log_of_many_files_keeps_few_open() {
        let dir = TestDir::new("many");
        for n in 1..50 {
            dir.write(&format!("json.log.{n}"), 50 - n, 51 - n);
        }
        dir.write("json.log", 50, 51);
        for (follow, tail, from) in [(false, None, 1), (false, Some(40), 11), (true, Some(3), 48)] {
            let query = LogQuery { follow, tail, ..LogQuery::default() };
            let mut reader = LogReader::open(dir.paths(), query).unwrap();
            let mut lines: Vec<u32> = Vec::new();
            while let LogNext::Line(line) = reader.next(Duration::ZERO).unwrap() {
                lines.push(line.text.trim().parse().unwrap());
                let open = open_files(&dir);
                assert!((1..=2).contains(&open), "{open} files are open");
            }
            assert_eq!(lines, (from..51).collect::<Vec<u32>>(), "{query:?}");
        }
    }

    #[test]
    fn rotation_during_a_read_loses_nothing_and_adds_nothing() {
        let dir = TestDir::new("rotated");
        let log = dir.0.join("log");
        dir.write("json.log.2", 0, 2);
        dir.write("json.log.1", 2, 4);
        dir.write("json.log", 4, 6);
        let mut reader = LogReader::open(dir.paths(), LogQuery::default()).unwrap();
        let mut next = || match reader.next(Duration::ZERO).unwrap() {
            LogNext::Line(line) => line.text.trim().parse::<u32>().ok(),
            LogNext::Idle | LogNext::End => None,
        };
        let rotate = |from: &str, to: &str| std::fs::rename(log.join(from), log.join(to)).unwrap();
        assert_eq!(next(), Some(0));
        for n in [3, 2, 1] {
            rotate(&format!("json.log.{}", n - 1).replace(".0", ""), &format!("json.log.{n}"));
        }
        dir.write("json.log", 6, 8);
        assert_eq!([next(), next(), next()], [Some(1), Some(2), Some(3)]);
        // Delete all remaining files. Those the reader has open stay readable.
        for n in [3, 2, 1] {
            std::fs::remove_file(log.join(format!("json.log.{n}"))).unwrap();
        }
        assert_eq!([next(), next(), next()], [Some(4), Some(5), None]);
    }

    #[test]
    fn tails_of_long_files() {
        let dir = TestDir::new("long");
        for n in 0..2_000 {
            dir.write("json.log", n % 60, n % 60 + 1);
        }
        for count in [1, 999, 1_300, 2_000, 3_000] {
            let query = LogQuery { tail: Some(count), ..LogQuery::default() };
            let lines = dir.read(query).len() as u64;
            assert_eq!(lines, count.min(2_000));
        }
    }

    #[test]
    fn following_through_rotations_misses_nothing() {
        let dir = TestDir::new("follow");
        let log = dir.0.join("log");
        dir.write("json.log", 0, 2);
        let query = LogQuery { follow: true, ..LogQuery::default() };
        let mut reader = LogReader::open(dir.paths(), query).unwrap();
        assert_eq!(drain(&mut reader), [0, 1]);
        dir.write("json.log", 2, 4);
        std::fs::rename(log.join("json.log"), log.join("json.log.1")).unwrap();
        dir.write("json.log", 4, 6);
        std::fs::rename(log.join("json.log.1"), log.join("json.log.2")).unwrap();
        std::fs::rename(log.join("json.log"), log.join("json.log.1")).unwrap();
        dir.write("json.log", 6, 7);
        assert_eq!(drain(&mut reader), [2, 3, 4, 5, 6]);
        assert_eq!(reader.next(Duration::from_millis(1)).unwrap(), LogNext::Idle);
        dir.write("json.log", 7, 8);
        std::fs::write(dir.0.join("exit"), "").unwrap();
        assert_eq!(drain(&mut reader), [7]);
        assert_eq!(reader.next(Duration::from_secs(9)).unwrap(), LogNext::End);
    }

    #[test]
    fn malformed_lines_are_skipped() {
        let dir = TestDir::new("torn");
        dir.write("json.log", 0, 1);
        let mut file =
            std::fs::OpenOptions::new().append(true).open(dir.0.join("log/json.log")).unwrap();
        file.write_all(b"{\"log\":\"torn\n\n").unwrap();
        file.write_all(&vec![b'x'; 600 * 1024]).unwrap();
        file.write_all(b"\n").unwrap();
        dir.write("json.log", 1, 2);
        assert_eq!(dir.read(LogQuery::default()), [0, 1]);
    }
}
