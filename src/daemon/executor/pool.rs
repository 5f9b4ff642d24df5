//! Executes the worker's actions on a bounded pool of threads that exit when idle.
//!
//! `lanes` schedules the actions in separate queues, so that neither pulls from a dead registry nor
//! a stalled SD card can block stopping or starting a container. Health check probes run outside
//! those queues.

use std::collections::VecDeque;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use skep_archive::mounts::Mounted;
use skep_base::id::TaskId;
use skep_base::time::Time;
use skep_host::images::Lease;
use skep_logic::worker::io::{Action, Input, Outcome, PersistedTask, Probe};
use skep_logic::worker_protocol::Assignments;
use skep_model::cluster::Fence;
use skep_model::deployment::Hook;
use skep_model::protocol::delivery::Contents;

use super::ExecutorEvent;
use crate::executor::actions::{ActionResult, ActionRunner, Work};
use crate::executor::device_watches::DeviceWatches;
use crate::executor::disk_watches::{self, DiskWatches};
use crate::executor::lanes::{Job, LaneKind, Lanes, MissingImage};
use crate::executor::mount_waits::MountWaits;
use crate::sink::Sink;

/// Maximum concurrent health check probes; further ones are queued. Each costs a thread and a 2 MiB
/// runc process, possibly for its whole timeout. `host::runtime` limits how many start at once.
const PROBES_MAX: usize = 64;

/// The action executor.
#[derive(Debug)]
pub(crate) struct ActionPool {
    steps: Arc<ActionRunner>,
    events: Sink<ExecutorEvent>,
    lanes: Lanes<Work>,
    /// Running pulls. Setting the flag cancels a pull that no task needs any more.
    pulls: BTreeMap<MissingImage, Arc<AtomicBool>>,
    mount_waits: MountWaits,
    pub(super) disk_watches: DiskWatches,
    pub(super) device_watches: DeviceWatches,
    running_probes: usize,
    /// Queued probes, at most one per task.
    probes: VecDeque<(TaskId, Probe)>,
    /// Tasks found without a record. They are left untouched until a leader sends its assignments.
    unrecorded: BTreeSet<TaskId>,
    pub(super) is_recovering: bool,
}

impl ActionPool {
    pub(crate) fn new(
        steps: Arc<ActionRunner>,
        unrecorded: BTreeSet<TaskId>,
        events: Sink<ExecutorEvent>,
    ) -> Self {
        Self {
            steps,
            device_watches: DeviceWatches::new(events.clone()),
            events,
            lanes: Lanes::new(),
            pulls: BTreeMap::new(),
            mount_waits: MountWaits::default(),
            disk_watches: DiskWatches::default(),
            running_probes: 0,
            probes: VecDeque::new(),
            unrecorded,
            is_recovering: false,
        }
    }

    /// Discards queued work, cancels pulls and prevents new resources from being created.
    pub(crate) fn close(&mut self) {
        self.steps.close();
        self.lanes.clear();
        self.pulls.values().for_each(|cancelled| cancelled.store(true, Ordering::Relaxed));
        // Running probes exit with their containers.
        self.probes.clear();
    }

    /// Whether no action, pull or recovery is running.
    pub(crate) fn is_idle(&self) -> bool {
        self.lanes.is_idle() && !self.is_recovering
    }

    /// After [`Self::close`], records that an action or a pull has ended, and drops its result.
    pub(crate) fn discard(&mut self, event: &ExecutorEvent) {
        self.is_recovering &= !matches!(event, ExecutorEvent::Recovered(_));
        if let ExecutorEvent::ActionFinished { task, .. }
        | ExecutorEvent::ImageMissing { task, .. } = event
        {
            self.lanes.action_finished(*task);
        } else if let ExecutorEvent::PullFinished { image, .. } = event {
            self.lanes.pull_finished(image);
        }
    }

    /// Resolves the tasks without a record: reports those that are assigned and removes the others.
    pub(crate) fn recover(&mut self, assignments: Box<Assignments>) {
        self.is_recovering = true;
        let mut unrecorded = std::mem::take(&mut self.unrecorded);
        let (steps, events) = (Arc::clone(&self.steps), self.events.clone());
        smol::unblock(move || {
            let recovered = steps.recover_from_assignments(&unrecorded, &assignments);
            unrecorded.retain(|id| recovered.iter().all(|it| it.task.id != *id));
            if events.send_blocking(ExecutorEvent::Recovered(recovered)) {
                for (task, steps) in unrecorded.into_iter().zip(std::iter::repeat(steps)) {
                    smol::unblock(move || steps.remove_orphan(task)).detach();
                }
            }
        })
        .detach();
    }

    /// Starts or queues an action.
    pub(crate) fn submit(
        &mut self,
        task: TaskId,
        action: Action,
        record: Option<Box<PersistedTask>>,
    ) {
        let lane = match action {
            Action::Prepare(_) => LaneKind::Create,
            Action::CheckConnections { .. } => LaneKind::Signal,
            Action::Stop | Action::Kill if record.is_none() => LaneKind::Signal,
            Action::Start { .. }
            | Action::SetGate(_)
            | Action::Stop
            | Action::Kill
            | Action::Clean
            | Action::Remove
            | Action::Persist => LaneKind::Other,
        };
        self.lanes.push(lane, task, Work { action, record, lease: None });
        self.dispatch();
    }

    /// Starts or queues a probe.
    pub(crate) fn probe(&mut self, task: TaskId, probe: Probe) {
        self.probes.push_back((task, probe));
        self.dispatch_probe();
    }

    /// Records that a probe finished and starts the next one.
    pub(crate) fn probe_finished(&mut self) {
        self.running_probes = self.running_probes.saturating_sub(1);
        self.dispatch_probe();
    }

    fn dispatch_probe(&mut self) {
        if self.running_probes >= PROBES_MAX {
            return;
        }
        let Some((task, probe)) = self.probes.pop_front() else { return };
        self.running_probes += 1;
        let (steps, events) = (Arc::clone(&self.steps), self.events.clone());
        smol::unblock(move || {
            let result = steps.probe(task, &probe);
            if !events.send_blocking(ExecutorEvent::ProbeFinished { task, result }) {
                log::debug!("task {task}: a probe ended after the daemon stopped");
            }
        })
        .detach();
    }

    /// Runs a task's hooks in the background. They end at the latest with the container.
    pub(crate) fn run_hooks(&self, task: TaskId, hooks: Vec<Hook>) {
        let (runtime, events) = (Arc::clone(&self.steps.runtime), self.events.clone());
        smol::unblock(move || {
            let result = smol::block_on(super::hooks::run(runtime, task, hooks));
            if !events.send_blocking(ExecutorEvent::HooksFinished { task, result }) {
                log::debug!("task {task}: its hooks ended after the daemon stopped");
            }
        })
        .detach();
    }

    /// Persists a fence in the background. The result is not reported.
    pub(crate) fn persist_fence(&self, fence: Fence) {
        let steps = Arc::clone(&self.steps);
        smol::unblock(move || steps.persist_fence(fence)).detach();
    }

    /// Replaces the encrypted copies on disk in the background.
    pub(crate) fn seal(&self, contents: Contents) {
        let sealed = Arc::clone(&self.steps.sealed);
        sealed.set(contents);
        smol::unblock(move || sealed.flush()).detach();
    }

    /// Applies the claims to every later action, and persists them in the background.
    pub(crate) fn set_claims(&self, claims: skep_model::volume_copy::Claims) {
        let volumes = Arc::clone(self.steps.data_store.volumes());
        if volumes.set_claims(claims) {
            let runtime = Arc::clone(&self.steps.runtime);
            smol::unblock(move || {
                volumes.persist_claims();
                volumes.set_superseded_aside(&*runtime);
            })
            .detach();
        }
    }

    /// Renews the shims' lease. This only writes a few bytes in memory, so it does not block.
    pub(crate) fn renew_lease(&self, until: Option<Time>) {
        self.steps.renew_lease(until);
    }

    /// Records that an action finished and starts the next one. Returns the outcome for the worker.
    pub(crate) fn action_finished(&mut self, task: TaskId, outcome: Outcome) -> Outcome {
        self.lanes.action_finished(task);
        self.dispatch();
        match outcome {
            Outcome::Started { .. } => self.find_disks(vec![task]),
            Outcome::Cleaned | Outcome::Removed => self.disk_watches.remove(task),
            _ => {}
        }
        let outcome = self.device_watches.update(task, outcome, &self.steps.runtime);
        self.mount_waits.update(task, outcome, &self.events)
    }

    /// Watches the devices of tasks that were found running. Returns the inputs that stop those
    /// whose devices have changed while no daemon was running.
    pub(crate) fn watch_devices(&mut self, tasks: &[TaskId]) -> Vec<Input> {
        for task in tasks {
            self.device_watches.watch_running(*task, &self.steps.runtime);
        }
        self.device_watches.check_all()
    }

    /// Looks up the disks of running tasks in the background, for [`Self::watch_disks`].
    pub(crate) fn find_disks(&self, tasks: Vec<TaskId>) {
        let (runtime, events) = (Arc::clone(&self.steps.runtime), self.events.clone());
        smol::unblock(move || {
            tasks.into_iter().for_each(|it| disk_watches::find(&runtime, it, &events))
        })
        .detach();
    }

    pub(crate) fn watch_disks(&mut self, task: TaskId, disks: Vec<Mounted>) {
        self.disk_watches.add(task, disks, &self.events);
    }

    /// A file system was mounted: returns the inputs that wake the tasks that wait for it.
    pub(crate) fn mounted(&mut self, point: &str) -> Vec<Input> {
        self.mount_waits.mounted(point)
    }

    /// Parks an action until its missing image has been pulled.
    pub(crate) fn wait_for_image(&mut self, image: MissingImage, task: TaskId, work: Work) {
        self.lanes.wait_for_image(image, task, work);
        self.dispatch();
    }

    /// Cancels the preparation of a task if it is waiting for its image. Returns the failure to
    /// pass to the worker.
    pub(crate) fn cancel_prepare(&mut self, task: TaskId) -> Option<Input> {
        let (_, image) = self.lanes.cancel_wait(task)?;
        if let Some(cancelled) = image.and_then(|image| self.pulls.get(&image)) {
            cancelled.store(true, Ordering::Relaxed);
        }
        let err = "the task is no longer needed".to_owned();
        let outcome = Outcome::Failed { err: err.into(), temporary: true, starting: false };
        Some(Input::ActionFinished { task, outcome })
    }

    /// Handles a finished pull: requeues the actions that waited for it, or returns their failures.
    pub(crate) fn pull_finished(
        &mut self,
        image: &MissingImage,
        pulled: &Result<Arc<Lease>, Outcome>,
    ) -> Vec<Input> {
        let mut failures = Vec::new();
        let cancelled = self.pulls.remove(image).is_some_and(|it| it.load(Ordering::Relaxed));
        for (task, work) in self.lanes.pull_finished(image) {
            match pulled {
                Ok(lease) => {
                    let work = Work { lease: Some(Arc::clone(lease)), ..work };
                    self.lanes.push(LaneKind::Create, task, work);
                }
                // The action arrived after the pull was cancelled, so pull again.
                Err(_) if cancelled => self.lanes.wait_for_image(image.clone(), task, work),
                Err(outcome) => {
                    failures.push(Input::ActionFinished { task, outcome: outcome.clone() })
                }
            }
        }
        self.dispatch();
        failures
    }

    /// Starts all work that the queues allow.
    fn dispatch(&mut self) {
        while let Some(job) = self.lanes.next_job() {
            let (steps, events) = (Arc::clone(&self.steps), self.events.clone());
            let cancelled = Arc::new(AtomicBool::new(false));
            let mut credentials = None;
            if let Job::Pull(image) = &job {
                credentials = self.lanes.newest_waiting(image).and_then(Work::credentials);
                self.pulls.insert(image.clone(), Arc::clone(&cancelled));
            }
            smol::unblock(move || {
                let (description, event) = match job {
                    Job::Action(task, work) => {
                        let event = match steps.perform(task, work) {
                            ActionResult::Finished(outcome) => {
                                ExecutorEvent::ActionFinished { task, outcome }
                            }
                            ActionResult::NeedsImage(image, work) => {
                                ExecutorEvent::ImageMissing { image, task, work }
                            }
                        };
                        (format!("an action of task {task}"), event)
                    }
                    Job::Pull(image) => {
                        let pulled = steps.pull(&image.name, credentials.as_ref(), &cancelled);
                        (
                            format!("a pull of {}", image.name),
                            ExecutorEvent::PullFinished { image, pulled },
                        )
                    }
                };
                if !events.send_blocking(event) {
                    log::debug!("{description} ended after the daemon stopped");
                }
            })
            .detach();
        }
    }
}
