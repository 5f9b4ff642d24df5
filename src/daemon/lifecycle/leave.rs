//! Leaves the swarm after the event loop has exited.
//!
//! A node that was removed with `node rm --force` learns of it only from a manager that it knows.
//! If all of those have been replaced, its tasks run until `skep leave --force`.

use std::time::Duration;

use async_channel::Receiver;
use skep_base::error_chain;
use smol::future::or;

use crate::error::RequestError;
use crate::event::Event;
use crate::executor::pool::ActionPool;
use crate::host::Host;
use crate::requests::Request;
use crate::storage::identity::Identity;

/// How long a leaving node waits for running actions. Shorter than the CLI's timeout.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(20);

/// Cancels the running actions, calls `stop_threads` and removes the node's swarm state. Sets
/// `stop_requested` if a stop signal arrives meanwhile.
///
/// Once the `leaving` flag is persisted, the next start resumes an interrupted cleanup. On a full
/// disk the flag may not be written.
pub(super) async fn leave(
    host: &Host,
    mut identity: Identity,
    (actions, stop_threads): (ActionPool, impl FnOnce()),
    events: &Receiver<Event>,
    stop_requested: &mut bool,
) -> Result<(), RequestError> {
    // A pending write of the identity would clear the flag.
    host.state_writer.flush();
    identity.leaving = true;
    log_err_chain!(warn, identity.write(host.data.path()), "cannot mark the node as leaving");
    // Running actions could otherwise create resources during the cleanup. One that outlasts the
    // timeout, such as a pull from an unresponsive registry, creates nothing afterwards.
    or(cancel_actions(actions, events, stop_requested), async {
        smol::Timer::after(CANCEL_TIMEOUT).await;
        log::warn!("some tasks are still being prepared; the next start removes their leftovers");
    })
    .await;
    stop_threads();
    host.remove_swarm().map_err(|err| {
        let message = error_chain::format(&err);
        log::error!("leave: {message}");
        RequestError::Host(message)
    })
}

/// Waits until every running action has stopped at its next step.
async fn cancel_actions(
    mut actions: ActionPool,
    events: &Receiver<Event>,
    stop_requested: &mut bool,
) {
    actions.close();
    while !actions.is_idle() {
        match events.recv().await {
            Ok(Event::Executor(event)) => actions.discard(&event),
            Ok(Event::Request(request)) => match *request {
                Request::Init { .. } | Request::Join { .. } => {
                    request.fail(RequestError::AlreadySwarm)
                }
                _ => request.fail_without_swarm(),
            },
            Ok(Event::Stop) => {
                log::info!("waiting for the node to leave before stopping");
                *stop_requested = true;
            }
            Ok(
                Event::Log(_)
                | Event::Rpc(_)
                | Event::Move(_)
                | Event::Gossip
                | Event::LastRoundsEnded
                | Event::Load(_),
            ) => {}
            Err(_) => return,
        }
    }
}
