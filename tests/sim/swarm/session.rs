//! A model of the session between a worker and the leader: one ordered stream in each direction,
//! and pings.

use std::collections::VecDeque;

use skep::base::time::{Span, Time};
use skep::logic::manager::io::{Assignments, Report};
use skep::logic::mesh::Update;

/// Retransmission delay for a lost segment.
pub(crate) const AGAIN: Span = Span::from_millis(200);

/// A session message.
#[derive(Debug)]
pub(crate) enum Word {
    Assign(Assignments),
    Mesh(Update),
    Report(Report),
    Ping(Time),
    /// Echoes the ping's timestamp.
    Pong(Time),
}

/// A session. Each has a unique number, and messages in flight in an old session are lost.
#[derive(Debug)]
pub(crate) struct Session {
    pub number: u64,
    pub manager: usize,
    /// Incarnation of the manager's process.
    pub life: u64,
    /// The manager's `reign` at the start. The session closes when that leadership ends.
    pub reign: u64,
    /// Messages in flight to the worker.
    pub down: VecDeque<Word>,
    /// Messages in flight to the manager.
    pub up: VecDeque<Word>,
    /// When the worker last received a message.
    pub worker_heard: Time,
    /// When the manager last received a message.
    pub manager_heard: Time,
}
