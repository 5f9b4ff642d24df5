//! Records a history of concurrent API requests, and checks that it is linearizable. `run.sh`
//! starts the managers and injects the faults.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "test: uses clocks, files and threads"
)]

mod api;
mod check;
mod history;
mod model;
mod record;
mod stale_relay;

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use check::Verdict;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const USAGE: &str = "usage: linearizability record HISTORY STOP_FILE SEED TIMEOUT_SECONDS:SOCKET…
       linearizability check HISTORY
       linearizability stale-relay SOCKET MANAGER_SOCKET";

/// The exit status for a history that is not linearizable. Any other failure has status 1.
const VIOLATION_STATUS: u8 = 3;

const CHECK_TIMEOUT: Duration = Duration::from_secs(300);

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    run(&arguments).unwrap_or_else(|error| {
        eprintln!("error: {error}");
        ExitCode::FAILURE
    })
}

fn run(arguments: &[&str]) -> Result<ExitCode> {
    match arguments {
        ["record", history, stop_file, seed, clients @ ..] => {
            let clients = clients.iter().map(|it| it.parse()).collect::<Result<Vec<_>>>()?;
            record::run(Path::new(history), Path::new(stop_file), seed.parse()?, &clients)?;
        }
        ["check", history] => {
            let history = history::load(Path::new(history))?;
            if let Verdict::Violation(report) = check::check(&history, CHECK_TIMEOUT)? {
                print!("{report}");
                return Ok(ExitCode::from(VIOLATION_STATUS));
            }
        }
        ["stale-relay", socket, manager] => {
            stale_relay::run(Path::new(socket), Path::new(manager))?;
        }
        _ => return Err(USAGE.into()),
    }
    Ok(ExitCode::SUCCESS)
}
