//! `skep shim thaw SECONDS FILE VALUE`: a watchdog that thaws a paused container if the daemon
//! cannot.
//!
//! The daemon writes heartbeats to standard input. The watchdog writes VALUE to the cgroup's FILE
//! when its input ends, because the daemon has exited, or after SECONDS without a heartbeat.

use std::ffi::OsString;
use std::io::{self, Read};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::process::ExitCode;
use std::time::Duration;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

pub(super) fn run(mut args: impl Iterator<Item = OsString>) -> ExitCode {
    let seconds = args.next().and_then(|text| text.to_str()?.parse().ok());
    let timeout = seconds.and_then(|it| PollTimeout::try_from(Duration::from_secs(it)).ok());
    let (Some(timeout), Some(file), Some(value)) = (timeout, args.next(), args.next()) else {
        return ExitCode::FAILURE;
    };
    while receive_heartbeat(timeout) {}
    std::fs::write(file, value.as_bytes()).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

fn receive_heartbeat(timeout: PollTimeout) -> bool {
    let mut input = io::stdin();
    let ready = poll(&mut [PollFd::new(input.as_fd(), PollFlags::POLLIN)], timeout);
    match ready {
        Err(Errno::EINTR) => true,
        Ok(0) | Err(_) => false,
        Ok(_) => input.read(&mut [0; 512]).is_ok_and(|count| count > 0),
    }
}
