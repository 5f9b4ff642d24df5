//! Benchmarks of the pure logic, without I/O. Each prints its results and fails if it exceeds its
//! budget. They are ignored by default; run them with the scripts in this directory.

#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    clippy::print_stdout,
    reason = "benchmark: reads the clock, prints results and panics on errors"
)]

mod schedule;
