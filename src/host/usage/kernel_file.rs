//! Reads and parses the small text files in `/proc` and `/sys`.

use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::sync::LazyLock;

use nix::unistd::{SysconfVar, sysconf};

/// Longer files are truncated. Only command lines and `/etc/passwd` can reach this size.
const FILE_BYTES_MAX: u64 = 256 << 10;

/// The file's text, or an empty string if it cannot be read. Invalid UTF-8 is replaced.
pub(super) fn read(path: impl AsRef<Path>) -> String {
    // These files report a size of zero. Preallocating lets one system call read most of them.
    let mut bytes = Vec::with_capacity(4096);
    match File::open(path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes)) {
        Ok(_) => String::from_utf8(bytes)
            .unwrap_or_else(|error| String::from_utf8_lossy(error.as_bytes()).into_owned()),
        Err(_) => String::new(),
    }
}

/// Parses a number. Anything else, such as `max`, is zero.
pub(super) fn number(text: &str) -> u64 {
    text.trim().parse().unwrap_or(0)
}

/// The first number on the line that starts with the word `key`.
pub(super) fn field(text: &str, key: &str) -> Option<u64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix([' ', '\t']))?;
    rest.split_ascii_whitespace().next()?.parse().ok()
}

/// Converts clock ticks (`USER_HZ`) to nanoseconds.
pub(super) fn ticks_to_nanos(ticks: u64) -> u64 {
    static PER_SECOND: LazyLock<u64> = LazyLock::new(|| system_value(SysconfVar::CLK_TCK, 100));
    ticks.saturating_mul(1_000_000_000 / *PER_SECOND)
}

pub(super) fn pages_to_bytes(pages: u64) -> u64 {
    pages.saturating_mul(system_value(SysconfVar::PAGE_SIZE, 4096))
}

fn system_value(name: SysconfVar, default: u64) -> u64 {
    let value = sysconf(name).ok().flatten().and_then(|value| u64::try_from(value).ok());
    value.filter(|value| *value > 0).unwrap_or(default)
}
