//! Checks that containers stop when the lease expires, with or without a daemon.

use std::path::Path;
use std::time::Duration;

use nix::time::{ClockId, clock_gettime};
use skep::base::time::Span;
use skep::host::runtime::{ContainerInputs, FoundState};

use super::{World, task, until};

/// The length of a lease that is not renewed. It is much shorter than a real one.
const SHORT: Duration = Duration::from_millis(400);

/// The length of a lease that is renewed in time. It is longer than any stall of a busy host.
const RENEWED: Duration = Duration::from_secs(4);

/// Between the stop signal and SIGKILL: enough for every shell that stops by itself.
const GRACE: Span = Span::from_secs(10);

fn since_boot() -> Duration {
    clock_gettime(ClockId::CLOCK_BOOTTIME).unwrap().into()
}

fn leased(world: &World, grace: Span, script: &str) -> ContainerInputs {
    ContainerInputs { lease: Some(grace), ..world.shell(script) }
}

/// Starts a container under an unlimited lease. Returns the `/proc` path of its first process once
/// the script runs.
fn begin(world: &World, grace: Span, script: &str) -> std::path::PathBuf {
    world.runtime().renew_lease(None).unwrap();
    let pid = world.launch(task(1), &leased(world, grace, script)).unwrap();
    until("the first output", || world.log(task(1)).contains("begun"));
    Path::new("/proc").join(pid.to_string())
}

#[test]
fn shim_stops_container_on_lease_expiry_without_a_daemon() {
    let mut world = World::new();
    let script = "trap 'exit 7' TERM; echo begun; while :; do sleep 0.02; done";
    let process = begin(&world, GRACE, script);
    let end = since_boot() + SHORT;
    world.runtime().renew_lease(Some(end)).unwrap();
    world.runtime = None;
    until("the exit", || !process.exists());
    assert!(since_boot() >= end, "stopped before the lease expired");
    let found = world.found_again();
    let FoundState::Exited(exit) = found[0].state else { panic!("{found:?}") };
    assert_eq!((exit.code, exit.cut_off, exit.shim_lost), (7, true, false));
    assert!(world.runtime().exit_record(task(1)).unwrap().unwrap().cut_off);
}

#[test]
fn renewals_span_daemon_restarts_and_expiry_kills_the_container() {
    let mut world = World::new();
    let script = "trap '' TERM; echo begun; while :; do sleep 0.02; done";
    let process = begin(&world, Span::from_millis(200), script);
    for _daemon in 0..2 {
        let end = since_boot() + RENEWED * 5 / 4;
        until("more than one lease", || {
            world.runtime().renew_lease(Some(since_boot() + RENEWED)).unwrap();
            since_boot() > end
        });
        assert!(process.exists(), "stopped despite renewals");
        world.reopen();
    }
    world.runtime().found().unwrap();
    let exit = world.wait(task(1));
    assert_eq!((exit.code, exit.cut_off), (137, true));
}

#[test]
fn container_does_not_start_with_an_expired_lease() {
    let world = World::new();
    world.runtime().renew_lease(Some(since_boot())).unwrap();
    let err = world.launch(task(1), &leased(&world, GRACE, "true")).unwrap_err();
    assert!(err.full_text().contains("cut off from the managers"), "{}", err.full_text());
    world.runtime().renew_lease(None).unwrap();
    world.runtime().start(task(1)).unwrap();
    let exit = world.wait(task(1));
    assert_eq!((exit.code, exit.cut_off), (0, false));
}
