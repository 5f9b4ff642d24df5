//! Reads the write events of one disk on a thread, and marks the blocks of the watched files.
//!
//! The kernel emits the event of a direct write before it drops the cached pages that the write
//! replaces. A read just after the event may therefore return the old content. So an event stays
//! *recent* for [`SETTLE_TIME`]: every pass until then reads its blocks, and so does the next one.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, PipeReader, PipeWriter};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use skep_base::sync::Mutex;

use super::BlockSet;
use super::device::{Device, SECTOR_BYTES};
use super::instance::Instance;
use super::layout::{EXTENTS_MAX, Extent, insert_moved};
use crate::rounds::stamp::DIRECT_WRITE_MAX;

/// It is short in tests, where repeated reads would hide a miss.
pub(super) const SETTLE_TIME: Duration =
    Duration::from_micros(if cfg!(test) { 100_000 } else { DIRECT_WRITE_MAX });

/// The most recent events, 2 MiB. More count as lost.
const EVENTS_MAX: usize = 128 << 10;

/// The thread marks blocks once this many events or batches have gathered.
const SETTLE_EVENTS: usize = 4_096;
const SETTLE_BATCHES: usize = 512;

/// How long the thread lets events gather after a read.
const READ_INTERVAL_MILLIS: u16 = 20;

/// A watch takes as much memory as this many extents.
const WATCH_EXTENTS: usize = 12;

/// The first byte of a write on the disk, and the byte after it.
type Event = (u64, u64);

#[derive(Debug)]
pub(super) struct Trace {
    pub(super) device: Device,
    state: Arc<Mutex<State>>,
    /// Closing the pipe ends the thread.
    thread: Option<(PipeWriter, JoinHandle<()>)>,
    /// It is dropped last, because the kernel does not remove an instance with open files.
    instance: Instance,
}

#[derive(Debug)]
struct State {
    /// `None` once the trace has failed.
    stream: Option<BufReader<File>>,
    line: String,
    /// Equals the kernel's count unless events were lost.
    consumed: u64,
    /// When a loss of events was last noticed, or else when the trace started.
    last_loss: Instant,
    /// The events that have marked no blocks yet, oldest first.
    events: Vec<Event>,
    /// When they were read, and how many each time.
    batches: Vec<(Instant, usize)>,
    files: BTreeMap<u64, Watched>,
    extents: usize,
}

#[derive(Debug, Default)]
struct Watched {
    extents: Vec<Extent>,
    written: BlockSet,
}

impl Trace {
    pub(super) fn start(device: Device, instance: Instance) -> io::Result<Self> {
        let (stream, (stop, stopper)) = (instance.enable(&device)?, io::pipe()?);
        let state = Arc::new(Mutex::new(State {
            stream: Some(BufReader::new(stream.try_clone()?)),
            line: String::new(),
            consumed: 0,
            last_loss: Instant::now(),
            events: Vec::new(),
            batches: Vec::new(),
            files: BTreeMap::new(),
            extents: 0,
        }));
        let shared = Arc::clone(&state);
        let thread = std::thread::Builder::new().name("write-hint".to_owned());
        let thread = thread.spawn(move || follow(&shared, &stream, &stop))?;
        Ok(Self { device, state, thread: Some((stopper, thread)), instance })
    }

    /// Reads all events up to now, and returns the time of the last loss. A failure is permanent.
    pub(super) fn update(&self) -> io::Result<Instant> {
        let mut state = self.state.lock();
        state.read();
        match self.instance.consumed_events() {
            Ok(consumed) if state.stream.is_some() && self.device.has_stayed_mounted() => {
                if std::mem::replace(&mut state.consumed, consumed) != consumed {
                    state.last_loss = Instant::now();
                }
                state.settle();
                Ok(state.last_loss)
            }
            _ => {
                state.stream = None;
                Err(io::Error::other("the trace has stopped"))
            }
        }
    }

    /// Registers a file without extents, and returns its key.
    pub(super) fn add(&self) -> u64 {
        let mut state = self.state.lock();
        let key = state.files.last_key_value().map_or(0, |it| it.0 + 1);
        state.files.insert(key, Watched::default());
        state.extents += WATCH_EXTENTS;
        key
    }

    pub(super) fn remove(&self, key: u64) {
        let mut state = self.state.lock();
        state.extents -= state.files.remove(&key).map_or(0, |it| WATCH_EXTENTS + it.extents.len());
    }

    pub(super) fn is_half_full(&self) -> bool {
        self.state.lock().extents > EXTENTS_MAX / 2
    }

    pub(super) fn has_writes(&self, key: u64) -> bool {
        self.state.lock().files.get(&key).is_some_and(|it| it.written.count() > 0)
    }

    /// Replaces a file's extents. Returns the blocks that were written or moved since the last
    /// call, and those with a recent event.
    pub(super) fn take(&self, key: u64, extents: Vec<Extent>) -> io::Result<BlockSet> {
        let state = &mut *self.state.lock();
        let file = state.files.get_mut(&key).ok_or(io::ErrorKind::NotFound)?;
        let total = state.extents - file.extents.len() + extents.len();
        if total > EXTENTS_MAX {
            return Err(io::ErrorKind::Unsupported.into());
        }
        insert_moved(&extents, &file.extents, &mut file.written);
        insert_moved(&file.extents, &extents, &mut file.written);
        (file.extents, state.extents) = (extents, total);
        file.mark(&merged(&state.events));
        Ok(std::mem::take(&mut file.written))
    }
}

impl Drop for Trace {
    fn drop(&mut self) {
        if let Some((stopper, thread)) = self.thread.take() {
            drop(stopper);
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        }
    }
}

/// Keeps the kernel's buffers empty. Sleeps while nothing writes to the disk.
fn follow(state: &Mutex<State>, stream: &File, stop: &PipeReader) {
    let mut waits = [stop.as_fd(), stream.as_fd()].map(|it| PollFd::new(it, PollFlags::POLLIN));
    while poll(&mut waits[..1], READ_INTERVAL_MILLIS) != Ok(1) {
        log_err!(trace, poll(&mut waits, PollTimeout::NONE), "cannot wait for write events");
        let mut state = state.lock();
        state.read();
        if state.stream.is_none() {
            return;
        }
        if state.events.len() > SETTLE_EVENTS || state.batches.len() > SETTLE_BATCHES {
            state.settle();
        }
    }
}

impl State {
    fn read(&mut self) {
        let before = self.events.len();
        while let Some(stream) = &mut self.stream {
            if self.events.len() == EVENTS_MAX {
                (self.events, self.batches, self.last_loss) =
                    (Vec::new(), Vec::new(), Instant::now());
                return;
            }
            match stream.read_line(&mut self.line) {
                Ok(1..) => {
                    let event = parse(&self.line);
                    if event.is_none() {
                        self.last_loss = Instant::now();
                    }
                    self.events.push(event.unwrap_or_default());
                    self.consumed = self.consumed.wrapping_add(1);
                    self.line.clear();
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                _ => self.stream = None,
            }
        }
        self.batches.push((Instant::now(), self.events.len() - before));
    }

    /// Marks the blocks of the events that are no longer recent, and drops those events.
    fn settle(&mut self) {
        let old = self.batches.iter().take_while(|it| it.0.elapsed() > SETTLE_TIME).count();
        let count: usize = self.batches.drain(..old).map(|it| it.1).sum();
        if count > 0 {
            let events = merged(self.events.drain(..count).as_slice());
            self.files.values_mut().for_each(|it| it.mark(&events));
            self.events.shrink_to(2 * self.events.len().max(SETTLE_EVENTS));
        }
    }
}

impl Watched {
    fn mark(&mut self, merged_events: &[Event]) {
        for &Extent { start, end, on_disk } in &self.extents {
            let disk_end = on_disk + (end - start);
            let in_file = |byte: u64| start + (byte.clamp(on_disk, disk_end) - on_disk);
            let rest = &merged_events[merged_events.partition_point(|it| it.1 <= on_disk)..];
            for event in rest.iter().take_while(|it| it.0 < disk_end) {
                self.written.insert_bytes(in_file(event.0)..in_file(event.1));
            }
        }
    }
}

/// Sorts events, and joins those that overlap.
fn merged(events: &[Event]) -> Vec<Event> {
    let mut events = events.to_vec();
    events.sort_unstable();
    events.dedup_by(|next, kept| {
        let overlaps = next.0 <= kept.1;
        if overlaps {
            kept.1 = kept.1.max(next.1);
        }
        overlaps
    });
    events
}

/// Parses a line such as `block_rq_complete: 179,0 WS () 2048 + 8 [0]`. Discards, requests that
/// write zeros, and failed writes count like writes.
fn parse(line: &str) -> Option<Event> {
    let (before, after) = line.strip_prefix("block_rq_complete: ")?.split_once(" + ")?;
    let bytes = |text: &str| text.parse::<u64>().ok().map(|it| it.saturating_mul(SECTOR_BYTES));
    let start = bytes(before.rsplit_once(' ')?.1)?;
    Some((start, start.saturating_add(bytes(after.split_once(' ')?.0)?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lines_of_old_and_new_kernels_parse_and_no_others() {
        for (line, event) in [
            ("block_rq_complete: 179,0 WS () 2 + 8 [0]\n", Some((1_024, 5_120))),
            ("block_rq_complete: 7,1 NS () 1 + 1 be,0,4 [-5]\n", Some((512, 1_024))),
            (
                "block_rq_complete: 8,0 N () 18446744073709551615 + 1 [0]\n",
                Some((u64::MAX, u64::MAX)),
            ),
            ("block_rq_complete: dev=0x700001 sector=0x2 nr_sector=0x8\n", None),
            ("CPU:1 [LOST 12 EVENTS]\n", None),
        ] {
            assert_eq!(parse(line), event, "{line}");
        }
    }
}
