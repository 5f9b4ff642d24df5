//! Size limits for untrusted image input, and a free disk space guard.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use nix::sys::statvfs::{Statvfs, statvfs};
use skep_layer::Totals;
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

/// The reserve has one inode for this many of its bytes, as a new ext4 file system has.
const RESERVE_BYTES_PER_INODE: u64 = 16 << 10;

/// An entry brings the next check this much closer, even if it is empty.
const ENTRY_BYTES: u64 = 4096;

/// Several layers are written at once, so each uses only a part of the spare room unchecked.
const WRITERS_MAX: u64 = 8;

/// Rejects writes that would use the reserved blocks or inodes even after a collection.
#[derive(Debug)]
pub(super) struct SpaceGuard {
    directory: PathBuf,
    limits: Limits,
    until_check: u64,
}

impl SpaceGuard {
    /// Checks immediately, so that a full disk is reported before the first write.
    pub(super) fn new(directory: &Path, limits: &Limits) -> Result<Self> {
        Self::with_room_for(directory, limits, Totals { inodes: 1, ..Totals::default() })
    }

    /// Like `new`, but the first check is for `needed`.
    pub(super) fn with_room_for(directory: &Path, limits: &Limits, needed: Totals) -> Result<Self> {
        let mut guard =
            Self { directory: directory.to_owned(), limits: limits.clone(), until_check: 0 };
        guard.check(needed).map(|()| guard)
    }

    /// Accounts for `bytes` about to be written.
    pub(super) fn consume(&mut self, bytes: u64) -> Result<()> {
        self.charge(Totals { disk_bytes: bytes, ..Totals::default() })
    }

    /// Accounts for a new inode, and for the block that it may fill only in part.
    pub(super) fn consume_entry(&mut self) -> Result<()> {
        self.charge(Totals { disk_bytes: ENTRY_BYTES, inodes: 1, ..Totals::default() })
    }

    fn charge(&mut self, needed: Totals) -> Result<()> {
        match self.until_check.checked_sub(needed.disk_bytes) {
            Some(until_check) => self.until_check = until_check,
            None => self.check(needed)?,
        }
        Ok(())
    }

    fn check(&mut self, needed: Totals) -> Result<()> {
        let Limits { collector, disk_reserve_bytes: reserve, .. } = &self.limits;
        // Even a write of unknown size needs some room.
        let bytes = needed.disk_bytes.max(1);
        let mut spare = spare_room(&self.directory, &self.limits)?;
        if spare.disk_bytes < bytes {
            collector.run(Some(bytes));
            spare = spare_room(&self.directory, &self.limits)?;
        }
        let error = if spare.disk_bytes < bytes {
            ImageError::Reserve { reserve: *reserve, needed: bytes, free: spare.disk_bytes }
        } else if spare.inodes < needed.inodes {
            ImageError::Inodes { needed: needed.inodes, free: spare.inodes }
        } else {
            let entries = (spare.inodes - needed.inodes).saturating_mul(ENTRY_BYTES);
            let unchecked = (spare.disk_bytes - bytes).min(entries) / WRITERS_MAX;
            self.until_check = unchecked.min(CHECK_INTERVAL_BYTES);
            return Ok(());
        };
        collector.record_refusal();
        Err(error)
    }
}

/// The blocks and inodes that are free beyond the reserve.
pub(super) fn spare_room(directory: &Path, limits: &Limits) -> Result<Totals> {
    let (stat, reserve) = (file_system(directory)?, limits.disk_reserve_bytes);
    #[allow(clippy::useless_conversion, reason = "u32 on 32-bit targets")]
    let inodes = match u64::from(stat.files()) {
        // Btrfs has no fixed number of inodes.
        0 => u64::MAX,
        _ => u64::from(stat.files_available()).saturating_sub(reserve / RESERVE_BYTES_PER_INODE),
    };
    let disk_bytes = space_of(&stat, reserve).free.saturating_sub(reserve);
    Ok(Totals { tar_bytes: 0, disk_bytes, inodes })
}

pub(super) fn disk_space(directory: &Path, reserve: u64) -> Result<DiskSpace> {
    Ok(space_of(&file_system(directory)?, reserve))
}

fn file_system(directory: &Path) -> Result<Statvfs> {
    statvfs(directory).map_err(|e| ImageError::io("check the free space of", directory, e))
}

fn space_of(stat: &Statvfs, reserve: u64) -> DiskSpace {
    #[allow(clippy::useless_conversion, reason = "u32 on 32-bit targets")]
    let [total, free] = [stat.blocks(), stat.blocks_available()]
        .map(|blocks| u64::from(blocks).saturating_mul(u64::from(stat.fragment_size())));
    DiskSpace { total, free, reserve }
}
