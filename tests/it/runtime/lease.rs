//! Checks that containers stop when the lease expires, with or without a daemon.
//!
//! The lease is a deadline on the boot clock (`None` is unlimited) that each container's shim
//! process enforces. `fixture.runtime = None` simulates a stopped daemon. Exit code 137 is SIGKILL.

use std::path::Path;
use std::time::Duration;

use nix::libc;
use nix::time::{ClockId, clock_gettime};
use skep_base::time::Span;
use skep_host::runtime::{ContainerInputs, DiscoveredState};
use skep_model::lease::ShimLease;

use super::{RuntimeFixture, task, wait_until};

/// The length of a lease that is not renewed. It is much shorter than a real one.
const SHORT_LEASE: Duration = Duration::from_millis(400);

/// The length of a lease that is renewed in time. It is longer than any stall of a busy host.
const RENEWED_LEASE: Duration = Duration::from_secs(4);

/// Between the stop signal and SIGKILL: enough for every shell that stops by itself.
const GRACE: Span = Span::from_secs(10);

fn since_boot() -> Duration {
    clock_gettime(ClockId::CLOCK_BOOTTIME).unwrap().into()
}

fn leased(fixture: &RuntimeFixture, grace: Span, script: &str) -> ContainerInputs {
    ContainerInputs {
        lease: Some(ShimLease { extension: Span::ZERO, grace }),
        ..fixture.shell(script)
    }
}

/// Starts a container under an unlimited lease. Returns the `/proc` path of its first process once
/// the script has printed `begun`.
fn launch_leased(fixture: &RuntimeFixture, grace: Span, script: &str) -> std::path::PathBuf {
    fixture.runtime().renew_lease(None).unwrap();
    let pid = fixture.launch(task(1), &leased(fixture, grace, script)).unwrap();
    wait_until("the first output", || fixture.log(task(1)).contains("begun"));
    Path::new("/proc").join(pid.to_string())
}

#[test]
fn shim_stops_container_on_lease_expiry_without_a_daemon() {
    let mut fixture = RuntimeFixture::new();
    let script = "trap 'exit 7' TERM; echo begun; while :; do sleep 0.02; done";
    let process = launch_leased(&fixture, GRACE, script);
    let expiry = since_boot() + SHORT_LEASE;
    fixture.runtime().renew_lease(Some(expiry)).unwrap();
    fixture.runtime = None;
    wait_until("the exit", || !process.exists());
    assert!(since_boot() >= expiry, "stopped before the lease expired");
    let found = fixture.recover_containers();
    let DiscoveredState::Exited(exit) = found[0].state else { panic!("{found:?}") };
    assert_eq!((exit.code, exit.lease_expired, exit.shim_lost), (7, true, false));
    assert!(fixture.runtime().exit_record(task(1)).unwrap().unwrap().lease_expired);
}

#[test]
fn renewals_span_daemon_restarts_and_expiry_kills_the_container() {
    let mut fixture = RuntimeFixture::new();
    let script = "trap '' TERM; echo begun; while :; do sleep 0.02; done";
    let process = launch_leased(&fixture, Span::from_millis(200), script);
    for _daemon in 0..2 {
        let expiry = since_boot() + RENEWED_LEASE * 5 / 4;
        wait_until("more than one lease", || {
            fixture.runtime().renew_lease(Some(since_boot() + RENEWED_LEASE)).unwrap();
            since_boot() > expiry
        });
        assert!(process.exists(), "stopped despite renewals");
        fixture.reopen();
    }
    fixture.runtime().discover().unwrap();
    let exit = fixture.wait(task(1));
    assert_eq!((exit.code, exit.lease_expired), (137, true));
}

#[test]
fn container_does_not_start_with_an_expired_lease() {
    let fixture = RuntimeFixture::new();
    fixture.runtime().renew_lease(Some(since_boot())).unwrap();
    let err = fixture.launch(task(1), &leased(&fixture, GRACE, "true")).unwrap_err();
    assert!(err.full_text().contains("cut off from the managers"), "{}", err.full_text());
    fixture.runtime().renew_lease(None).unwrap();
    fixture.runtime().start(task(1)).unwrap();
    let exit = fixture.wait(task(1));
    assert_eq!((exit.code, exit.lease_expired), (0, false));
}

#[test]
fn an_extended_lease_outlasts_that_of_the_node_and_delivers_one_stop_signal() {
    let lease = ShimLease { extension: Span::from_secs(10), grace: Span::from_secs(600) };
    let script = "trap 'echo term' TERM; trap 'echo alive' USR1; trap 'exit 7' USR2; echo begun; \
        while :; do sleep 0.02; done";
    for is_daemon_first in [false, true] {
        let fixture = RuntimeFixture::new();
        let runtime = fixture.runtime();
        let count = |word: &str| fixture.log(task(1)).matches(word).count();
        // Each request makes the shim read the lease. The output shows that the shell has handled
        // the earlier signals.
        let synchronize = || {
            let before = count("alive");
            runtime.signal(task(1), libc::SIGUSR1).unwrap();
            wait_until("a response", || count("alive") > before);
        };
        runtime.renew_lease(Some(since_boot())).unwrap();
        let inputs = ContainerInputs { lease: Some(lease), ..fixture.shell(script) };
        fixture.launch(task(1), &inputs).unwrap();
        wait_until("the first output", || count("begun") == 1);
        synchronize();
        assert_eq!(count("term"), 0, "stopped during the extension");

        if is_daemon_first {
            runtime.signal(task(1), libc::SIGTERM).unwrap();
            wait_until("the daemon's stop signal", || count("term") == 1);
        }
        runtime.renew_lease(Some(since_boot().saturating_sub(lease.extension.as_std()))).unwrap();
        synchronize();
        wait_until("a stop signal", || count("term") > 0);
        runtime.signal(task(1), libc::SIGTERM).unwrap();
        (0..2).for_each(|_| synchronize());
        runtime.signal(task(1), libc::SIGUSR2).unwrap();
        let exit = fixture.wait(task(1));
        assert_eq!((count("term"), exit.code, exit.lease_expired), (1, 7, true));
    }
}
