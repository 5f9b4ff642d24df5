//! The thread that writes the Raft log. Each batch costs one write and one fdatasync.
//!
//! The queue is unbounded because the manager limits its entries in flight. Everything queued when
//! the thread wakes is written as one batch.
//!
//! **Invariant:** after a failed write, no batch is written until the event loop sends
//! [`LogRequest::Resume`]. Batches queued before then depend on entries that were not written, and the
//! manager will propose different entries with the same indexes, so an acknowledgement would be
//! ambiguous.

use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::{Builder, JoinHandle};

use skep_base::encoding::wire::LogRecord;
use skep_base::error_chain;
use skep_base::id::NodeId;
use skep_host::install::stored_level;
use skep_host::secrets::vault::Vault;
use skep_logic::manager::io::Input;
use skep_os::disk::layout::DataRoot;
use skep_os::disk::newest_segment;
use skep_os::disk::wal::{APPEND_BYTES_MAX, Wal, WalError};
use skep_raft::codec;
use skep_raft::io::{self as raft, Recovered, Snapshot, Ticket};

use super::damage::Remedy;
use crate::error::Fatal;
use crate::sink::Sink;

/// A request to the log thread.
#[derive(Debug)]
pub(crate) enum LogRequest {
    /// Persist these writes in order.
    Batch(Vec<Persist>),
    /// Save this snapshot and compact the log up to it.
    Snapshot(Snapshot),
    /// Set the cluster's feature level for subsequent writes.
    FeatureLevel(u32),
    /// See [`Wal::set_headroom`].
    Headroom(bool),
    /// The manager has handled the failed write, so subsequent writes follow what is on disk.
    Resume,
}

/// The result of a [`LogRequest`].
#[derive(Debug)]
pub enum LogEvent {
    /// All writes up to and including this ticket are durable.
    Persisted {
        ticket: Ticket,
    },
    /// This write and all later ones did not reach the log.
    PersistFailed {
        ticket: Ticket,
        reason: String,
    },
    /// A snapshot through this index is durable.
    SnapshotSaved {
        index: u64,
    },
    SnapshotFailed {
        index: u64,
    },
}

impl From<LogEvent> for Input {
    fn from(event: LogEvent) -> Self {
        match event {
            LogEvent::Persisted { ticket } => Self::Persisted { ticket },
            LogEvent::PersistFailed { ticket, reason } => Self::PersistFailed { ticket, reason },
            LogEvent::SnapshotSaved { index } => Self::SnapshotSaved { index },
            LogEvent::SnapshotFailed { index } => Self::SnapshotFailed { index },
        }
    }
}

/// One write requested by the manager.
#[derive(Debug)]
pub(crate) struct Persist {
    pub(crate) ticket: Ticket,
    pub(crate) write: raft::Write,
    /// Whether the write may use the reserved space when the disk is full.
    pub(crate) urgent: bool,
}

/// The event loop's handle to the log thread. Dropping it lets the thread drain its queue and exit.
#[derive(Debug)]
pub(crate) struct LogThread {
    requests: Sender<LogRequest>,
    feature_level: u32,
    has_headroom: bool,
    thread: JoinHandle<()>,
}

impl LogThread {
    pub(crate) fn start(wal: Wal, dir: PathBuf, events: Sink<LogEvent>) -> std::io::Result<Self> {
        let (requests, queue) = channel();
        let thread = Builder::new()
            .name("log".to_owned())
            .stack_size(256 << 10)
            .spawn(move || run(wal, &dir, &queue, &events))?;
        Ok(Self { requests, feature_level: 0, has_headroom: false, thread })
    }

    /// Queues a request. The result arrives as a [`LogEvent`].
    pub(crate) fn send(&self, request: LogRequest) {
        if self.requests.send(request).is_err() {
            log::error!("the Raft log thread has exited; no further write can be acknowledged");
        }
    }

    /// Sets the cluster's feature level for subsequent writes.
    pub(crate) fn set_feature_level(&mut self, level: u32) {
        if std::mem::replace(&mut self.feature_level, level) != level {
            self.send(LogRequest::FeatureLevel(level));
        }
    }

    pub(crate) fn set_headroom(&mut self, is_needed: bool) {
        if std::mem::replace(&mut self.has_headroom, is_needed) != is_needed {
            self.send(LogRequest::Headroom(is_needed));
        }
    }

    /// Waits until everything queued is written.
    pub(crate) fn stop(self) {
        drop(self.requests);
        if self.thread.join().is_err() {
            log::error!("the Raft log thread panicked");
        }
    }
}

/// The Raft log and its contents.
pub(crate) struct OpenedLog {
    pub(crate) wal: Wal,
    pub(crate) recovered: Recovered,
    /// Names the damage if acknowledged writes are missing from the end of the log.
    pub(crate) lost_writes: Option<String>,
}

/// Opens the Raft log of `node` and reads its contents.
pub(crate) fn open(data: &DataRoot, node: NodeId, vault: &Vault) -> Result<OpenedLog, Fatal> {
    let (dir, remedy) = (data.raft(), Remedy::for_log(data, node));
    let key = vault.log_key().map_err(|err| remedy.wrap(data, "cannot open the log", err))?;
    let (mut wal, mut found) =
        Wal::open(&dir, &key).map_err(|err| remedy.wrap(data, "cannot open the log", err))?;
    let newest = newest_segment::read(&dir);
    let lost_writes = if wal.sequence() < newest {
        found.truncated_after = Some(wal.mark_truncated());
        Some(format!("{}/wal-{newest:08}-*.seg is missing, empty or zeroed", dir.display()))
    } else {
        found.torn_tail.as_ref().filter(|it| it.exceeds_one_write).map(ToString::to_string)
    };
    if let Some(warning) = lost_writes.clone().or(found.torn_tail.map(|it| it.to_string())) {
        log::warn!("{warning}");
    }
    for damaged in &found.damaged_snapshots {
        log::warn!("{damaged}");
    }
    let unreadable = |err| Fatal::new("cannot decode the Raft log", err);
    let snapshot = found.snapshot.map(|found| {
        let (members, data) = codec::from_snapshot(&found.data)?;
        Ok(Snapshot { index: found.index, term: found.term, members, data })
    });
    let entries = found.entries.into_iter().map(codec::from_record);
    let recovered = Recovered {
        hard_state: found.hard_state,
        snapshot: snapshot.transpose().map_err(unreadable)?,
        entries: entries.collect::<Result<_, _>>().map_err(unreadable)?,
        truncated_after: found.truncated_after,
    };
    Ok(OpenedLog { wal, recovered, lost_writes })
}

fn run(wal: Wal, dir: &Path, queue: &Receiver<LogRequest>, events: &Sink<LogEvent>) {
    let mut sequence = wal.sequence();
    let mut writer = Writer { wal, failed: false };
    let mut next = queue.recv().ok();
    while let Some(request) = next.take() {
        let results = match request {
            LogRequest::Batch(mut batch) => {
                loop {
                    match queue.try_recv() {
                        Ok(LogRequest::Batch(more)) => batch.extend(more),
                        Ok(other) => {
                            next = Some(other);
                            break;
                        }
                        Err(_) => break,
                    }
                }
                writer.persist(batch)
            }
            LogRequest::Snapshot(snapshot) => vec![writer.save(&snapshot)],
            LogRequest::FeatureLevel(level) => {
                writer.wal.set_feature_level(level);
                let result = stored_level::record(dir, level);
                log_err_chain!(warn, result, "cannot record the feature level");
                Vec::new()
            }
            LogRequest::Headroom(is_needed) => {
                let result = writer.wal.set_headroom(is_needed);
                log_err_chain!(warn, result, "cannot reserve space for the Raft log");
                Vec::new()
            }
            LogRequest::Resume => {
                writer.failed = false;
                Vec::new()
            }
        };
        if std::mem::replace(&mut sequence, writer.wal.sequence()) != sequence
            && let Err(err) = newest_segment::write(dir, sequence)
        {
            log::warn!("{}", error_chain::format(&err));
        }
        for event in results {
            if !events.send_blocking(event) {
                return;
            }
        }
        if next.is_none() {
            next = queue.recv().ok();
        }
    }
}

struct Writer {
    wal: Wal,
    /// A batch failed and the manager has not acknowledged that yet.
    failed: bool,
}

/// Writes that are persisted atomically.
#[derive(Default)]
struct Group {
    first: Ticket,
    last: Ticket,
    records: Vec<LogRecord>,
    bytes: usize,
    urgent: bool,
}

impl Writer {
    fn persist(&mut self, batch: Vec<Persist>) -> Vec<LogEvent> {
        if self.failed {
            return Vec::new();
        }
        let mut events = Vec::new();
        let mut group: Option<Group> = None;
        for Persist { ticket, write, urgent } in batch {
            match write {
                raft::Write::Log { hard_state, entries, clears_truncation } => {
                    let mut records: Vec<LogRecord> =
                        hard_state.map(LogRecord::HardState).into_iter().collect();
                    for entry in &entries {
                        match codec::to_record(entry) {
                            Ok(record) => records.push(LogRecord::Entry(record)),
                            // Not expected: the entry was validated when it was proposed or
                            // received.
                            Err(error) => {
                                self.failed = true;
                                let reason = error.to_string();
                                events.push(LogEvent::PersistFailed { ticket, reason });
                                return events;
                            }
                        }
                    }
                    records.extend(clears_truncation.then_some(LogRecord::TruncationRepaired));
                    let bytes = records.iter().map(LogRecord::size).sum::<usize>();
                    let full = |group: &mut Group| group.bytes + bytes > APPEND_BYTES_MAX;
                    if let Some(ready) = group.take_if(full)
                        && !self.append(ready, &mut events)
                    {
                        return events;
                    }
                    let group = group.get_or_insert_with(|| Group {
                        first: ticket,
                        urgent,
                        ..Group::default()
                    });
                    group.records.extend(records);
                    group.bytes += bytes;
                    group.urgent &= urgent;
                    group.last = ticket;
                }
                raft::Write::Snapshot { snapshot, hard_state } => {
                    if let Some(ready) = group.take()
                        && !self.append(ready, &mut events)
                    {
                        return events;
                    }
                    let written = self
                        .wal
                        .append(&[LogRecord::HardState(hard_state)])
                        .and_then(|()| self.install(&snapshot));
                    if !self.report_result(ticket, ticket, written, &mut events) {
                        return events;
                    }
                }
            }
        }
        if let Some(ready) = group {
            self.append(ready, &mut events);
        }
        events
    }

    /// Writes a group. Returns false if the write failed.
    fn append(&mut self, group: Group, events: &mut Vec<LogEvent>) -> bool {
        let Group { first, last, records, urgent, .. } = group;
        let wal = &mut self.wal;
        let written = if urgent { wal.append_urgent(&records) } else { wal.append(&records) };
        self.report_result(first, last, written, events)
    }

    /// Reports the result of the writes `first..=last`. Returns false if they failed.
    fn report_result(
        &mut self,
        first: Ticket,
        last: Ticket,
        written: Result<(), WalError>,
        events: &mut Vec<LogEvent>,
    ) -> bool {
        match written {
            Ok(()) => {
                events.push(LogEvent::Persisted { ticket: last });
                true
            }
            Err(err) => {
                let reason = error_chain::format(&err);
                log::error!("cannot write the Raft log: {reason}");
                self.failed = true;
                events.push(LogEvent::PersistFailed { ticket: first, reason });
                false
            }
        }
    }

    /// Persists a snapshot and compacts the log up to its index.
    fn install(&mut self, snapshot: &Snapshot) -> Result<(), WalError> {
        let data = codec::to_snapshot(&snapshot.members, &snapshot.data).map_err(|error| {
            let bytes = snapshot.data.len();
            log::error!("cannot encode a snapshot: {error}");
            WalError::Snapshot { bytes, index: snapshot.index, newest: 0 }
        })?;
        self.wal.save_snapshot(snapshot.index, snapshot.term, &data)?;
        self.wal.compact(snapshot.index).map(|_removed| ())
    }

    fn save(&mut self, snapshot: &Snapshot) -> LogEvent {
        let index = snapshot.index;
        match self.install(snapshot) {
            Ok(()) => LogEvent::SnapshotSaved { index },
            Err(err) => {
                log_chain!(error, err, "cannot save a snapshot");
                LogEvent::SnapshotFailed { index }
            }
        }
    }
}
