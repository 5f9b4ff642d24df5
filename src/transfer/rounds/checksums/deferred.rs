//! Finishes the verification of a promoted copy while its services run.
//!
//! Before the services start, [`Verification::defer`] stores the remaining checksums with the inode
//! and the ctime of each file. The kernel changes a file's ctime before it changes the content. A
//! difference is therefore damage only if the file still has that inode and ctime afterwards. A file
//! that a service has changed is skipped.
//!
//! A power cut can keep a write and lose its ctime. After a reboot, the files that services were
//! likely to write are therefore skipped too.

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
use crate::rounds::Tree;
use crate::rounds::stamp::{self, Status};

/// Services are likely to write to a file that was modified within this time before the last round.
const RECENT_WRITE_SECS: i64 = 24 * 3_600;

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

impl Verification {
    /// Stores the remaining files of the member `name` at `path`, durably. `live` has the published
    /// files, which no service has used yet.
    pub fn defer(
        &self,
        name: &DataName,
        live: &Tree,
        boot_id: &str,
        path: &Path,
    ) -> Result<(), PassError> {
        let failed = |error| PassError::file("write", &path.to_string_lossy(), &error);
        let root = live.open(Tree::key(name).as_bytes())?;
        if !root.is_some_and(|(root, _)| stamp::is_reliable(&root).unwrap_or(false)) {
            let reason = "the file system does not report all writes of the services";
            return Err(PassError::Failed(reason.into()));
        }
        let recent = (self.time.0 / 1_000_000).cast_signed() - RECENT_WRITE_SECS;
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
                let boot_id = (seconds > recent).then(|| boot_id.to_owned());
                let deferred = DeferredFile { remaining, stamp: stamp_of(&stat), boot_id };
                writer.append(&deferred).map_err(failed)?;
            }
        }
        writer.install(path).map_err(failed)
    }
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
    report: &mut dyn FnMut(String) -> Result<(), PassError>,
) -> Result<Totals, PassError> {
    let failed = |error| PassError::file("read", &path.to_string_lossy(), &error);
    let (mut totals, mut buffer) = (Totals::default(), ChunkBuffer::default());
    let Some(mut reader) = FrameReader::<DeferredFile>::open(path).map_err(failed)? else {
        return Ok(totals);
    };
    while let Some(files) = reader.next_frame().map_err(failed)? {
        for mut file in files {
            let verdict = file.verify(live, boot_id, &mut buffer).unwrap_or_else(|error| {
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
    /// `None` if a service may have changed the file.
    fn verify(
        &mut self,
        live: &Tree,
        boot_id: &str,
        buffer: &mut ChunkBuffer,
    ) -> Result<Option<Verdict>, PassError> {
        if self.boot_id.as_ref().is_some_and(|stored| stored != boot_id) {
            return Ok(None);
        }
        let opened = live.open(&self.remaining.path)?;
        let Some((file, stat)) = opened.filter(|(_, stat)| stamp_of(stat) == self.stamp) else {
            return Ok(None);
        };
        let verdict = self
            .remaining
            .verify(&file, stat.len(), buffer, None)
            .and_then(|verdict| Ok((stamp_of(&file.metadata()?) == self.stamp).then_some(verdict)));
        verdict.map_err(|error| live.error("read", &self.remaining.path, &error))
    }
}
