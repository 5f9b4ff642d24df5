//! Handles Ctrl-C and SIGTERM for the commands that are attached to containers.

use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, sigaction};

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
    // The thread of `on_resize` waits for SIGWINCH, which this thread would otherwise consume.
    let blocked: SigSet = handled | Signal::SIGWINCH;
    blocked.thread_block().map_err(signal_error)?;
    let wait = move || {
        for (signal, count) in std::iter::from_fn(|| handled.wait().ok()).zip(1..) {
            handle(signal, count);
        }
    };
    std::thread::Builder::new().spawn(wait).map(drop).map_err(CliError::Input)
}

/// Calls `handle` on a new thread whenever the terminal's size has changed. Call this before starting
/// other threads.
#[allow(unsafe_code, reason = "std cannot install a signal handler")]
pub(crate) fn on_resize(handle: impl Fn() + Send + 'static) -> Result<(), CliError> {
    const extern "C" fn do_nothing(_: nix::libc::c_int) {}
    // macOS discards a SIGWINCH that has no handler, even if it is blocked.
    let action =
        SigAction::new(SigHandler::Handler(do_nothing), SaFlags::SA_RESTART, SigSet::empty());
    let resize = SigSet::from(Signal::SIGWINCH);
    resize.thread_block().map_err(signal_error)?;
    // SAFETY: the handler does nothing.
    unsafe { sigaction(Signal::SIGWINCH, &action) }.map_err(signal_error)?;
    let wait = move || {
        while resize.wait().is_ok() {
            handle();
        }
    };
    std::thread::Builder::new().spawn(wait).map(drop).map_err(CliError::Input)
}

/// Blocks Ctrl-C and SIGTERM during `work`, whose argument returns whether one has arrived.
pub(crate) fn deferred<T>(
    work: impl FnOnce(&dyn Fn() -> bool) -> Result<T, CliError>,
) -> Result<T, CliError> {
    deferring(Signal::SIGINT | Signal::SIGTERM, work)
}

/// Like [`deferred`], for these signals.
pub(crate) fn deferring<T>(
    signals: SigSet,
    work: impl FnOnce(&dyn Fn() -> bool) -> Result<T, CliError>,
) -> Result<T, CliError> {
    signals.thread_block().map_err(signal_error)?;
    // `wait` consumes the signal, which would otherwise kill the process once it is unblocked.
    let result = work(&|| is_pending(&signals) && signals.wait().is_ok());
    signals.thread_unblock().map_err(signal_error)?;
    result
}

#[allow(unsafe_code, reason = "nix does not wrap sigpending")]
fn is_pending(signals: &SigSet) -> bool {
    let mut set = *SigSet::empty().as_ref();
    // SAFETY: the pointer is valid for a write of one set.
    unsafe { nix::libc::sigpending(&raw mut set) };
    // SAFETY: the set is initialized, whether or not the call has filled it.
    let pending = unsafe { SigSet::from_sigset_t_unchecked(set) };
    signals.iter().any(|signal| pending.contains(signal))
}

fn signal_error(errno: nix::Error) -> CliError {
    CliError::Input(errno.into())
}

/// Lets a command that must not stop halfway continue after its terminal has closed.
pub(crate) fn ignore_hangup() -> Result<(), CliError> {
    ignore_output_errors();
    SigSet::from(Signal::SIGHUP).thread_block().map_err(signal_error)
}
