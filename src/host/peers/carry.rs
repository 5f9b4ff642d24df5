//! Drives a long-lived call in both directions until it closes: sends the outbox, receives messages
//! and exchanges keep-alive pings.
//!
//! | call, side | pings | times out after |
//! |---|---|---|
//! | `Raft`, client | after [`RAFT_PING`] idle | never: relies on TCP errors |
//! | `Raft`, server | – | no message for [`SILENCE_MAX`] |
//! | `Session`, client | every [`SESSION_PING`] | no pong for [`SESSION_SILENCE`] |
//! | `Session`, server (the leader) | replies to each | no ping for [`SESSION_SILENCE`] |
//!
//! TCP piggybacks a ping's ACK on the pong, but the pong's ACK costs the pinging side an extra
//! packet. Nodes therefore ping, so that the leader, which has a session with every node, sends the
//! fewest packets. A ping carries its send time in milliseconds since the call started. The pong
//! echoes it, and leases are measured from that time.

use std::pin::pin;
use std::time::Duration;

use async_io::Timer;
use smol::future::or;
use smol::stream::StreamExt;

use super::connection::{Connection, ConnectionError, Sender};
use super::outbox::Drain;
use super::{SILENCE_MAX, within};
use crate::host::os::clock::Clock;
use crate::model::peer::{Call, End, Message};

/// Interval at which a node pings the leader. Three missed pings are evidence that the node is
/// down.
pub const SESSION_PING: Duration = Duration::from_millis(400);

/// A session is closed if nothing is received for this long.
pub const SESSION_SILENCE: Duration = Duration::from_millis(1_200);

/// Keep-alive interval on an idle Raft connection.
pub const RAFT_PING: Duration = Duration::from_secs(2);

/// How long to keep reading after sending has finished. The peer's last messages may still be in
/// flight, and closing a socket with unread data discards unsent data.
const LAST_WORDS: Duration = Duration::from_secs(1);

/// Frames are coalesced into writes of about this size.
const WRITE_BYTES: usize = 64 << 10;

/// Maximum queued pongs. Dropping more is harmless, since a later pong carries the same
/// information.
const PONGS_MAX: usize = 4;

/// The next item to write.
enum Next {
    Frame(Vec<u8>),
    Ping,
    Pong(u64),
    End,
}

impl Connection {
    /// Runs the call until the connection fails or the outbox is dropped. `hear` receives every
    /// message, including pings and pongs, since each proves liveness. Pings are sent and answered
    /// here. After sending finishes or fails, the peer's remaining messages are still read.
    pub async fn carry(
        self,
        drain: &Drain,
        mut hear: impl FnMut(Message),
    ) -> Result<(), ConnectionError> {
        let (ping, silence) = match self.call() {
            Some((Call::Raft, End::Answerer)) => (Some(RAFT_PING), Duration::MAX),
            Some((Call::Session, End::Answerer)) => (Some(SESSION_PING), SESSION_SILENCE),
            Some((Call::Session, End::Caller)) => (None, SESSION_SILENCE),
            Some((
                Call::Raft
                | Call::Join
                | Call::Renew
                | Call::Forward
                | Call::Logs
                | Call::Exec
                | Call::Volumes
                | Call::Images,
                _,
            ))
            | None => (None, SILENCE_MAX),
        };
        let asks = matches!(self.call(), Some((Call::Session, _)));
        let Self { mut sender, mut receiver } = self;
        let (pongs, asked) = async_channel::bounded(PONGS_MAX);
        let mut hearing = pin!(async {
            loop {
                let message = match receiver.receive_within(silence).await {
                    Ok(message) => message,
                    Err(over) => return over,
                };
                if let Message::Ping(number) = message
                    && receiver.answers_pings()
                    && pongs.try_send(number).is_err()
                {
                    log::trace!("dropping a pong: the queue is full");
                }
                hear(message);
            }
        });
        let said = async { Ok(say(&mut sender, drain, ping, asks, &asked).await) };
        let said = or(said, async { Err(hearing.as_mut().await) }).await?;
        if said.is_ok() {
            sender.close().await;
        }
        if within(LAST_WORDS, hearing).await.is_none() {
            log::trace!("the peer did not close the connection in time");
        }
        said
    }
}

/// The send loop. If `asks` is set, pings are periodic and expect pongs. Otherwise they are only
/// sent when idle.
async fn say(
    sender: &mut Sender,
    drain: &Drain,
    ping: Option<Duration>,
    asks: bool,
    asked: &async_channel::Receiver<u64>,
) -> Result<(), ConnectionError> {
    // Use the same clock as leases. It keeps running during suspend.
    let clock = Clock::new();
    let began = clock.mono();
    let mut timer = ping.map_or_else(Timer::never, Timer::interval);
    loop {
        let pong = async {
            match asked.recv().await {
                Ok(number) => Next::Pong(number),
                Err(async_channel::RecvError) => Next::End,
            }
        };
        let due = async {
            timer.next().await;
            Next::Ping
        };
        let frame = async { drain.take().await.map_or(Next::End, Next::Frame) };
        // Pings and pongs have priority, so that a full queue does not look like a dead node.
        match or(or(pong, due), frame).await {
            Next::Pong(number) => sender.queue(&Message::Pong(number))?,
            Next::Ping => {
                let passed = clock.mono().since(began).as_std();
                let millis = u64::try_from(passed.as_millis()).unwrap_or(u64::MAX);
                sender.queue(&Message::Ping(millis))?;
            }
            Next::Frame(frame) => {
                sender.queue_frame(&frame);
                while sender.queued() < WRITE_BYTES {
                    let Some(frame) = drain.try_take() else { break };
                    sender.queue_frame(&frame);
                }
                if let Some(ping) = ping.filter(|_| !asks) {
                    timer.set_interval(ping);
                }
            }
            Next::End => return Ok(()),
        }
        sender.flush().await?;
    }
}
