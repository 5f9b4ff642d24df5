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

use super::dial;
use crate::base::error_chain;
use crate::base::id::NodeId;
use crate::daemon::executor::execs::{self, ExecServer};
use crate::daemon::rpc::thread::Tasks;
use crate::daemon::rpc::{RpcClient, Shared};
use crate::host::peers::{self, AuthorizedCall, Connection, ConnectionError, with_timeout};
use crate::model::protocol::peer::{
    Call, EXEC_UNACKED_CHUNKS_MAX, ExecFailure, ExecMessage, Message, Refusal,
};

/// Maximum concurrent attached processes that this node runs for other managers.
const SERVED_MAX: usize = 16;

/// Maximum concurrent detached processes. Any beyond that count against [`SERVED_MAX`].
const DETACHED_MAX: usize = 256;

/// Keepalive interval. Shorter than the peer's idle timeout.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);

/// How long to wait for the peer to receive the final message.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// A permit to run one process, held by its connection and released on drop.
struct Permit {
    shared: Arc<Shared>,
    /// Whether the process is detached.
    left: bool,
}

impl Permit {
    fn take(shared: &Arc<Shared>, left: bool) -> Option<Self> {
        let permit = Self { shared: Arc::clone(shared), left };
        let before = permit.in_use().fetch_add(1, Ordering::AcqRel);
        (before < if left { DETACHED_MAX } else { SERVED_MAX }).then_some(permit)
    }

    fn in_use(&self) -> &AtomicUsize {
        if self.left { &self.shared.execs_detached } else { &self.shared.execs_served }
    }

    /// Exchanges this permit for a detached one, if one is available.
    fn detach(&mut self) {
        if let Some(permit) = Self::take(&self.shared, true).filter(|_| !self.left) {
            *self = permit;
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.in_use().fetch_sub(1, Ordering::AcqRel);
    }
}

/// Runs a process for a user of another manager.
pub(super) async fn serve(
    shared: Arc<Shared>,
    accepted: AuthorizedCall,
    tasks: &Tasks,
) -> Result<(), ConnectionError> {
    let Some(mut permit) = Permit::take(&shared, false) else {
        let text =
            format!("this node runs {SERVED_MAX} processes for users of other nodes already");
        accepted.refuse(Refusal::Busy(text)).await;
        return Ok(());
    };
    let mut call = accepted.welcome().await?;
    let Message::ExecRequest(request) = call.receive_request().await? else { return Ok(()) };
    if request.detached {
        permit.detach();
    }
    let (client, work) = execs::channel(request);
    let runtime = Arc::clone(&shared.runtime);
    // Spawned separately, because the process may outlive the connection.
    tasks.spawn(execs::run(runtime, work));
    let permit = Some(RefCell::new(permit));
    let destinations =
        Incoming { data: client.input, control_messages: Some(client.control), permit };
    relay(
        call.connection,
        Outgoing { messages: client.output, control_messages: None },
        destinations,
    )
    .await
}

impl RpcClient {
    /// Runs a process for a user of this node: here, or on another node.
    pub(crate) fn exec(&self, node: NodeId, work: ExecServer) {
        self.spawn(async move |shared: Arc<Shared>| {
            if node == shared.node {
                execs::run(Arc::clone(&shared.runtime), work).await;
            } else {
                run_remote(shared, node, work).await;
            }
        });
    }
}

async fn run_remote(shared: Arc<Shared>, node: NodeId, work: ExecServer) {
    let ExecServer { request, input, control, output } = work;
    let failed = async {
        let mut connection = dial(&shared, node, Call::Exec).await?;
        let sent = connection.sender.send(&Message::ExecRequest(request)).await;
        sent.map_err(|err| error_chain::format(&err))?;
        let destinations = Incoming { data: output.clone(), control_messages: None, permit: None };
        let result = relay(
            connection,
            Outgoing { messages: input, control_messages: Some(control) },
            destinations,
        )
        .await;
        result.map_err(|err| error_chain::format(&err))
    };
    if let Err(reason) = failed.await {
        let reason = ExecFailure::Node(format!("node {node} is not available: {reason}"));
        // Ignored if the final message was already delivered.
        if output.send(ExecMessage::Failed(reason)).await.is_err() {
            log::trace!("the user of a process on node {node} has disconnected");
        }
    }
}

/// The sources of outgoing messages.
struct Outgoing {
    /// Stream messages, in order.
    messages: Receiver<ExecMessage>,
    /// Control messages, which bypass flow control. Only on the user's end, where closing it means
    /// that the user disconnected.
    control_messages: Option<Receiver<ExecMessage>>,
}

/// The destinations of incoming messages.
struct Incoming {
    data: Sender<ExecMessage>,
    control_messages: Option<Sender<ExecMessage>>,
    /// The process's permit, on the node that runs it.
    permit: Option<RefCell<Permit>>,
}

/// The send window, in chunks.
struct Credit {
    left: AtomicUsize,
    wakeup: (Sender<()>, Receiver<()>),
}

impl Credit {
    fn new() -> Self {
        Self { left: AtomicUsize::new(EXEC_UNACKED_CHUNKS_MAX), wakeup: async_channel::bounded(1) }
    }

    fn grant(&self) {
        self.left.fetch_add(1, Ordering::AcqRel);
        if self.wakeup.0.try_send(()).is_err() {
            log::trace!("the sender is already notified");
        }
    }

    async fn take(&self) {
        while self.left.load(Ordering::Acquire) == 0 {
            if self.wakeup.1.recv().await.is_err() {
                return;
            }
        }
        self.left.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Relays messages until the final one is sent, the user disconnects or the connection fails.
async fn relay(
    connection: Connection,
    sources: Outgoing,
    destinations: Incoming,
) -> Result<(), ConnectionError> {
    let Connection { mut sender, mut receiver } = connection;
    let credit = Credit::new();
    let (send_tx, messages) = async_channel::bounded(1);
    // Flow control bounds this queue. Overflowing it is a protocol violation.
    let (received_tx, received_rx) = async_channel::bounded(EXEC_UNACKED_CHUNKS_MAX + 2);
    let error = Cell::new(None);
    let receiving = async {
        error.set(Some(receive_loop(&mut receiver, &destinations, &credit, &received_tx).await));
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
        Ended::Outgoing(Err(err)) => Err(err),
        Ended::Outgoing(Ok(())) => {
            sender.close().await;
            // Closing with unread data would reset the connection and discard the final message.
            with_timeout(CLOSE_TIMEOUT, incoming).await;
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

/// Dispatches incoming messages until the connection fails.
async fn receive_loop(
    receiver: &mut peers::Receiver,
    destinations: &Incoming,
    credit: &Credit,
    received_tx: &Sender<ExecMessage>,
) -> ConnectionError {
    loop {
        match receiver.receive().await {
            Ok(Message::Exec(ExecMessage::Keepalive)) => {}
            Ok(Message::Exec(ExecMessage::Ack)) => credit.grant(),
            Ok(Message::Exec(message @ (ExecMessage::Resize(_) | ExecMessage::Detach))) => {
                if let (ExecMessage::Detach, Some(permit)) = (&message, &destinations.permit) {
                    permit.borrow_mut().detach();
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
    destinations: &Incoming,
    send_tx: &Sender<ExecMessage>,
) -> bool {
    while let Ok(message) = received_rx.recv().await {
        let is_last = matches!(message, ExecMessage::Exited(_) | ExecMessage::Failed(_));
        let is_data = is_data(&message);
        // The send fails if the process has exited, which is not an error.
        let in_use = destinations.data.send(message).await.is_ok();
        if is_last {
            return true;
        }
        if is_data && send_tx.send(ExecMessage::Ack).await.is_err() {
            log::trace!(
                "cannot acknowledge a chunk (delivered: {in_use}): the connection is closing"
            );
        }
    }
    false
}

const fn is_data(message: &ExecMessage) -> bool {
    matches!(message, ExecMessage::Data(_) | ExecMessage::Stderr(_))
}

/// Queues outgoing messages until there are no more or the user disconnects.
async fn queue_outgoing(sources: &Outgoing, credit: &Credit, send_tx: &Sender<ExecMessage>) {
    let queue = async |message| {
        if send_tx.send(message).await.is_err() {
            log::trace!("the connection of a process has ended");
        }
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
        let keepalive = async {
            Timer::after(KEEPALIVE_INTERVAL).await;
            Ok(ExecMessage::Keepalive)
        };
        match or(messages.recv(), keepalive).await {
            Ok(message) => sender.send(&Message::Exec(message)).await?,
            Err(async_channel::RecvError) => return Ok(()),
        }
    }
}
