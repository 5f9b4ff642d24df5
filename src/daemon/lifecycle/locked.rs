//! The event loop of a locked manager. Without its unlock key it can read neither its Raft log nor
//! its credentials, so it has no connections to other nodes.
//!
//! Its tasks keep running under the rules for a disconnected worker, and its ports stay open. On
//! unlock, the log and credentials are opened and the running worker is handed to the normal event
//! loop unchanged.

use std::sync::Arc;

use async_channel::Receiver;
use skep_base::error_chain;
use skep_host::secrets::vault::Locked;
use skep_model::security::unlock_key::UnlockKey;

use super::start::UnlockedState;
use crate::error::{RequestError, reply};
use crate::event::Event;
use crate::event_loop::wait::Waiter;
use crate::event_loop::{EventLoop, Exit};
use crate::executor::local_worker::LocalWorker;
use crate::handle::Shared;
use crate::host::Host;
use crate::requests::{InitRequest, Request};
use crate::status::NodeStatus;
use crate::storage::identity::Identity;

/// How the locked state ended.
pub(super) enum Outcome {
    Unlocked(Box<EventLoop>),
    Exited(Box<LocalWorker>, Exit),
}

/// A manager that waits for its unlock key.
pub(super) struct LockedNode<'a> {
    pub(super) host: &'a Arc<Host>,
    pub(super) shared: &'a Arc<Shared>,
    pub(super) identity: &'a Identity,
    pub(super) keys: Locked,
}

impl LockedNode<'_> {
    /// Runs the worker until the manager is unlocked, the daemon stops or the node leaves.
    pub(super) async fn run(self, mut worker: LocalWorker, events: &Receiver<Event>) -> Outcome {
        log::warn!("the keys of this manager are locked: unlock it with `skep unlock`");
        let waiter = Waiter::new(self.host, events);
        let exit = loop {
            let now = self.host.clock.now();
            let LocalWorker { queue, executor } = &mut worker;
            queue.run_timers(now.mono);
            executor.run_timers(now.mono, queue.state());
            while let Some(outputs) = queue.advance(now) {
                let results = outputs.into_iter().filter_map(|it| executor.perform(it));
                results.for_each(|input| queue.receive(now, input));
            }
            let deadline = queue.deadline().into_iter().chain(executor.deadline()).min();
            let request = match waiter.next(deadline, None).await {
                Some(Event::Request(request)) => *request,
                Some(Event::Executor(event)) => {
                    self.shared.observe(&event);
                    executor.handle(event).into_iter().for_each(|input| queue.receive(now, input));
                    continue;
                }
                Some(Event::Stop) => break Exit::Stop,
                Some(
                    Event::Log(_)
                    | Event::Rpc(_)
                    | Event::Move(_)
                    | Event::Gossip
                    | Event::LastRoundsEnded
                    | Event::Load(_),
                )
                | None => {
                    continue;
                }
            };
            match request {
                Request::Unlock { key, reply_tx } => match self.unlock(&key, worker) {
                    Ok(event_loop) => {
                        log::info!("this manager is unlocked");
                        reply(&reply_tx, Ok(()));
                        return Outcome::Unlocked(Box::new(event_loop));
                    }
                    Err(failed) => {
                        worker = failed.1;
                        reply(&reply_tx, Err(failed.0));
                    }
                },
                Request::Leave { force: true, reply_tx } => {
                    break Exit::Leave { reply_tx, then_stop: false };
                }
                Request::HostShutdown { reply_tx } => {
                    log::info!("the host is shutting down");
                    break Exit::HostShutdown(reply_tx);
                }
                Request::LocalTasks { reply_tx } => reply(&reply_tx, Ok(queue.state().tasks())),
                Request::Containers { reply_tx } => {
                    reply(&reply_tx, Ok(queue.state().containers()))
                }
                Request::Status { reply_tx } => {
                    reply(&reply_tx, Ok(NodeStatus::new(queue.state(), None)));
                }
                Request::Leave { .. } => request.fail(RequestError::LockedLeave),
                Request::Init { request: InitRequest { force_new_cluster: false, .. }, .. }
                | Request::Join { .. }
                | Request::Restore { .. } => request.fail(RequestError::AlreadySwarm),
                _ => request.fail(RequestError::Locked),
            }
        };
        Outcome::Exited(Box::new(worker), exit)
    }

    /// Opens the log and credentials with `key`. Returns the worker with the error.
    fn unlock(
        &self,
        key: &UnlockKey,
        worker: LocalWorker,
    ) -> Result<EventLoop, Box<(RequestError, LocalWorker)>> {
        let Some(vault) = self.keys.unlock(key) else {
            log::warn!("an unlock request had the wrong key");
            return Err(Box::new((RequestError::WrongKey, worker)));
        };
        let started = match UnlockedState::open(self.host, self.shared, self.identity, vault) {
            Ok(state) => state.into_event_loop(self.host, self.shared, worker),
            Err(fatal) => Err(Box::new((fatal, worker))),
        };
        started.map_err(|failed| {
            let message = error_chain::format(&failed.0);
            log::error!("cannot unlock this manager: {message}");
            Box::new((RequestError::Host(message), failed.1))
        })
    }
}
