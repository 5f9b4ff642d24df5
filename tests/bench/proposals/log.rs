//! A member's log thread. Like `daemon::storage::log_thread`, but notifies the event loop through an
//! eventfd. All queued writes are batched into one write and one fdatasync.
//!
//! Disk errors are not handled and abort the benchmark.

use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;

use nix::sys::eventfd::{EfdFlags, EventFd};
use skep_base::encoding::wire::LogRecord;
use skep_os::disk::Wal;
use skep_os::disk::wal::{APPEND_BYTES_MAX, WalStats};
use skep_raft::codec;
use skep_raft::io::{Snapshot, Ticket, Write};

/// A request from the event loop to the log thread.
pub(crate) enum LogRequest {
    /// Make these durable, in order.
    Batch(Vec<(Ticket, Write)>),
    /// Save this snapshot and drop the log below it.
    Snapshot(Snapshot),
}

/// What has become durable.
#[derive(Default)]
pub(crate) struct Progress {
    pub(crate) ticket: Option<Ticket>,
    pub(crate) snapshot: Option<u64>,
    pub(crate) stats: WalStats,
}

/// The event loop's handle to the log thread.
pub(crate) struct LogThread {
    queue: Sender<LogRequest>,
    progress: Arc<Mutex<Progress>>,
    /// Readable when the thread has reported progress.
    pub(crate) waker: Arc<EventFd>,
}

impl LogThread {
    pub(crate) fn start(wal: Wal) -> Self {
        let (queue, requests) = channel();
        let progress = Arc::new(Mutex::new(Progress::default()));
        let flags = EfdFlags::EFD_NONBLOCK | EfdFlags::EFD_CLOEXEC;
        let waker = Arc::new(EventFd::from_flags(flags).unwrap());
        let writer = Writer { wal, progress: Arc::clone(&progress), waker: Arc::clone(&waker) };
        thread::Builder::new().name("log".to_owned()).spawn(move || writer.run(&requests)).unwrap();
        Self { queue, progress, waker }
    }

    pub(crate) fn submit(&self, request: LogRequest) {
        self.queue.send(request).unwrap();
    }

    /// Takes the progress since the last call. The counters are not reset.
    pub(crate) fn progress(&self) -> Progress {
        let mut progress = lock(&self.progress);
        let stats = progress.stats;
        std::mem::replace(&mut *progress, Progress { stats, ..Progress::default() })
    }
}

fn lock(progress: &Mutex<Progress>) -> MutexGuard<'_, Progress> {
    progress.lock().unwrap()
}

struct Writer {
    wal: Wal,
    progress: Arc<Mutex<Progress>>,
    waker: Arc<EventFd>,
}

impl Writer {
    fn run(mut self, queue: &Receiver<LogRequest>) {
        let mut next = queue.recv().ok();
        while let Some(request) = next.take() {
            match request {
                LogRequest::Batch(mut batch) => {
                    while next.is_none() {
                        match queue.try_recv() {
                            Ok(LogRequest::Batch(more)) => batch.extend(more),
                            Ok(other) => next = Some(other),
                            Err(_) => break,
                        }
                    }
                    self.persist(batch);
                }
                LogRequest::Snapshot(snapshot) => {
                    self.save(&snapshot);
                    self.notify(|progress| progress.snapshot = Some(snapshot.index));
                }
            }
            if next.is_none() {
                next = queue.recv().ok();
            }
        }
    }

    fn persist(&mut self, batch: Vec<(Ticket, Write)>) {
        let (mut records, mut bytes) = (Vec::new(), 0);
        let mut last = Ticket(0);
        for (ticket, write) in batch {
            match write {
                Write::Log { hard_state, entries, clears_truncation: healed } => {
                    let mut more: Vec<LogRecord> =
                        hard_state.map(LogRecord::HardState).into_iter().collect();
                    let entries = entries.iter().map(|it| codec::to_record(it).unwrap());
                    more.extend(entries.map(LogRecord::Entry));
                    more.extend(healed.then_some(LogRecord::TruncationRepaired));
                    let size = more.iter().map(LogRecord::size).sum::<usize>();
                    if bytes + size > APPEND_BYTES_MAX {
                        self.append(&std::mem::take(&mut records), last);
                        bytes = 0;
                    }
                    bytes += size;
                    records.extend(more);
                }
                Write::Snapshot { snapshot, hard_state } => {
                    self.append(&std::mem::take(&mut records), last);
                    bytes = 0;
                    self.wal.append(&[LogRecord::HardState(hard_state)]).unwrap();
                    self.save(&snapshot);
                    self.notify(|progress| progress.ticket = Some(ticket));
                }
            }
            last = ticket;
        }
        self.append(&records, last);
    }

    fn append(&mut self, records: &[LogRecord], last: Ticket) {
        if !records.is_empty() {
            self.wal.append(records).unwrap();
            self.notify(|progress| progress.ticket = Some(last));
        }
    }

    fn save(&mut self, snapshot: &Snapshot) {
        let data = codec::to_snapshot(&snapshot.members, &snapshot.data).unwrap();
        self.wal.save_snapshot(snapshot.index, snapshot.term, &data).unwrap();
        self.wal.compact(snapshot.index).unwrap();
    }

    fn notify(&self, update: impl FnOnce(&mut Progress)) {
        let mut progress = lock(&self.progress);
        update(&mut progress);
        progress.stats = self.wal.stats();
        drop(progress);
        self.waker.write(1).unwrap();
    }
}
