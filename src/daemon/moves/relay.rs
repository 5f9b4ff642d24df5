//! Relays a copy between the source and the target, with one thread for each direction.

use std::io::{BufWriter, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;

use skep_base::id::NodeId;
use skep_base::sync::Mutex;
use skep_logic::volume_moves::io::Failure;
use skep_model::standby::Summary;
use skep_transfer::rounds::exchange::RoundMessage;
use skep_transfer::{FrameReader, Message, write_frame};

use super::link::failure;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

const BUFFER_BYTES: usize = 64 << 10;

/// A node and the connection to it.
type Link<'a> = (NodeId, &'a UnixStream);

#[derive(Default)]
struct Progress {
    done: AtomicU64,
    total: AtomicU64,
    summary: Mutex<Summary>,
}

/// Relays until both nodes report success, one fails, or `report` returns false. Returns the
/// summary of a round, with the source clock that the target has stored.
pub(super) fn run(
    source: Link<'_>,
    target: Link<'_>,
    report: &dyn Fn(u64, u64) -> bool,
) -> Result<Summary, Failure> {
    let progress = &Progress::default();
    let (results_tx, results) = sync_channel(2);
    let wait = || {
        let mut running = 2;
        while running > 0 {
            match results.recv_timeout(PROGRESS_INTERVAL) {
                Ok(Ok(())) => running -= 1,
                Ok(Err(failure)) => return Err(failure),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return Err(Failure::Interrupted),
            }
            let total = progress.total.load(Ordering::Relaxed);
            let done = if running == 0 { total } else { progress.done.load(Ordering::Relaxed) };
            // The volume may have grown since it was measured.
            if !report(done, total.max(done)) && running > 0 {
                return Err(Failure::Interrupted);
            }
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let started =
            [(source, target), (target, source)].into_iter().try_for_each(|(from, to)| {
                let results_tx = results_tx.clone();
                let work = move || results_tx.send(forward(from, to.1, progress)).is_ok();
                let thread = std::thread::Builder::new().name("transfer".to_owned());
                let spawned = thread.spawn_scoped(scope, work).map(drop);
                spawned.map_err(|_error| Failure::Disconnected(from.0))
            });
        let result = started.and_then(|()| wait());
        // Wakes the threads that are blocked on a connection.
        if let Err(error) = source.1.shutdown(Shutdown::Both).and(target.1.shutdown(Shutdown::Both))
        {
            log::debug!("cannot close a volume transfer connection: {error}");
        }
        result.map(|()| *progress.summary.lock())
    })
}

/// Forwards a node's messages up to its last one. A failed write is not reported here: the thread
/// that reads from that node learns the reason.
fn forward(
    (node, mut from): Link<'_>,
    to: &UnixStream,
    progress: &Progress,
) -> Result<(), Failure> {
    let mut reader = FrameReader::new(&mut from);
    let mut output = BufWriter::with_capacity(BUFFER_BYTES, to);
    loop {
        let message = match reader.read() {
            last @ (Ok(Message::Busy(_) | Message::Failed { .. } | Message::Request(_))
            | Err(_)) => {
                // Flushing could block on a node that is waiting for its disk.
                drop(output.into_parts());
                return Err(failure(node, last, &mut reader));
            }
            Ok(message) => message,
        };
        match &message {
            Message::Offer(it) => progress.total.store(it.usage.content_bytes, Ordering::Relaxed),
            Message::Progress(done) => progress.done.store(*done, Ordering::Relaxed),
            Message::Round(RoundMessage::Commit(commit)) => {
                *progress.summary.lock() = Summary { method: commit.method, ..commit.summary };
            }
            Message::Round(RoundMessage::Comparing) => progress.summary.lock().has_more_work = true,
            Message::Round(RoundMessage::Stored { source_clock, daily_bytes, point }) => {
                let mut summary = progress.summary.lock();
                summary.source_clock = *source_clock;
                summary.daily_bytes = *daily_bytes;
                summary.point = *point;
            }
            Message::Change(_) => {
                _ = progress.done.fetch_add(reader.data().len() as u64, Ordering::Relaxed)
            }
            _ => {}
        }
        let is_done = message == Message::Done;
        let is_for_leader = matches!(
            message,
            Message::Round(RoundMessage::Comparing | RoundMessage::Stored { .. })
        );
        // The other node may be waiting for a message that has preceded one for the leader.
        let written =
            if is_for_leader { Ok(()) } else { write_frame(&mut output, &message, reader.data()) }
                .and_then(
                    |()| if is_done || reader.is_drained() { output.flush() } else { Ok(()) },
                );
        log_err!(trace, written, "cannot relay a message of node {node}");
        if is_done {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_for_the_leader_does_not_hold_back_the_message_before_it() {
        let (source, mut holder) = UnixStream::pair().unwrap();
        let (target, mut standby) = UnixStream::pair().unwrap();
        let mut frames = Vec::new();
        for message in [Message::End, Message::Round(RoundMessage::Comparing)] {
            write_frame(&mut frames, &message, &[]).unwrap();
        }
        holder.write_all(&frames).unwrap();
        standby.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        let (received, summary) = std::thread::scope(|scope| {
            let relay = scope
                .spawn(|| run((NodeId::new(1), &source), (NodeId::new(2), &target), &|_, _| true));
            let received = FrameReader::new(&mut standby).read();
            for node in [&mut standby, &mut holder] {
                write_frame(node, &Message::Done, &[]).unwrap();
            }
            (received, relay.join().unwrap())
        });
        assert_eq!(received.unwrap(), Message::End);
        assert!(summary.unwrap().has_more_work);
    }
}
