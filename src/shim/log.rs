//! Writes the container's output to rotated files in Docker's `json-file` format.
//!
//! Invariants: every `write` contains only whole entries, and a failed or short write is truncated
//! away, so files hold whole entries while the shim is alive. Entries that cannot be written are
//! dropped and counted; nothing waits for disk space. Memory use is three fixed buffers, whatever
//! the container prints.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::PathBuf;

use skep_base::time::Wall;

/// A line longer than this is cut into several entries, as Docker does; also the read size.
const LINE_BYTES_MAX: usize = 16 * 1024;

/// The buffer is written out once it holds this much, so that its upper part stays untouched
/// (and takes no memory) unless a line is full of bytes that need escapes.
const FLUSH_BYTES: usize = 16 * 1024;

/// The longest encoded entry: every byte as `\u00XX`, and the frame around it.
const ENTRY_BYTES_MAX: usize = LINE_BYTES_MAX * 6 + 256;

/// Reads of one stream before the loop looks at its other descriptors again.
const READS_MAX: usize = 4;

/// Also receives the bytes that a stream reads. The flag is set for standard error.
pub(super) type Tee<'a> = &'a mut dyn FnMut(bool, &[u8]);

/// The rotated file and the counters.
#[derive(Debug)]
pub(super) struct Log {
    /// `None` disables logging.
    path: Option<PathBuf>,
    max_bytes: u64,
    max_files: u32,
    file: Option<File>,
    /// Length of `file`, always at the end of an entry.
    size: u64,
    out: Vec<u8>,
    out_entries: u64,
    /// Entries written.
    pub(super) written: u64,
    /// Entries that could not be written.
    pub(super) dropped: u64,
}

/// One of the container's output streams and its incomplete line.
#[derive(Debug)]
pub(super) struct Stream {
    /// Read end of the pipe, or the terminal's master; does not block.
    pub(super) fd: OwnedFd,
    name: &'static str,
    line: Vec<u8>,
    line_len: usize,
}

impl Log {
    pub(super) fn new(path: Option<PathBuf>, max_bytes: u64, max_files: u32) -> Self {
        Self {
            path,
            max_bytes: max_bytes.max(1),
            max_files: max_files.max(1),
            file: None,
            size: 0,
            out: Vec::with_capacity(FLUSH_BYTES + ENTRY_BYTES_MAX),
            out_entries: 0,
            written: 0,
            dropped: 0,
        }
    }

    /// Adds one entry to the buffer; `is_complete` when the line ended.
    fn append(&mut self, stream: &str, line: &[u8], is_complete: bool, timestamp: &Timestamp) {
        if self.path.is_none() {
            return;
        }
        let estimate = u64::try_from(self.out.len() + line.len() + 96).unwrap_or(u64::MAX);
        if self.size + estimate > self.max_bytes {
            self.flush();
            if self.size > 0 && self.size + estimate > self.max_bytes {
                self.rotate();
            }
        }
        let out = &mut self.out;
        out.extend_from_slice(b"{\"log\":\"");
        escape(line, out);
        out.extend_from_slice(if is_complete {
            b"\\n\",\"stream\":\""
        } else {
            b"\",\"stream\":\""
        });
        out.extend_from_slice(stream.as_bytes());
        out.extend_from_slice(b"\",\"time\":\"");
        out.extend_from_slice(timestamp.as_bytes());
        out.extend_from_slice(b"\"}\n");
        self.out_entries += 1;
        if self.out.len() >= FLUSH_BYTES {
            self.flush();
        }
    }

    /// Writes the buffer out, or drops it.
    pub(super) fn flush(&mut self) {
        if self.out.is_empty() {
            return;
        }
        match self.write_out() {
            Ok(()) => {
                self.size += u64::try_from(self.out.len()).unwrap_or(0);
                self.written += self.out_entries;
            }
            Err(_) => {
                self.dropped += self.out_entries;
                if let Some(Err(_)) = self.file.as_ref().map(|file| file.set_len(self.size)) {
                    self.file = None;
                }
            }
        }
        self.out.clear();
        self.out_entries = 0;
    }

    fn write_out(&mut self) -> io::Result<()> {
        if self.file.is_none() {
            let Some(path) = &self.path else { return Ok(()) };
            let mut file = OpenOptions::new().append(true).create(true).open(path)?;
            self.size = file.metadata()?.len();
            if self.size > 0 {
                // A power cut may have left half an entry, so start on a new line.
                self.size += terminate_last_line(path, &mut file)?;
            }
            self.file = Some(file);
        }
        let Some(file) = &mut self.file else { return Ok(()) };
        file.write_all(&self.out)
    }

    /// Renames `log` to `log.1`, `log.1` to `log.2` and so on, dropping the oldest. With only one
    /// file, truncates it.
    fn rotate(&mut self) {
        let Some(path) = &self.path else { return };
        let numbered = |n: u32| {
            let mut name = path.clone().into_os_string();
            if n > 0 {
                name.push(format!(".{n}"));
            }
            PathBuf::from(name)
        };
        let mut moved = self.max_files > 1;
        for n in (1..self.max_files).rev() {
            match std::fs::rename(numbered(n - 1), numbered(n)) {
                Err(err) if err.kind() != io::ErrorKind::NotFound => moved &= n > 1,
                _ => {}
            }
        }
        if moved {
            self.file = None;
            self.size = 0;
        } else if let Some(Ok(())) = self.file.as_ref().map(|file| file.set_len(0)) {
            self.size = 0;
        }
    }
}

/// Terminates an incomplete last line. Returns the bytes written.
fn terminate_last_line(path: &std::path::Path, file: &mut File) -> io::Result<u64> {
    use std::os::unix::fs::FileExt;
    let reader = File::open(path)?;
    let mut last = [0];
    let len = reader.metadata()?.len();
    reader.read_exact_at(&mut last, len.saturating_sub(1))?;
    if last == *b"\n" {
        return Ok(0);
    }
    file.write_all(b"\n")?;
    Ok(1)
}

/// The state of a stream after a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StreamState {
    /// There may be more later.
    Open,
    /// All writers have closed it.
    Closed,
}

impl Stream {
    pub(super) fn new(fd: OwnedFd, name: &'static str) -> Self {
        Self { fd, name, line: vec![0; LINE_BYTES_MAX], line_len: 0 }
    }

    /// Reads up to a few buffers of available output into the log.
    pub(super) fn pump(&mut self, log: &mut Log, tee: Tee<'_>, now_ns: u64) -> StreamState {
        let timestamp = Timestamp::new(now_ns);
        let mut result = StreamState::Open;
        for _ in 0..READS_MAX {
            match nix::unistd::read(&self.fd, &mut self.line[self.line_len..]) {
                Ok(0) => result = StreamState::Closed,
                Ok(n) => {
                    tee(self.name == "stderr", &self.line[self.line_len..][..n]);
                    self.line_len += n;
                    self.log_lines(log, &timestamp);
                    continue;
                }
                Err(nix::errno::Errno::EAGAIN) => {}
                Err(nix::errno::Errno::EINTR) => continue,
                // A terminal returns EIO after its last user closes it.
                Err(_) => result = StreamState::Closed,
            }
            break;
        }
        if result == StreamState::Closed {
            self.finish(log, &timestamp);
        }
        log.flush();
        result
    }

    /// Reads the remaining output after the container has exited.
    pub(super) fn drain(&mut self, log: &mut Log, tee: Tee<'_>, now_ns: u64) {
        let mut pending = nix::libc::c_int::MAX;
        // A descriptor that escaped the container could feed the pipe forever, so stop at what the
        // pipe held at exit.
        // SAFETY: FIONREAD writes one int through the pointer, and the descriptor is open.
        if unsafe { nix::libc::ioctl(self.fd.as_raw_fd(), nix::libc::FIONREAD, &raw mut pending) }
            < 0
        {
            pending = 0;
        }
        let per_pump = READS_MAX * LINE_BYTES_MAX;
        let pumps = usize::try_from(pending).unwrap_or(0) / per_pump + 2;
        for _ in 0..pumps {
            if self.pump(log, tee, now_ns) == StreamState::Closed {
                return;
            }
        }
        self.finish(log, &Timestamp::new(now_ns));
        log.flush();
    }

    /// Logs the complete lines in the buffer. A full buffer without a newline becomes a partial
    /// entry.
    fn log_lines(&mut self, log: &mut Log, timestamp: &Timestamp) {
        let mut start = 0;
        while let Some(len) = self.line[start..self.line_len].iter().position(|b| *b == b'\n') {
            log.append(self.name, &self.line[start..start + len], true, timestamp);
            start += len + 1;
        }
        if start == 0 && self.line_len == LINE_BYTES_MAX {
            start = char_boundary(&self.line);
            log.append(self.name, &self.line[..start], false, timestamp);
        }
        self.line.copy_within(start..self.line_len, 0);
        self.line_len -= start;
    }

    fn finish(&mut self, log: &mut Log, timestamp: &Timestamp) {
        if self.line_len > 0 {
            log.append(self.name, &self.line[..self.line_len], true, timestamp);
            self.line_len = 0;
        }
    }
}

/// Where to split a full buffer without splitting a UTF-8 character.
fn char_boundary(line: &[u8]) -> usize {
    let tail = line.len().saturating_sub(3);
    match line[tail..].iter().rposition(|b| *b & 0xc0 != 0x80) {
        Some(at) if line[tail + at] >= 0xc0 => tail + at,
        _ => line.len(),
    }
}

/// A time as RFC 3339 with nanoseconds.
struct Timestamp([u8; 30]);

impl Timestamp {
    fn new(ns: u64) -> Self {
        let mut text = [b'0'; 30];
        // 27 characters with microseconds and a Z, which the last three digits replace.
        let head = write!(&mut text[..27], "{:#}", Wall(ns / 1_000));
        let tail = write!(&mut text[26..], "{:03}Z", ns % 1_000);
        debug_assert!(head.is_ok() && tail.is_ok(), "the year has four digits");
        Self(text)
    }

    fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

/// Appends `line` as the inside of a JSON string, escaped like Docker's logger does.
fn escape(line: &[u8], out: &mut Vec<u8>) {
    for chunk in line.utf8_chunks() {
        let text = chunk.valid();
        let mut from = 0;
        for (at, char) in text.char_indices() {
            let code = u32::from(char);
            let is_literal = match char {
                '"' | '\\' | '<' | '>' | '&' | '\u{2028}' | '\u{2029}' => false,
                _ => code >= 0x20,
            };
            if is_literal {
                continue;
            }
            out.extend_from_slice(&text.as_bytes()[from..at]);
            from = at + char.len_utf8();
            match char {
                '"' => out.extend_from_slice(b"\\\""),
                '\\' => out.extend_from_slice(b"\\\\"),
                '\r' => out.extend_from_slice(b"\\r"),
                '\n' => out.extend_from_slice(b"\\n"),
                _ => {
                    let hex = write!(out, "\\u{code:04x}");
                    debug_assert!(hex.is_ok(), "writing to a Vec cannot fail");
                }
            }
        }
        out.extend_from_slice(&text.as_bytes()[from..]);
        for _ in chunk.invalid() {
            out.extend_from_slice(b"\\ufffd");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn escaped(line: &[u8]) -> String {
        let mut out = Vec::new();
        escape(line, &mut out);
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn escaping_matches_docker() {
        assert_eq!(escaped("plain é".as_bytes()), "plain é");
        assert_eq!(escaped(b"<a&\"b\\>\t\r"), r#"\u003ca\u0026\"b\\\u003e\u0009\r"#);
        assert_eq!(escaped(b"\xff\x00"), r"\ufffd\u0000");
        let decoded: String =
            serde_json::from_str(&format!("\"{}\"", escaped(b"a\x1b[0m"))).unwrap();
        assert_eq!(decoded, "a\u{1b}[0m");
    }

    #[test]
    fn stamps_have_nine_digits() {
        let timestamp = Timestamp::new(951_782_400_000_001_042);
        assert_eq!(timestamp.as_bytes(), b"2000-02-29T00:00:00.000001042Z");
    }

    #[test]
    fn long_lines_split_on_character_boundaries() {
        let mut line = vec![b'x'; LINE_BYTES_MAX];
        assert_eq!(char_boundary(&line), LINE_BYTES_MAX);
        let len = line.len();
        line[len - 2..].copy_from_slice(&"€".as_bytes()[..2]);
        assert_eq!(char_boundary(&line), LINE_BYTES_MAX - 2);
        line[len - 3..].copy_from_slice(&[0x80, 0x80, 0x80]);
        assert_eq!(char_boundary(&line), LINE_BYTES_MAX);
    }
}
