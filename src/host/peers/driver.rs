//! Drives a long-lived call in both directions until it closes: sends the outbox, receives messages
//! and exchanges keep-alive pings.
//!
//! | [`Exchange`], side | pings | times out after |
//! |---|---|---|
//! | keep-alive (Raft), caller | after [`RAFT_PING_INTERVAL`] idle | never: relies on TCP errors |
//! | keep-alive, responder | – | no message for [`IO_TIMEOUT`] |
//! | heartbeat (session), caller | every [`SESSION_PING_INTERVAL`] | no pong for [`ping_timeout`] |
//! | heartbeat, responder (the leader) | replies to each | no ping for [`ping_timeout`] |
//!
//! A metered worker changes its interval with [`Message::PingInterval`], and then pings at once.
//!
//! TCP piggybacks a ping's ACK on the pong, but the pong's ACK costs the pinging side an extra
//! packet. Nodes therefore ping, so that the leader, which has a session with every node, sends the
//! fewest packets. A ping carries its send time in milliseconds since the call started. The pong
//! echoes it, and leases are measured from that time.

use std::cell::Cell;
use std::future::pending;
use std::pin::pin;
use std::time::{Duration, Instant};

use skep_base::time::Span;
use skep_model::dispatcher::{HEARTBEAT_MIN, PING_INTERVAL_MAX, ping_timeout};
use skep_model::protocol::peer::{Exchange, Message, Side};
use skep_os::clock::Clock;
use skep_os::reactor::sleep_until;
use smol::future::or;

use super::connection::{Connection, ConnectionError, Sender};
use super::outbox::OutboxReceiver;
use super::{IO_TIMEOUT, with_timeout};

/// Interval at which a node pings the leader. Three missed pings are evidence that the node is
/// down.
pub(crate) const SESSION_PING_INTERVAL: Duration = HEARTBEAT_MIN.as_std();

/// Keep-alive interval on an idle Raft connection.
pub(crate) const RAFT_PING_INTERVAL: Duration = Duration::from_secs(2);

/// How long to keep reading after sending has finished. The peer's last messages may still be in
/// flight, and closing a socket with unread data discards unsent data.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);

/// Frames are coalesced into writes of about this size.
const WRITE_BYTES: usize = 64 << 10;

/// Maximum queued pongs. Dropping more is harmless, since a later pong carries the same
/// information.
const PONGS_MAX: usize = 4;

/// The next item to write.
enum Outgoing {
    Frame(Vec<u8>),
    Ping,
    Interval(Span),
    Pong(u64),
    Close,
}

/// When the send loop pings.
struct Pings<'a> {
    interval: Option<Duration>,
    /// Pings are periodic, and get pongs. Otherwise they are only sent when idle.
    expects_pongs: bool,
    /// Changes of a session's interval, and the one that was last announced.
    changes: Option<&'a async_channel::Receiver<Span>>,
    announced: &'a Cell<Span>,
}

impl Connection {
    /// Runs the call until the connection fails or the outbox is dropped. `on_message` receives every
    /// message, including pings and pongs, since each proves liveness. Pings are sent and answered
    /// here. After sending finishes or fails, the peer's remaining messages are still read.
    pub fn drive(
        self,
        drain: &OutboxReceiver,
        on_message: impl FnMut(Message),
    ) -> impl Future<Output = Result<(), ConnectionError>> {
        self.drive_with_pongs_if(drain, || true, on_message)
    }

    /// Like [`Self::drive`], but responds to a ping only if `may_pong` returns true.
    pub fn drive_with_pongs_if(
        self,
        drain: &OutboxReceiver,
        may_pong: impl Fn() -> bool,
        on_message: impl FnMut(Message),
    ) -> impl Future<Output = Result<(), ConnectionError>> {
        self.run(drain, may_pong, None, on_message)
    }

    /// Like [`Self::drive`], but a session's ping interval follows `intervals`.
    pub fn drive_with_intervals(
        self,
        drain: &OutboxReceiver,
        intervals: &async_channel::Receiver<Span>,
        on_message: impl FnMut(Message),
    ) -> impl Future<Output = Result<(), ConnectionError>> {
        self.run(drain, || true, Some(intervals), on_message)
    }

    async fn run(
        self,
        drain: &OutboxReceiver,
        may_pong: impl Fn() -> bool,
        changes: Option<&async_channel::Receiver<Span>>,
        mut on_message: impl FnMut(Message),
    ) -> Result<(), ConnectionError> {
        let exchange = self.call().map(|(call, peer_side)| (call.exchange(), peer_side));
        // A session has no fixed timeout, because that follows its ping interval.
        let (interval, fixed_timeout) = match exchange {
            Some((Exchange::StreamWithKeepAlive, Side::Responder)) => {
                (Some(RAFT_PING_INTERVAL), Some(Duration::MAX))
            }
            Some((Exchange::StreamWithHeartbeat, Side::Responder)) => {
                (Some(SESSION_PING_INTERVAL), None)
            }
            Some((Exchange::StreamWithHeartbeat, Side::Caller)) => (None, None),
            Some((Exchange::StreamWithKeepAlive | Exchange::Single | Exchange::Stream, _))
            | None => (None, Some(IO_TIMEOUT)),
        };
        let expects_pongs = exchange == Some((Exchange::StreamWithHeartbeat, Side::Responder));
        let sends_pongs = exchange == Some((Exchange::StreamWithHeartbeat, Side::Caller));
        let Self { mut sender, mut receiver } = self;
        let (pongs, pending_pongs) = async_channel::bounded(PONGS_MAX);
        let announced = &Cell::new(HEARTBEAT_MIN);
        let mut receive_loop = pin!(async {
            loop {
                let timeout =
                    fixed_timeout.unwrap_or_else(|| ping_timeout(announced.get()).as_std());
                let mut message = match receiver.receive_within(timeout).await {
                    Ok(message) => message,
                    Err(error) => return error,
                };
                if let Message::PingInterval(interval) = &mut message {
                    *interval = (*interval).clamp(HEARTBEAT_MIN, PING_INTERVAL_MAX);
                    announced.set(*interval);
                }
                if let Message::Ping(timestamp) = message
                    && sends_pongs
                    && may_pong()
                    && pongs.try_send(timestamp).is_err()
                {
                    log::trace!("dropping a pong: the queue is full");
                }
                on_message(message);
            }
        });
        let pings = Pings { interval, expects_pongs, changes, announced };
        let sent = async { Ok(send_loop(&mut sender, drain, pings, &pending_pongs).await) };
        let sent = or(sent, async { Err(receive_loop.as_mut().await) }).await?;
        if sent.is_ok() {
            sender.close().await;
        }
        if with_timeout(LINGER_TIMEOUT, receive_loop).await.is_none() {
            log::trace!("the peer did not close the connection in time");
        }
        sent
    }
}

async fn send_loop(
    sender: &mut Sender,
    drain: &OutboxReceiver,
    mut pings: Pings<'_>,
    pending_pongs: &async_channel::Receiver<u64>,
) -> Result<(), ConnectionError> {
    // Use the same clock as leases. It keeps running during suspend.
    let clock = Clock::new();
    let started_at = clock.mono();
    let after_interval = |pings: &Pings<'_>| pings.interval.map(|it| Instant::now() + it);
    let mut next_ping = after_interval(&pings);
    loop {
        let pong = async {
            match pending_pongs.recv().await {
                Ok(timestamp) => Outgoing::Pong(timestamp),
                Err(async_channel::RecvError) => Outgoing::Close,
            }
        };
        let due = async {
            let Some(next_ping) = next_ping else { return pending().await };
            sleep_until(next_ping).await;
            Outgoing::Ping
        };
        let changed = async {
            let Some(changes) = pings.changes else { return pending().await };
            changes.recv().await.map_or(Outgoing::Close, Outgoing::Interval)
        };
        let frame = async { drain.take().await.map_or(Outgoing::Close, Outgoing::Frame) };
        // Pings and pongs have priority, so that a full queue does not look like a dead node.
        // A change follows the queued frames, because a session must begin with its registration.
        match or(or(pong, due), or(frame, changed)).await {
            Outgoing::Pong(timestamp) => sender.queue(&Message::Pong(timestamp))?,
            Outgoing::Interval(interval) if interval == pings.announced.get() => continue,
            Outgoing::Interval(interval) => {
                pings.announced.set(interval);
                pings.interval = Some(interval.as_std());
                // The timestamp has whole milliseconds, and must not precede the change.
                next_ping = Some(Instant::now() + Duration::from_millis(2));
                sender.queue(&Message::PingInterval(interval))?;
            }
            Outgoing::Ping => {
                next_ping = after_interval(&pings);
                let elapsed = clock.mono().since(started_at).as_std();
                let millis = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
                sender.queue(&Message::Ping(millis))?;
            }
            Outgoing::Frame(frame) => {
                sender.queue_frame(&frame);
                while sender.queued() < WRITE_BYTES {
                    let Some(frame) = drain.try_take() else { break };
                    sender.queue_frame(&frame);
                }
                if !pings.expects_pongs {
                    next_ping = after_interval(&pings);
                }
            }
            Outgoing::Close => return Ok(()),
        }
        sender.flush().await?;
    }
}
