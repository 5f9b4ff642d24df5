//! Performs the volume moves of the cluster while this node is the leader.
//!
//! `logic::volume_moves` decides each step, and `volume_transfer` moves the data. All state that a
//! new leader needs is in the store. The coordinator's thread exists only while a move is
//! unfinished, and starts one more thread for each phase that is transferring data.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::Scope;
use std::time::{Duration, Instant};

use super::Api;
use super::engine::Engine;
use super::volume_transfer::{self, Pass, Transfer, TransferError};
use crate::daemon::exports::volume_moves::{self, Step};
use crate::daemon::handle::{Command, RequestError, View};
use crate::model::volume_move::{MoveCommand, Phase, VolumeMove};

/// The delay before a failed step is repeated, and between checks of the nodes' states.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The most phases that run at once, apart from those during which services are down. Others wait.
const JOBS_MAX: usize = 4;

/// The coordinator's state, which API handlers read.
#[derive(Debug, Default)]
pub(crate) struct Coordinator {
    state: Mutex<State>,
    woken: Condvar,
}

#[derive(Debug, Default)]
struct State {
    has_thread: bool,
    /// The store has changed, or a job has ended.
    is_woken: bool,
    /// By move id and phase. A job whose entry is obsolete stops at its next progress report.
    phases: BTreeMap<(u64, Phase), PhaseState>,
}

#[derive(Debug, Default)]
struct PhaseState {
    progress: Progress,
    is_running: bool,
    is_obsolete: bool,
    /// The most bytes that any attempt has done. Each attempt counts from zero.
    done_max: u64,
    failing_since: Option<Instant>,
    /// When the phase began to wait with a time limit.
    waiting_since: Option<Instant>,
    /// The source has responded to the abort of the move.
    is_source_aborted: bool,
    /// When the last job ended.
    ended: Option<Instant>,
}

impl PhaseState {
    fn record_progress(&mut self, phase: Phase, done: u64, total: u64) {
        // Progress does not extend the time for which a service may be down.
        if done > self.done_max && !phase.blocks_tasks() {
            self.failing_since = None;
        }
        self.done_max = self.done_max.max(done);
        self.progress = Progress { done, total, waiting: String::new() };
    }
}

/// The progress of a move's current phase.
#[derive(Clone, Debug, Default)]
pub(crate) struct Progress {
    pub(crate) done: u64,
    pub(crate) total: u64,
    /// Why nothing is being transferred, if that is known.
    pub(crate) waiting: String,
}

/// Makes the daemon start the coordinator whenever there is a move to perform.
pub(super) fn install(api: &Arc<Api>) {
    let weak = Arc::downgrade(api);
    let Some(signal) = api.engine.move_signal() else { return };
    signal.listen(Box::new(move || {
        let Some(api) = weak.upgrade() else { return };
        let mut state = api.moves.wake();
        if !state.has_thread {
            let thread_api = Arc::clone(&api);
            let spawned = super::spawn_thread("volume-moves", move || run(&thread_api));
            state.has_thread = spawned.inspect_err(|error| log::error!("{error}")).is_ok();
        }
    }));
}

impl Coordinator {
    /// Empty unless this node coordinates the move.
    pub(crate) fn progress(&self, current: &VolumeMove) -> Progress {
        let state = self.lock();
        state.phases.get(&key(current)).map(|it| it.progress.clone()).unwrap_or_default()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn wake(&self) -> MutexGuard<'_, State> {
        let mut state = self.lock();
        state.is_woken = true;
        self.woken.notify_one();
        state
    }

    fn update<T>(&self, current: &VolumeMove, change: impl FnOnce(&mut PhaseState) -> T) -> T {
        change(self.lock().phases.entry(key(current)).or_default())
    }

    /// Stops the jobs of all other phases, and forgets those that have no job.
    fn retain(&self, moves: &[&VolumeMove]) {
        self.lock().phases.retain(|entry, phase| {
            phase.is_obsolete = !moves.iter().any(|it| key(it) == *entry);
            phase.is_running || !phase.is_obsolete
        });
    }
}

const fn key(current: &VolumeMove) -> (u64, Phase) {
    (current.id, current.phase)
}

fn run(api: &Api) {
    loop {
        std::thread::scope(|scope| {
            while reconcile(api, scope) {
                let state = api.moves.lock();
                drop(api.moves.woken.wait_timeout_while(state, RETRY_DELAY, |it| !it.is_woken));
            }
            api.moves.retain(&[]);
        });
        let mut state = api.moves.lock();
        state.phases.clear();
        if !state.is_woken {
            state.has_thread = false;
            return;
        }
    }
}

/// Takes the next step of each move. Returns false if there is none, or this node does not lead.
fn reconcile<'scope>(api: &'scope Api, scope: &'scope Scope<'scope, '_>) -> bool {
    api.moves.lock().is_woken = false;
    let read_at = Instant::now();
    let view = match api.engine.view() {
        _ if api.stopping.load(Ordering::Acquire) => return false,
        Ok(view) if view.leader == view.node => view,
        Err(RequestError::Timeout | RequestError::Refused(_)) => return true,
        Ok(_) | Err(_) => return false,
    };
    let moves: Vec<_> = view.volume_moves.iter().filter(|it| !it.phase.is_finished()).collect();
    api.moves.retain(&moves);
    for current in &moves {
        if !take_step(api, &view, current, read_at) {
            continue;
        }
        let job = (*current).clone();
        let thread = std::thread::Builder::new().name("volume-move".to_owned());
        if let Err(error) = thread.spawn_scoped(scope, move || run_job(api, &job)) {
            log::error!("cannot start a thread for a volume move: {error}");
            api.moves.update(current, |it| it.is_running = false);
        }
    }
    !moves.is_empty()
}

/// Waits or aborts as the move's next step says. Returns true if the caller must start a job.
fn take_step(api: &Api, view: &View, current: &VolumeMove, read_at: Instant) -> bool {
    // The source must not stay frozen while the move waits for the target.
    let aborts_source = volume_moves::can_abort_source(view, current)
        && !api.moves.update(current, |it| it.is_source_aborted);
    let step = if aborts_source { Step::Work } else { volume_moves::next_step(view, current) };
    match step {
        Step::Wait(reason) => api.moves.update(current, |it| {
            (it.progress.waiting, it.failing_since) = (reason, None);
        }),
        Step::WaitUpTo(reason, limit) => {
            let waited = api.moves.update(current, |it| {
                (it.progress.waiting, it.failing_since) = (reason.clone(), None);
                it.waiting_since.get_or_insert_with(Instant::now).elapsed()
            });
            if waited >= limit.as_std() {
                let error = format!("timed out after {} s while {reason}", waited.as_secs());
                abort(api.engine.as_ref(), current, error);
            }
        }
        Step::Retry(reason) => record_failure(api, current, reason),
        Step::Abort(reason) => abort(api.engine.as_ref(), current, reason),
        Step::Work => {
            let phases = &mut api.moves.lock().phases;
            let running = || phases.iter().filter(|(_, it)| it.is_running);
            let is_busy = running().any(|((id, _), _)| *id == current.id)
                || (running().count() >= JOBS_MAX && !current.phase.blocks_tasks());
            let phase = phases.entry(key(current)).or_default();
            // The delay also keeps a job from being repeated because the view is older than its end.
            let starts = !is_busy && phase.ended.is_none_or(|ended| ended + RETRY_DELAY <= read_at);
            phase.is_running |= starts;
            return starts;
        }
    }
    false
}

/// Does the work of the move's phase, and reports the result to the store.
fn run_job(api: &Api, current: &VolumeMove) {
    let engine = api.engine.as_ref();
    match transfer_all(api, current) {
        Ok(()) => send(engine, MoveCommand::Advance { id: current.id, phase: current.phase }),
        Err(TransferError::Unreachable(reason)) => record_failure(api, current, reason),
        Err(TransferError::Refused(reason)) => abort(engine, current, reason),
        Err(TransferError::Cancelled) => {}
    }
    api.moves.update(current, |it| (it.is_running, it.ended) = (false, Some(Instant::now())));
    drop(api.moves.wake());
}

fn transfer_all(api: &Api, current: &VolumeMove) -> Result<(), TransferError> {
    let engine = api.engine.as_ref();
    match current.phase {
        Phase::Copying => prefetch_images(api, current)?,
        Phase::Aborting => return abort_all(api, current),
        _ => {}
    }
    let (mut earlier_bytes, mut cleanup) = (0, Ok(()));
    for transfer in transfers(current) {
        let base = earlier_bytes;
        let mut progress = |done: u64, total: u64| {
            earlier_bytes = base + total;
            record_progress(api, current, base + done, base + total)
        };
        match current.phase {
            Phase::Copying => volume_transfer::copy(engine, &transfer, Pass::Live, &mut progress)?,
            Phase::Stopping => {
                volume_transfer::copy(engine, &transfer, Pass::Final, &mut progress)?
            }
            Phase::Committed => volume_transfer::publish(engine, &transfer)?,
            // A copy that cannot be removed does not keep the others.
            Phase::Published => {
                cleanup = volume_transfer::remove_source(engine, &transfer).and(cleanup)
            }
            Phase::Aborting | Phase::Completed | Phase::Failed => {}
        }
    }
    cleanup
}

fn transfers(current: &VolumeMove) -> impl Iterator<Item = Transfer> {
    let VolumeMove { id, from, to, .. } = *current;
    current.volumes.iter().map(move |volume| Transfer { id, volume: volume.clone(), from, to })
}

/// Sends the abort of each volume to the source, and then to the target.
fn abort_all(api: &Api, current: &VolumeMove) -> Result<(), TransferError> {
    let abort_on = |node| {
        let mut result = Ok(());
        for transfer in transfers(current) {
            result = volume_transfer::abort(api.engine.as_ref(), &transfer, node).and(result);
        }
        result
    };
    let source = abort_on(current.from);
    let has_responded = !matches!(source, Err(TransferError::Unreachable(_)));
    api.moves.update(current, |it| it.is_source_aborted |= has_responded);
    abort_on(current.to).and(source)
}

/// Has the target fetch the images of the tasks, so that no task stops in vain.
fn prefetch_images(api: &Api, current: &VolumeMove) -> Result<(), TransferError> {
    let view = api.engine.view().map_err(|error| TransferError::Unreachable(error.to_string()))?;
    let is_wanted = || !api.moves.update(current, |it| it.is_obsolete);
    for image in volume_moves::required_images(&view, current) {
        let host = &current.to_name;
        let waiting = format!("{host} is fetching image {image}");
        api.moves.update(current, |it| it.progress.waiting = waiting);
        let Err(error) = api.engine.prefetch_image(current.to, image, &is_wanted) else { continue };
        if !is_wanted() {
            return Err(TransferError::Cancelled);
        }
        let reason = format!("{host} cannot fetch image {image}: {error}");
        // The fetch is repeated only if a lost connection may have caused the failure.
        let survey = api.engine.survey_images(&view);
        return Err(if survey.contains_key(&current.from) && survey.contains_key(&current.to) {
            TransferError::Refused(reason)
        } else {
            TransferError::Unreachable(reason)
        });
    }
    Ok(())
}

/// Returns whether the copy should continue.
fn record_progress(api: &Api, current: &VolumeMove, done: u64, total: u64) -> bool {
    api.moves.update(current, |phase| {
        phase.record_progress(current.phase, done, total);
        !phase.is_obsolete
    })
}

/// Aborts the phase if it has been failing for too long.
fn record_failure(api: &Api, current: &VolumeMove, reason: String) {
    let failing = api.moves.update(current, |phase| {
        phase.progress.waiting.clone_from(&reason);
        phase.failing_since.get_or_insert_with(Instant::now).elapsed()
    });
    if failing >= volume_moves::retry_limit(current.phase).as_std() {
        abort(api.engine.as_ref(), current, reason);
    }
}

fn abort(engine: &dyn Engine, current: &VolumeMove, error: String) {
    let (volumes, phase) = (&current.volumes, current.phase);
    log::warn!("the move of volumes {volumes:?} failed in phase {}: {error}", phase.as_str());
    send(engine, MoveCommand::Abort { id: current.id, phase, error });
}

/// A refused or lost command needs no handling: the next step follows from the store.
fn send(engine: &dyn Engine, command: MoveCommand) {
    if let Err(error) = engine.command(Command::MoveVolume(command)) {
        log::info!("cannot change the phase of a volume move: {error}");
    }
}

#[cfg(test)]
mod tests {
    use super::{Instant, Phase, PhaseState};

    #[test]
    fn only_new_progress_resets_the_retry_timeout() {
        let mut state = PhaseState::default();
        state.record_progress(Phase::Copying, 50, 100);
        state.failing_since = Some(Instant::now());
        for (done, is_failing) in [(0, true), (30, true), (50, true), (51, false)] {
            state.record_progress(Phase::Copying, done, 100);
            assert_eq!((state.progress.done, state.failing_since.is_some()), (done, is_failing));
        }
    }
}
