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
    failing_since: Option<Instant>,
    /// When the last job ended.
    ended: Option<Instant>,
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
    match volume_moves::next_step(view, current) {
        Step::Wait(reason) => api.moves.update(current, |it| {
            (it.progress.waiting, it.failing_since) = (reason, None);
        }),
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
    let (mut earlier_bytes, mut cleanup) = (0, Ok(()));
    for volume in &current.volumes {
        let VolumeMove { id, from, to, .. } = *current;
        let transfer = Transfer { id, volume: volume.clone(), from, to };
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
            Phase::Aborting => cleanup = volume_transfer::abort(engine, &transfer).and(cleanup),
            Phase::Completed | Phase::Failed => {}
        }
    }
    cleanup
}

/// Returns whether the copy should continue.
fn record_progress(api: &Api, current: &VolumeMove, done: u64, total: u64) -> bool {
    api.moves.update(current, |phase| {
        // Progress does not extend the time for which a service may be down.
        if done > phase.progress.done && !current.phase.blocks_tasks() {
            phase.failing_since = None;
        }
        phase.progress = Progress { done, total, waiting: String::new() };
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
