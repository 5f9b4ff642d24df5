//! The exec instances created through this daemon: their command, state and exit code. As in
//! Docker, they are kept until the daemon exits.

use std::collections::VecDeque;
use std::sync::Arc;

use async_channel::{Receiver, Sender, TryRecvError, WeakSender};
use skep_base::hex;
use skep_base::id::NodeId;
use skep_base::sync::Mutex;
use skep_daemon::engine::Engine;
use skep_daemon::event_log::EventLog;
use skep_daemon::executor::execs::ExecClient;
use skep_model::engine::exec as json;
use skep_model::event::Event;
use skep_model::protocol::peer::{ExecFailure, ExecMessage, ExecRequest, WindowSize};

use super::detach_keys::DetachKeys;
use super::errors::ApiError;

/// Maximum number of exec instances. At the limit, the oldest one that is not running is evicted;
/// if all are running, creation fails.
const EXECS_MAX: usize = 256;

/// All exec instances, oldest first.
#[derive(Debug)]
pub(crate) struct ExecRegistry {
    lock: Mutex<VecDeque<Exec>>,
    event_log: Arc<EventLog>,
}

#[derive(Debug)]
pub(crate) struct Exec {
    id: String,
    node: NodeId,
    request: ExecRequest,
    streams: Streams,
    detach_keys: String,
    state: ExecState,
    /// Its events, apart from their actions.
    event: Event,
}

/// The output streams that the client attached to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Streams {
    pub(crate) stdout: bool,
    pub(crate) stderr: bool,
}

#[derive(Debug)]
enum ExecState {
    Created,
    /// Running with a client attached.
    Attached {
        control: WeakSender<ExecMessage>,
    },
    /// Detached. The exit message may already be queued in `output`.
    Detached {
        control: Sender<ExecMessage>,
        output: Receiver<ExecMessage>,
    },
    /// Exited, with the exit code if known.
    Exited(Option<i32>),
}

/// A newly started exec.
pub(crate) struct StartedExec {
    pub(crate) channels: ExecClient,
    pub(crate) tty: bool,
    pub(crate) stdin: bool,
    pub(crate) streams: Streams,
    pub(crate) keys: DetachKeys,
}

/// Parses Docker's `[rows, columns]` pair; `None` if it is empty or zero.
pub(crate) fn window(size: &[u16]) -> Option<WindowSize> {
    match size {
        [rows, cols] if *rows > 0 && *cols > 0 => Some(WindowSize { rows: *rows, cols: *cols }),
        _ => None,
    }
}

fn not_found(id: &str) -> ApiError {
    ApiError::not_found(format!("No such exec instance: {id}"))
}

impl ExecRegistry {
    pub(crate) fn new(event_log: Arc<EventLog>) -> Self {
        Self { lock: Mutex::default(), event_log }
    }

    /// Registers an exec to run on `node` and returns its ID. `event` describes its container.
    pub(crate) fn add(
        &self,
        node: NodeId,
        request: ExecRequest,
        options: &json::ExecCreate,
        event: Event,
    ) -> Result<String, ApiError> {
        DetachKeys::parse(&options.detach_keys)?;
        let mut bytes = [0; 32];
        getrandom::fill(&mut bytes)
            .map_err(|error| ApiError::new(500, format!("cannot generate an exec ID: {error}")))?;
        let id = hex::encode(bytes);
        let mut execs = self.lock.lock();
        if execs.len() >= EXECS_MAX {
            execs.iter_mut().for_each(Exec::refresh_state);
            let idle = execs
                .iter()
                .position(|exec| matches!(exec.state, ExecState::Created | ExecState::Exited(_)));
            let full = || ApiError::new(503, format!("too many running execs (max {EXECS_MAX})"));
            execs.remove(idle.ok_or_else(full)?);
        }
        let exec = Exec {
            id: id.clone(),
            node,
            request,
            streams: Streams { stdout: options.attach_stdout, stderr: options.attach_stderr },
            detach_keys: options.detach_keys.clone(),
            state: ExecState::Created,
            event: event.with("execID", &id),
        };
        self.event_log.publish([exec.command_event("exec_create")]);
        execs.push_back(exec);
        Ok(id)
    }

    /// Starts an exec. Does not block.
    pub(crate) fn start_exec(
        &self,
        id: &str,
        engine: &dyn Engine,
        start: &json::ExecStart,
    ) -> Result<StartedExec, ApiError> {
        let mut execs = self.lock.lock();
        let exec = execs.iter_mut().find(|exec| exec.id == id).ok_or_else(|| not_found(id))?;
        let conflict = |what| ApiError::new(409, format!("Error: Exec command {id} {what}"));
        match exec.state {
            ExecState::Created => {}
            ExecState::Attached { .. } | ExecState::Detached { .. } => {
                return Err(conflict("is already running"));
            }
            ExecState::Exited(_) => return Err(conflict("has already run")),
        }
        let mut request = exec.request.clone();
        request.detached = start.detach;
        request.stdin &= !start.detach;
        request.window = window(&start.console_size).or(request.window);
        let (tty, stdin) = (request.tty, request.stdin);
        self.event_log.publish([exec.command_event("exec_start")]);
        let channels = engine.exec(exec.node, request);
        exec.state = ExecState::Attached { control: channels.control.downgrade() };
        let keys = DetachKeys::parse(&exec.detach_keys)?;
        Ok(StartedExec { channels, tty, stdin, streams: exec.streams, keys })
    }

    /// Records that an exec exited, or that its state was lost.
    pub(crate) fn set_exited(&self, id: &str, status: Option<i32>) {
        self.set_state(id, ExecState::Exited(status));
        let exec =
            self.lock.lock().iter().find(|exec| exec.id == id).map(|exec| exec.event.clone());
        self.event_log.publish(exec.zip(status).map(|(event, code)| {
            Event { action: "exec_die".to_owned(), ..event }.with("exitCode", &code)
        }));
    }

    /// Records that an exec continues detached.
    pub(crate) fn set_detached(
        &self,
        id: &str,
        control: Sender<ExecMessage>,
        output: Receiver<ExecMessage>,
    ) {
        self.set_state(id, ExecState::Detached { control, output });
    }

    fn set_state(&self, id: &str, state: ExecState) {
        if let Some(exec) = self.lock.lock().iter_mut().find(|exec| exec.id == id) {
            exec.state = state;
        }
    }

    /// Resizes an exec's terminal.
    pub(crate) fn resize(&self, id: &str, rows: u16, cols: u16) -> Result<(), ApiError> {
        let execs = self.lock.lock();
        let exec = execs.iter().find(|exec| exec.id == id).ok_or_else(|| not_found(id))?;
        let control = match &exec.state {
            ExecState::Attached { control } => control.upgrade(),
            ExecState::Detached { control, .. } => Some(control.clone()),
            ExecState::Created | ExecState::Exited(_) => None,
        };
        let control =
            control.ok_or_else(|| ApiError::new(409, format!("exec {id} is not running")))?;
        drop(execs);
        if control.try_send(ExecMessage::Resize(WindowSize { rows, cols })).is_err() {
            log::debug!("exec {id}: resize dropped, the control channel is full or closed");
        }
        Ok(())
    }

    pub(crate) fn inspect(&self, id: &str) -> Result<json::ExecInspect, ApiError> {
        let mut execs = self.lock.lock();
        let exec = execs.iter_mut().find(|exec| exec.id == id).ok_or_else(|| not_found(id))?;
        exec.refresh_state();
        let request = &exec.request;
        Ok(json::ExecInspect {
            id: exec.id.clone(),
            running: matches!(exec.state, ExecState::Attached { .. } | ExecState::Detached { .. }),
            exit_code: if let ExecState::Exited(status) = exec.state { status } else { None },
            process_config: json::ExecProcess {
                tty: request.tty,
                entrypoint: request.argv.first().cloned().unwrap_or_default(),
                arguments: request.argv.iter().skip(1).cloned().collect(),
                privileged: request.privileged,
                user: request.user.clone(),
            },
            open_stdin: request.stdin,
            open_stderr: exec.streams.stderr,
            open_stdout: exec.streams.stdout,
            can_remove: matches!(exec.state, ExecState::Exited(_)),
            container_id: exec.event.id.clone(),
            detach_keys: exec.detach_keys.clone(),
            pid: 0,
        })
    }
}

impl Exec {
    /// An event that names the program. Unlike Docker's, it omits the arguments, which often
    /// contain passwords.
    fn command_event(&self, verb: &str) -> Event {
        let program = self.request.argv.first().map_or("", String::as_str);
        Event { action: format!("{verb}: {program}"), ..self.event.clone() }
    }

    /// Updates the state if the process has exited.
    fn refresh_state(&mut self) {
        let status = match &self.state {
            // The client's connection closed before an exit code arrived.
            ExecState::Attached { control } if control.upgrade().is_none() => None,
            ExecState::Detached { output, .. } => match poll_exit(output) {
                Some(status) => status,
                None => return,
            },
            ExecState::Created | ExecState::Attached { .. } | ExecState::Exited(_) => return,
        };
        self.state = ExecState::Exited(status);
    }
}

/// Polls a detached exec: `None` while it runs, otherwise its exit code, if known.
fn poll_exit(output: &Receiver<ExecMessage>) -> Option<Option<i32>> {
    loop {
        return match output.try_recv() {
            Ok(ExecMessage::Exited(status)) => Some(Some(status)),
            // The connection to the node broke, so the process may still be running.
            Ok(ExecMessage::Failed(ExecFailure::Node(_))) | Err(TryRecvError::Closed) => Some(None),
            Ok(ExecMessage::Failed(failure)) => Some(Some(failure.exit_code())),
            Ok(_) => continue,
            Err(TryRecvError::Empty) => None,
        };
    }
}

#[cfg(test)]
mod tests {
    use skep_base::id::TaskId;
    use skep_model::event::{Kind, Scope};

    use super::*;

    /// Returns `(running, exit code)` as inspect reports them for `state`.
    fn inspect_state(state: ExecState) -> (bool, Option<i32>) {
        let request = ExecRequest {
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
        let execs = ExecRegistry::new(Arc::default());
        let event = Event::new(Kind::Container, Scope::Local, "", &request.task);
        let id = execs.add(NodeId::new(1), request, &json::ExecCreate::default(), event).unwrap();
        execs.set_state(&id, state);
        let response = execs.inspect(&id).unwrap();
        (response.running, response.exit_code)
    }

    #[test]
    fn attached_exec_runs_while_its_control_channel_is_held() {
        let (control, _controls) = async_channel::bounded(1);
        assert_eq!(
            inspect_state(ExecState::Attached { control: control.downgrade() }),
            (true, None)
        );
        let weak = control.downgrade();
        drop(control);
        assert_eq!(inspect_state(ExecState::Attached { control: weak }), (false, None));
    }

    #[test]
    fn detached_exec_ends_with_its_final_message() {
        let inspect_detached = |message| {
            let (control, _controls) = async_channel::bounded(1);
            let (sender, output) = async_channel::bounded(2);
            sender.try_send(ExecMessage::Data(vec![1])).unwrap();
            sender.try_send(message).unwrap();
            inspect_state(ExecState::Detached { control, output })
        };
        assert_eq!(inspect_detached(ExecMessage::Exited(7)), (false, Some(7)));
        assert!(!inspect_detached(ExecMessage::Failed(ExecFailure::Runtime("no".to_owned()))).0);
        let broken = ExecMessage::Failed(ExecFailure::Node("is not available".to_owned()));
        assert_eq!(inspect_detached(broken), (false, None), "the exit code is unknown");
    }

    #[test]
    fn a_window_needs_both_sizes() {
        assert_eq!(window(&[24, 80]), Some(WindowSize { rows: 24, cols: 80 }));
        for none in [&[][..], &[24], &[0, 80], &[24, 0], &[1, 2, 3]] {
            assert_eq!(window(none), None);
        }
    }
}
