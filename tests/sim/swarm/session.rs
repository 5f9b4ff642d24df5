//! A model of the session between a worker and the leader: one ordered stream in each direction,
//! and pings.

use std::collections::VecDeque;

use skep::base::time::{Span, Time};
use skep::logic::manager::io::{Assignments, Report};
use skep::logic::mesh::Update;

/// Retransmission delay for a lost segment.
pub(crate) const RETRANSMIT_DELAY: Span = Span::from_millis(200);

/// A session message.
#[derive(Debug)]
pub(crate) enum SessionMessage {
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
    pub incarnation: u64,
    /// The manager's `leadership_generation` at the start. The session closes when that leadership ends.
    pub leadership_generation: u64,
    /// Messages in flight to the worker.
    pub to_worker: VecDeque<SessionMessage>,
    /// Messages in flight to the manager.
    pub to_manager: VecDeque<SessionMessage>,
    /// When the worker last received a message.
    pub worker_received_at: Time,
    /// When the manager last received a message.
    pub manager_received_at: Time,
}
