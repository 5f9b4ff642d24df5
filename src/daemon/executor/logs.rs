//! Readers for task logs, both local and streamed from another node.
//!
//! Reads block, so they run on API or pool threads. A local reader buffers one line per log. Remote
//! lines pass through a channel of a few batches, so a slow client applies backpressure to the
//! remote node and memory stays bounded.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use async_channel::{Receiver, TryRecvError};
use async_io::Timer;
use skep_base::error_chain;
use skep_base::id::TaskId;
use skep_host::runtime::logs::{LogLine, LogNext, LogQuery, LogReader};
use skep_host::runtime::{Runtime, RuntimeError};
use skep_model::protocol::peer::{LogsRequest, TaskLine};

/// Number of remote batches buffered for the client.
pub(crate) const BATCHES_MAX: usize = 4;

/// A batch is sent once it has this many bytes of text.
const BATCH_BYTES: usize = 64 << 10;

/// A batch is sent once it has this many lines.
const BATCH_LINES_MAX: usize = 512;

/// Timeout for a remote node's first response. Lookup, connect, TLS and handshake have their own,
/// much shorter timeouts.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// The result of reading the next line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LinesNext {
    Line(TaskLine),
    /// No new line arrived before the timeout.
    Idle,
    /// All logs have ended.
    End,
}

/// Why reading logs failed. `Display` gives the user-facing message.
#[derive(Debug, thiserror::Error)]
pub enum LogsError {
    /// A local log file could not be read.
    #[error(transparent)]
    Read(#[from] RuntimeError),
    /// The remote node failed or is unreachable.
    #[error("{0}")]
    Node(String),
}

/// The logs of one node's tasks, line by line, the oldest first.
pub trait LogSource: Send {
    /// The next line; with `follow` waits up to `wait` for one.
    fn next(&mut self, wait: Duration) -> Result<LinesNext, LogsError>;
}

/// Logs of tasks of this node, merged by time.
#[derive(Debug)]
pub(crate) struct LocalLogs {
    open: Vec<OpenLog>,
}

#[derive(Debug)]
struct OpenLog {
    task: TaskId,
    reader: LogReader,
    /// The buffered next line.
    peeked: Option<LogLine>,
}

impl LogSource for LocalLogs {
    /// Returns the oldest available line. Waits up to `wait` for one if a log may still grow.
    fn next(&mut self, wait: Duration) -> Result<LinesNext, LogsError> {
        if !self.read_ahead(Duration::ZERO)? && !self.read_ahead(wait)? {
            return Ok(if self.open.is_empty() { LinesNext::End } else { LinesNext::Idle });
        }
        let lines = self.open.iter_mut().filter(|open| open.peeked.is_some());
        let oldest = lines.min_by_key(|open| open.peeked.as_ref().map(|line| line.time_ns));
        let line = oldest.and_then(|open| open.peeked.take().map(|line| (open.task, line)));
        Ok(line.map_or(LinesNext::Idle, |(task, line)| {
            let LogLine { is_stderr, time_ns, text } = line;
            LinesNext::Line(TaskLine { task, is_stderr, time_ns, text })
        }))
    }
}

impl LocalLogs {
    /// Opens the logs.
    pub(crate) fn open(runtime: &Runtime, request: &LogsRequest) -> Result<Self, LogsError> {
        let query = LogQuery {
            follow: request.follow,
            tail: request.tail,
            since_ns: request.since_ns,
            until_ns: request.until_ns,
        };
        let open = request.tasks.iter().map(|task| {
            let reader = runtime.logs(*task, query)?;
            Ok(OpenLog { task: *task, reader, peeked: None })
        });
        Ok(Self { open: open.collect::<Result<_, LogsError>>()? })
    }

    /// Buffers the next line of each log. Returns whether any line is buffered.
    fn read_ahead(&mut self, mut wait: Duration) -> Result<bool, LogsError> {
        let (mut has_line, mut index) = (false, 0);
        while let Some(open) = self.open.get_mut(index) {
            if open.peeked.is_none() {
                match open.reader.next(wait)? {
                    LogNext::Line(line) => open.peeked = Some(line),
                    LogNext::Idle => {}
                    LogNext::End => {
                        self.open.swap_remove(index);
                        continue;
                    }
                }
                // Wait on the first log only, and poll the others.
                wait = Duration::ZERO;
            }
            has_line |= open.peeked.is_some();
            index += 1;
        }
        Ok(has_line)
    }

    /// Reads up to one batch of available lines, waiting up to `wait` for the first.
    pub(crate) fn batch(&mut self, wait: Duration) -> Result<Batch, LogsError> {
        let (mut lines, mut bytes, mut wait) = (Vec::new(), 0, wait);
        while bytes < BATCH_BYTES && lines.len() < BATCH_LINES_MAX {
            match self.next(wait)? {
                LinesNext::Line(line) => {
                    bytes += line.text.len();
                    lines.push(line);
                }
                LinesNext::Idle => return Ok(Batch { lines, status: BatchStatus::Idle }),
                LinesNext::End => return Ok(Batch { lines, status: BatchStatus::Finished }),
            }
            wait = Duration::ZERO;
        }
        Ok(Batch { lines, status: BatchStatus::More })
    }
}

/// Lines in timestamp order.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    pub(crate) lines: Vec<TaskLine>,
    pub(crate) status: BatchStatus,
}

/// What follows a batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum BatchStatus {
    /// More lines are available.
    #[default]
    More,
    /// No more lines for now.
    Idle,
    /// All logs have ended.
    Finished,
}

/// A message in a remote log stream.
#[derive(Debug)]
pub(crate) enum LogMessage {
    /// Lines in timestamp order. Empty if there are no more for now.
    Lines(Vec<TaskLine>),
    /// All logs have ended.
    Finished,
    /// The node is unreachable or the connection failed.
    Failed(String),
}

/// Logs of tasks of another node.
#[derive(Debug)]
pub(crate) struct RemoteLogs {
    messages: Receiver<LogMessage>,
    lines: VecDeque<TaskLine>,
    /// Whether the backlog has been received, so that further lines are live.
    is_live: bool,
}

impl LogSource for RemoteLogs {
    /// Returns the next line. Waits for the node's backlog, so that it can be merged with those of
    /// other nodes; after that, waits up to `wait`.
    ///
    /// # Errors
    /// If the node is unreachable or the connection fails.
    fn next(&mut self, wait: Duration) -> Result<LinesNext, LogsError> {
        let deadline = Instant::now() + if self.is_live { wait } else { FIRST_RESPONSE_TIMEOUT };
        loop {
            if let Some(line) = self.lines.pop_front() {
                return Ok(LinesNext::Line(line));
            }
            match self.receive(deadline) {
                Some(LogMessage::Lines(lines)) if lines.is_empty() => {
                    self.is_live = true;
                    return Ok(LinesNext::Idle);
                }
                Some(LogMessage::Lines(lines)) => self.lines.extend(lines),
                Some(LogMessage::Finished) => return Ok(LinesNext::End),
                Some(LogMessage::Failed(reason)) => return Err(LogsError::Node(reason)),
                None if self.is_live => return Ok(LinesNext::Idle),
                None => return Err(LogsError::Node("the node did not respond".to_owned())),
            }
        }
    }
}

impl RemoteLogs {
    pub(crate) const fn new(messages: Receiver<LogMessage>) -> Self {
        Self { messages, lines: VecDeque::new(), is_live: false }
    }

    /// Receives the next message, or `None` if there is none by `deadline`.
    fn receive(&self, deadline: Instant) -> Option<LogMessage> {
        match self.messages.try_recv() {
            Ok(message) => return Some(message),
            Err(TryRecvError::Closed) => return Some(closed_message()),
            Err(TryRecvError::Empty) => {}
        }
        if deadline <= Instant::now() {
            return None;
        }
        let timeout = async {
            Timer::at(deadline).await;
            None
        };
        let message =
            async { Some(self.messages.recv().await.unwrap_or_else(|_closed| closed_message())) };
        smol::future::block_on(smol::future::or(message, timeout))
    }
}

fn closed_message() -> LogMessage {
    LogMessage::Failed("the daemon's connections are busy".to_owned())
}

/// Formats an error for sending to another node.
pub(crate) fn error_text(err: &LogsError) -> String {
    error_chain::format(err)
}
