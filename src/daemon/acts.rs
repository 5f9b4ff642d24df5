//! Carries out the worker's actions on a bounded pool of threads that end when idle.
//!
//! What runs and what waits, `lanes` says: eight pulls from a dead registry cannot keep a container
//! from being stopped or another from being started, nor can a card that stalls. Beside the lanes run
//! the probes of health checks.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::SyncSender;

use async_channel::Receiver;

use super::brain::{Events, reply};
use super::facts;
use super::handle::{Event, Failure};
use super::lanes::{Absent, Begin, Kind, Lanes};
use super::mount_waits::MountWaits;
use super::steps::{Performed, Steps, Work};
use crate::base::id::TaskId;
use crate::base::time::Time;
use crate::host::images::Lease;
use crate::logic::manager::io::{Assignments, Fence};
use crate::logic::worker::io::{Action, Found, Input, Outcome, Probe, Record};
use crate::model::delivery::Contents;
use crate::model::node::NodeDescription;

/// How long a leaving node waits for actions under way: shorter than a command line waits.
const GIVE_UP_WAIT: std::time::Duration = std::time::Duration::from_secs(20);

/// Probes of health checks at once; more wait for their turn. Each is a thread and a runc of 2 MiB while it
/// lasts, which may be its whole time-out. Few of them start at once (`host::runtime`).
const PROBES_MAX: usize = 64;

/// The lanes and their threads.
#[derive(Debug)]
pub(super) struct Acts {
    steps: Arc<Steps>,
    events: Events,
    lanes: Lanes<Work>,
    /// Pulls under way; the flag ends one that nobody waits for any more.
    pulls: BTreeMap<Absent, Arc<AtomicBool>>,
    mount_waits: MountWaits,
    probing: usize,
    /// One of a task at most.
    probes: VecDeque<(TaskId, Probe)>,
    /// Tasks that nothing is done to before a leader has told of them: they have no record.
    unread: BTreeSet<TaskId>,
    leaving: Option<SyncSender<Result<(), Failure>>>,
    /// The daemon was told to stop while the node left.
    stop_after: bool,
}

impl Acts {
    pub(super) fn new(steps: Arc<Steps>, unread: BTreeSet<TaskId>, events: Events) -> Self {
        Self {
            steps,
            events,
            lanes: Lanes::new(),
            pulls: BTreeMap::new(),
            mount_waits: MountWaits::default(),
            probing: 0,
            probes: VecDeque::new(),
            unread,
            leaving: None,
            stop_after: false,
        }
    }

    pub(super) fn current_description(&self) -> NodeDescription {
        facts::as_of_now(self.steps.description(), &self.steps.runtime)
    }

    /// Remembers who is to be told when everything is removed.
    pub(super) fn leaving(&mut self, answer: SyncSender<Result<(), Failure>>) {
        self.leaving = Some(answer);
    }

    /// Who is to be told when everything is removed.
    pub(super) fn take_leaving(&mut self) -> Option<SyncSender<Result<(), Failure>>> {
        self.leaving.take()
    }

    /// Nothing more is begun or made.
    pub(super) fn close(&mut self) {
        self.steps.close();
        self.lanes.clear();
        self.pulls.values().for_each(|unwanted| unwanted.store(true, Ordering::Relaxed));
        // Those under way end with their containers.
        self.probes.clear();
    }

    /// The daemon ends when the node has left.
    pub(super) fn stop_after_leaving(&mut self) {
        log::info!("stopping when the node has left");
        self.stop_after = true;
    }

    /// The node leaves: nothing more is begun, and what is under way ends at its next step. Returns
    /// when it has, or after a while: a registry that does not answer is waited for, but nothing is made
    /// afterwards.
    pub(super) async fn give_up(&mut self, events: &Receiver<Event>) {
        self.close();
        let all = async {
            while !self.lanes.is_idle() {
                match events.recv().await {
                    Ok(Event::Acted { task, .. } | Event::Absent { task, .. }) => {
                        self.lanes.ended(task);
                    }
                    Ok(Event::Pulled { image, .. }) => {
                        self.lanes.pulled(&image);
                    }
                    Ok(
                        Event::Command { answer, .. }
                        | Event::ChangeTrust { answer, .. }
                        | Event::ChangeLock { answer, .. },
                    ) => reply(&answer, Err(Failure::NoSwarm)),
                    Ok(Event::UnlockKey { answer }) => reply(&answer, Err(Failure::NoSwarm)),
                    Ok(Event::Unlock { answer, .. }) => reply(&answer, Err(Failure::NoSwarm)),
                    Ok(Event::Leave { answer, .. }) => reply(&answer, Err(Failure::NotInSwarm)),
                    Ok(Event::Init { answer, .. }) => reply(&answer, Err(Failure::AlreadySwarm)),
                    Ok(Event::Join { answer, .. }) => reply(&answer, Err(Failure::AlreadySwarm)),
                    Ok(Event::Tokens { answer }) => reply(&answer, Err(Failure::NoSwarm)),
                    Ok(Event::GoDown { answer }) => reply(&answer, Err(Failure::NoSwarm)),
                    Ok(Event::Stop) => self.stop_after_leaving(),
                    Ok(_) => {}
                    Err(_) => return,
                }
            }
        };
        let late = async {
            smol::Timer::after(GIVE_UP_WAIT).await;
            log::warn!("some tasks are still being made; what they leave goes at the next start");
        };
        smol::future::or(all, late).await;
        if self.stop_after && self.events.send(Event::Stop).await.is_err() {
            log::debug!("nobody is left to be stopped");
        }
    }

    /// What is here of tasks without a record that all assignments of a leader name; the others of
    /// them are removed.
    pub(super) fn found_late(&mut self, assignments: &Assignments) -> Vec<Found> {
        if self.unread.is_empty() || !assignments.complete {
            return Vec::new();
        }
        let unread = std::mem::take(&mut self.unread);
        let found = self.steps.found_late(&unread, assignments);
        let named: BTreeSet<_> = found.iter().map(|found| found.task.id).collect();
        for task in &unread - &named {
            let steps = Arc::clone(&self.steps);
            smol::unblock(move || steps.discard(task)).detach();
        }
        found
    }

    /// Begins an action, or queues it.
    pub(super) fn begin(&mut self, task: TaskId, action: Action, record: Option<Box<Record>>) {
        let kind = match action {
            Action::Prepare(_) => Kind::Making,
            Action::Stop | Action::Kill if record.is_none() => Kind::Signal,
            Action::Start { .. }
            | Action::Stop
            | Action::Kill
            | Action::Clean
            | Action::Remove
            | Action::Remember => Kind::Quick,
        };
        self.lanes.push(kind, task, Work { action, record, lease: None });
        self.next();
    }

    /// Begins a probe, or queues it.
    pub(super) fn probe(&mut self, task: TaskId, probe: Probe) {
        self.probes.push_back((task, probe));
        self.next_probe();
    }

    /// A probe ended: the next one begins.
    pub(super) fn probed(&mut self) {
        self.probing = self.probing.saturating_sub(1);
        self.next_probe();
    }

    fn next_probe(&mut self) {
        if self.probing >= PROBES_MAX {
            return;
        }
        let Some((task, probe)) = self.probes.pop_front() else { return };
        self.probing += 1;
        let (steps, events) = (Arc::clone(&self.steps), self.events.clone());
        smol::unblock(move || {
            let probed = steps.probe(task, &probe);
            if events.send_blocking(Event::Probed { task, probed }).is_err() {
                log::debug!("task {task}: a probe ended after the daemon stopped");
            }
        })
        .detach();
    }

    /// Keeps a fence, without a word on how that went.
    pub(super) fn keep_fence(&self, fence: Fence) {
        let steps = Arc::clone(&self.steps);
        smol::unblock(move || steps.keep_fence(fence)).detach();
    }

    /// Replaces the sealed copies in the background.
    pub(super) fn seal(&self, contents: Contents) {
        let sealed = Arc::clone(&self.steps.sealed);
        sealed.set(contents);
        smol::unblock(move || sealed.flush()).detach();
    }

    /// Renews the lease that the shims hold: some bytes in memory, so that nobody waits for it.
    pub(super) fn renew_lease(&self, until: Option<Time>) {
        self.steps.renew_lease(until);
    }

    /// An action ended: the next one of its lane begins. Returns the outcome for the worker.
    pub(super) fn ended(&mut self, task: TaskId, outcome: Outcome) -> Outcome {
        self.lanes.ended(task);
        self.next();
        self.mount_waits.update(task, outcome, &self.events)
    }

    /// A file system was mounted: returns the inputs that wake the tasks that wait for it.
    pub(super) fn mounted(&mut self, point: &str) -> Vec<Input> {
        self.mount_waits.mounted(point)
    }

    /// An action waits for an image, which is pulled.
    pub(super) fn absent(&mut self, image: Absent, task: TaskId, work: Work) {
        self.lanes.absent(image, task, work);
        self.next();
    }

    /// A task that is being prepared need not be: if it waits for its image, that has ended.
    pub(super) fn unwanted(&mut self, task: TaskId) -> Option<Input> {
        let (_, image) = self.lanes.withdraw(task)?;
        if let Some(unwanted) = image.and_then(|image| self.pulls.get(&image)) {
            unwanted.store(true, Ordering::Relaxed);
        }
        let err = "it is not wanted any more".to_owned();
        let outcome = Outcome::Failed { err, temporary: true, starting: false };
        Some(Input::Acted { task, outcome })
    }

    /// A pull ended: who waited for it goes on, or is told here why it cannot.
    pub(super) fn pulled(
        &mut self,
        image: &Absent,
        pulled: &Result<Arc<Lease>, Outcome>,
    ) -> Vec<Input> {
        let mut told = Vec::new();
        let unwanted = self.pulls.remove(image).is_some_and(|it| it.load(Ordering::Relaxed));
        for (task, work) in self.lanes.pulled(image) {
            match pulled {
                Ok(lease) => {
                    let work = Work { lease: Some(Arc::clone(lease)), ..work };
                    self.lanes.push(Kind::Making, task, work);
                }
                // It came when the pull had been given up.
                Err(_) if unwanted => self.lanes.absent(image.clone(), task, work),
                Err(outcome) => told.push(Input::Acted { task, outcome: outcome.clone() }),
            }
        }
        self.next();
        told
    }

    /// Begins what may begin now.
    fn next(&mut self) {
        while let Some(begin) = self.lanes.next() {
            let (steps, events) = (Arc::clone(&self.steps), self.events.clone());
            let unwanted = Arc::new(AtomicBool::new(false));
            let mut credentials = None;
            if let Begin::Pull(image) = &begin {
                credentials = self.lanes.newest_waiting(image).and_then(Work::credentials);
                self.pulls.insert(image.clone(), Arc::clone(&unwanted));
            }
            smol::unblock(move || {
                let (what, event) = match begin {
                    Begin::Act(task, work) => {
                        let event = match steps.perform(task, work) {
                            Performed::Ended(outcome) => Event::Acted { task, outcome },
                            Performed::Absent(image, work) => Event::Absent { image, task, work },
                        };
                        (format!("an action of task {task}"), event)
                    }
                    Begin::Pull(image) => {
                        let pulled = steps.pull(&image.name, credentials.as_ref(), &unwanted);
                        (format!("a pull of {}", image.name), Event::Pulled { image, pulled })
                    }
                };
                if events.send_blocking(event).is_err() {
                    log::debug!("{what} ended after the daemon stopped");
                }
            })
            .detach();
        }
    }
}
