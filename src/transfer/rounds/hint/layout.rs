//! Asks the kernel where a file's content is: in extents on the disk, or in dirty pages.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;

use nix::errno::Errno;
use nix::libc;

use super::BlockSet;
use crate::rounds::blocks::{Content, offset};

/// The most extents of all watched files on a file system, 3 MiB. Further files are read whole.
pub(super) const EXTENTS_MAX: usize = 128 << 10;

/// A longer file is read whole, which skips its holes.
const FILE_BYTES_MAX: u64 = 256 << 30;

const FIEMAP_EXTENT_LAST: u32 = 0x1;
const FIEMAP_EXTENT_DELALLOC: u32 = 0x4;
const FIEMAP_EXTENT_UNWRITTEN: u32 = 0x800;
const FS_JOURNAL_DATA_FL: u32 = 0x4000;
const FS_EXTENT_FL: u32 = 0x8_0000;
const SYS_CACHESTAT: libc::c_long = 451;

/// How many extents one call returns.
const CALL_EXTENTS: u32 = 128;

/// Into how many parts the search for dirty pages splits a range.
const SEARCH_PARTS: u32 = 16;

/// The bytes `start..end` of a file, which are stored from the byte `on_disk` on.
#[derive(Clone, Copy, Debug)]
pub(super) struct Extent {
    pub(super) start: u64,
    pub(super) end: u64,
    pub(super) on_disk: u64,
}

#[repr(C)]
struct Fiemap {
    start: u64,
    length: u64,
    flags: u32,
    mapped: u32,
    count: u32,
    reserved: u32,
    extents: [FiemapExtent; CALL_EXTENTS as usize],
}

#[repr(C)]
#[derive(Clone, Copy, Default)]
struct FiemapExtent {
    logical: u64,
    physical: u64,
    length: u64,
    reserved64: [u64; 2],
    flags: u32,
    reserved: [u32; 3],
}

/// The written extents, sorted. The file system starts at the byte `base` of its disk.
pub(super) fn extents(content: &Content, base: u64) -> io::Result<Vec<Extent>> {
    let flags = rustix::fs::ioctl_getflags(&content.file)?.bits();
    if flags & (FS_JOURNAL_DATA_FL | FS_EXTENT_FL) != FS_EXTENT_FL || content.size > FILE_BYTES_MAX
    {
        return Err(io::ErrorKind::Unsupported.into());
    }
    let (mut all, mut position) = (Vec::new(), 0);
    while position < content.size {
        let mut map = Fiemap {
            start: position,
            length: content.size - position,
            flags: 0,
            mapped: 0,
            count: CALL_EXTENTS,
            reserved: 0,
            extents: [FiemapExtent::default(); _],
        };
        let request = nix::request_code_readwrite!(b'f', 11, 32);
        // SAFETY: the structure has room for as many extents as its `count` says.
        Errno::result(unsafe { libc::ioctl(content.file.as_raw_fd(), request, &raw mut map) })?;
        for extent in map.extents.iter().take(map.mapped as usize) {
            // A writer may have merged this extent with the previous one.
            let start = extent.logical.max(position);
            position = (extent.logical + extent.length).min(content.size).max(start);
            if extent.flags & (FIEMAP_EXTENT_DELALLOC | FIEMAP_EXTENT_UNWRITTEN) != 0 {
                continue;
            }
            if extent.flags & !FIEMAP_EXTENT_LAST != 0 || all.len() >= EXTENTS_MAX {
                return Err(io::ErrorKind::Unsupported.into());
            }
            let on_disk = base + extent.physical + (start - extent.logical);
            all.push(Extent { start, end: position, on_disk });
        }
        if map.mapped < CALL_EXTENTS {
            break;
        }
    }
    all.shrink_to_fit();
    Ok(all)
}

/// Inserts the blocks of `extents` that `others` lack, or store elsewhere.
pub(super) fn insert_moved(extents: &[Extent], others: &[Extent], set: &mut BlockSet) {
    let shift = |it: &Extent| it.on_disk.wrapping_sub(it.start);
    for extent in extents {
        let mut position = extent.start;
        let rest = others[others.partition_point(|it| it.end <= extent.start)..].iter();
        for same in
            rest.take_while(|it| it.start < extent.end).filter(|it| shift(it) == shift(extent))
        {
            set.insert_bytes(position..same.start);
            position = same.end;
        }
        set.insert_bytes(position..extent.end);
    }
}

/// How many bytes of these blocks are dirty or being written. Fails before Linux 6.5.
pub(crate) fn dirty_bytes(file: &File, blocks: Range<u32>) -> io::Result<u64> {
    let (range, mut pages) = ([offset(blocks.start), offset(blocks.end - blocks.start)], [0u64; 5]);
    // SAFETY: the arrays have the layouts of `cachestat_range` and `cachestat`.
    Errno::result(unsafe {
        libc::syscall(SYS_CACHESTAT, file.as_raw_fd(), &raw const range, &raw mut pages, 0usize)
    })?;
    let page_bytes = nix::unistd::sysconf(nix::unistd::SysconfVar::PAGE_SIZE)?;
    let [_cached, dirty, writeback, ..] = pages;
    Ok((dirty + writeback) * page_bytes.and_then(|it| u64::try_from(it).ok()).unwrap_or(4_096))
}

/// Inserts those of the blocks that are dirty or being written.
pub(super) fn insert_dirty(file: &File, blocks: Range<u32>, set: &mut BlockSet) -> io::Result<()> {
    let step = (blocks.end - blocks.start).div_ceil(SEARCH_PARTS);
    for start in blocks.clone().step_by(step as usize) {
        let end = blocks.end.min(start + step);
        match dirty_bytes(file, start..end)? {
            0 => {}
            bytes if step == 1 || bytes >= offset(step) => {
                set.insert_bytes(offset(start)..offset(end))
            }
            _ => insert_dirty(file, start..end, set)?,
        }
    }
    Ok(())
}
