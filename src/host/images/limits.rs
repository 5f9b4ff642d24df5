//! Size limits for untrusted image input, and a free disk space guard.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use nix::sys::statvfs::statvfs;
use skep_model::image::collection::DiskSpace;

use super::error::{ImageError, Result};
use super::pressure::Collector;

/// What a hostile registry or archive cannot exceed.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Bytes of one compressed blob.
    pub blob_bytes_max: u64,
    /// Bytes of one unpacked layer, tar headers included.
    pub layer_bytes_max: u64,
    /// Entries of one layer.
    pub layer_entries_max: u64,
    /// Bytes of memory for the paths of one layer's directories.
    pub directories_bytes_max: u64,
    /// Layers of one image.
    pub layers_max: usize,
    /// Bytes of a manifest, an index or a configuration.
    pub document_bytes_max: u64,
    /// Bytes of an archive given to `load`, after its outer compression.
    pub archive_bytes_max: u64,
    /// Entries of an archive given to `load`.
    pub archive_entries_max: u64,
    /// Images of an archive given to `load`.
    pub archive_images_max: usize,
    /// Bytes that images leave free on the disk, for the Raft log and the tasks.
    pub disk_reserve_bytes: u64,
    /// Called before a write is refused because of the reserve.
    pub collector: Collector,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            blob_bytes_max: 16 * GIB,
            layer_bytes_max: 32 * GIB,
            layer_entries_max: 1_000_000,
            directories_bytes_max: 32 * MIB,
            layers_max: 127,
            document_bytes_max: 4 * MIB,
            archive_bytes_max: 64 * GIB,
            archive_entries_max: 100_000,
            archive_images_max: 1_000,
            disk_reserve_bytes: 64 * MIB,
            collector: Collector::default(),
        }
    }
}

/// A reader for an unpacked layer. Beyond the limit, it fails with an I/O error that wraps
/// [`ImageError::Limit`].
pub(super) struct LimitedReader<R> {
    inner: R,
    remaining: u64,
    max: u64,
}

impl<R> LimitedReader<R> {
    pub(super) fn new(inner: R, max: u64) -> Self {
        Self { inner, remaining: max, max }
    }
}

impl<R: Read> Read for LimitedReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        match self.remaining.checked_sub(count as u64) {
            Some(remaining) => self.remaining = remaining,
            None => {
                let what = "the unpacked layer".to_owned();
                let limit = ImageError::Limit { what, limit: self.max, unit: "bytes" };
                return Err(io::Error::other(limit));
            }
        }
        Ok(count)
    }
}

/// Bytes written between free space checks.
const CHECK_INTERVAL_BYTES: u64 = 8 * MIB;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

/// Rejects writes that would use the reserved disk space even after a collection.
#[derive(Debug)]
pub(super) struct SpaceGuard {
    directory: PathBuf,
    reserve: u64,
    collector: Collector,
    until_check: u64,
}

impl SpaceGuard {
    /// Checks immediately, so that a full disk is reported before the first write.
    pub(super) fn new(directory: &Path, limits: &Limits) -> Result<Self> {
        Self::with_room_for(directory, limits, 0)
    }

    /// Like `new`, but the first check is for `bytes`.
    pub(super) fn with_room_for(directory: &Path, limits: &Limits, bytes: u64) -> Result<Self> {
        let (reserve, collector) = (limits.disk_reserve_bytes, limits.collector.clone());
        let mut guard =
            Self { directory: directory.to_owned(), reserve, collector, until_check: 0 };
        guard.consume(bytes)?;
        Ok(guard)
    }

    /// Accounts for `bytes` about to be written.
    pub(super) fn consume(&mut self, bytes: u64) -> Result<()> {
        if bytes < self.until_check {
            self.until_check -= bytes;
            return Ok(());
        }
        let (reserve, required) = (self.reserve, self.reserve.saturating_add(bytes));
        let mut free = disk_space(&self.directory, reserve)?.free;
        if free < required {
            self.collector.run(Some(bytes));
            free = disk_space(&self.directory, reserve)?.free;
        }
        let Some(spare) = free.checked_sub(required) else {
            self.collector.record_refusal();
            return Err(ImageError::Reserve { reserve });
        };
        self.until_check = CHECK_INTERVAL_BYTES.min(spare.max(1));
        Ok(())
    }
}

pub(super) fn disk_space(directory: &Path, reserve: u64) -> Result<DiskSpace> {
    let stat =
        statvfs(directory).map_err(|e| ImageError::io("check the free space of", directory, e))?;
    #[allow(clippy::useless_conversion, reason = "u32 on 32-bit targets")]
    let [total, free] = [stat.blocks(), stat.blocks_available()]
        .map(|blocks| u64::from(blocks).saturating_mul(u64::from(stat.fragment_size())));
    Ok(DiskSpace { total, free, reserve })
}
