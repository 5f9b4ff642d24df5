//! The event loop of a locked manager. Without its unlock key it can read neither its Raft log nor
//! its credentials, so it has no connections to other nodes.
//!
//! Its tasks keep running under the rules for a disconnected worker, and its ports stay open. On
//! unlock, the log and credentials are opened and the running worker is handed to the normal event
//! loop unchanged.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::mpsc::SyncSender;

use async_channel::Receiver;

use crate::base::error_chain;
use crate::daemon::event_loop::wait::{Sources, Wake, wait};
use crate::daemon::event_loop::{self, EventLoop, reply};
use crate::daemon::handle::{Event, RequestError, Shared, SwarmState};
use crate::daemon::lifecycle::node::Host;
use crate::daemon::lifecycle::start::TaskRunner;
use crate::daemon::storage::identity::Identity;
use crate::host::net::address;
use crate::host::os::alarm::Alarm;
use crate::host::secrets::vault::Locked;
use crate::logic::worker::io::{Input, Output};
use crate::model::security::unlock_key::UnlockKey;

/// How the locked state ended.
pub(in crate::daemon) enum After {
    Unlocked(Box<EventLoop>),
    /// The daemon is stopping.
    Stopped,
    /// The node has left its swarm.
    Left,
}

/// A request that may end the locked state.
enum Word {
    Unlock { key: UnlockKey, answer: SyncSender<Result<(), RequestError>> },
    Leave,
    GoDown,
    Stop,
}

/// The state of a locked node.
struct Waiting {
    host: Arc<Host>,
    shared: Arc<Shared>,
    identity: Identity,
    hands: TaskRunner,
    inputs: VecDeque<Input>,
}

/// Runs the worker until the manager is unlocked, the daemon stops or the node leaves.
pub(in crate::daemon) async fn run(
    host: &Arc<Host>,
    shared: &Arc<Shared>,
    identity: Identity,
    locked: Locked,
    hands: TaskRunner,
    events: &Receiver<Event>,
) -> After {
    log::warn!("the keys of this manager are locked: unlock it with `skep unlock`");
    let (host, shared) = (Arc::clone(host), Arc::clone(shared));
    let inputs = VecDeque::from([Input::Interfaces(address::interface_addresses()), Input::Tick]);
    let mut node = Waiting { host, shared, identity, hands, inputs };
    let exits = node.host.runtime.events();
    let mut alarm = Alarm::default();
    loop {
        node.turn();
        let deadline = node.hands.worker.deadline();
        let sources = Sources { events, exits: &exits, gossip: None };
        let word = match wait(sources, deadline, &node.host.clock, &mut alarm).await {
            Wake::Event(event) => node.take(event),
            Wake::Deadline => None,
            Wake::Closed => Some(Word::Stop),
        };
        match word {
            None => {}
            Some(Word::Unlock { key, answer }) => match node.unlock(&locked, &key) {
                Ok(unlocked) => {
                    unlocked.tell_api();
                    reply(&answer, Ok(()));
                    return After::Unlocked(unlocked);
                }
                Err(failed) => {
                    node = failed.0;
                    reply(&answer, Err(failed.1));
                }
            },
            Some(Word::Leave) => {
                event_loop::publish(&node.shared, SwarmState::Inactive);
                let TaskRunner { proxy: plane, actions: acts, .. } = node.hands;
                node.host.leave(acts, || plane.stop(), node.identity, events).await;
                return After::Left;
            }
            Some(Word::GoDown) => {
                node.host.write_mesh_cache(node.hands.worker.mesh_records());
                let TaskRunner { proxy: plane, actions: acts, .. } = &mut node.hands;
                node.host.stop_tasks_for_shutdown(acts, plane, events).await;
                node.hands.proxy.stop();
                return After::Stopped;
            }
            Some(Word::Stop) => {
                node.host.write_mesh_cache(node.hands.worker.mesh_records());
                node.hands.proxy.stop();
                return After::Stopped;
            }
        }
    }
}

impl Waiting {
    /// Opens the log and credentials with `key`.
    fn unlock(
        self,
        locked: &Locked,
        key: &UnlockKey,
    ) -> Result<Box<EventLoop>, Box<(Self, RequestError)>> {
        let Some(vault) = locked.unlock(key) else {
            log::warn!("somebody tried to unlock this manager with another key");
            return Err(Box::new((self, RequestError::WrongKey)));
        };
        let Self { host, shared, identity, hands, inputs } = self;
        match Host::unlock_node(&host, &identity, &shared, vault, hands) {
            Ok(event_loop) => {
                log::info!("this manager is unlocked");
                Ok(Box::new(event_loop))
            }
            Err(failed) => {
                let (fatal, hands) = *failed;
                let failure = RequestError::Host(error_chain::format(&fatal));
                log::error!("cannot unlock this manager: {failure}");
                Err(Box::new((Self { host, shared, identity, hands, inputs }, failure)))
            }
        }
    }

    /// Passes task events to the worker and rejects requests that need the store.
    fn take(&mut self, event: Event) -> Option<Word> {
        match event {
            Event::Unlock { key, reply_tx: answer } => return Some(Word::Unlock { key, answer }),
            Event::Leave { force: false, reply_tx: answer } => {
                reply(&answer, Err(RequestError::LockedLeave))
            }
            Event::Leave { force: true, reply_tx: answer } => {
                self.hands.actions.set_leave_reply(answer);
                return Some(Word::Leave);
            }
            Event::HostShutdown { reply_tx: answer } => {
                log::info!("the machine goes down");
                self.hands.actions.set_leave_reply(answer);
                return Some(Word::GoDown);
            }
            Event::Stop => return Some(Word::Stop),
            Event::Init { request, reply_tx: answer } => reply(
                &answer,
                Err(if request.force_new_cluster {
                    RequestError::Locked
                } else {
                    RequestError::AlreadySwarm
                }),
            ),
            Event::Join { reply_tx: answer, .. } => reply(&answer, Err(RequestError::AlreadySwarm)),
            Event::Command { reply_tx: answer, .. }
            | Event::ChangeTrust { reply_tx: answer, .. }
            | Event::ChangeLock { reply_tx: answer, .. } => {
                reply(&answer, Err(RequestError::Locked))
            }
            Event::Tokens { reply_tx: answer } => reply(&answer, Err(RequestError::Locked)),
            Event::Volumes(query) => reply(&query.answer, Err(RequestError::Locked)),
            Event::LocalTasks { reply_tx: answer } => reply(&answer, Ok(self.hands.worker.tasks())),
            Event::UnlockKey { reply_tx: answer } => reply(&answer, Err(RequestError::Locked)),
            Event::ActionFinished { task, outcome } => {
                let outcome = self.hands.actions.action_finished(task, outcome);
                self.inputs.push_back(Input::ActionFinished { task, outcome });
            }
            Event::ImageMissing { image, task, work } => {
                self.hands.actions.wait_for_image(image, task, work)
            }
            Event::PullFinished { image, pulled } => {
                self.inputs.extend(self.hands.actions.pull_finished(&image, &pulled));
            }
            Event::Mounted { point } => self.inputs.extend(self.hands.actions.mounted(&point)),
            Event::ProbeFinished { task, probed } => {
                self.hands.actions.probe_finished();
                self.inputs.push_back(Input::ProbeFinished { task, result: probed });
            }
            Event::Exited { task, exit } => self.inputs.push_back(Input::Exited { task, exit }),
            Event::RoutesApplied { generation, refused } => {
                self.shared.set_refused_ports(&refused);
                self.inputs.push_back(Input::RoutesApplied { generation, refused });
            }
            // There are no connections. Log and exec requests are dropped, which closes their
            // channels.
            Event::Logs { .. }
            | Event::CheckImages { .. }
            | Event::Exec { .. }
            | Event::Rpc(_)
            | Event::Gossip
            | Event::Persisted { .. }
            | Event::PersistFailed { .. }
            | Event::SnapshotSaved { .. }
            | Event::SnapshotFailed { .. } => {}
        }
        None
    }

    /// Steps the worker until its input queue is empty.
    fn turn(&mut self) {
        let now = self.host.clock.now();
        let TaskRunner { worker, proxy: plane, actions: acts } = &mut self.hands;
        if worker.deadline().is_some_and(|deadline| deadline <= now.mono) {
            self.inputs.push_back(Input::Tick);
        }
        let mut out = Vec::new();
        while let Some(input) = self.inputs.pop_front() {
            worker.step(now, input, &mut out);
            for output in out.drain(..) {
                match output {
                    Output::RunAction { task, action, record } => acts.submit(task, action, record),
                    Output::CancelPrepare { task } => self.inputs.extend(acts.cancel_prepare(task)),
                    Output::Probe { task, probe } => acts.probe(task, probe),
                    Output::Lease { until } => acts.renew_lease(until),
                    Output::Seal(contents) => acts.seal(contents),
                    Output::Waiting { task, reason } => log::warn!("task {task}: {reason}"),
                    Output::PersistFence { fence } => acts.persist_fence(fence),
                    Output::Routes { generation, table, first_error: left_out } => {
                        plane.set_routes(generation, table, left_out);
                    }
                    // The status is reported at the start of the first session.
                    Output::Report(_) => {}
                }
            }
        }
    }
}
