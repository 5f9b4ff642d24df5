//! Encodes tar headers: ustar, preceded by a PAX header for values that ustar cannot hold.

use std::ops::Range;

use super::reader::{BLOCK, Entry, Kind};

/// Encodes the header blocks of `entry`. Its data and [`padding`] must follow.
pub(super) fn encode(entry: &Entry) -> Vec<u8> {
    let mut header = Header { block: [0; BLOCK], records: Vec::new() };
    header.text(0..100, "path", &entry.path);
    header.text(157..257, "linkpath", &entry.link);
    header.octal(100..108, entry.mode.into());
    header.number(108..116, "uid", entry.uid.into());
    header.number(116..124, "gid", entry.gid.into());
    header.number(124..136, "size", entry.size);
    let (seconds, nanos) = entry.mtime;
    let fits = u64::try_from(seconds).is_ok_and(|seconds| header.octal(136..148, seconds));
    if !fits || nanos > 0 {
        header.record(b"mtime", pax_time(seconds, nanos).as_bytes());
    }
    header.octal(329..337, entry.device.0.into());
    header.octal(337..345, entry.device.1.into());
    for (name, value) in &entry.xattrs {
        header.record(&[b"SCHILY.xattr.", name.as_slice()].concat(), value);
    }
    let mut bytes = Vec::new();
    if !header.records.is_empty() {
        let mut extended = Header { block: [0; BLOCK], records: Vec::new() };
        extended.text(0..100, "path", b"PaxHeader");
        extended.octal(100..108, 0o644);
        extended.octal(124..136, header.records.len() as u64);
        bytes.extend(extended.finish(b'x'));
        bytes.append(&mut header.records);
        bytes.resize(bytes.len().next_multiple_of(BLOCK), 0);
    }
    bytes.extend(header.finish(match entry.kind {
        Kind::Regular => b'0',
        Kind::HardLink => b'1',
        Kind::Symlink => b'2',
        Kind::CharDevice => b'3',
        Kind::BlockDevice => b'4',
        Kind::Directory => b'5',
        Kind::Fifo => b'6',
    }));
    bytes
}

/// The zeros that follow `size` bytes of data.
pub(super) fn padding(size: u64) -> Vec<u8> {
    let bytes = size.next_multiple_of(BLOCK as u64) - size;
    vec![0; usize::try_from(bytes).unwrap_or_default()]
}

/// The two empty blocks that end an archive.
pub(super) fn trailer() -> Vec<u8> {
    vec![0; 2 * BLOCK]
}

/// A ustar block and the PAX records for what does not fit into it.
struct Header {
    block: [u8; BLOCK],
    records: Vec<u8>,
}

impl Header {
    fn text(&mut self, field: Range<usize>, key: &str, value: &[u8]) {
        let length = value.len().min(field.len());
        self.block[field][..length].copy_from_slice(&value[..length]);
        if length < value.len() {
            self.record(key.as_bytes(), value);
        }
    }

    fn number(&mut self, field: Range<usize>, key: &str, value: u64) {
        if !self.octal(field, value) {
            self.record(key.as_bytes(), value.to_string().as_bytes());
        }
    }

    /// Returns false and leaves the field empty if the value does not fit.
    fn octal(&mut self, field: Range<usize>, value: u64) -> bool {
        let digits = format!("{value:0width$o}\0", width = field.len() - 1);
        let fits = digits.len() == field.len();
        if fits {
            self.block[field].copy_from_slice(digits.as_bytes());
        }
        fits
    }

    /// Appends `LENGTH key=value\n`, where the length includes its own digits.
    fn record(&mut self, key: &[u8], value: &[u8]) {
        let rest = key.len() + value.len() + 3;
        let digits = |number: usize| number.to_string().len();
        let length = rest + digits(rest + digits(rest));
        self.records.extend([format!("{length} ").as_bytes(), key, b"=", value, b"\n"].concat());
    }

    fn finish(mut self, flag: u8) -> [u8; BLOCK] {
        self.block[156] = flag;
        self.block[257..265].copy_from_slice(b"ustar\x0000");
        self.block[148..156].fill(b' ');
        let checksum = self.block.iter().copied().map(u64::from).sum();
        self.octal(148..155, checksum);
        self.block
    }
}

/// Formats a time as a signed decimal. `nanos` counts forward from `seconds`.
fn pax_time(seconds: i64, nanos: u32) -> String {
    if seconds < 0 && nanos > 0 {
        return format!("-{}.{:09}", -(seconds + 1), 1_000_000_000 - nanos);
    }
    format!("{seconds}.{nanos:09}")
}
