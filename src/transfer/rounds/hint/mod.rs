//! The write hint: learns from the block layer which blocks of a large file a pass has to read.
//!
//! `trace` collects the completed writes of a disk from a private tracefs `instance`. A [`Watch`]
//! translates them into the blocks of one file, and explains why no other block can have changed.
//!
//! A missed write would corrupt the copy, so any doubt makes the pass read the whole file:
//! - `device` accepts only ext4 directly on a disk or a partition.
//! - A new trace has to report a probe write at the right place.
//! - Every loss of events is counted, and nothing is kept across a restart.
//! - The full comparison checks the hint. A miss switches it off until the user deletes a marker.
//!
//! The indexes of a daemon share one trace for each file system. It ends with the last of them.

mod block_set;
mod device;
mod instance;
mod layout;
mod trace;
mod watch;

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use rustix::fs::{Mode, OFlags, openat};
use skep_base::sync::Mutex;
use skep_model::standby::Method;

pub(super) use self::block_set::BlockSet;
use self::device::Device;
pub use self::instance::remove_unused_instances;
#[cfg(test)]
pub(crate) use self::layout::dirty_bytes;
use self::trace::Trace;
pub(super) use self::watch::Watch;
use super::blocks::{Content, offset};
use super::stamp;
use crate::content::BLOCK_BYTES;

/// A file of this size is watched from its first pass on.
const LARGE_BYTES_MIN: u64 = 8 << 20;

/// A file of this size is watched once it has changed. Reading a smaller one is cheaper.
pub(super) const CHANGING_BYTES_MIN: u64 = 256 << 10;

/// The default of [`Hints::slow_flush`].
const SLOW_FLUSH: Duration = Duration::from_secs(1);

/// The lock is held while a trace starts, so that a file system gets only one.
static TRACES: Mutex<Vec<Weak<Trace>>> = Mutex::new(Vec::new());

/// The state of the hint for one index. The default uses no hint.
#[derive(Debug, Default)]
pub struct Hints {
    /// The file that exists after a miss.
    marker: Option<PathBuf>,
    /// A miss was found, and the marker could not be written.
    has_unrecorded_miss: bool,
    pub(super) is_off: bool,
    /// By device number. Each round tries again after a failure.
    traces: Vec<(u64, Result<Arc<Trace>, Method>)>,
    /// The worst method of this round, and that of the last round that read a large file.
    current: Option<Method>,
    previous: Option<Method>,
    /// Once the disk has taken longer to write a file's dirty pages, passes avoid waiting for them.
    pub(crate) slow_flush: Duration,
}

impl Hints {
    pub fn new(marker: PathBuf) -> Self {
        Self { marker: Some(marker), slow_flush: SLOW_FLUSH, ..Self::default() }
    }

    pub(super) fn begin_round(&mut self) {
        let marker = self.marker.as_ref();
        self.is_off = self.has_unrecorded_miss || marker.is_none_or(|it| it.exists());
        self.previous = self.current.take().or(self.previous);
        self.traces.retain(|entry| {
            !self.is_off && entry.1.as_ref().is_ok_and(|trace| trace.update().is_ok())
        });
    }

    pub(crate) fn method(&self) -> Method {
        match &self.marker {
            None => Method::Unknown,
            Some(_) if self.is_off => Method::SwitchedOff,
            Some(_) => self.current.or(self.previous).unwrap_or(Method::SmallFiles),
        }
    }

    pub(super) fn record(&mut self, method: Method) {
        self.current = self.current.max(Some(method));
    }

    /// Starts to watch a file in this directory, if that is possible and saves reads.
    pub(super) fn watch(
        &mut self,
        directory: &File,
        content: &Content,
        has_changed: bool,
    ) -> Option<Box<Watch>> {
        let size_min = if has_changed { CHANGING_BYTES_MIN } else { LARGE_BYTES_MIN };
        if self.marker.is_none() || self.is_off || content.size < size_min {
            return None;
        }
        let stat = content.file.metadata().ok()?;
        let at = self.traces.iter().position(|it| it.0 == stat.dev()).unwrap_or_else(|| {
            self.traces.push((stat.dev(), shared_trace(stat.dev(), directory)));
            self.traces.len() - 1
        });
        let trace = self.traces[at].1.clone().inspect_err(|it| self.record(*it)).ok()?;
        // Files that may never change leave room for those that do.
        (has_changed || !trace.is_half_full())
            .then(|| Box::new(Watch::new(trace, &stat, self.slow_flush)))
    }

    /// Switches the hint off for all standbys of this node.
    pub(super) fn report_miss(&mut self, path: &str) {
        let Some(marker) = &self.marker else { return };
        let text = format!(
            "{path:?} has changed without a write event, so either tracing is unreliable or the \
             disk is failing. The standby copy is updated, but restore points since the previous \
             comparison may lack that change. Rounds read whole files until you delete {marker:?}"
        );
        log::error!("{text}");
        self.has_unrecorded_miss = std::fs::write(marker, text + "\n").is_err();
        self.is_off = true;
    }
}

fn shared_trace(number: u64, directory: &File) -> Result<Arc<Trace>, Method> {
    let (device, mut traces) = (Device::find(number)?, TRACES.lock());
    traces.retain(|it| it.strong_count() > 0);
    let is_usable = |it: &Arc<Trace>| it.device == device && it.update().is_ok();
    if let Some(trace) = traces.iter().filter_map(Weak::upgrade).find(is_usable) {
        return Ok(trace);
    }
    let trace = start_with_probe(device, directory).map_err(|error| {
        log::debug!("cannot trace the writes to a disk: {error}");
        Method::NoTracing
    })?;
    traces.push(Arc::downgrade(&trace));
    Ok(trace)
}

/// Overwrites one block of an unnamed file, and requires both kinds of pass to find that block.
fn start_with_probe(device: Device, directory: &File) -> io::Result<Arc<Trace>> {
    let instance = instance::Instance::create(&device.name)?;
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    let file = File::from(openat(directory, ".", flags, Mode::RUSR | Mode::WUSR)?);
    file.write_all_at(&vec![1; 2 * BLOCK_BYTES], 0)?;
    stamp::write_back(&file, true)?;
    let trace = Arc::new(Trace::start(device, instance)?);
    let mut watch = Watch::new(Arc::clone(&trace), &file.metadata()?, Duration::MAX);
    let content = Content { file, size: offset(2) };
    watch.changes(&content, &[], false)?;
    watch.finish();
    content.file.write_all_at(&[2], offset(1))?;
    let is_found = watch.changes(&content, &[], true)?.is_none_or(|it| it.contains(1))
        && watch.changes(&content, &[], false)?.is_some_and(|it| it.contains(1));
    if is_found { Ok(trace) } else { Err(io::Error::other("the probe write caused no event")) }
}
