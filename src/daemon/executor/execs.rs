//! Exec sessions: the channels between a user's connection and either a local process or the
//! connection to the node that runs it.
//!
//! Both ends are async, and the channels are short so that a slow reader applies backpressure. On
//! the user's end, dropping `input` closes the process's standard input and dropping `control`
//! hangs up the process.

use std::sync::Arc;
use std::time::Duration;

use async_channel::{Receiver, Sender};
use skep_base::error_chain;
use skep_host::peers::with_timeout;
use skep_host::runtime::Runtime;
use skep_host::runtime::exec::{
    ExecError, ExitHandle, Input, Output, OutputChunk, Process, Terminal,
};
use skep_model::protocol::peer::{ExecFailure, ExecMessage, ExecRequest};
use skep_model::rollout::CLOSED;
use smol::future::or;

/// Channel capacity in each direction.
const MESSAGES_MAX: usize = 2;

/// Capacity for control messages. When the channel is full, new resizes are dropped.
const CONTROLS_MAX: usize = 8;

/// After the process exits, output is drained until it has been idle this long. A terminal delivers
/// output slightly late, and child processes may keep the streams open.
const DRAIN_IDLE_TIMEOUT: Duration = Duration::from_millis(50);

/// Limit on the output drained after exit, since child processes may write forever. Exceeds the
/// size of pipe and terminal buffers.
const DRAIN_BYTES_MAX: usize = 512 << 10;

/// The user's end of an exec session.
#[derive(Debug)]
pub struct ExecClient {
    /// Standard input.
    pub input: Sender<ExecMessage>,
    /// Terminal resize and detach messages.
    pub control: Sender<ExecMessage>,
    /// The process's output. The last message reports how it exited.
    pub output: Receiver<ExecMessage>,
}

/// The process's end of an exec session.
#[derive(Debug)]
pub(crate) struct ExecServer {
    pub(crate) request: ExecRequest,
    pub(crate) input: Receiver<ExecMessage>,
    pub(crate) control: Receiver<ExecMessage>,
    pub(crate) output: Sender<ExecMessage>,
}

/// Creates both ends of an exec session.
pub(crate) fn channel(request: ExecRequest) -> (ExecClient, ExecServer) {
    let (input, input_rx) = async_channel::bounded(MESSAGES_MAX);
    let (control, control_rx) = async_channel::bounded(CONTROLS_MAX);
    let (output_tx, output) = async_channel::bounded(MESSAGES_MAX);
    let server = ExecServer { request, input: input_rx, control: control_rx, output: output_tx };
    (ExecClient { input, control, output }, server)
}

/// Runs a user's process on this node. The user is a client like any other, so the session ends
/// rather than acknowledge anything while a rollout has closed the task.
pub(crate) async fn run(runtime: Arc<Runtime>, mut server: ExecServer) {
    let (task, only_watches) =
        (server.request.task, server.request.argv.is_empty() && !server.request.stdin);
    let is_closed = || !only_watches && runtime.is_closed(task);
    let refusal = || ExecMessage::Failed(ExecFailure::Invalid(CLOSED.to_owned()));
    if is_closed() {
        return send(&server.output, refusal()).await;
    }
    let (process_tx, process_rx) = async_channel::bounded(1);
    let client = std::mem::replace(&mut server.output, process_tx);
    let forward = async {
        while let Ok(message) = process_rx.recv().await {
            if is_closed() {
                return send(&client, refusal()).await;
            }
            send(&client, message).await;
        }
    };
    let process = async {
        run_process(Arc::clone(&runtime), server).await;
        std::future::pending().await
    };
    or(forward, process).await;
}

/// Runs a process on this node until it exits or its caller disconnects.
pub(super) async fn run_process(runtime: Arc<Runtime>, server: ExecServer) {
    let ExecServer { request, input, control, output: output_tx } = server;
    let (task, detached) = (request.task, request.detached);
    let started = smol::unblock(move || runtime.exec(&request)).await;
    let Process { stdin, terminal, output, exit } = match started {
        Ok(process) => process,
        Err(err) => {
            let failure = match err {
                ExecError::NotRunning => ExecFailure::NotRunning(task),
                ExecError::Runc(text) => ExecFailure::Runtime(text),
                ExecError::Runtime(err) => ExecFailure::Invalid(error_chain::format(&err)),
            };
            return send(&output_tx, ExecMessage::Failed(failure)).await;
        }
    };
    // Closed when the user detaches. Output is discarded from then on.
    let (detach_tx, detach_rx) = async_channel::bounded::<()>(1);
    if detached {
        exit.detach();
        detach_tx.close();
    }
    send(&output_tx, ExecMessage::Started).await;
    let client_messages =
        or(forward_input(stdin, &input), handle_control(terminal, &exit, &control, &detach_tx));
    or(forward_output(output, &exit, &output_tx, &detach_rx), client_messages).await;
}

/// Forwards the process's output until it exits.
async fn forward_output(
    mut output: Output,
    exit: &ExitHandle,
    output_tx: &Sender<ExecMessage>,
    detach_rx: &Receiver<()>,
) {
    let status = loop {
        let chunk = async {
            match output.next().await {
                Some(chunk) => Ok(chunk),
                None => std::future::pending().await,
            }
        };
        match or(async { Err(exit.status().await) }, chunk).await {
            Ok(chunk) => forward_chunk(chunk, output_tx, detach_rx).await,
            Err(status) => break status,
        }
    };
    let mut drained = 0;
    while drained < DRAIN_BYTES_MAX {
        let Some(chunk) = with_timeout(DRAIN_IDLE_TIMEOUT, output.next()).await.flatten() else {
            break;
        };
        let (OutputChunk::Stdout(bytes) | OutputChunk::Stderr(bytes)) = &chunk;
        drained += bytes.len();
        forward_chunk(chunk, output_tx, detach_rx).await;
    }
    send(output_tx, ExecMessage::Exited(status)).await;
}

async fn forward_chunk(
    chunk: OutputChunk,
    output_tx: &Sender<ExecMessage>,
    detach_rx: &Receiver<()>,
) {
    let message = match chunk {
        OutputChunk::Stdout(bytes) => ExecMessage::Data(bytes),
        OutputChunk::Stderr(bytes) => ExecMessage::Stderr(bytes),
    };
    let detached = async {
        // Nothing is ever sent, so this waits for the channel to close.
        while detach_rx.recv().await.is_ok() {}
    };
    or(detached, send(output_tx, message)).await;
}

async fn send(output_tx: &Sender<ExecMessage>, message: ExecMessage) {
    log_unsent!(trace, output_tx.send(message).await, "the exec client has disconnected");
}

/// Forwards the user's input to the process.
async fn forward_input(stdin: Option<Input>, input: &Receiver<ExecMessage>) {
    while let Ok(message) = input.recv().await {
        match (message, &stdin) {
            (ExecMessage::Data(bytes), Some(stdin)) => stdin.write(&bytes).await,
            (ExecMessage::StdinClosed, _) => break,
            _ => {}
        }
    }
    drop(stdin);
    std::future::pending().await
}

/// Handles control messages. Returns if the user disconnects without detaching, which hangs up the
/// process.
async fn handle_control(
    terminal: Option<Terminal>,
    exit: &ExitHandle,
    control: &Receiver<ExecMessage>,
    detach_tx: &Sender<()>,
) {
    while let Ok(message) = control.recv().await {
        match (message, &terminal) {
            (ExecMessage::Resize(window), Some(terminal)) => terminal.resize(window),
            (ExecMessage::Detach, _) => {
                exit.detach();
                detach_tx.close();
            }
            _ => {}
        }
    }
    if detach_tx.is_closed() {
        std::future::pending().await
    }
}
