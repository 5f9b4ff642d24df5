//! Turns SIGTERM, SIGINT and SIGHUP (terminal closed) into a stop event, on a dedicated thread.

use std::io;
use std::thread::Builder;

use nix::sys::signal::{SigSet, Signal};

use crate::event::Event;

fn stop_signals() -> SigSet {
    [Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP].into_iter().collect()
}

/// Blocks the signals in this thread and in threads it spawns later. Call this before spawning any
/// thread: a signal delivered to a thread that does not block it would kill the process.
pub(crate) fn block() -> io::Result<()> {
    Ok(stop_signals().thread_block()?)
}

/// Waits for the blocked signals on a dedicated thread. A second signal aborts the process.
pub(crate) fn watch(events: async_channel::Sender<Event>) -> io::Result<()> {
    let set = stop_signals();
    Builder::new().name("signals".to_owned()).stack_size(64 << 10).spawn(move || {
        let mut stop_requested = false;
        loop {
            match set.wait() {
                Ok(signal) if stop_requested => {
                    log::warn!("{signal} again: exiting immediately");
                    std::process::abort();
                }
                Ok(signal) => {
                    log::info!("{signal}: stopping");
                    stop_requested = true;
                    if events.send_blocking(Event::Stop).is_err() {
                        return;
                    }
                }
                Err(err) => log::error!("cannot wait for signals: {err}"),
            }
        }
    })?;
    Ok(())
}
