//! Encodes tar headers: ustar, preceded by a PAX header for values that ustar cannot hold.
//!
//! The builder of `tar-core` 0.1.0 writes a wrong size for a sparse file with 8 GiB of data or more.
//! It puts a long name that is not UTF-8 into a PAX record, on which bsdtar fails. It also chooses
//! the name of the PAX header, by which a restore recognises skep's archives.

use std::ops::Range;

use super::acl::ACL_NAMES;
use super::reader::{BLOCK, Entry, Kind};

/// The name of every PAX header that skep writes. Other programs add the file's name to it.
pub(super) const PAX_NAME: &[u8] = b"PaxHeader";

/// The name of the global PAX header that starts a backup.
pub(super) const BACKUP_MARK_NAME: &[u8] = b"skep-backup";

/// Encodes the start of a backup. tar programs ignore a global header that has only a comment.
pub(super) fn backup_mark() -> Vec<u8> {
    let mut header = Header::new();
    header.record(b"comment", b"Written by skep. A CRC-32 follows the end marker.");
    extended_header(BACKUP_MARK_NAME, b'g', &header.records)
}

/// Encodes the header blocks of `entry`. Its data and [`padding`] must follow.
pub(super) fn encode(entry: &Entry) -> Vec<u8> {
    encode_with(Header::new(), entry, &entry.path)
}

/// Encodes a sparse file of length `size`, in GNU's format 1.0. The entry's data starts with the
/// map.
pub(super) fn encode_sparse(entry: &Entry, size: u64) -> Vec<u8> {
    let mut header = Header::new();
    header.record(b"GNU.sparse.major", b"1");
    header.record(b"GNU.sparse.minor", b"0");
    header.record(b"GNU.sparse.realsize", size.to_string().as_bytes());
    if std::str::from_utf8(&entry.path).is_err() {
        return encode_with(header, entry, &entry.path);
    }
    // A program that does not know the format must not extract the map under the file's name.
    header.record(b"GNU.sparse.name", &entry.path);
    encode_with(header, entry, b"./GNUSparseFile.0/file")
}

fn encode_with(mut header: Header, entry: &Entry, path: &[u8]) -> Vec<u8> {
    header.text(0..100, "path", b'L', path);
    header.text(157..257, "linkpath", b'K', &entry.link);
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
        let is_acl_text = ACL_NAMES.iter().any(|(key, _)| key == name);
        let prefix = if is_acl_text { "" } else { "SCHILY.xattr." };
        header.record(&[prefix.as_bytes(), name].concat(), value);
    }
    let mut bytes = Vec::new();
    if !header.records.is_empty() {
        bytes.extend(extended_header(PAX_NAME, b'x', &header.records));
    }
    bytes.append(&mut header.long_names);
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

/// A header of type `flag` with its padded data.
fn extended_header(name: &[u8], flag: u8, data: &[u8]) -> Vec<u8> {
    let mut header = Header::new();
    header.block[..name.len()].copy_from_slice(name);
    header.octal(100..108, 0o644);
    header.octal(124..136, data.len() as u64);
    [&header.finish(flag), data, &padding(data.len() as u64)].concat()
}

/// Encodes the header of a file or directory that root owns and everyone may read.
pub fn plain(kind: Kind, path: &str, size: u64) -> Vec<u8> {
    root_owned(kind, path, if kind == Kind::Directory { 0o755 } else { 0o644 }, size)
}

/// Encodes the header of an entry that root owns.
pub(super) fn root_owned(kind: Kind, path: &str, mode: u32, size: u64) -> Vec<u8> {
    encode(&Entry {
        kind,
        path: path.into(),
        link: Vec::new(),
        mode,
        uid: 0,
        gid: 0,
        size,
        mtime: (0, 0),
        device: (0, 0),
        xattrs: Vec::new(),
    })
}

/// The zeros that follow `size` bytes of data.
pub fn padding(size: u64) -> Vec<u8> {
    let bytes = size.next_multiple_of(BLOCK as u64) - size;
    vec![0; usize::try_from(bytes).unwrap_or_default()]
}

/// The two empty blocks that end an archive.
pub fn trailer() -> Vec<u8> {
    vec![0; 2 * BLOCK]
}

/// A ustar block and the PAX records for what does not fit into it.
struct Header {
    block: [u8; BLOCK],
    records: Vec<u8>,
    /// GNU headers for long names that are not UTF-8, which bsdtar rejects in PAX records.
    long_names: Vec<u8>,
}

impl Header {
    const fn new() -> Self {
        Self { block: [0; BLOCK], records: Vec::new(), long_names: Vec::new() }
    }

    fn text(&mut self, field: Range<usize>, key: &str, long_name_flag: u8, value: &[u8]) {
        let length = value.len().min(field.len());
        self.block[field][..length].copy_from_slice(&value[..length]);
        if length < value.len() && std::str::from_utf8(value).is_ok() {
            self.record(key.as_bytes(), value);
        } else if length < value.len() {
            let data = [value, b"\0"].concat();
            self.long_names.extend(extended_header(b"././@LongLink", long_name_flag, &data));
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
