//! One pass: compares a tree with the index, and emits the differences.
//!
//! **Invariant:** the index describes the copy after the emitted changes, also if the pass fails.

mod content;

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::fcntl::AtFlags;
use nix::libc::{S_IFDIR, S_IFMT, S_IFREG};
use nix::sys::stat::{fstat, fstatat};
use rustix::fs::{Advice, Dir, fadvise};
use skep_model::problem::Problem;
use skep_model::standby::{FailureKind, Size, Summary};

use super::blocks::{self, Content};
use super::hint::Hints;
use super::index::{BLOCKS_MAX, Entry, FILES_MAX, Index, LISTED, MUST_COMPARE, UNKNOWN, UNSTAMPED};
use super::stamp::{self, Status};
use super::tree::{self, DEPTH_MAX};
use super::{Change, PAUSE_SETTING, RoundError, Sink, Tree, links};
use crate::PassError;
use crate::metadata::{Metadata, kind_of};
use crate::protocol::FileKind;

/// The most threads that hash during a pause.
const THREADS_MAX: usize = 4;

#[derive(Clone, Copy)]
pub(super) enum Mode {
    Plain,
    /// Hashes on as many threads as a pause, to show how long one would take.
    Trial,
    /// The writers are paused until this deadline.
    Paused(Instant),
}

#[derive(Clone, Debug, Default)]
pub(super) struct Pass {
    /// Every file still had its stamp.
    pub(super) is_clean: bool,
    /// A file's content was too new for a stamp.
    pub(super) has_new_content: bool,
    pub(super) sent_bytes: u64,
    /// How long the work took that a pause would have to repeat.
    pub(super) pause_estimate: Duration,
    /// The largest share that one file has in that time, and the file's path.
    pub(super) slowest: (Duration, Vec<u8>),
    size: Size,
    has_links: bool,
}

impl Pass {
    pub(super) const fn add_to(&self, summary: &mut Summary) {
        (summary.size, summary.has_links) = (self.size, self.has_links);
        summary.sent_bytes += self.sent_bytes;
    }
}

#[derive(Debug, thiserror::Error)]
enum Stop {
    #[error(transparent)]
    Read(#[from] io::Error),
    #[error(transparent)]
    Sink(#[from] PassError),
    #[error(
        "differs from its copy although it was not modified, so one of the two disks may be \
         failing"
    )]
    Corrupt,
}

pub(super) fn scan(
    tree: &Tree,
    index: &mut Index,
    sink: &mut dyn Sink,
    mode: Mode,
) -> Result<Pass, RoundError> {
    let start = Instant::now();
    let deadline = if let Mode::Paused(deadline) = mode { Some(deadline) } else { None };
    let offset = stamp::clock_offset();
    if stamp::has_stepped(offset, std::mem::replace(&mut index.clock_offset, offset)) {
        index.clock_steps += 1;
    }
    let mut roots = std::mem::take(&mut index.roots);
    let mut hints = std::mem::take(&mut index.hints);
    let cores =
        if matches!(mode, Mode::Plain) { None } else { std::thread::available_parallelism().ok() };
    let mut scanner = Scanner {
        tree,
        index,
        hints: &mut hints,
        avoidable_time: Duration::ZERO,
        sink,
        deadline,
        threads: cores.map_or(1, |it| it.get().min(THREADS_MAX)),
        is_reliable: false,
        is_listing: false,
        path: Vec::new(),
        header: None,
        first_paths: BTreeMap::new(),
        blocks: 0,
        pass: Pass { is_clean: true, ..Pass::default() },
    };
    let result = scanner.visit_roots(&mut roots);
    scanner.pass.pause_estimate = start.elapsed().saturating_sub(scanner.avoidable_time);
    let (pass, path) = (scanner.pass, tree.display(&scanner.path));
    (index.roots, index.hints) = (roots, hints);
    index.has_mismatch = matches!(result, Err(Stop::Corrupt));
    let reason = match result {
        Ok(()) => None,
        Err(Stop::Sink(error)) => return Err(error.into()),
        Err(Stop::Read(error)) if error.kind() == io::ErrorKind::TimedOut && deadline.is_some() => {
            Some(PassError::Failed(
                format!(
                    "the pause reached its limit while reading {path:?}: raise {PAUSE_SETTING}"
                )
                .into(),
            ))
        }
        Err(Stop::Read(error)) => Some(PassError::file("read", &path, &error)),
        Err(corrupt @ Stop::Corrupt) => Some(PassError::FailedWith(
            FailureKind::ContentMismatch,
            Problem::new(format!("{path:?} {corrupt}"))
                .advise("if the original is intact, touch it; otherwise use the copy"),
        )),
    };
    sink.write(Change::EndOfPass, &[])?;
    reason.map_or(Ok(pass), |reason| Err(RoundError::Suspended(reason)))
}

struct Scanner<'a> {
    tree: &'a Tree,
    index: &'a Index,
    hints: &'a mut Hints,
    /// Time that a pause would not have taken: for the sink, for writing dirty pages, and for files
    /// that now have a stamp.
    avoidable_time: Duration,
    sink: &'a mut dyn Sink,
    deadline: Option<Instant>,
    threads: usize,
    /// Whether files of the current root can get a stamp.
    is_reliable: bool,
    /// Whether files of the current root are listed without reading them.
    is_listing: bool,
    path: Vec<u8>,
    /// The current file's `Put`, unless it was sent.
    header: Option<Change>,
    /// Of the current root's files that have several names.
    first_paths: BTreeMap<(u64, u64), Vec<u8>>,
    blocks: usize,
    pass: Pass,
}

impl Scanner<'_> {
    fn visit_roots(&mut self, entries: &mut Vec<Entry>) -> Result<(), Stop> {
        for root in &self.tree.roots {
            self.path.clone_from(&root.key);
            self.first_paths.clear();
            self.is_listing = self.index.listed_roots.contains(&root.key);
            let at = entries.iter().position(|it| *it.name == *root.key).unwrap_or_else(|| {
                entries.push(Entry { name: root.key.as_slice().into(), ..Entry::default() });
                entries.len() - 1
            });
            // A missing volume must not empty its copy.
            let (location, missing) = (root.locate()?, || io::Error::from(Errno::ENOENT));
            self.is_reliable = stamp::is_reliable(&location.open()?.ok_or_else(missing)?.0)?;
            if !self.visit(&location.directory, &location.name, &mut entries[at], 0)? {
                return Err(missing().into());
            }
        }
        Ok(())
    }

    /// Returns false if the file does not exist.
    fn visit(
        &mut self,
        directory: &File,
        name: &[u8],
        entry: &mut Entry,
        depth: usize,
    ) -> Result<bool, Stop> {
        blocks::check(self.deadline)?;
        if depth >= DEPTH_MAX || self.pass.size.files >= FILES_MAX || self.blocks > BLOCKS_MAX {
            let limits = format!("{FILES_MAX} files, 1 TiB and {DEPTH_MAX} levels of directories");
            return Err(io::Error::other(format!("a copy is limited to {limits}")).into());
        }
        // The clock comes first: a write after the `stat` then has a later ctime.
        let now = stamp::now();
        let stat = match fstatat(directory, name, AtFlags::AT_SYMLINK_NOFOLLOW) {
            Err(Errno::ENOENT) => return Ok(false),
            result => result.map_err(io::Error::from)?,
        };
        let (mut status, format) = (Status::of(&stat), stat.st_mode & S_IFMT);
        if format != S_IFDIR && stat.st_nlink > 1 && self.visit_link(&status, entry)? {
            return Ok(true);
        }
        if entry.watch.as_ref().is_some_and(|it| self.hints.is_off || it.has_writes()) {
            entry.stamp = UNSTAMPED;
        }
        let is_unchanged = status.stamp(now, self.index.clock_steps) == Some(entry.stamp);
        if format == S_IFDIR || !is_unchanged {
            let Some((file, stat)) = tree::open(directory, name, depth == 0)? else {
                return Ok(false);
            };
            status = Status::of(&fstat(&file).map_err(io::Error::from)?);
            let stamp = status.stamp(now, self.index.clock_steps);
            if stamp != Some(entry.stamp) {
                let kind = match kind_of(&file, &stat)? {
                    FileKind::Regular { .. } => FileKind::Regular { size: status.size },
                    kind => kind,
                };
                let is_written = !stat.is_file()
                    || status.stamp(now.saturating_sub(self.index.write_time), 0).is_some();
                self.pass.has_new_content |= !is_written;
                let stamp = stamp.filter(|_| is_written);
                let (start, avoidable) = (Instant::now(), self.avoidable_time);
                self.update(directory, &file, kind, &status, stamp, entry)?;
                let status = Status::of(&fstat(&file).map_err(io::Error::from)?);
                if status.stamp(now, self.index.clock_steps) == Some(entry.stamp) {
                    self.avoidable_time = avoidable + start.elapsed();
                }
                let time = (avoidable + start.elapsed()).saturating_sub(self.avoidable_time);
                if time > self.pass.slowest.0 {
                    self.pass.slowest = (time, self.path.clone());
                }
            }
            self.visit_children(&file, entry, depth)?;
        }
        self.blocks += entry.blocks.len();
        self.pass.size.files += 1;
        self.pass.size.bytes += if format == S_IFREG { status.size } else { 0 };
        Ok(true)
    }

    /// Returns false for the first name of a file.
    fn visit_link(&mut self, status: &Status, entry: &mut Entry) -> Result<bool, Stop> {
        let first = self.first_paths.entry(status.inode).or_insert_with(|| self.path.clone());
        if *first == self.path {
            return Ok(false);
        }
        let (kind, metadata) = links::placeholder(first);
        entry.watch = None;
        self.pass.is_clean &= !self.put(kind, metadata, entry)?;
        (entry.stamp, self.pass.has_links) = (UNSTAMPED, true);
        self.pass.size.files += 1;
        Ok(true)
    }

    fn visit_children(
        &mut self,
        directory: &File,
        entry: &mut Entry,
        depth: usize,
    ) -> Result<(), Stop> {
        let (length, mut name) = (self.path.len(), Vec::new());
        for child in &mut entry.children {
            child.name[..].clone_into(&mut name);
            self.path.push(b'/');
            self.path.extend_from_slice(&name);
            if !self.visit(directory, &name, child, depth + 1)? {
                self.send(Change::Remove { path: self.path.clone() }, &[])?;
                *child = Entry { name: name.as_slice().into(), ..Entry::default() };
                (entry.stamp, self.pass.is_clean) = (UNSTAMPED, false);
            }
            self.path.truncate(length);
        }
        Ok(())
    }

    /// Reads a file that may have changed.
    fn update(
        &mut self,
        directory: &File,
        file: &File,
        kind: FileKind,
        status: &Status,
        stamp: Option<u64>,
        entry: &mut Entry,
    ) -> Result<(), Stop> {
        // A pause has no time to write dirty pages.
        let mut stamp = stamp.filter(|_| self.is_reliable && self.deadline.is_none());
        let watch = entry.watch.take().filter(|it| it.inode == status.inode && !self.hints.is_off);
        let (must_compare, had_content) = (entry.stamp == MUST_COMPARE, !entry.blocks.is_empty());
        let is_listed = entry.stamp == LISTED;
        let is_modified = self.put(kind.clone(), Metadata::read(file)?, entry)?;
        let is_settled = self.is_reliable && status.is_older_than(self.index.source_clock);
        // In a file that was copied with the hint, a difference is a missed write.
        let is_hinted = watch.as_ref().is_some_and(|it| it.is_unverified);
        let must_match = must_compare && is_settled && !is_modified && !is_hinted;
        (entry.stamp, self.pass.is_clean) =
            (if must_match { MUST_COMPARE } else { UNSTAMPED }, false);
        if kind == FileKind::Directory {
            self.list(file, entry)?;
        } else if let FileKind::Regular { size: size @ 1.. } = kind {
            let content = Content { file: tree::read(file)?, size };
            if self.is_listing {
                entry.blocks =
                    content.data_blocks()?.into_iter().map(|number| (number, UNKNOWN)).collect();
                return Ok(());
            }
            if watch.as_ref().is_some_and(|it| it.leaves_dirty(&content)) {
                stamp = None;
            } else if stamp.is_some() {
                let start = Instant::now();
                let is_clean = stamp::clean_source(&content.file)?;
                stamp = stamp.filter(|_| is_clean);
                self.avoidable_time += start.elapsed();
            }
            if let Some(stamp) = stamp
                && is_listed
                && !is_modified
                && status.is_older_than(self.index.listed_clock)
            {
                entry.watch = self.watch_unread(directory, &content, status);
                entry.stamp = stamp;
                return Ok(());
            }
            // The comparison is about the disk, not the page cache.
            if is_settled && (must_compare || self.index.source_clock == u64::MAX) {
                fadvise(&content.file, 0, None, Advice::DontNeed).map_err(io::Error::from)?;
            }
            entry.watch = watch;
            if entry.watch.is_none() && self.deadline.is_none() {
                let has_changed = had_content && (is_modified || !(must_compare || is_listed));
                entry.watch = self.hints.watch(directory, &content, has_changed);
            }
            let mut known = std::mem::take(&mut entry.blocks).into_vec();
            let result = self.compare(&content, &mut known, &mut entry.watch, must_match);
            // The copy's last block may have been cut off, and was not compared.
            if result.is_err()
                && is_modified
                && let Some(last) = known.last_mut()
            {
                last.1 = UNKNOWN;
            }
            entry.blocks = known.into();
            // The next pass would take the watch's unread blocks for writes, and overwrite the copy.
            if matches!(result, Err(Stop::Corrupt)) {
                entry.watch = None;
            }
            result?;
        }
        entry.stamp = stamp.unwrap_or(UNSTAMPED);
        Ok(())
    }

    /// Sends a file's type, size and metadata if they differ. Returns whether they do.
    fn put(&mut self, kind: FileKind, metadata: Metadata, entry: &mut Entry) -> Result<bool, Stop> {
        let header = blocks::hash_header(self.index.seed, &kind, &metadata)?;
        let count = if let FileKind::Regular { size } = kind { blocks::count(size) } else { 0 };
        if count > u32::MAX / 2 {
            return Err(io::Error::from(io::ErrorKind::FileTooLarge).into());
        }
        if entry.blocks.last().is_some_and(|it| it.0 >= count) {
            entry.blocks = entry.blocks[..entry.blocks.partition_point(|it| it.0 < count)].into();
        }
        if kind != FileKind::Directory {
            entry.children = Box::default();
        }
        self.header = Some(Change::Put { path: self.path.clone(), kind, metadata });
        let differs = std::mem::replace(&mut entry.header, header) != header;
        if differs {
            self.send_header()?;
        }
        Ok(differs)
    }

    fn send_header(&mut self) -> Result<(), PassError> {
        let Some(header) = self.header.take() else { return Ok(()) };
        self.pass.sent_bytes += self.path.len() as u64;
        self.send(header, &[])
    }

    fn send(&mut self, change: Change, data: &[u8]) -> Result<(), PassError> {
        let start = Instant::now();
        self.sink.write(change, data)?;
        self.avoidable_time += start.elapsed();
        Ok(())
    }

    /// Gives the entry the directory's current names.
    fn list(&mut self, directory: &File, entry: &mut Entry) -> Result<(), Stop> {
        let mut is_listed = vec![false; entry.children.len()];
        let mut added = Vec::new();
        for item in Dir::new(tree::read(directory)?).map_err(io::Error::from)? {
            blocks::check(self.deadline)?;
            let item = item.map_err(io::Error::from)?;
            let name = item.file_name().to_bytes();
            match entry.children.binary_search_by(|it| (*it.name).cmp(name)) {
                _ if matches!(name, b"." | b"..") => {}
                Ok(at) => is_listed[at] = true,
                // Visiting the names reports this limit.
                Err(_) if added.len() as u64 > FILES_MAX => {}
                Err(_) => added.push(Box::<[u8]>::from(name)),
            }
        }
        for (child, _) in entry.children.iter().zip(&is_listed).filter(|it| !it.1) {
            let path = [&self.path[..], &child.name].join(&b'/');
            self.send(Change::Remove { path }, &[])?;
        }
        let (mut children, mut is_listed) =
            (std::mem::take(&mut entry.children).into_vec(), is_listed.into_iter());
        children.retain(|_| is_listed.next() == Some(true));
        if !added.is_empty() {
            children.reserve_exact(added.len());
            children.extend(added.into_iter().map(|name| Entry { name, ..Entry::default() }));
            children.sort_unstable_by(|a, b| a.name.cmp(&b.name));
            // A name that is removed and created again may be listed twice.
            children.dedup_by(|a, b| a.name == b.name);
        }
        entry.children = children.into();
        Ok(())
    }
}
