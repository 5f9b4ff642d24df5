//! Exec sessions: the channels between a user's connection and either a local process or the
//! connection to the node that runs it.
//!
//! Both ends are async, and the channels are short so that a slow reader applies backpressure. On
//! the user's end, dropping `input` closes the process's standard input and dropping `control`
//! hangs up the process.

use std::sync::Arc;
use std::time::Duration;

use async_channel::{Receiver, Sender};
use async_io::Timer;
use smol::future::or;

use crate::base::chain;
use crate::host::runtime::Runtime;
use crate::host::runtime::exec::{End, ExecError, Input, Output, Piece, Process, Terminal};
use crate::model::peer::{AskedExec, ExecFailure, ExecWord};

/// Channel capacity in each direction.
const WORDS_MAX: usize = 2;

/// Capacity for control messages. When the channel is full, new resizes are dropped.
const CONTROLS_MAX: usize = 8;

/// After the process exits, output is drained until it has been idle this long. A terminal delivers
/// output slightly late, and child processes may keep the streams open.
const REST_WAIT: Duration = Duration::from_millis(50);

/// Limit on the output drained after exit, since child processes may write forever. Exceeds the
/// size of pipe and terminal buffers.
const REST_BYTES_MAX: usize = 256 << 10;

/// The user's end of an exec session.
#[derive(Debug)]
pub struct ExecLine {
    /// Standard input.
    pub input: Sender<ExecWord>,
    /// Terminal resize and detach messages.
    pub control: Sender<ExecWord>,
    /// The process's output. The last message reports how it exited.
    pub said: Receiver<ExecWord>,
}

/// The process's end of an exec session.
#[derive(Debug)]
pub(in crate::daemon) struct ExecWork {
    pub(in crate::daemon) asked: AskedExec,
    pub(in crate::daemon) input: Receiver<ExecWord>,
    pub(in crate::daemon) control: Receiver<ExecWord>,
    pub(in crate::daemon) said: Sender<ExecWord>,
}

/// Creates both ends of an exec session.
pub(in crate::daemon) fn line(asked: AskedExec) -> (ExecLine, ExecWork) {
    let (input, inputs) = async_channel::bounded(WORDS_MAX);
    let (control, controls) = async_channel::bounded(CONTROLS_MAX);
    let (says, said) = async_channel::bounded(WORDS_MAX);
    let work = ExecWork { asked, input: inputs, control: controls, said: says };
    (ExecLine { input, control, said }, work)
}

/// Runs a process on this node until it exits or the user disconnects.
pub(in crate::daemon) async fn run(runtime: Arc<Runtime>, work: ExecWork) {
    let ExecWork { asked, input, control, said } = work;
    let (task, detached) = (asked.task, asked.detached);
    let started = smol::unblock(move || runtime.exec(&asked)).await;
    let Process { stdin, terminal, output, end } = match started {
        Ok(process) => process,
        Err(err) => {
            let why = match err {
                ExecError::NotRunning => ExecFailure::NotRunning(task),
                ExecError::Runc(text) => ExecFailure::Runtime(text),
                ExecError::Runtime(err) => ExecFailure::Invalid(chain::text(&err)),
            };
            return tell(&said, ExecWord::Failed(why)).await;
        }
    };
    // Closed when the user detaches. Output is discarded from then on.
    let (left, leaves) = async_channel::bounded::<()>(1);
    if detached {
        end.keep();
        left.close();
    }
    tell(&said, ExecWord::Started).await;
    let heard = or(feed(stdin, &input), obey(terminal, &end, &control, &left));
    or(serve(output, &end, &said, &leaves), heard).await;
}

/// Forwards the process's output until it exits.
async fn serve(mut output: Output, end: &End, said: &Sender<ExecWord>, left: &Receiver<()>) {
    let status = loop {
        let piece = async {
            match output.next().await {
                Some(piece) => Ok(piece),
                None => std::future::pending().await,
            }
        };
        match or(async { Err(end.status().await) }, piece).await {
            Ok(piece) => pass(piece, said, left).await,
            Err(status) => break status,
        }
    };
    let mut rest = 0;
    while rest < REST_BYTES_MAX {
        let quiet = async {
            Timer::after(REST_WAIT).await;
            None
        };
        let Some(piece) = or(output.next(), quiet).await else { break };
        let (Piece::Out(bytes) | Piece::Err(bytes)) = &piece;
        rest += bytes.len();
        pass(piece, said, left).await;
    }
    tell(said, ExecWord::Exited(status)).await;
}

async fn pass(piece: Piece, said: &Sender<ExecWord>, left: &Receiver<()>) {
    let word = match piece {
        Piece::Out(bytes) => ExecWord::Bytes(bytes),
        Piece::Err(bytes) => ExecWord::Errors(bytes),
    };
    let gone = async {
        // Nothing is ever sent, so this waits for the channel to close.
        while left.recv().await.is_ok() {}
    };
    or(gone, tell(said, word)).await;
}

async fn tell(said: &Sender<ExecWord>, word: ExecWord) {
    if said.send(word).await.is_err() {
        log::trace!("the exec client has disconnected");
    }
}

/// Forwards the user's input to the process.
async fn feed(stdin: Option<Input>, input: &Receiver<ExecWord>) {
    while let Ok(word) = input.recv().await {
        match (word, &stdin) {
            (ExecWord::Bytes(bytes), Some(stdin)) => stdin.write(&bytes).await,
            (ExecWord::End, _) => break,
            _ => {}
        }
    }
    drop(stdin);
    std::future::pending().await
}

/// Handles control messages. Returns if the user disconnects without detaching, which hangs up the
/// process.
async fn obey(
    terminal: Option<Terminal>,
    end: &End,
    control: &Receiver<ExecWord>,
    left: &Sender<()>,
) {
    while let Ok(word) = control.recv().await {
        match (word, &terminal) {
            (ExecWord::Resize(window), Some(terminal)) => terminal.resize(window),
            (ExecWord::Detach, _) => {
                end.keep();
                left.close();
            }
            _ => {}
        }
    }
    if left.is_closed() {
        std::future::pending().await
    }
}
