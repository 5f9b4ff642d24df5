//! Handles Ctrl-C and SIGTERM for the commands that are attached to containers.

use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};

use super::Hangup;
use crate::client::Client;
use crate::error::{CliError, ignore_output_errors, report};

/// The shell's exit status after Ctrl-C.
pub(crate) const INTERRUPTED: u8 = 130;

/// This many signals are forwarded. The next one kills the program.
const SIGNALS_MAX: u32 = 2;

/// Forwards the signals to the container with this ID.
pub(crate) fn forward_to(client: &Client, id: &str, hangup: Hangup) -> Result<(), CliError> {
    let (client, kill) = (client.clone(), format!("/containers/{id}/kill"));
    let others = SigSet::from_iter((hangup == Hangup::Forward).then_some(Signal::SIGHUP));
    on_signals(
        others,
        Box::new(move |signal, count| {
            let kills = count > SIGNALS_MAX && signal != Signal::SIGHUP;
            let signal = if kills { Signal::SIGKILL } else { signal };
            report(client.post_empty(&format!("{kill}?signal={signal}")).map(drop));
        }),
    )
}

/// Calls `handle` on a new thread with each signal and its number in the sequence, from 1. Call this
/// before starting other threads, which inherit the signal mask.
pub(crate) fn on_interrupt(handle: Box<dyn Fn(Signal, u32) + Send>) -> Result<(), CliError> {
    on_signals(SigSet::empty(), handle)
}

fn on_signals(others: SigSet, handle: Box<dyn Fn(Signal, u32) + Send>) -> Result<(), CliError> {
    let handled = others | Signal::SIGINT | Signal::SIGTERM;
    // The relay of a terminal reads SIGWINCH, which this thread would otherwise consume.
    let blocked: SigSet = handled | Signal::SIGWINCH;
    blocked.thread_block().map_err(|error| CliError::Input(error.into()))?;
    let wait = move || {
        for (signal, count) in std::iter::from_fn(|| handled.wait().ok()).zip(1..) {
            handle(signal, count);
        }
    };
    std::thread::Builder::new().spawn(wait).map(drop).map_err(CliError::Input)
}

/// Blocks the signals during `work`, whose argument returns whether one has arrived.
pub(crate) fn deferred<T>(
    work: impl FnOnce(&dyn Fn() -> bool) -> Result<T, CliError>,
) -> Result<T, CliError> {
    let handled = Signal::SIGINT | Signal::SIGTERM;
    let open = |()| SignalFd::with_flags(&handled, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK);
    let pending = handled.thread_block().and_then(open).map_err(|it| CliError::Input(it.into()))?;
    let result = work(&|| matches!(pending.read_signal(), Ok(Some(_))));
    handled.thread_unblock().map_err(|it| CliError::Input(it.into()))?;
    result
}

/// Lets a command that must not stop halfway continue after its terminal has closed.
pub(crate) fn ignore_hangup() -> Result<(), CliError> {
    ignore_output_errors();
    SigSet::from(Signal::SIGHUP).thread_block().map_err(|error| CliError::Input(error.into()))
}
