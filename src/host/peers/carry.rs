//! Carries a call that stays open, both ways, until it ends: what an outbox says, what the other end
//! says, and the pings that tell each end of the other.
//!
//! | call, end | pings | is silent when |
//! |---|---|---|
//! | `Raft`, caller | after [`RAFT_PING`] without a word | never: the other end says nothing, the kernel tells its end |
//! | `Raft`, answerer | – | nothing for [`SILENCE_MAX`] |
//! | `Session`, caller | each [`SESSION_PING`] | no pong for [`SESSION_SILENCE`] |
//! | `Session`, answerer (the leader) | answers each | no ping for [`SESSION_SILENCE`] |
//!
//! TCP acknowledges a ping with its answer, but the answer by a packet of its own, which who asked has to
//! send. So nodes ask, and the leader, which has a session with each of them, sends the least. A ping's
//! number is its time, in milliseconds since the call began: its answer says what was heard, and leases
//! count from that.

use std::pin::pin;
use std::time::Duration;

use async_io::Timer;
use smol::future::or;
use smol::stream::StreamExt;

use super::connection::{Connection, ConnectionError, Sender};
use super::outbox::Drain;
use super::{SILENCE_MAX, within};
use crate::host::clock::Clock;
use crate::model::peer::{Call, End, Message};

/// How often a node pings the leader in its session: three that do not come are evidence that it is
/// down.
pub const SESSION_PING: Duration = Duration::from_millis(400);

/// A session in which nothing is heard for this long is over.
pub const SESSION_SILENCE: Duration = Duration::from_millis(1_200);

/// How often a manager that has nothing to say to another tells that it is there.
pub const RAFT_PING: Duration = Duration::from_secs(2);

/// A call in which nothing more is said is heard for this long: what the other end has said last is still on
/// its way, and a socket that is closed with something unread throws away what was said into it.
const LAST_WORDS: Duration = Duration::from_secs(1);

/// Frames are put together into one write up to about this size.
const WRITE_BYTES: usize = 64 << 10;

/// Pings that wait for their answer to be written; the answer to the newest tells as much.
const PONGS_MAX: usize = 4;

/// Something to be written.
enum Next {
    Frame(Vec<u8>),
    Ping,
    Pong(u64),
    End,
}

impl Connection {
    /// Carries the call until it breaks, or the outbox is gone. `hear` is told every message, pings
    /// and pongs included: each says that the other end is there. Pings are sent and answered here.
    /// Who ends it, or cannot say any more, still hears the other end out.
    ///
    /// # Errors
    /// Why the connection is of no use any more.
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
                    log::trace!("pings come faster than their answers go");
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
            log::trace!("the other end does not end the call");
        }
        said
    }
}

/// `asks`: pings want answers; otherwise they only break a silence.
async fn say(
    sender: &mut Sender,
    drain: &Drain,
    ping: Option<Duration>,
    asks: bool,
    asked: &async_channel::Receiver<u64>,
) -> Result<(), ConnectionError> {
    // The clock that leases count by, too: it goes on while a machine sleeps.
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
        // Signs of life first: a full queue must not look like a dead node.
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
