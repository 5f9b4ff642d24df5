//! Waits for the event loop's next input: an event, a container exit, a gossip change or a
//! deadline.

use async_channel::Receiver;
use smol::future::FutureExt;

use crate::base::time::Time;
use crate::daemon::event_loop::reply;
use crate::daemon::executor::actions::to_exit;
use crate::daemon::handle::{Event, RequestError};
use crate::host::os::alarm::Alarm;
use crate::host::os::clock::Clock;
use crate::host::runtime::ExitEvent;

/// Why the event loop woke up.
pub(in crate::daemon) enum Wake {
    Event(Event),
    Deadline,
    Closed,
}

/// Where events come from.
pub(in crate::daemon) struct Sources<'a> {
    pub(in crate::daemon) events: &'a Receiver<Event>,
    pub(in crate::daemon) exits: &'a Receiver<ExitEvent>,
    /// Gossip change notifications, coalesced.
    pub(in crate::daemon) gossip: Option<Receiver<()>>,
}

/// Waits for the first input or the deadline.
pub(in crate::daemon) async fn wait(
    sources: Sources<'_>,
    deadline: Option<Time>,
    clock: &Clock,
    alarm: &mut Alarm,
) -> Wake {
    let Sources { events, exits, gossip } = sources;
    let event = async {
        match events.recv().await {
            Ok(event) => Wake::Event(event),
            Err(_) => Wake::Closed,
        }
    };
    let exit = async {
        match exits.recv().await {
            Ok(event) => {
                Wake::Event(Event::Exited { task: event.task, exit: to_exit(&event.exit) })
            }
            Err(_) => Wake::Closed,
        }
    };
    let gossip = async {
        let Some(changes) = gossip else { return std::future::pending().await };
        match changes.recv().await {
            Ok(()) => Wake::Event(Event::Gossip),
            // Only the event loop stops gossip.
            Err(_) => std::future::pending().await,
        }
    };
    let event = event.or(exit).or(gossip);
    match deadline {
        None => event.await,
        Some(deadline) => {
            let timer = async {
                alarm.wait_until(clock.instant(deadline)).await;
                Wake::Deadline
            };
            event.or(timer).await
        }
    }
}

/// Handles events while the node is in no swarm, until an init, join or stop request arrives.
pub(in crate::daemon) async fn idle(events: &Receiver<Event>) -> Option<Event> {
    loop {
        match events.recv().await {
            Ok(event @ (Event::Init { .. } | Event::Join { .. })) => return Some(event),
            Ok(Event::Stop) | Err(_) => return None,
            Ok(event) => without_swarm(event),
        }
    }
}

/// Handles events while the node is joining a swarm, until a stop request arrives.
pub(in crate::daemon) async fn joining(events: &Receiver<Event>) {
    loop {
        match events.recv().await {
            Ok(Event::Init { reply_tx: answer, .. }) => reply(&answer, Err(RequestError::Joining)),
            Ok(Event::Join { reply_tx: answer, .. }) => reply(&answer, Err(RequestError::Joining)),
            Ok(Event::Stop) | Err(_) => return,
            Ok(event) => without_swarm(event),
        }
    }
}

fn without_swarm(event: Event) {
    match event {
        Event::Tokens { reply_tx: answer } => reply(&answer, Err(RequestError::NoSwarm)),
        Event::Volumes(query) => reply(&query.answer, Err(RequestError::NoSwarm)),
        Event::Command { reply_tx: answer, .. }
        | Event::ChangeTrust { reply_tx: answer, .. }
        | Event::ChangeLock { reply_tx: answer, .. } => reply(&answer, Err(RequestError::NoSwarm)),
        Event::LocalTasks { reply_tx: answer } => reply(&answer, Err(RequestError::NotInSwarm)),
        Event::UnlockKey { reply_tx: answer } => reply(&answer, Err(RequestError::NoSwarm)),
        Event::Unlock { reply_tx: answer, .. } => reply(&answer, Err(RequestError::NoSwarm)),
        Event::Leave { reply_tx: answer, .. } => reply(&answer, Err(RequestError::NotInSwarm)),
        // Nothing runs here.
        Event::HostShutdown { reply_tx: answer } => reply(&answer, Ok(())),
        // Late events from a previous swarm are ignored.
        Event::Init { .. }
        | Event::Join { .. }
        | Event::Persisted { .. }
        | Event::PersistFailed { .. }
        | Event::SnapshotSaved { .. }
        | Event::SnapshotFailed { .. }
        | Event::ActionFinished { .. }
        | Event::ImageMissing { .. }
        | Event::PullFinished { .. }
        | Event::Mounted { .. }
        | Event::ProbeFinished { .. }
        | Event::Exited { .. }
        | Event::RoutesApplied { .. }
        | Event::Logs { .. }
        | Event::CheckImages { .. }
        | Event::Exec { .. }
        | Event::Rpc(_)
        | Event::Gossip
        | Event::Stop => {}
    }
}
