//! Reads a tar stream (ustar, GNU and PAX) entry by entry with limits on every name and header.
//!
//! This is not a general-purpose reader. It rejects multi-volume archives, ignores global PAX
//! headers, and accepts sparse files only on request. The caller interprets paths.
//!
//! The `tar` crate buffers extended headers without a limit and rejects PAX values with a newline.
//! The parser of `tar-core` 0.1.0 fails on archives that skep writes, and accepts damaged ones:
//!
//! - It rejects a sparse file with 8 GiB of data or more, whose size is only in a PAX record.
//! - It rejects an extended attribute whose name is not UTF-8.
//! - It rejects a modification time before 1970. Its lenient mode also ignores invalid PAX values.
//! - It skips a zeroed header, and applies the PAX records of that entry to the next one.
//! - It ends a PAX header silently at a damaged length, which cuts a long name to 100 bytes.
//! - It reads a size of 2^64 + 4 as 4.

use std::io::{self, Read, Seek};

use super::acl::ACL_NAMES;
use super::error::{ArchiveError, Result};
use super::header::{BACKUP_MARK_NAME, PAX_NAME};
use super::sparse::{self, SparseMap};

/// Maximum total size of the extended headers (PAX, GNU long names) before one entry, including
/// their header blocks. Their content is buffered until the entry arrives.
const EXTENDED_BYTES_MAX: u64 = 1 << 20;

pub(super) const BLOCK: usize = 512;

/// The type of a tar entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Regular,
    HardLink,
    Symlink,
    CharDevice,
    BlockDevice,
    Directory,
    Fifo,
}

/// One entry's header, extensions applied.
#[derive(Clone, Debug)]
pub struct Entry {
    pub kind: Kind,
    pub path: Vec<u8>,
    pub link: Vec<u8>,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    pub size: u64,
    pub mtime: (i64, u32),
    pub device: (u32, u32),
    /// Also holds ACLs in text form, under their PAX keys.
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
}

/// Values from the extended headers that precede an entry.
#[derive(Default)]
struct ExtendedHeaders {
    path: Option<Vec<u8>>,
    link: Option<Vec<u8>>,
    size: Option<u64>,
    uid: Option<u64>,
    gid: Option<u64>,
    mtime: Option<(i64, u32)>,
    xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    sparse: Option<SparseRecords>,
}

/// The `GNU.sparse.*` records of an entry.
#[derive(Default)]
struct SparseRecords {
    name: Option<Vec<u8>>,
    size: u64,
    /// Format 1.0.
    is_map_in_data: bool,
    /// Alternating offsets and lengths, in formats 0.0 and 0.1.
    numbers: Vec<u64>,
}

/// What the extended headers reveal about the program that wrote an archive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    Unknown,
    /// `skep cp`, or a backup of release 0.6.0, wrote the latest PAX header.
    Skep,
    /// The archive has the mark of a backup.
    Backup,
}

/// The stream; reading from it reads the current entry's data.
#[derive(Debug)]
pub struct TarStream<R> {
    inner: R,
    remaining: u64,
    padding: u64,
    allows_sparse_files: bool,
    /// The map of the current entry, if it is a sparse file.
    sparse_map: Option<SparseMap>,
    has_end_marker: bool,
    origin: Origin,
}

impl<R: Read> TarStream<R> {
    pub fn new(inner: R) -> Self {
        Self {
            inner,
            remaining: 0,
            padding: 0,
            allows_sparse_files: false,
            sparse_map: None,
            has_end_marker: false,
            origin: Origin::Unknown,
        }
    }

    pub const fn get_mut(&mut self) -> &mut R {
        &mut self.inner
    }

    /// Accepts sparse files. Their data is only their extents: see [`Self::take_sparse_map`].
    pub(super) fn with_sparse_files(self) -> Self {
        Self { allows_sparse_files: true, ..self }
    }

    pub(super) const fn take_sparse_map(&mut self) -> Option<SparseMap> {
        self.sparse_map.take()
    }

    /// Whether the entries ended with a zero block, and not with the stream.
    pub(super) const fn has_end_marker(&self) -> bool {
        self.has_end_marker
    }

    pub(super) const fn origin(&self) -> Origin {
        self.origin
    }

    pub(super) const fn has_unread_data(&self) -> bool {
        self.remaining > 0
    }

    /// Returns the next entry, or `None` at the end of the archive. Skips unread data of the
    /// previous entry.
    pub fn next_entry(&mut self) -> Result<Option<Entry>> {
        let mut extended = ExtendedHeaders::default();
        let mut budget = EXTENDED_BYTES_MAX;
        loop {
            self.skip()?;
            let Some(block) = self.header_block()? else { return Ok(None) };
            let name = header_path(&block);
            let invalid = |reason: &str| ArchiveError::invalid(&name, reason);
            let size = parse_number(&block[124..136])
                .ok_or_else(|| invalid("its size is not a number"))?;
            self.origin = match block[156] {
                _ if self.origin == Origin::Backup => Origin::Backup,
                b'g' if name == BACKUP_MARK_NAME => Origin::Backup,
                b'x' if name == PAX_NAME => Origin::Skep,
                b'x' => Origin::Unknown,
                _ => self.origin,
            };
            match block[156] {
                b'L' => {
                    extended.path =
                        Some(until_nul(&self.extended_data(size, &name, &mut budget)?))
                }
                b'K' => {
                    extended.link =
                        Some(until_nul(&self.extended_data(size, &name, &mut budget)?))
                }
                b'x' => {
                    let data = self.extended_data(size, &name, &mut budget)?;
                    read_pax(&data, &mut extended).map_err(|reason| invalid(&reason))?;
                }
                b'g' => drop(self.extended_data(size, &name, &mut budget)?),
                flag if flag == b'S' || extended.sparse.is_some() => {
                    return self.sparse_entry(&block, &name, size, extended).map(Some);
                }
                flag => {
                    self.sparse_map = None;
                    let entry = parse_entry(flag, &block, name.clone(), size, extended)
                        .map_err(|reason| ArchiveError::invalid(&name, reason))?;
                    self.set_data(entry.size, &entry.path)?;
                    return Ok(Some(entry));
                }
            }
        }
    }

    fn sparse_entry(
        &mut self,
        block: &[u8; BLOCK],
        name: &[u8],
        size: u64,
        mut extended: ExtendedHeaders,
    ) -> Result<Entry> {
        if !self.allows_sparse_files {
            return Err(ArchiveError::invalid(name, "sparse files are not supported"));
        }
        let mut records = extended.sparse.take().unwrap_or_default();
        extended.path = records.name.take().or(extended.path);
        let flag = if block[156] == b'S' { b'0' } else { block[156] };
        let entry = parse_entry(flag, block, name.to_vec(), size, extended)
            .map_err(|reason| ArchiveError::invalid(name, reason))?;
        self.set_data(entry.size, &entry.path)?;
        let map = self.read_sparse_map(block, &records).map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData => ArchiveError::invalid(&entry.path, error),
            _ => ArchiveError::from_stream(error),
        })?;
        self.sparse_map = Some(map);
        Ok(Entry { size: self.remaining, ..entry })
    }

    fn read_sparse_map(
        &mut self,
        block: &[u8; BLOCK],
        records: &SparseRecords,
    ) -> io::Result<SparseMap> {
        let mut map = SparseMap { size: records.size, extents: Vec::new() };
        if block[156] == b'S' {
            map = SparseMap::from_header(block, &mut self.inner)?;
        } else if records.is_map_in_data {
            map.read_extents(self)?;
        }
        for extent in records.numbers.as_chunks::<2>().0 {
            map.push(extent[0], extent[1])?;
        }
        if map.data_bytes() == self.remaining { Ok(map) } else { Err(sparse::malformed()) }
    }

    /// Reads the rest of the stream, padding included, and returns the inner reader.
    pub fn drain(mut self) -> Result<R> {
        self.remaining = 0;
        io::copy(&mut self.inner, &mut io::sink()).map_err(ArchiveError::from_stream)?;
        Ok(self.inner)
    }

    fn set_data(&mut self, size: u64, name: &[u8]) -> Result<()> {
        let padded = size.checked_next_multiple_of(BLOCK as u64);
        let padded =
            padded.ok_or_else(|| ArchiveError::invalid(name, "its size is out of range"))?;
        self.remaining = size;
        self.padding = padded - size;
        Ok(())
    }

    /// Skips the rest of an entry. Some writers omit the padding after the last entry.
    fn skip(&mut self) -> Result<()> {
        let (remaining, padding) = (self.remaining, self.padding);
        (self.remaining, self.padding) = (0, 0);
        let mut discard = |bytes| io::copy(&mut self.inner.by_ref().take(bytes), &mut io::sink());
        if discard(remaining).map_err(ArchiveError::from_stream)? != remaining {
            return Err(ArchiveError::invalid(b"", "it ends in the middle of an entry"));
        }
        discard(padding).map(drop).map_err(ArchiveError::from_stream)
    }

    /// Reads the next header. Returns `None` at a zero block or at EOF.
    fn header_block(&mut self) -> Result<Option<[u8; BLOCK]>> {
        let mut block = [0u8; BLOCK];
        let mut filled = 0;
        while filled < BLOCK {
            match self.inner.read(&mut block[filled..]) {
                Ok(0) if filled == 0 => return Ok(None),
                Ok(0) => {
                    return Err(ArchiveError::invalid(b"", "it ends in the middle of a header"));
                }
                Ok(count) => filled += count,
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) => return Err(ArchiveError::from_stream(e)),
            }
        }
        if block.iter().all(|byte| *byte == 0) {
            self.has_end_marker = true;
            return Ok(None);
        }
        if !is_checksum_valid(&block) {
            return Err(ArchiveError::invalid(
                b"",
                "a header's checksum is wrong: it is damaged, or not a tar archive",
            ));
        }
        Ok(Some(block))
    }

    /// Reads an extended header's data and subtracts its size from `budget`.
    fn extended_data(&mut self, size: u64, name: &[u8], budget: &mut u64) -> Result<Vec<u8>> {
        let Some(remaining) = budget.checked_sub(size.saturating_add(BLOCK as u64)) else {
            return Err(ArchiveError::HeaderLimit(EXTENDED_BYTES_MAX));
        };
        *budget = remaining;
        self.set_data(size, name)?;
        let mut data = Vec::new();
        self.read_to_end(&mut data).map_err(ArchiveError::from_stream)?;
        if data.len() as u64 != size {
            return Err(ArchiveError::invalid(name, "it ends in the middle of a header"));
        }
        Ok(data)
    }
}

impl<R: Seek> TarStream<R> {
    /// Skips the current entry's data without reading it.
    pub fn seek_past_data(&mut self) -> Result<()> {
        let offset = i64::try_from(std::mem::take(&mut self.remaining)).unwrap_or(i64::MAX);
        self.inner.seek_relative(offset).map_err(ArchiveError::from_stream)
    }
}

impl<R: Read> Read for TarStream<R> {
    /// Reads the current entry's data. Truncated data is an error rather than EOF.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let max_len = buffer.len().min(usize::try_from(self.remaining).unwrap_or(usize::MAX));
        if max_len == 0 {
            return Ok(0);
        }
        let count = self.inner.read(&mut buffer[..max_len])?;
        if count == 0 {
            let truncated = ArchiveError::invalid(b"", "it ends in the middle of an entry");
            return Err(io::Error::other(truncated));
        }
        self.remaining -= count as u64;
        Ok(count)
    }
}

fn parse_entry(
    flag: u8,
    block: &[u8; BLOCK],
    name: Vec<u8>,
    size: u64,
    extended: ExtendedHeaders,
) -> std::result::Result<Entry, String> {
    let field = |range: std::ops::Range<usize>, what: &str| {
        parse_number(&block[range]).ok_or_else(|| format!("its {what} is not a number"))
    };
    let narrow = |value: u64, what: &str| {
        u32::try_from(value).map_err(|_e| format!("its {what} is out of range"))
    };
    let path = extended.path.unwrap_or(name);
    let kind = match flag {
        b'0' | b'\0' | b'7' if path.ends_with(b"/") => Kind::Directory,
        b'0' | b'\0' | b'7' => Kind::Regular,
        b'1' => Kind::HardLink,
        b'2' => Kind::Symlink,
        b'3' => Kind::CharDevice,
        b'4' => Kind::BlockDevice,
        b'5' => Kind::Directory,
        b'6' => Kind::Fifo,
        other => return Err(format!("its type {:?} is not supported", char::from(other))),
    };
    let is_device = matches!(kind, Kind::CharDevice | Kind::BlockDevice);
    let device = if is_device {
        let (major, minor) = (field(329..337, "device")?, field(337..345, "device")?);
        (narrow(major, "device")?, narrow(minor, "device")?)
    } else {
        (0, 0)
    };
    let mtime = match extended.mtime {
        Some(mtime) => mtime,
        // Some writers store garbage or a time before 1970 here. Use 0 for both.
        None => {
            (parse_number(&block[136..148]).and_then(|t| i64::try_from(t).ok()).unwrap_or(0), 0)
        }
    };
    let uid = extended.uid.map_or_else(|| field(108..116, "owner"), Ok)?;
    let gid = extended.gid.map_or_else(|| field(116..124, "group"), Ok)?;
    Ok(Entry {
        kind,
        path,
        link: extended.link.unwrap_or_else(|| until_nul(&block[157..257])),
        mode: narrow(field(100..108, "mode")? & 0o7777, "mode")?,
        uid: narrow(uid, "owner")?,
        gid: narrow(gid, "group")?,
        // Only regular files have data, although some writers set a size on other entries.
        size: if kind == Kind::Regular { extended.size.unwrap_or(size) } else { 0 },
        mtime,
        device,
        xattrs: extended.xattrs,
    })
}

/// Name and, in ustar archives, its prefix.
fn header_path(block: &[u8; BLOCK]) -> Vec<u8> {
    let name = until_nul(&block[0..100]);
    let prefix = until_nul(&block[345..500]);
    if &block[257..263] != b"ustar\0" || prefix.is_empty() {
        return name;
    }
    [&prefix[..], b"/", &name[..]].concat()
}

fn until_nul(bytes: &[u8]) -> Vec<u8> {
    bytes.split(|byte| *byte == 0).next().unwrap_or_default().to_vec()
}

/// Parses octal text, or a big-endian number with the top bit set (GNU). An empty field is zero.
pub(super) fn parse_number(field: &[u8]) -> Option<u64> {
    if field[0] & 0x80 != 0 {
        // A negative number has the next bit set too; nothing here may be negative.
        let first = field[0] & 0x7f;
        if first & 0x40 != 0 {
            return None;
        }
        return field[1..].iter().try_fold(u64::from(first), |value, byte| {
            value.checked_mul(256).map(|value| value | u64::from(*byte))
        });
    }
    let text = until_nul(field);
    let text = std::str::from_utf8(&text).ok()?.trim();
    if text.is_empty() { Some(0) } else { u64::from_str_radix(text, 8).ok() }
}

/// The checksum is the sum of the block's bytes, with spaces in place of its own field. Some old
/// programs add them as signed bytes.
fn is_checksum_valid(block: &[u8; BLOCK]) -> bool {
    let Some(declared) = parse_number(&block[148..156]) else { return false };
    let mut summed = *block;
    summed[148..156].fill(b' ');
    let signed_sum = || summed.iter().map(|byte| i64::from(byte.cast_signed())).sum::<i64>();
    declared == summed.iter().copied().map(u64::from).sum::<u64>()
        || declared.cast_signed() == signed_sum()
}

/// Applies the records of one PAX header: `length key=value\n`, one after another.
fn read_pax(mut data: &[u8], extended: &mut ExtendedHeaders) -> std::result::Result<(), String> {
    let malformed = || "its PAX header is broken".to_owned();
    while !data.is_empty() && data[0] != 0 {
        let space = data.iter().position(|byte| *byte == b' ').ok_or_else(malformed)?;
        let length = std::str::from_utf8(&data[..space]).ok().and_then(|t| t.parse::<usize>().ok());
        let length = length.filter(|n| *n <= data.len() && *n > space + 1).ok_or_else(malformed)?;
        let record = data[space + 1..length].strip_suffix(b"\n").ok_or_else(malformed)?;
        let equals = record.iter().position(|byte| *byte == b'=').ok_or_else(malformed)?;
        let (key, value) = (&record[..equals], &record[equals + 1..]);
        apply_pax(key, value, extended)?;
        data = &data[length..];
    }
    Ok(())
}

fn apply_pax(
    key: &[u8],
    value: &[u8],
    into: &mut ExtendedHeaders,
) -> std::result::Result<(), String> {
    let text = || std::str::from_utf8(value).unwrap_or_default();
    let count = || {
        let key = String::from_utf8_lossy(key);
        text().parse::<u64>().map_err(|_e| format!("its PAX {key} is not a number"))
    };
    if matches!(key, b"path" | b"linkpath" | b"GNU.sparse.name") && value.contains(&0) {
        return Err("its name has a zero byte".to_owned());
    }
    match key {
        b"path" => into.path = Some(value.to_vec()),
        b"linkpath" => into.link = Some(value.to_vec()),
        b"size" => into.size = Some(count()?),
        b"uid" => into.uid = Some(count()?),
        b"gid" => into.gid = Some(count()?),
        b"mtime" => into.mtime = Some(pax_time(text()).ok_or("its PAX mtime is not a time")?),
        _ if key.starts_with(b"GNU.sparse.") => {
            let sparse = into.sparse.get_or_insert_default();
            match &key[b"GNU.sparse.".len()..] {
                b"name" => sparse.name = Some(value.to_vec()),
                b"size" | b"realsize" => sparse.size = count()?,
                b"major" => sparse.is_map_in_data = count()? > 0,
                b"offset" | b"numbytes" | b"map" => {
                    for number in text().split(',') {
                        let number = number.parse().map_err(|_e| sparse::malformed().to_string());
                        sparse.numbers.push(number?);
                    }
                }
                _ => {}
            }
        }
        _ if ACL_NAMES.iter().any(|(acl, _)| *acl == key) => {
            into.xattrs.push((key.to_vec(), value.to_vec()));
        }
        _ => {
            if let Some(name) = key.strip_prefix(b"SCHILY.xattr.") {
                into.xattrs.push((name.to_vec(), value.to_vec()));
            }
        }
    }
    Ok(())
}

/// Seconds with an optional sign and fraction.
fn pax_time(text: &str) -> Option<(i64, u32)> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let seconds: i64 = whole.parse().ok()?;
    if !fraction.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    let digits: String = fraction.chars().chain("000000000".chars()).take(9).collect();
    let nanos: u32 = digits.parse().ok()?;
    if whole.starts_with('-') && nanos > 0 {
        return Some((seconds.checked_sub(1)?, 1_000_000_000 - nanos));
    }
    Some((seconds, nanos))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn block(name: &[u8], flag: u8, size: u64) -> [u8; BLOCK] {
        let mut block = [0u8; BLOCK];
        block[..name.len()].copy_from_slice(name);
        block[124..135].copy_from_slice(format!("{size:011o}").as_bytes());
        block[156] = flag;
        block[257..263].copy_from_slice(b"ustar\0");
        block
    }

    fn set_checksum(block: &mut [u8]) {
        block[148..156].copy_from_slice(b"        ");
        let sum: u32 = block.iter().map(|byte| u32::from(*byte)).sum();
        block[148..156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
    }

    fn read_all(bytes: &[u8]) -> Result<Vec<Entry>> {
        let mut tar = TarStream::new(bytes);
        let mut entries = Vec::new();
        while let Some(entry) = tar.next_entry()? {
            io::copy(&mut tar, &mut io::sink()).map_err(ArchiveError::from_stream)?;
            entries.push(entry);
        }
        Ok(entries)
    }

    #[test]
    fn numbers_and_times() {
        assert_eq!(parse_number(b"0000755\0"), Some(0o755));
        assert_eq!(parse_number(b" 755   \0"), Some(0o755));
        assert_eq!(parse_number(&[0; 8]), Some(0));
        assert_eq!(parse_number(&[0x80, 0, 0, 0, 0, 0, 1, 0]), Some(256));
        assert_eq!(parse_number(&[0xff; 8]), None);
        assert_eq!(parse_number(&[0x80, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 4]), None);
        assert_eq!(parse_number(b"9999999\0"), None);
        assert_eq!(pax_time("12.5"), Some((12, 500_000_000)));
        assert_eq!(pax_time("-1.25"), Some((-2, 750_000_000)));
        assert_eq!(pax_time("1.0000000019"), Some((1, 1)));
        assert_eq!(pax_time("x"), None);
    }

    /// Attributes are buffered until their entry arrives, so a long run of headers must be bounded.
    #[test]
    fn extended_headers_of_one_entry_share_a_limit() {
        let value = vec![b'v'; 60_000];
        let record = [b"60024 SCHILY.xattr.user.a=".as_slice(), &value, b"\n"].concat();
        let length = record.len();
        let record = [format!("{length}").as_bytes(), &record[5..]].concat();
        let extended = |count: usize, flag: u8| {
            let mut bytes = Vec::new();
            for _ in 0..count {
                let mut head = block(b"x", flag, record.len() as u64);
                set_checksum(&mut head);
                bytes.extend_from_slice(&head);
                bytes.extend_from_slice(&record);
                bytes.resize(bytes.len().next_multiple_of(BLOCK), 0);
            }
            let mut head = block(b"file", b'0', 0);
            set_checksum(&mut head);
            bytes.extend_from_slice(&head);
            bytes
        };
        let twice = [extended(16, b'x'), extended(16, b'x')].concat();
        let entries = read_all(&twice).unwrap();
        assert_eq!(entries.iter().map(|entry| entry.xattrs.len()).collect::<Vec<_>>(), [16, 16]);
        for flag in *b"xg" {
            let error = read_all(&extended(20, flag)).unwrap_err().to_string();
            assert_eq!(error, "an extended tar header exceeds the limit of 1048576 bytes");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_headers_do_not_panic_or_overread(
            flags in proptest::collection::vec(any::<u8>(), 1..4),
            edits in proptest::collection::vec((0usize..BLOCK, any::<u8>()), 0..8),
            data in proptest::collection::vec(any::<u8>(), 0..1500),
        ) {
            let mut bytes = Vec::new();
            for flag in flags {
                let mut head = block(b"name", flag, data.len() as u64);
                for (offset, value) in &edits {
                    head[*offset] = *value;
                }
                set_checksum(&mut head);
                bytes.extend_from_slice(&head);
                bytes.extend_from_slice(&data);
                bytes.resize(bytes.len().next_multiple_of(BLOCK), 0);
            }
            if let Ok(entries) = read_all(&bytes) {
                let declared: u64 = entries.iter().map(|entry| entry.size).sum();
                prop_assert!(declared <= bytes.len() as u64);
            }
        }

        #[test]
        fn arbitrary_pax_headers_do_not_panic(data in proptest::collection::vec(any::<u8>(), 0..200)) {
            let mut extended = ExtendedHeaders::default();
            if read_pax(&data, &mut extended).is_ok() {
                prop_assert!(extended.path.is_none_or(|path| path.len() < 200));
            }
        }
    }
}
