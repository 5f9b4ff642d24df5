//! Finishes the verification of a promoted copy while its services run.
//!
//! Before the services start, [`Verification::defer`] stores the remaining checksums with the inode
//! and the ctime of each file. The kernel changes a file's ctime before it changes the content. A
//! difference is therefore damage only if the file still has that inode and ctime afterwards.
//!
//! A busy database changes its files at once. So the write hint watches the large files, and a
//! difference is also damage if no service has written that block. Any other changed file is skipped.
//!
//! A power cut can keep a write and lose its ctime. After a reboot, the files that services were
//! likely to write are therefore skipped too.

use std::collections::BTreeMap;
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use nix::sys::stat::fstat;
use serde::{Deserialize, Serialize};
use skep_model::data_name::DataName;

use super::frames::{FrameReader, FrameWriter};
use super::verify::{Remaining, Verdict, Verification};
use crate::PassError;
use crate::content::ChunkBuffer;
use crate::rounds::blocks::Content;
use crate::rounds::hint::{Hints, Watch};
use crate::rounds::stamp::{self, Status};
use crate::rounds::{Tree, tree};

/// How long the services wait while the watches of one member start.
const WATCH_START_MAX: Duration = Duration::from_secs(1);

/// Longer than the coarsest granularity of timestamps.
const TIMESTAMP_WAIT_MAX: Duration = Duration::from_millis(1_200);

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct DeferredFile<R = Remaining> {
    pub(super) remaining: R,
    pub(super) stamp: Stamp,
    /// If set, the stamp is valid only during this boot.
    pub(super) boot_id: Option<String>,
}

/// A file's inode number, and the seconds and nanoseconds of its ctime. A device number would not
/// survive a reboot.
type Stamp = (u64, i64, i64);

fn stamp_of(stat: &Metadata) -> Stamp {
    (stat.ino(), stat.ctime(), stat.ctime_nsec())
}

/// How many files a deferred verification has read, and how many it could not judge.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    pub verified: u64,
    pub skipped: u64,
}

/// The watches of the large files that remain to be verified, by their paths in the [`Tree`].
#[derive(Debug, Default)]
pub struct Watches(BTreeMap<Vec<u8>, Box<Watch>>);

impl Watches {
    /// Starts to watch the file if the hint works on its file system, which has `directory`.
    fn add(
        &mut self,
        remaining: &Remaining,
        file: &File,
        directory: &File,
        hints: &mut Hints,
    ) -> io::Result<()> {
        if !remaining.is_large() {
            return Ok(());
        }
        let content = Content { file: tree::read(file)?, size: remaining.file.length };
        if let Some(mut watch) = hints.watch(directory, &content, true) {
            watch.changes(&content, &[], false)?;
            watch.finish();
            self.0.insert(remaining.path.clone(), watch);
        }
        Ok(())
    }
}

impl Verification {
    /// Stores the remaining files of the member `name` at `path`, durably. `live` has the published
    /// files, which no service has used yet. With `hints` and a directory on the same file
    /// system, the large files are watched.
    pub fn defer(
        &self,
        name: &DataName,
        live: &Tree,
        boot_id: &str,
        path: &Path,
        mut hints: Option<(Hints, File)>,
    ) -> Result<Watches, PassError> {
        let failed = |error| PassError::file("write", &path.to_string_lossy(), &error);
        let root = live.open(Tree::key(name).as_bytes())?;
        if !root.is_some_and(|(root, _)| stamp::is_reliable(&root).unwrap_or(false)) {
            let reason = "the file system does not report all writes of the services";
            return Err(PassError::Failed(reason.into()));
        }
        let (mut watches, mut watch_time) = (Watches::default(), Duration::ZERO);
        hints.iter_mut().for_each(|(hints, _)| hints.begin_round());
        let wait_until = Instant::now() + TIMESTAMP_WAIT_MAX;
        let mut writer = FrameWriter::create(path.with_extension("new")).map_err(failed)?;
        for remaining in self.remaining_in(name) {
            let Some((file, stat)) = live.open(&remaining.path)? else { continue };
            // The publication of a configuration bind keeps files that the user has edited here.
            let (seconds, nanoseconds) = remaining.file.modified;
            let is_from_copy = !name.is_bind()
                || (stat.mtime() == seconds
                    && [nanoseconds, 0].contains(&stat.mtime_nsec())
                    && stat.len() == remaining.file.length);
            if stat.is_file() && is_from_copy {
                wait_for_later_ctime(&file, wait_until).map_err(failed)?;
                if let Some((hints, directory)) = &mut hints
                    && watch_time < WATCH_START_MAX
                {
                    let start = Instant::now();
                    let added = watches.add(remaining, &file, directory, hints);
                    log_err!(warn, added, "cannot watch {:?}", live.display(&remaining.path));
                    // The first watch also starts the trace, which must not use up the time.
                    if watches.0.len() > 1 {
                        watch_time += start.elapsed();
                    }
                }
                let boot_id = remaining.is_recent(self.time).then(|| boot_id.to_owned());
                let deferred = DeferredFile { remaining, stamp: stamp_of(&stat), boot_id };
                writer.append(&deferred).map_err(failed)?;
            }
        }
        writer.install(path).map_err(failed).map(|()| watches)
    }
}

/// Whether the file system at `path` changes a file's ctime with every write.
pub fn is_possible_at(path: &Path) -> bool {
    File::open(path).and_then(|file| stamp::is_reliable(&file)).unwrap_or(false)
}

/// Waits until a write would give the file another ctime.
fn wait_for_later_ctime(file: &File, deadline: Instant) -> io::Result<()> {
    let status = Status::of(&fstat(file)?);
    while status.stamp(stamp::now(), 0).is_none() && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(10));
    }
    Ok(())
}

/// Verifies the files that are stored at `path`. Passes a sentence about each damaged file to `report`.
pub fn verify(
    path: &Path,
    live: &Tree,
    boot_id: &str,
    mut watches: Watches,
    report: &mut dyn FnMut(String) -> Result<(), PassError>,
) -> Result<Totals, PassError> {
    let failed = |error| PassError::file("read", &path.to_string_lossy(), &error);
    let (mut totals, mut buffer) = (Totals::default(), ChunkBuffer::default());
    let Some(mut reader) = FrameReader::<DeferredFile>::open(path).map_err(failed)? else {
        return Ok(totals);
    };
    while let Some(files) = reader.next_frame().map_err(failed)? {
        for mut file in files {
            let watch = watches.0.remove(&file.remaining.path);
            let verdict = file.verify(live, boot_id, watch, &mut buffer).unwrap_or_else(|error| {
                log::warn!("cannot verify a file of a promoted copy: {error}");
                None
            });
            match verdict {
                None | Some(Verdict::OutOfTime) => totals.skipped += 1,
                Some(Verdict::Intact) => totals.verified += 1,
                Some(Verdict::Damaged(fault)) => {
                    totals.verified += 1;
                    report(format!("{:?} {fault}", live.display(&file.remaining.path)))?;
                }
            }
        }
    }
    Ok(totals)
}

impl DeferredFile {
    /// `None` if a service may have changed any part of the file.
    fn verify(
        &mut self,
        live: &Tree,
        boot_id: &str,
        watch: Option<Box<Watch>>,
        buffer: &mut ChunkBuffer,
    ) -> Result<Option<Verdict>, PassError> {
        if self.boot_id.as_ref().is_some_and(|stored| stored != boot_id) {
            return Ok(None);
        }
        let opened = live.open(&self.remaining.path)?;
        let Some((file, stat)) = opened.filter(|(_, stat)| stat.ino() == self.stamp.0) else {
            return Ok(None);
        };
        let verdict = match (self.verify_if_unchanged(&file, &stat, buffer), watch) {
            (Ok(None), Some(mut watch)) => {
                self.remaining.verify_unwritten(&file, &mut watch, buffer)
            }
            (verdict, _) => verdict,
        };
        verdict.map_err(|error| live.error("read", &self.remaining.path, &error))
    }

    fn verify_if_unchanged(
        &mut self,
        file: &File,
        stat: &Metadata,
        buffer: &mut ChunkBuffer,
    ) -> io::Result<Option<Verdict>> {
        if stamp_of(stat) != self.stamp {
            return Ok(None);
        }
        let verdict = self.remaining.verify(file, stat.len(), buffer, None)?;
        Ok((stamp_of(&file.metadata()?) == self.stamp).then_some(verdict))
    }
}
