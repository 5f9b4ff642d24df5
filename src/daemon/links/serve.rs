//! Other nodes' calls: accepted, and answered with the brain's help.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::obey::Tasks;
use super::{Heard, Shared, peer};
use crate::base::chain;
use crate::base::id::NodeId;
use crate::host::peers::{
    Accepted, ConnectionError, FORWARD_IDLE_MAX, GreetError, Incoming, Listener, Outbox, Welcomed,
};
use crate::logic::manager::wire::REPORT_BYTES_MAX;
use crate::model::peer::{Call, Caller, Message, Parting, Present, Refusal};

/// Bytes of reports that wait for the brain, besides one more. Who brings another one loses its session,
/// and tells everything in the next one.
const REPORTS_BYTES_MAX: usize = 16 << 20;

/// Words of one session that wait for the brain. Who brings more loses it, too: the room for words of all
/// is not one node's.
const WORDS_MAX: usize = 512;

/// A word of a session that waits for the brain, and counts until it is dropped.
#[derive(Clone, Debug, Default)]
pub(in crate::daemon) struct Word(Arc<()>);

impl Word {
    fn waiting(&self) -> usize {
        Arc::strong_count(&self.0) - 1
    }
}

/// A report that waits for the brain, and counts until it is dropped.
#[derive(Debug)]
pub(in crate::daemon) struct Waiting {
    pub(in crate::daemon) bytes: Vec<u8>,
    all: Arc<AtomicUsize>,
    _word: Word,
}

impl Waiting {
    /// `None` where too much waits already.
    fn new(all: &Arc<AtomicUsize>, word: &Word, bytes: Vec<u8>) -> Option<Self> {
        let before = all.fetch_add(bytes.len(), Ordering::Relaxed);
        let waiting = Self { bytes, all: Arc::clone(all), _word: word.clone() };
        (before <= REPORTS_BYTES_MAX && word.waiting() <= WORDS_MAX).then_some(waiting)
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        self.all.fetch_sub(self.bytes.len(), Ordering::Relaxed);
    }
}

/// Accepts connections until the thread ends, each in a task of its own. How many there may be, the
/// listener's seats say.
pub(super) async fn accept(shared: Arc<Shared>, listener: Listener, tasks: Tasks) {
    loop {
        let incoming = listener.accept().await;
        tasks.spawn(serve(Arc::clone(&shared), incoming, tasks.clone()));
    }
}

async fn serve(shared: Arc<Shared>, incoming: Incoming, tasks: Tasks) {
    let from = incoming.address();
    let accepted = match incoming.greet().await {
        Ok(accepted) => accepted,
        Err(err) => {
            shared.book().knock(from.ip().to_canonical());
            if let GreetError::Former { node, .. } = err {
                peer::hear_former(&shared, node, from.ip());
            }
            return log::debug!("{from}: {}", chain::text(&err));
        }
    };
    let caller = accepted.caller.map(|it| (it.identity.node, it));
    let served = match (accepted.call, caller) {
        (Call::Join, _) => join(&shared, accepted, from).await,
        (Call::Renew, Some((node, _))) => renew(&shared, accepted, node).await,
        (Call::Raft, Some((node, _))) => raft(&shared, accepted, node).await,
        (Call::Session, Some((_, caller))) => session(&shared, accepted, caller, from).await,
        (Call::Forward, Some((node, _))) => forward(&shared, accepted, node).await,
        (Call::Logs | Call::Exec | Call::Images, Some((node, _)))
            if !shared.book().is_known(node) =>
        {
            accepted.refuse(Refusal::ManagerNeeded).await;
            Ok(())
        }
        (Call::Logs, Some(_)) => super::logs::serve(Arc::clone(&shared), accepted).await,
        (Call::Images, Some(_)) => super::images::serve(&shared, accepted).await,
        (Call::Exec, Some(_)) => super::exec::serve(shared, accepted, &tasks).await,
        (Call::Volumes, Some((node, _))) => super::volumes::serve(&shared, accepted, node).await,
        (_, None) => {
            accepted.refuse(Refusal::CertificateNeeded).await;
            Ok(())
        }
    };
    if let Err(err) = served {
        log::debug!("{from}: {}", chain::text(&err));
    }
}

/// The call begins, if this manager leads.
async fn led(shared: &Shared, accepted: Accepted) -> Result<Option<Welcomed>, ConnectionError> {
    if shared.book().leads {
        return accepted.welcome().await.map(Some);
    }
    accepted.refuse(shared.not_leader()).await;
    Ok(None)
}

/// What the brain answered, or that it did not.
fn answered<T>(
    answer: Result<Result<T, Refusal>, async_channel::RecvError>,
    message: impl FnOnce(T) -> Message,
) -> Message {
    match answer {
        Ok(Ok(answer)) => message(answer),
        Ok(Err(refusal)) => Message::Refused(refusal),
        Err(async_channel::RecvError) => {
            Message::Refused(Refusal::Busy("it has just stopped being the leader".to_owned()))
        }
    }
}

async fn join(
    shared: &Shared,
    accepted: Accepted,
    from: SocketAddr,
) -> Result<(), ConnectionError> {
    let Some(mut welcomed) = led(shared, accepted).await? else { return Ok(()) };
    let Message::Join(join) = welcomed.question().await? else { return Ok(()) };
    let (answer, comes) = async_channel::bounded(1);
    shared.tell(Heard::JoinAsked { join: Box::new(join), from, answer }).await;
    welcomed.answer(&answered(comes.recv().await, Message::Joined)).await
}

async fn renew(shared: &Shared, accepted: Accepted, node: NodeId) -> Result<(), ConnectionError> {
    let Some(mut welcomed) = led(shared, accepted).await? else { return Ok(()) };
    let Message::Renew(csr) = welcomed.question().await? else { return Ok(()) };
    let (answer, comes) = async_channel::bounded(1);
    shared.tell(Heard::RenewAsked { node, csr, answer }).await;
    welcomed.answer(&answered(comes.recv().await, Message::Renewed)).await
}

async fn raft(shared: &Shared, accepted: Accepted, from: NodeId) -> Result<(), ConnectionError> {
    if !shared.book().is_manager {
        let text = "this node is not a manager".to_owned();
        accepted.refuse(Refusal::Other(text)).await;
        return Ok(());
    }
    shared.book().callers.insert(from, accepted.address.ip());
    let welcomed = accepted.welcome().await?;
    let number = shared.book().incoming.entry(from).or_default().open();
    shared.watch.notify();
    // Nothing is ever said here; the outbox keeps the call open.
    let (outbox, drain) = Outbox::new(welcomed.connection.level());
    let carried = welcomed.connection.carry(&drain, |message| {
        if let Message::Raft(bytes) = message
            && !shared.try_tell(Heard::Peer { from, bytes })
        {
            log::debug!("what the consensus of node {from} says is dropped: too much waits");
        }
    });
    let carried = carried.await;
    drop(outbox);
    if !matches!(carried, Err(ConnectionError::Silent(_))) {
        shared.book().incoming.entry(from).or_default().close(number);
    }
    carried
}

async fn session(
    shared: &Shared,
    accepted: Accepted,
    caller: Caller,
    from: SocketAddr,
) -> Result<(), ConnectionError> {
    let (node, role) = (caller.identity.node, caller.identity.role);
    let certified = caller.certified;
    let Some(mut welcomed) = led(shared, accepted).await? else { return Ok(()) };
    let present = match welcomed.connection.receiver.receive().await? {
        Message::Present(present) => Box::new(present),
        Message::GoingDown => {
            shared.tell(Heard::Withdrawn { node }).await;
            return Ok(());
        }
        _other => return Ok(()),
    };
    let number = shared.number();
    let (outbox, drain) = Outbox::new(welcomed.connection.level());
    // It is held by the brain alone, which so ends the session.
    shared.tell(Heard::Began { node, number, role, certified, present, from, outbox }).await;
    let (ended, end) = async_channel::bounded(1);
    let end_now = |why: &str| {
        log::warn!("the session of node {node} is ended: {why}");
        if ended.try_send(()).is_err() {
            log::trace!("it ends already");
        }
    };
    let (mut parts, mut parting, word) = (Vec::new(), Parting::Silent, Word::default());
    let carried = welcomed.connection.carry(&drain, |message| {
        let heard = match message {
            // What waits already says as much.
            Message::Ping(_) if word.waiting() > 0 => return,
            Message::Ping(_) => Heard::Alive { node, number, _word: word.clone() },
            Message::Part(bytes) if parts.len() + bytes.len() <= REPORT_BYTES_MAX => {
                return parts.extend_from_slice(&bytes);
            }
            Message::Report(bytes) => {
                parts.extend_from_slice(&bytes);
                match Waiting::new(&shared.reports, &word, std::mem::take(&mut parts)) {
                    Some(report) => Heard::Report { node, number, report },
                    None => return end_now("its reports wait already"),
                }
            }
            Message::Present(Present { description, .. }) => {
                Heard::Described { node, number, description }
            }
            Message::Ending => return parting = Parting::Restarts,
            Message::GoingDown => return parting = Parting::GoesDown,
            other => return end_now(&format!("it says what it may not, kind {}", other.kind().0)),
        };
        if !shared.try_tell(heard) {
            end_now("too much waits");
        }
    });
    let overrun = async {
        if end.recv().await.is_err() {
            std::future::pending::<()>().await;
        }
        Ok(())
    };
    let carried = smol::future::or(carried, overrun).await;
    shared.tell(Heard::Ended { node, number, parting }).await;
    carried
}

async fn forward(shared: &Shared, accepted: Accepted, from: NodeId) -> Result<(), ConnectionError> {
    let mut welcomed = accepted.welcome().await?;
    loop {
        let connection = &mut welcomed.connection;
        let Message::Forward(bytes) = connection.receiver.receive_within(FORWARD_IDLE_MAX).await?
        else {
            return Ok(());
        };
        let (answer, comes) = async_channel::bounded(1);
        shared.tell(Heard::ForwardAsked { from, bytes, answer }).await;
        let Ok(bytes) = comes.recv().await else { return Ok(()) };
        connection.sender.send(&Message::Forwarded(bytes)).await?;
    }
}
