//! Decides from a file's status whether the file may have changed since it was read.
//!
//! A stamp covers the inode, the size and the ctime, which no program can set. Stamps are compared
//! only for equality. A file gets one only if every later write must change it:
//!
//! - Its ctime is older than the granularity of timestamps.
//! - Its dirty pages are written, because only a store to a clean mapped page updates the ctime.
//! - No write is in progress, because the kernel updates the ctime before the data. Nothing
//!   waits for a direct write, so the ctime must also be older than [`DIRECT_WRITE_MAX`].
//! - Its file system is known to behave in this way. On others, each pass reads every file.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::time::SystemTime;

use nix::errno::Errno;
use nix::libc;
use nix::sys::stat::FileStat;
use skep_os::clock;
use twox_hash::XxHash3_64;

/// The magic numbers of ext4, XFS, Btrfs and F2FS.
const RELIABLE_FILE_SYSTEMS: [i128; 4] = [0xef53, 0x5846_5342, 0x9123_683e, 0xf2f5_2010];

/// In microseconds: more than a tick of the kernel's coarse clock, and more than a whole second.
const GRANULARITY_FINE: i128 = 25_000;
const GRANULARITY_COARSE: i128 = 1_100_000;

/// In microseconds. Only the full comparison finds a file's last write if it takes longer.
pub(super) const DIRECT_WRITE_MAX: u64 = 2_000_000;

/// The kernel's wall clock in microseconds.
pub(super) fn now() -> u64 {
    let since = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    u64::try_from(since.as_micros()).unwrap_or(u64::MAX)
}

/// Changes when the wall clock steps. A ctime may then occur a second time.
pub(super) fn clock_offset() -> i128 {
    // A preemption between the two readings only lowers the result.
    let read = || i128::from(now()) - clock::since_boot().as_micros().cast_signed();
    read().max(read()).max(read())
}

pub(super) const fn has_stepped(offset: i128, previous: i128) -> bool {
    (offset - previous).abs() > GRANULARITY_FINE / 2
}

pub(super) fn is_reliable(file: &File) -> io::Result<bool> {
    let magic = i128::from(rustix::fs::fstatfs(file)?.f_type) & 0xffff_ffff;
    Ok(RELIABLE_FILE_SYSTEMS.contains(&magic))
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Status {
    pub(super) inode: (u64, u64),
    pub(super) size: u64,
    /// In nanoseconds.
    ctime: i128,
}

impl Status {
    pub(super) fn of(stat: &FileStat) -> Self {
        let ctime = i128::from(stat.st_ctime) * 1_000_000_000 + i128::from(stat.st_ctime_nsec);
        Self { inode: (stat.st_dev, stat.st_ino), size: stat.st_size.cast_unsigned(), ctime }
    }

    /// `None` if a write at the time `now` could leave the status unchanged.
    pub(super) fn stamp(&self, now: u64, seed: u64) -> Option<u64> {
        let is_past = self.is_older_than(now);
        // A ctime in the future is safe until the clock gets near it. The stamp changes then.
        if !is_past && self.ctime / 1_000 < i128::from(now) + 60_000_000 {
            return None;
        }
        let (device, inode) = self.inode;
        let parts = [device.into(), inode.into(), self.size.into(), self.ctime, is_past.into()];
        Some(XxHash3_64::oneshot_with_seed(seed, parts.map(i128::to_le_bytes).as_flattened()))
    }

    pub(super) fn is_older_than(&self, time: u64) -> bool {
        let is_coarse = self.ctime % 1_000_000_000 == 0;
        let granularity = if is_coarse { GRANULARITY_COARSE } else { GRANULARITY_FINE };
        self.ctime / 1_000 + granularity < i128::from(time)
    }
}

/// Starts writing a file's dirty pages. With `wait`, they are all clean afterwards.
pub(super) fn write_back(file: &File, wait: bool) -> io::Result<()> {
    let waits = libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    let flags = libc::SYNC_FILE_RANGE_WRITE | if wait { waits } else { 0 };
    // SAFETY: the call takes only integers, and the descriptor is open.
    Errno::result(unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, flags) })?;
    Ok(())
}

/// Cleans the dirty pages of a source file, so that a later write through a mapping changes its
/// status. Returns false if the disk has failed. The file may still be readable then.
pub(super) fn clean_source(file: &File) -> io::Result<bool> {
    match write_back(file, true) {
        Err(error) if matches!(error.raw_os_error(), Some(libc::EROFS | libc::EIO)) => Ok(false),
        result => result.map(|()| true),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ctime_that_a_write_could_repeat_gives_no_stamp() {
        let stamp = |ctime_ms: i128, now_ms: u64| {
            Status { inode: (1, 2), size: 3, ctime: ctime_ms * 1_000_000 }.stamp(now_ms * 1_000, 0)
        };
        let table = [
            (5_001, 5_011, false),
            (5_001, 5_101, true),
            (5_000, 5_999, false),
            (5_000, 6_200, true),
            (9_001, 5_000, false),
            (99_001, 5_000, true),
        ];
        for (ctime, now, has_stamp) in table {
            assert_eq!(stamp(ctime, now).is_some(), has_stamp, "{ctime} at {now}");
        }
        assert_eq!(stamp(5_001, 6_000), stamp(5_001, 7_000));
        assert_ne!(stamp(99_001, 5_000), stamp(99_001, 100_000), "the clock has passed the ctime");
    }
}
