//! Carries a two-way stream over a connection between nodes, for exec, blobs and API requests.
//!
//! The data uses credit-based flow control: each end sends at most [`EXEC_UNACKED_CHUNKS_MAX`]
//! unacknowledged chunks. The connection therefore never stalls when a user or process stops
//! reading, and keepalives still get through. A sender uses less of that window while its
//! acknowledgements are late, so a transfer does not fill the queue of a slow link and delay the
//! heartbeats behind it.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::time::{Duration, Instant};

use async_channel::{Receiver, Sender};
use skep_host::peers::{self, Connection, ConnectionError, with_timeout};
use skep_model::protocol::peer::{EXEC_UNACKED_CHUNKS_MAX, ExecMessage, Message};
use smol::future::or;

use super::window::Window;

/// Keepalive interval. Shorter than the peer's idle timeout.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);

/// How long to wait for the peer to close after the final message. On a slow link, a whole window of
/// data may still be on its way.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The same after the user of an exec has disconnected, when no data is left to deliver.
const HANGUP_TIMEOUT: Duration = Duration::from_secs(1);

/// The sources of outgoing messages.
pub(super) struct Outgoing {
    /// Stream messages, in order.
    pub(super) messages: Receiver<ExecMessage>,
    /// Control messages, which bypass flow control. Only on the user's end, where closing it means
    /// that the user disconnected.
    pub(super) control_messages: Option<Receiver<ExecMessage>>,
}

/// The destinations of incoming messages.
pub(super) struct Incoming<'a> {
    pub(super) data: Sender<ExecMessage>,
    pub(super) control_messages: Option<Sender<ExecMessage>>,
    /// Called when the user detaches.
    pub(super) on_detach: &'a dyn Fn(),
}

/// The send window, in chunks.
struct Credit {
    window: RefCell<Window>,
    wakeup: (Sender<()>, Receiver<()>),
}

impl Credit {
    fn new() -> Self {
        Self { window: RefCell::default(), wakeup: async_channel::bounded(1) }
    }

    fn grant(&self) {
        self.window.borrow_mut().acknowledge(Instant::now());
        log_unsent!(trace, self.wakeup.0.try_send(()), "the sender is already notified");
    }

    async fn take(&self) {
        while !self.window.borrow_mut().try_send(Instant::now()) {
            if self.wakeup.1.recv().await.is_err() {
                return;
            }
        }
    }
}

/// Relays messages until the final one is sent, the user disconnects or the connection fails.
pub(super) async fn relay(
    connection: Connection,
    sources: Outgoing,
    destinations: Incoming<'_>,
) -> Result<(), ConnectionError> {
    let Connection { mut sender, mut receiver } = connection;
    let credit = Credit::new();
    let (send_tx, messages) = async_channel::bounded(1);
    // Flow control bounds this queue. Overflowing it is a protocol violation.
    let (received_tx, received_rx) = async_channel::bounded(EXEC_UNACKED_CHUNKS_MAX + 2);
    let (error, is_complete) = (Cell::new(None), Cell::new(false));
    let receiving = async {
        let received =
            receive_loop(&mut receiver, &destinations, &credit, &received_tx, &is_complete);
        error.set(Some(received.await));
        // Deliver the queued messages before reporting the error.
        received_tx.close();
        std::future::pending().await
    };
    let mut incoming = pin!(or(deliver(&received_rx, &destinations, &send_tx), receiving));
    let outgoing = async {
        queue_outgoing(&sources, &credit, &send_tx).await;
        send_tx.close();
        std::future::pending().await
    };
    let sending = async { Ended::Outgoing(or(send_loop(&mut sender, &messages), outgoing).await) };
    let ended = or(async { Ended::Incoming((&mut incoming).await) }, sending).await;
    match ended {
        Ended::Incoming(true) => Ok(()),
        Ended::Incoming(false) => Err(error.take().unwrap_or(ConnectionError::Closed)),
        // The peer closes after its final message, but a slow reader must still get the queued ones.
        Ended::Outgoing(_) if is_complete.get() => {
            send_tx.close();
            incoming.await;
            Ok(())
        }
        Ended::Outgoing(Err(err)) => Err(err),
        Ended::Outgoing(Ok(())) => {
            sender.close().await;
            // Closing with unread data would reset the connection and discard the final message.
            let is_user = sources.control_messages.is_some();
            with_timeout(if is_user { HANGUP_TIMEOUT } else { CLOSE_TIMEOUT }, incoming).await;
            Ok(())
        }
    }
}

enum Ended {
    /// The incoming side ended. True if the final message arrived.
    Incoming(bool),
    /// The outgoing side finished or failed.
    Outgoing(Result<(), ConnectionError>),
}

/// Dispatches incoming messages until the connection fails. Sets `is_complete` at the final one.
async fn receive_loop(
    receiver: &mut peers::Receiver,
    destinations: &Incoming<'_>,
    credit: &Credit,
    received_tx: &Sender<ExecMessage>,
    is_complete: &Cell<bool>,
) -> ConnectionError {
    loop {
        match receiver.receive().await {
            Ok(Message::Exec(ExecMessage::Keepalive)) => {}
            Ok(Message::Exec(ExecMessage::Ack)) => credit.grant(),
            Ok(Message::Exec(message @ (ExecMessage::Resize(_) | ExecMessage::Detach))) => {
                if message == ExecMessage::Detach {
                    (destinations.on_detach)();
                }
                if destinations
                    .control_messages
                    .as_ref()
                    .is_some_and(|it| it.try_send(message).is_err())
                {
                    log::debug!("dropped an exec control message");
                }
            }
            Ok(other) => {
                let kind = other.kind();
                let Message::Exec(message) = other else {
                    return ConnectionError::Unexpected(kind);
                };
                is_complete.set(is_complete.get() || is_final(&message));
                if received_tx.try_send(message).is_err() {
                    return ConnectionError::Unexpected(kind);
                }
            }
            Err(error) => return error,
        }
    }
}

/// Delivers incoming messages and acknowledges each chunk. Returns true after the final message.
async fn deliver(
    received_rx: &Receiver<ExecMessage>,
    destinations: &Incoming<'_>,
    send_tx: &Sender<ExecMessage>,
) -> bool {
    while let Ok(message) = received_rx.recv().await {
        let is_last = is_final(&message);
        let is_data = is_data(&message);
        // The send fails if the process has exited, which is not an error.
        let delivered = destinations.data.send(message).await.is_ok();
        if is_last {
            return true;
        }
        if is_data && send_tx.send(ExecMessage::Ack).await.is_err() {
            log::trace!(
                "cannot acknowledge a chunk (delivered: {delivered}): the connection is closing"
            );
        }
    }
    false
}

const fn is_final(message: &ExecMessage) -> bool {
    matches!(message, ExecMessage::Exited(_) | ExecMessage::Failed(_))
}

const fn is_data(message: &ExecMessage) -> bool {
    matches!(message, ExecMessage::Data(_) | ExecMessage::Stderr(_))
}

/// Queues outgoing messages until there are no more or the user disconnects.
async fn queue_outgoing(sources: &Outgoing, credit: &Credit, send_tx: &Sender<ExecMessage>) {
    let queue = async |message| {
        log_unsent!(trace, send_tx.send(message).await, "the relay connection is closed");
    };
    let control_messages = async {
        let Some(control_messages) = &sources.control_messages else {
            return std::future::pending().await;
        };
        while let Ok(message) = control_messages.recv().await {
            queue(message).await;
        }
    };
    let messages = async {
        while let Ok(message) = sources.messages.recv().await {
            if is_data(&message) {
                credit.take().await;
            }
            queue(message).await;
        }
        if sources.control_messages.is_some() {
            // Standard input is closed, but the user is still connected.
            queue(ExecMessage::StdinClosed).await;
            std::future::pending().await
        }
    };
    or(control_messages, messages).await;
}

/// Sends queued messages and keepalives.
async fn send_loop(
    sender: &mut peers::Sender,
    messages: &Receiver<ExecMessage>,
) -> Result<(), ConnectionError> {
    loop {
        let next = with_timeout(KEEPALIVE_INTERVAL, messages.recv()).await;
        match next.unwrap_or(Ok(ExecMessage::Keepalive)) {
            Ok(message) => sender.send(&Message::Exec(message)).await?,
            Err(async_channel::RecvError) => return Ok(()),
        }
    }
}
