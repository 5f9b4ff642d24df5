//! The exec instances created through this daemon: their command, state and exit code. As in
//! Docker, they are kept until the daemon exits.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

use async_channel::{Receiver, Sender, TryRecvError, WeakSender};

use super::detach_keys::DetachKeys;
use super::engine::Engine;
use super::errors::ApiError;
use crate::base::id::NodeId;
use crate::daemon::executor::execs::ExecLine;
use crate::model::engine::exec as json;
use crate::model::peer::{AskedExec, ExecFailure, ExecWord, Window};

/// Maximum number of exec instances. At the limit, the oldest one that is not running is evicted;
/// if all are running, creation fails.
const EXECS_MAX: usize = 256;

/// All exec instances, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Execs {
    known: Mutex<VecDeque<Exec>>,
}

#[derive(Debug)]
pub(crate) struct Exec {
    id: String,
    node: NodeId,
    asked: AskedExec,
    streams: Streams,
    detach_keys: String,
    stage: Stage,
}

/// The output streams that the client attached to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Streams {
    pub(crate) stdout: bool,
    pub(crate) stderr: bool,
}

#[derive(Debug)]
enum Stage {
    Made,
    /// Running with a client attached.
    Runs {
        control: WeakSender<ExecWord>,
    },
    /// Detached. The exit message may already be queued in `said`.
    Kept {
        control: Sender<ExecWord>,
        said: Receiver<ExecWord>,
    },
    /// Exited, with the exit code if known.
    Ended(Option<i32>),
}

/// A newly started exec.
pub(crate) struct Begun {
    pub(crate) line: ExecLine,
    pub(crate) tty: bool,
    pub(crate) stdin: bool,
    pub(crate) streams: Streams,
    pub(crate) keys: DetachKeys,
}

/// Parses Docker's `[rows, columns]` pair; `None` if it is empty or zero.
pub(crate) fn window(size: &[u16]) -> Option<Window> {
    match size {
        [rows, cols] if *rows > 0 && *cols > 0 => Some(Window { rows: *rows, cols: *cols }),
        _ => None,
    }
}

fn missing(id: &str) -> ApiError {
    ApiError::not_found(format!("No such exec instance: {id}"))
}

impl Execs {
    fn known(&self) -> MutexGuard<'_, VecDeque<Exec>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers an exec to run on `node` and returns its ID.
    pub(crate) fn add(
        &self,
        node: NodeId,
        asked: AskedExec,
        wanted: &json::ExecCreate,
    ) -> Result<String, ApiError> {
        DetachKeys::parse(&wanted.detach_keys)?;
        let mut bytes = [0; 32];
        getrandom::fill(&mut bytes)
            .map_err(|error| ApiError::new(500, format!("cannot generate an exec ID: {error}")))?;
        let id: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        let mut known = self.known();
        if known.len() >= EXECS_MAX {
            known.iter_mut().for_each(Exec::look);
            let idle =
                known.iter().position(|exec| matches!(exec.stage, Stage::Made | Stage::Ended(_)));
            let full = || ApiError::new(503, format!("too many running execs (max {EXECS_MAX})"));
            known.remove(idle.ok_or_else(full)?);
        }
        known.push_back(Exec {
            id: id.clone(),
            node,
            asked,
            streams: Streams { stdout: wanted.attach_stdout, stderr: wanted.attach_stderr },
            detach_keys: wanted.detach_keys.clone(),
            stage: Stage::Made,
        });
        Ok(id)
    }

    /// Starts an exec. Does not block.
    pub(crate) fn begin(
        &self,
        id: &str,
        engine: &dyn Engine,
        start: &json::ExecStart,
    ) -> Result<Begun, ApiError> {
        let mut known = self.known();
        let exec = known.iter_mut().find(|exec| exec.id == id).ok_or_else(|| missing(id))?;
        let again = |what| ApiError::new(409, format!("Error: Exec command {id} {what}"));
        match exec.stage {
            Stage::Made => {}
            Stage::Runs { .. } | Stage::Kept { .. } => return Err(again("is already running")),
            Stage::Ended(_) => return Err(again("has already run")),
        }
        let mut asked = exec.asked.clone();
        asked.detached = start.detach;
        asked.stdin &= !start.detach;
        asked.window = window(&start.console_size).or(asked.window);
        let (tty, stdin) = (asked.tty, asked.stdin);
        let line = engine.exec(exec.node, asked);
        exec.stage = Stage::Runs { control: line.control.downgrade() };
        let keys = DetachKeys::parse(&exec.detach_keys)?;
        Ok(Begun { line, tty, stdin, streams: exec.streams, keys })
    }

    /// Records that an exec exited, or that its state was lost.
    pub(crate) fn ended(&self, id: &str, status: Option<i32>) {
        self.set(id, Stage::Ended(status));
    }

    /// Records that an exec continues detached.
    pub(crate) fn kept(&self, id: &str, control: Sender<ExecWord>, said: Receiver<ExecWord>) {
        self.set(id, Stage::Kept { control, said });
    }

    fn set(&self, id: &str, stage: Stage) {
        if let Some(exec) = self.known().iter_mut().find(|exec| exec.id == id) {
            exec.stage = stage;
        }
    }

    /// Resizes an exec's terminal.
    pub(crate) fn resize(&self, id: &str, rows: u16, cols: u16) -> Result<(), ApiError> {
        let known = self.known();
        let exec = known.iter().find(|exec| exec.id == id).ok_or_else(|| missing(id))?;
        let control = match &exec.stage {
            Stage::Runs { control } => control.upgrade(),
            Stage::Kept { control, .. } => Some(control.clone()),
            Stage::Made | Stage::Ended(_) => None,
        };
        let control =
            control.ok_or_else(|| ApiError::new(409, format!("exec {id} is not running")))?;
        drop(known);
        if control.try_send(ExecWord::Resize(Window { rows, cols })).is_err() {
            log::debug!("exec {id}: resize dropped, the control channel is full or closed");
        }
        Ok(())
    }

    pub(crate) fn inspect(&self, id: &str) -> Result<json::ExecInspect, ApiError> {
        let mut known = self.known();
        let exec = known.iter_mut().find(|exec| exec.id == id).ok_or_else(|| missing(id))?;
        exec.look();
        let asked = &exec.asked;
        Ok(json::ExecInspect {
            id: exec.id.clone(),
            running: matches!(exec.stage, Stage::Runs { .. } | Stage::Kept { .. }),
            exit_code: if let Stage::Ended(status) = exec.stage { status } else { None },
            process_config: json::ExecProcess {
                tty: asked.tty,
                entrypoint: asked.argv.first().cloned().unwrap_or_default(),
                arguments: asked.argv.iter().skip(1).cloned().collect(),
                privileged: asked.privileged,
                user: asked.user.clone(),
            },
            open_stdin: asked.stdin,
            open_stderr: exec.streams.stderr,
            open_stdout: exec.streams.stdout,
            can_remove: matches!(exec.stage, Stage::Ended(_)),
            container_id: asked.task.to_string(),
            detach_keys: exec.detach_keys.clone(),
            pid: 0,
        })
    }
}

impl Exec {
    /// Updates the state if the process has exited.
    fn look(&mut self) {
        let status = match &self.stage {
            // The client's connection closed before an exit code arrived.
            Stage::Runs { control } if control.upgrade().is_none() => None,
            Stage::Kept { said, .. } => match last_word(said) {
                Some(status) => status,
                None => return,
            },
            Stage::Made | Stage::Runs { .. } | Stage::Ended(_) => return,
        };
        self.stage = Stage::Ended(status);
    }
}

/// Polls a detached exec: `None` while it runs, otherwise its exit code, if known.
fn last_word(said: &Receiver<ExecWord>) -> Option<Option<i32>> {
    loop {
        return match said.try_recv() {
            Ok(ExecWord::Exited(status)) => Some(Some(status)),
            // The connection to the node broke, so the process may still be running.
            Ok(ExecWord::Failed(ExecFailure::Node(_))) | Err(TryRecvError::Closed) => Some(None),
            Ok(ExecWord::Failed(why)) => Some(Some(why.exit_code())),
            Ok(_) => continue,
            Err(TryRecvError::Empty) => None,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::id::TaskId;

    /// Returns `(running, exit code)` as inspect reports them for `stage`.
    fn shown(stage: Stage) -> (bool, Option<i32>) {
        let asked = AskedExec {
            task: TaskId::new(1),
            argv: vec!["sh".to_owned()],
            env: Vec::new(),
            user: String::new(),
            workdir: String::new(),
            privileged: false,
            tty: false,
            window: None,
            stdin: false,
            detached: false,
        };
        let execs = Execs::default();
        let id = execs.add(NodeId::new(1), asked, &json::ExecCreate::default()).unwrap();
        execs.set(&id, stage);
        let shown = execs.inspect(&id).unwrap();
        (shown.running, shown.exit_code)
    }

    #[test]
    fn attached_exec_runs_while_its_control_channel_is_held() {
        let (control, _controls) = async_channel::bounded(1);
        assert_eq!(shown(Stage::Runs { control: control.downgrade() }), (true, None));
        let gone = control.downgrade();
        drop(control);
        assert_eq!(shown(Stage::Runs { control: gone }), (false, None));
    }

    #[test]
    fn detached_exec_ends_with_its_final_message() {
        let kept = |word| {
            let (control, _controls) = async_channel::bounded(1);
            let (says, said) = async_channel::bounded(2);
            says.try_send(ExecWord::Bytes(vec![1])).unwrap();
            says.try_send(word).unwrap();
            shown(Stage::Kept { control, said })
        };
        assert_eq!(kept(ExecWord::Exited(7)), (false, Some(7)));
        assert!(!kept(ExecWord::Failed(ExecFailure::Runtime("no".to_owned()))).0);
        let broken = ExecWord::Failed(ExecFailure::Node("is not available".to_owned()));
        assert_eq!(kept(broken), (false, None), "the exit code is unknown");
    }

    #[test]
    fn a_window_needs_both_sizes() {
        assert_eq!(window(&[24, 80]), Some(Window { rows: 24, cols: 80 }));
        for none in [&[][..], &[24], &[0, 80], &[24, 0], &[1, 2, 3]] {
            assert_eq!(window(none), None);
        }
    }
}
