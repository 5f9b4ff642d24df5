//! Prints the closing message of `cargo test`: which tests it leaves out, and how to run them.

#![allow(
    clippy::disallowed_methods,
    clippy::print_stderr,
    reason = "this program reads its arguments and prints a message"
)]

const MESSAGE: &str = "
`cargo test` covers the unit tests, the layout tests and the simulator. It leaves out these:

  sudo tests/run.sh          a few tests with real containers: failover, Compose, a move, a standby
  sudo tests/run.sh --all    all integration tests, the unit tests that need root, and the lints
  tests/long.sh              lists the long tests and the benchmarks
";

fn main() {
    if !std::env::args().any(|arg| arg == "--list") {
        eprintln!("{MESSAGE}");
    }
}
