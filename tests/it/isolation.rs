//! Restarts this program in `tests/lib/isolate.sh`, so that a plain `cargo test` as root does not
//! reach the machine's systemd, Docker or skep either.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

/// The test harness has no hook for setup, so the loader calls this before `main`.
#[used]
#[expect(unsafe_code, reason = "the section holds pointers to C functions, and this is one")]
#[unsafe(link_section = ".init_array")]
static BEFORE_MAIN: extern "C" fn() = isolate;

extern "C" fn isolate() {
    if !nix::unistd::geteuid().is_root() || Path::new("/run/skep-isolated").exists() {
        return;
    }
    // `std::env::args` may not be initialised yet.
    let arguments = std::fs::read_to_string("/proc/self/cmdline").unwrap();
    let error = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/lib/isolate.sh"))
        .arg(std::env::current_exe().unwrap())
        .args(arguments.split_terminator('\0').skip(1))
        .exec();
    panic!("cannot run tests/lib/isolate.sh: {error}");
}

#[test]
fn the_tests_are_isolated() {
    let init = std::fs::read_to_string("/proc/1/cmdline").unwrap();
    assert!(init.contains("isolate.sh"), "PID 1 is {init}");
}
