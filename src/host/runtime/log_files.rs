//! Lists a container's rotated log files and opens them one at a time.

use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use skep_base::io_error::if_exists;

use super::error::{IoContext, RuntimeError};

/// Chunk size of the backward search for the last lines.
const CHUNK_BYTES: usize = 64 * 1024;

/// Attempts to open a file while rotation keeps renaming the files.
const OPEN_ATTEMPTS_MAX: usize = 5;

/// Selects a log file by its position in the rotation.
#[derive(Clone, Copy, Debug)]
pub(super) enum LogSelector {
    Oldest,
    Newest,
    /// The file after the one with this inode, or the oldest if that one was rotated out.
    After(u64),
    /// The file before the one with this inode, or none if that one was rotated out.
    Before(u64),
}

/// Opens the selected log file, if it exists.
pub(super) fn open_log_file(
    path: &Path,
    selector: LogSelector,
) -> Result<Option<File>, RuntimeError> {
    for _ in 0..OPEN_ATTEMPTS_MAX {
        let files = list_log_files(path)?;
        let position = |inode| files.iter().position(|(_, other)| *other == inode);
        let index = match selector {
            LogSelector::Oldest => Some(0),
            LogSelector::Newest => files.len().checked_sub(1),
            LogSelector::After(inode) => Some(position(inode).map_or(0, |position| position + 1)),
            LogSelector::Before(inode) => {
                position(inode).and_then(|position| position.checked_sub(1))
            }
        };
        let opened = match index.and_then(|index| files.get(index)) {
            None => None,
            // The file is missing if it has rotated away; the check below sees that.
            Some((name, _)) => if_exists(File::open(name)).context("open", name)?,
        };
        if list_log_files(path)? == files {
            return Ok(opened);
        }
    }
    Err(io::Error::from(nix::errno::Errno::EAGAIN)).context("open while it rotates", path)
}

/// The log's files and their inodes, oldest first.
pub(super) fn list_log_files(path: &Path) -> Result<Vec<(PathBuf, u64)>, RuntimeError> {
    let names = names(path).context("list the log", path)?.into_iter();
    Ok(names
        .filter_map(|name| std::fs::metadata(&name).ok().map(|meta| (name, meta.ino())))
        .collect())
}

/// `log.2`, `log.1`, `log`: those that exist.
fn names(path: &Path) -> io::Result<Vec<PathBuf>> {
    let (Some(directory), Some(base)) = (path.parent(), path.file_name().and_then(|n| n.to_str()))
    else {
        return Ok(Vec::new());
    };
    let Some(entries) = if_exists(std::fs::read_dir(directory))? else { return Ok(Vec::new()) };
    let mut numbers = Vec::new();
    for entry in entries {
        let name = entry?.file_name();
        let Some(rest) = name.to_str().and_then(|name| name.strip_prefix(base)) else { continue };
        match rest.strip_prefix('.') {
            Some(number) => numbers.extend(number.parse::<u32>().ok()),
            None if rest.is_empty() => numbers.push(0),
            None => {}
        }
    }
    numbers.sort_unstable_by(|a, b| b.cmp(a));
    let name = |n: u32| match n {
        0 => path.to_owned(),
        n => directory.join(format!("{base}.{n}")),
    };
    Ok(numbers.into_iter().map(name).collect())
}

/// Opens the file with the first of the last `count` lines, at that line.
pub(super) fn open_tail(path: &Path, count: u64) -> Result<Option<File>, RuntimeError> {
    let mut remaining = count;
    let mut current = open_log_file(path, LogSelector::Newest)?;
    while let Some(mut file) = current {
        match seek_tail(&mut file, &mut remaining) {
            Ok(true) => return Ok(Some(file)),
            Ok(false) => {}
            Err(err) => return Err(err).context("search the log", path),
        }
        let inode = file.metadata().context("inspect", path)?.ino();
        current = open_log_file(path, LogSelector::Before(inode))?;
        if current.is_none() {
            // Fewer lines than wanted: from the start of the oldest.
            file.rewind().context("search the log", path)?;
            return Ok(Some(file));
        }
    }
    Ok(None)
}

/// Scans backward over `remaining` lines and subtracts those found. Returns true if all were found, with
/// the file positioned at the first.
fn seek_tail(file: &mut File, remaining: &mut u64) -> io::Result<bool> {
    let len = file.metadata()?.len();
    if *remaining == 0 {
        file.seek(SeekFrom::Start(len))?;
        return Ok(true);
    }
    let mut chunk = vec![0; CHUNK_BYTES];
    let mut end = len;
    while end > 0 {
        let start = end.saturating_sub(CHUNK_BYTES as u64);
        let part = &mut chunk[..usize::try_from(end - start).unwrap_or(CHUNK_BYTES)];
        file.read_exact_at(part, start)?;
        for position in (0..part.len()).rev().filter(|position| part[*position] == b'\n') {
            let next = start + position as u64 + 1;
            // The newline at the very end closes the last line, it does not begin one.
            if next == len {
                continue;
            }
            *remaining -= 1;
            if *remaining == 0 {
                file.seek(SeekFrom::Start(next))?;
                return Ok(true);
            }
        }
        end = start;
    }
    // The first line of the file has no newline before it.
    if len > 0 {
        *remaining -= 1;
    }
    file.rewind()?;
    Ok(*remaining == 0)
}
