//! Executes the worker's actions on a bounded pool of threads that exit when idle.
//!
//! `lanes` schedules the actions in separate queues, so that neither pulls from a dead registry nor
//! a stalled SD card can block stopping or starting a container. Health check probes run outside
//! those queues.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::SyncSender;

use async_channel::Receiver;

use crate::base::id::TaskId;
use crate::base::time::Time;
use crate::daemon::event_loop::{Events, reply};
use crate::daemon::executor::lanes::{Absent, Begin, Kind, Lanes};
use crate::daemon::executor::mount_waits::MountWaits;
use crate::daemon::executor::steps::{Performed, Steps, Work};
use crate::daemon::handle::{Event, Failure};
use crate::daemon::node_info;
use crate::host::images::Lease;
use crate::logic::manager::io::{Assignments, Fence};
use crate::logic::worker::io::{Action, Found, Input, Outcome, Probe, Record};
use crate::model::delivery::Contents;
use crate::model::node::NodeDescription;

/// How long a leaving node waits for running actions. Shorter than the CLI's timeout.
const GIVE_UP_WAIT: std::time::Duration = std::time::Duration::from_secs(20);

/// Maximum concurrent health check probes; further ones are queued. Each costs a thread and a 2 MiB
/// runc process, possibly for its whole timeout. `host::runtime` limits how many start at once.
const PROBES_MAX: usize = 64;

/// The action executor.
#[derive(Debug)]
pub(in crate::daemon) struct Acts {
    steps: Arc<Steps>,
    events: Events,
    lanes: Lanes<Work>,
    /// Running pulls. Setting the flag cancels a pull that no task needs any more.
    pulls: BTreeMap<Absent, Arc<AtomicBool>>,
    mount_waits: MountWaits,
    probing: usize,
    /// Queued probes, at most one per task.
    probes: VecDeque<(TaskId, Probe)>,
    /// Tasks found without a record. They are left untouched until a leader sends its assignments.
    unread: BTreeSet<TaskId>,
    leaving: Option<SyncSender<Result<(), Failure>>>,
    /// The daemon received a stop request while the node was leaving.
    stop_after: bool,
}

impl Acts {
    pub(in crate::daemon) fn new(
        steps: Arc<Steps>,
        unread: BTreeSet<TaskId>,
        events: Events,
    ) -> Self {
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

    pub(in crate::daemon) fn current_description(&self) -> NodeDescription {
        node_info::as_of_now(self.steps.description(), &self.steps.runtime)
    }

    /// Stores the channel that is notified when cleanup is complete.
    pub(in crate::daemon) fn leaving(&mut self, answer: SyncSender<Result<(), Failure>>) {
        self.leaving = Some(answer);
    }

    pub(in crate::daemon) fn take_leaving(&mut self) -> Option<SyncSender<Result<(), Failure>>> {
        self.leaving.take()
    }

    /// Discards queued work, cancels pulls and prevents new resources from being created.
    pub(in crate::daemon) fn close(&mut self) {
        self.steps.close();
        self.lanes.clear();
        self.pulls.values().for_each(|unwanted| unwanted.store(true, Ordering::Relaxed));
        // Running probes exit with their containers.
        self.probes.clear();
    }

    /// Defers a stop request until the node has left.
    pub(in crate::daemon) fn stop_after_leaving(&mut self) {
        log::info!("waiting for the node to leave before stopping");
        self.stop_after = true;
    }

    /// Cancels all work because the node is leaving. Running actions stop at their next step. Waits
    /// for them up to `GIVE_UP_WAIT`; an action that takes longer, such as a pull from an
    /// unresponsive registry, creates nothing afterwards.
    pub(in crate::daemon) async fn give_up(&mut self, events: &Receiver<Event>) {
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
            log::warn!(
                "some tasks are still being prepared; the next start removes their leftovers"
            );
        };
        smol::future::or(all, late).await;
        if self.stop_after && self.events.send(Event::Stop).await.is_err() {
            log::debug!("cannot requeue the stop request: the event queue is closed");
        }
    }

    /// Resolves the tasks without a record once complete assignments arrive: returns those that are
    /// still assigned and removes the others.
    pub(in crate::daemon) fn found_late(&mut self, assignments: &Assignments) -> Vec<Found> {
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

    /// Starts or queues an action.
    pub(in crate::daemon) fn begin(
        &mut self,
        task: TaskId,
        action: Action,
        record: Option<Box<Record>>,
    ) {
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

    /// Starts or queues a probe.
    pub(in crate::daemon) fn probe(&mut self, task: TaskId, probe: Probe) {
        self.probes.push_back((task, probe));
        self.next_probe();
    }

    /// Records that a probe finished and starts the next one.
    pub(in crate::daemon) fn probed(&mut self) {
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

    /// Persists a fence in the background. The result is not reported.
    pub(in crate::daemon) fn keep_fence(&self, fence: Fence) {
        let steps = Arc::clone(&self.steps);
        smol::unblock(move || steps.keep_fence(fence)).detach();
    }

    /// Replaces the encrypted copies on disk in the background.
    pub(in crate::daemon) fn seal(&self, contents: Contents) {
        let sealed = Arc::clone(&self.steps.sealed);
        sealed.set(contents);
        smol::unblock(move || sealed.flush()).detach();
    }

    /// Renews the shims' lease. This only writes a few bytes in memory, so it does not block.
    pub(in crate::daemon) fn renew_lease(&self, until: Option<Time>) {
        self.steps.renew_lease(until);
    }

    /// Records that an action finished and starts the next one. Returns the outcome for the worker.
    pub(in crate::daemon) fn ended(&mut self, task: TaskId, outcome: Outcome) -> Outcome {
        self.lanes.ended(task);
        self.next();
        self.mount_waits.update(task, outcome, &self.events)
    }

    /// A file system was mounted: returns the inputs that wake the tasks that wait for it.
    pub(in crate::daemon) fn mounted(&mut self, point: &str) -> Vec<Input> {
        self.mount_waits.mounted(point)
    }

    /// Parks an action until its missing image has been pulled.
    pub(in crate::daemon) fn absent(&mut self, image: Absent, task: TaskId, work: Work) {
        self.lanes.absent(image, task, work);
        self.next();
    }

    /// Cancels the preparation of a task if it is waiting for its image. Returns the failure to
    /// pass to the worker.
    pub(in crate::daemon) fn unwanted(&mut self, task: TaskId) -> Option<Input> {
        let (_, image) = self.lanes.withdraw(task)?;
        if let Some(unwanted) = image.and_then(|image| self.pulls.get(&image)) {
            unwanted.store(true, Ordering::Relaxed);
        }
        let err = "the task is no longer needed".to_owned();
        let outcome = Outcome::Failed { err, temporary: true, starting: false };
        Some(Input::Acted { task, outcome })
    }

    /// Handles a finished pull: requeues the actions that waited for it, or returns their failures.
    pub(in crate::daemon) fn pulled(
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
                // The action arrived after the pull was cancelled, so pull again.
                Err(_) if unwanted => self.lanes.absent(image.clone(), task, work),
                Err(outcome) => told.push(Input::Acted { task, outcome: outcome.clone() }),
            }
        }
        self.next();
        told
    }

    /// Starts all work that the queues allow.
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
