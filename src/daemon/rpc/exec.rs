//! Remote exec, both client and server: carries the messages of an exec session over a connection
//! between nodes.
//!
//! Stream data uses credit-based flow control: each end sends at most [`EXEC_UNACKED_CHUNKS_MAX`]
//! unacknowledged chunks. The connection therefore never stalls when a user or process stops
//! reading, and keepalives still get through. Dropping the client's channels closes the connection,
//! which closes the channels at the other end.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_channel::{Receiver, Sender};
use async_io::Timer;
use smol::future::or;

use super::Shared;
use super::obey::Tasks;
use crate::base::error_chain;
use crate::base::id::NodeId;
use crate::daemon::executor::execs::{self, ExecServer};
use crate::host::peers::{self, AuthorizedCall, Connection, ConnectionError, with_timeout};
use crate::model::protocol::peer::{
    Call, EXEC_UNACKED_CHUNKS_MAX, ExecFailure, ExecMessage, Message, Refusal,
};

/// Maximum concurrent attached processes that this node runs for other managers.
const SERVED_MAX: usize = 16;

/// Maximum concurrent detached processes. Any beyond that count against [`SERVED_MAX`].
const LEFT_MAX: usize = 256;

/// Keepalive interval. Shorter than the peer's idle timeout.
const SIGN_EVERY: Duration = Duration::from_secs(2);

/// How long to wait for the peer to receive the final message.
const LAST_WORD_MAX: Duration = Duration::from_secs(1);

/// A permit to run one process, held by its connection and released on drop.
struct Permit {
    shared: Arc<Shared>,
    /// Whether the process is detached.
    left: bool,
}

impl Permit {
    fn take(shared: &Arc<Shared>, left: bool) -> Option<Self> {
        let place = Self { shared: Arc::clone(shared), left };
        let before = place.taken().fetch_add(1, Ordering::AcqRel);
        (before < if left { LEFT_MAX } else { SERVED_MAX }).then_some(place)
    }

    fn taken(&self) -> &AtomicUsize {
        if self.left { &self.shared.execs_detached } else { &self.shared.execs_served }
    }

    /// Exchanges this permit for a detached one, if one is available.
    fn leave(&mut self) {
        if let Some(place) = Self::take(&self.shared, true).filter(|_| !self.left) {
            *self = place;
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.taken().fetch_sub(1, Ordering::AcqRel);
    }
}

/// Runs a process for a user of another manager.
pub(super) async fn serve(
    shared: Arc<Shared>,
    accepted: AuthorizedCall,
    tasks: &Tasks,
) -> Result<(), ConnectionError> {
    let Some(mut place) = Permit::take(&shared, false) else {
        let text =
            format!("this node runs {SERVED_MAX} processes for users of other nodes already");
        accepted.refuse(Refusal::Busy(text)).await;
        return Ok(());
    };
    let mut welcomed = accepted.welcome().await?;
    let Message::ExecRequest(asked) = welcomed.receive_request().await? else { return Ok(()) };
    if asked.detached {
        place.leave();
    }
    let (line, work) = execs::channel(asked);
    let runtime = Arc::clone(&shared.runtime);
    // Spawned separately, because the process may outlive the connection.
    tasks.spawn(execs::run(runtime, work));
    let place = Some(RefCell::new(place));
    let heard = ExecReceiver { pieces: line.input, others: Some(line.control), place };
    carry(welcomed.connection, Says { words: line.output, others: None }, heard).await
}

/// Runs a process on another node for a user of this one.
pub(super) async fn ask(shared: Arc<Shared>, node: NodeId, address: String, work: ExecServer) {
    let ExecServer { request: asked, input, control, output: said } = work;
    let failed = async {
        let mut connection = super::logs::dial(&shared, node, &address, Call::Exec).await?;
        let sent = connection.sender.send(&Message::ExecRequest(asked)).await;
        sent.map_err(|err| error_chain::format(&err))?;
        let heard = ExecReceiver { pieces: said.clone(), others: None, place: None };
        let carried = carry(connection, Says { words: input, others: Some(control) }, heard).await;
        carried.map_err(|err| error_chain::format(&err))
    };
    if let Err(why) = failed.await {
        let why = ExecFailure::Node(format!("node {node} is not available: {why}"));
        // Ignored if the final message was already delivered.
        if said.send(ExecMessage::Failed(why)).await.is_err() {
            log::trace!("nobody waits for a process of node {node} any more");
        }
    }
}

/// The sources of outgoing messages.
struct Says {
    /// Stream messages, in order.
    words: Receiver<ExecMessage>,
    /// Control messages, which bypass flow control. Only on the user's end, where closing it means
    /// that the user disconnected.
    others: Option<Receiver<ExecMessage>>,
}

/// The destinations of incoming messages.
struct ExecReceiver {
    pieces: Sender<ExecMessage>,
    others: Option<Sender<ExecMessage>>,
    /// The process's permit, on the node that runs it.
    place: Option<RefCell<Permit>>,
}

/// The send window, in chunks.
struct Credit {
    left: AtomicUsize,
    more: (Sender<()>, Receiver<()>),
}

impl Credit {
    fn new() -> Self {
        Self { left: AtomicUsize::new(EXEC_UNACKED_CHUNKS_MAX), more: async_channel::bounded(1) }
    }

    fn give(&self) {
        self.left.fetch_add(1, Ordering::AcqRel);
        if self.more.0.try_send(()).is_err() {
            log::trace!("who waits is awake");
        }
    }

    async fn take(&self) {
        while self.left.load(Ordering::Acquire) == 0 {
            if self.more.1.recv().await.is_err() {
                return;
            }
        }
        self.left.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Relays messages until the final one is sent, the user disconnects or the connection fails.
async fn carry(
    connection: Connection,
    says: Says,
    heard: ExecReceiver,
) -> Result<(), ConnectionError> {
    let Connection { mut sender, mut receiver } = connection;
    let credit = Credit::new();
    let (speak, words) = async_channel::bounded(1);
    // Flow control bounds this queue. Overflowing it is a protocol violation.
    let (came, comes) = async_channel::bounded(EXEC_UNACKED_CHUNKS_MAX + 2);
    let broken = Cell::new(None);
    let hearing = async {
        broken.set(Some(hear(&mut receiver, &heard, &credit, &came).await));
        // Deliver the queued messages before reporting the error.
        came.close();
        std::future::pending().await
    };
    let mut incoming = pin!(or(pass(&comes, &heard, &speak), hearing));
    let outgoing = async {
        say(&says, &credit, &speak).await;
        speak.close();
        std::future::pending().await
    };
    let spoken = async { End::Spoken(or(speak_out(&mut sender, &words), outgoing).await) };
    let ended = or(async { End::ExecReceiver((&mut incoming).await) }, spoken).await;
    match ended {
        End::ExecReceiver(true) => Ok(()),
        End::ExecReceiver(false) => Err(broken.take().unwrap_or(ConnectionError::Closed)),
        End::Spoken(Err(err)) => Err(err),
        End::Spoken(Ok(())) => {
            sender.close().await;
            // Closing with unread data would reset the connection and discard the final message.
            with_timeout(LAST_WORD_MAX, incoming).await;
            Ok(())
        }
    }
}

enum End {
    /// The incoming side ended. True if the final message arrived.
    ExecReceiver(bool),
    /// The outgoing side finished or failed.
    Spoken(Result<(), ConnectionError>),
}

/// Dispatches incoming messages until the connection fails.
async fn hear(
    receiver: &mut peers::Receiver,
    heard: &ExecReceiver,
    credit: &Credit,
    came: &Sender<ExecMessage>,
) -> ConnectionError {
    loop {
        match receiver.receive().await {
            Ok(Message::Exec(ExecMessage::Keepalive)) => {}
            Ok(Message::Exec(ExecMessage::Ack)) => credit.give(),
            Ok(Message::Exec(word @ (ExecMessage::Resize(_) | ExecMessage::Detach))) => {
                if let (ExecMessage::Detach, Some(place)) = (&word, &heard.place) {
                    place.borrow_mut().leave();
                }
                if heard.others.as_ref().is_some_and(|it| it.try_send(word).is_err()) {
                    log::debug!("a process is not told all that its user wants");
                }
            }
            Ok(other) => {
                let kind = other.kind();
                let Message::Exec(word) = other else { return ConnectionError::Unexpected(kind) };
                if came.try_send(word).is_err() {
                    return ConnectionError::Unexpected(kind);
                }
            }
            Err(broken) => return broken,
        }
    }
}

/// Delivers incoming messages and acknowledges each chunk. Returns true after the final message.
async fn pass(
    comes: &Receiver<ExecMessage>,
    heard: &ExecReceiver,
    speak: &Sender<ExecMessage>,
) -> bool {
    while let Ok(word) = comes.recv().await {
        let is_last = matches!(word, ExecMessage::Exited(_) | ExecMessage::Failed(_));
        let is_piece = is_piece(&word);
        // The send fails if the process has exited, which is not an error.
        let taken = heard.pieces.send(word).await.is_ok();
        if is_last {
            return true;
        }
        if is_piece && speak.send(ExecMessage::Ack).await.is_err() {
            log::trace!("a piece was taken ({taken}) when all was said");
        }
    }
    false
}

const fn is_piece(word: &ExecMessage) -> bool {
    matches!(word, ExecMessage::Data(_) | ExecMessage::Stderr(_))
}

/// Queues outgoing messages until there are no more or the user disconnects.
async fn say(says: &Says, credit: &Credit, speak: &Sender<ExecMessage>) {
    let queue = async |word| {
        if speak.send(word).await.is_err() {
            log::trace!("the connection of a process has ended");
        }
    };
    let others = async {
        let Some(others) = &says.others else { return std::future::pending().await };
        while let Ok(word) = others.recv().await {
            queue(word).await;
        }
    };
    let words = async {
        while let Ok(word) = says.words.recv().await {
            if is_piece(&word) {
                credit.take().await;
            }
            queue(word).await;
        }
        if says.others.is_some() {
            // Standard input is closed, but the user is still connected.
            queue(ExecMessage::StdinClosed).await;
            std::future::pending().await
        }
    };
    or(others, words).await;
}

/// Sends queued messages and keepalives.
async fn speak_out(
    sender: &mut peers::Sender,
    words: &Receiver<ExecMessage>,
) -> Result<(), ConnectionError> {
    loop {
        let sign = async {
            Timer::after(SIGN_EVERY).await;
            Ok(ExecMessage::Keepalive)
        };
        match or(words.recv(), sign).await {
            Ok(word) => sender.send(&Message::Exec(word)).await?,
            Err(async_channel::RecvError) => return Ok(()),
        }
    }
}
