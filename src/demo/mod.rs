//! `skep demo`: runs a three-node swarm on one host and gives a scripted tour of it.
//!
//! Each node is a network namespace running a daemon with its own hostname and root directories.
//! A fourth namespace connects them. The host's network is not changed. The tour runs ordinary CLI
//! commands as child processes and prints their output. It leaves the nodes running.
//!
//! Everything created is named after the demo: `/run/netns/NAME-*`, `/run/NAME`, `/var/lib/NAME`.
//! `--clean` removes exactly that. Single-threaded, apart from a short-lived thread for each step
//! inside a namespace.

mod hosts;
mod tour;

use std::error::Error;
use std::io::{self, Write as _};
use std::process::ExitCode;

use hosts::DemoHosts;
use skep_base::error_chain;

/// Maximum name length; interface and socket names are derived from the name.
const NAME_BYTES_MAX: usize = 20;

/// A failed demo step.
#[derive(Debug, thiserror::Error)]
#[error("cannot {operation}")]
struct DemoError {
    operation: String,
    source: Box<dyn Error + Send + Sync>,
}

type Result<T> = std::result::Result<T, DemoError>;

fn context<E: Into<Box<dyn Error + Send + Sync>>>(
    operation: impl Into<String>,
) -> impl FnOnce(E) -> DemoError {
    let operation = operation.into();
    |source| DemoError { operation, source: source.into() }
}

/// Runs the demo, or cleans up after one.
pub(crate) fn run(name: &str, clean: bool) -> ExitCode {
    match demo(name, clean) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            if writeln!(io::stderr(), "skep demo: {}", error_chain::format(&error)).is_err() {
                return ExitCode::from(2);
            }
            ExitCode::FAILURE
        }
    }
}

fn demo(name: &str, clean: bool) -> Result<()> {
    let is_valid = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    if name.is_empty() || name.len() > NAME_BYTES_MAX || !name.bytes().all(is_valid) {
        let reason = format!("use at most {NAME_BYTES_MAX} of a-z, 0-9 and '-'");
        return Err(context(format!("use {name:?} as the demo name"))(reason));
    }
    if !nix::unistd::geteuid().is_root() {
        return Err(context("create the demo hosts")(
            "namespaces and containers need root (run: sudo skep demo)",
        ));
    }
    let hosts = DemoHosts::new(name).map_err(context("find the current executable"))?;
    if clean {
        hosts.remove()?;
        return print("Removed all of the demo's processes, containers and files.\n");
    }
    hosts.create()?;
    tour::run_tour(&hosts)
}

/// Writes to stdout and flushes, because child processes write there too.
fn print(text: &str) -> Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(text.as_bytes()).and_then(|()| out.flush()).map_err(context("write the output"))
}
