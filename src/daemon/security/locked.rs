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

use crate::base::chain;
use crate::daemon::event_loop::wait::{Sources, Wake, wait};
use crate::daemon::event_loop::{self, EventLoop, reply};
use crate::daemon::handle::{Event, Failure, Shared, SwarmState};
use crate::daemon::lifecycle::node::Host;
use crate::daemon::lifecycle::start::Hands;
use crate::daemon::storage::identity::Identity;
use crate::host::address;
use crate::host::os::alarm::Alarm;
use crate::host::vault::Locked;
use crate::logic::worker::io::{Input, Output};
use crate::model::unlock_key::UnlockKey;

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
    Unlock { key: UnlockKey, answer: SyncSender<Result<(), Failure>> },
    Leave,
    GoDown,
    Stop,
}

/// The state of a locked node.
struct Waiting {
    host: Arc<Host>,
    shared: Arc<Shared>,
    identity: Identity,
    hands: Hands,
    inputs: VecDeque<Input>,
}

/// Runs the worker until the manager is unlocked, the daemon stops or the node leaves.
pub(in crate::daemon) async fn run(
    host: &Arc<Host>,
    shared: &Arc<Shared>,
    identity: Identity,
    locked: Locked,
    hands: Hands,
    events: &Receiver<Event>,
) -> After {
    log::warn!("the keys of this manager are locked: unlock it with `skep unlock`");
    let (host, shared) = (Arc::clone(host), Arc::clone(shared));
    let inputs = VecDeque::from([Input::Links(address::links()), Input::Tick]);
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
                let Hands { plane, acts, .. } = node.hands;
                node.host.leave(acts, || plane.finish(), node.identity, events).await;
                return After::Left;
            }
            Some(Word::GoDown) => {
                node.host.keep_known(node.hands.worker.facts());
                let Hands { plane, acts, .. } = &mut node.hands;
                node.host.stop_what_runs(acts, plane, events).await;
                node.hands.plane.finish();
                return After::Stopped;
            }
            Some(Word::Stop) => {
                node.host.keep_known(node.hands.worker.facts());
                node.hands.plane.finish();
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
    ) -> Result<Box<EventLoop>, Box<(Self, Failure)>> {
        let Some(vault) = locked.open(key) else {
            log::warn!("somebody tried to unlock this manager with another key");
            return Err(Box::new((self, Failure::WrongKey)));
        };
        let Self { host, shared, identity, hands, inputs } = self;
        match Host::unlock_node(&host, &identity, &shared, vault, hands) {
            Ok(event_loop) => {
                log::info!("this manager is unlocked");
                Ok(Box::new(event_loop))
            }
            Err(failed) => {
                let (fatal, hands) = *failed;
                let failure = Failure::Host(chain::text(&fatal));
                log::error!("cannot unlock this manager: {failure}");
                Err(Box::new((Self { host, shared, identity, hands, inputs }, failure)))
            }
        }
    }

    /// Passes task events to the worker and rejects requests that need the store.
    fn take(&mut self, event: Event) -> Option<Word> {
        match event {
            Event::Unlock { key, answer } => return Some(Word::Unlock { key, answer }),
            Event::Leave { force: false, answer } => reply(&answer, Err(Failure::LockedLeave)),
            Event::Leave { force: true, answer } => {
                self.hands.acts.leaving(answer);
                return Some(Word::Leave);
            }
            Event::GoDown { answer } => {
                log::info!("the machine goes down");
                self.hands.acts.leaving(answer);
                return Some(Word::GoDown);
            }
            Event::Stop => return Some(Word::Stop),
            Event::Init { request, answer } => reply(
                &answer,
                Err(if request.force_new_cluster {
                    Failure::Locked
                } else {
                    Failure::AlreadySwarm
                }),
            ),
            Event::Join { answer, .. } => reply(&answer, Err(Failure::AlreadySwarm)),
            Event::Command { answer, .. }
            | Event::ChangeTrust { answer, .. }
            | Event::ChangeLock { answer, .. } => reply(&answer, Err(Failure::Locked)),
            Event::Tokens { answer } => reply(&answer, Err(Failure::Locked)),
            Event::Volumes(query) => reply(&query.answer, Err(Failure::Locked)),
            Event::LocalTasks { answer } => reply(&answer, Ok(self.hands.worker.tasks())),
            Event::UnlockKey { answer } => reply(&answer, Err(Failure::Locked)),
            Event::Acted { task, outcome } => {
                let outcome = self.hands.acts.ended(task, outcome);
                self.inputs.push_back(Input::Acted { task, outcome });
            }
            Event::Absent { image, task, work } => self.hands.acts.absent(image, task, work),
            Event::Pulled { image, pulled } => {
                self.inputs.extend(self.hands.acts.pulled(&image, &pulled));
            }
            Event::Mounted { point } => self.inputs.extend(self.hands.acts.mounted(&point)),
            Event::Probed { task, probed } => {
                self.hands.acts.probed();
                self.inputs.push_back(Input::Probed { task, probed });
            }
            Event::Exited { task, exit } => self.inputs.push_back(Input::Exited { task, exit }),
            Event::RoutesApplied { generation, refused } => {
                self.shared.note_refused(&refused);
                self.inputs.push_back(Input::RoutesApplied { generation, refused });
            }
            // There are no connections. Log and exec requests are dropped, which closes their
            // channels.
            Event::Logs { .. }
            | Event::CheckImages { .. }
            | Event::Exec { .. }
            | Event::Link(_)
            | Event::Gossip
            | Event::Persisted { .. }
            | Event::PersistRefused { .. }
            | Event::SnapshotSaved { .. }
            | Event::SnapshotRefused { .. } => {}
        }
        None
    }

    /// Steps the worker until its input queue is empty.
    fn turn(&mut self) {
        let now = self.host.clock.now();
        let Hands { worker, plane, acts } = &mut self.hands;
        if worker.deadline().is_some_and(|deadline| deadline <= now.mono) {
            self.inputs.push_back(Input::Tick);
        }
        let mut out = Vec::new();
        while let Some(input) = self.inputs.pop_front() {
            worker.step(now, input, &mut out);
            for output in out.drain(..) {
                match output {
                    Output::Act { task, action, record } => acts.begin(task, action, record),
                    Output::Unwanted { task } => self.inputs.extend(acts.unwanted(task)),
                    Output::Probe { task, probe } => acts.probe(task, probe),
                    Output::Lease { until } => acts.renew_lease(until),
                    Output::Seal(contents) => acts.seal(contents),
                    Output::Waiting { task, reason } => log::warn!("task {task}: {reason}"),
                    Output::KeepFence { fence } => acts.keep_fence(fence),
                    Output::Routes { generation, table, left_out } => {
                        plane.set(generation, table, left_out);
                    }
                    // The status is reported at the start of the first session.
                    Output::Report(_) => {}
                }
            }
        }
    }
}
