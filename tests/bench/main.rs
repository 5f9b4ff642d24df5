//! Benchmarks of the pure logic, without I/O. Each prints its results and fails if it exceeds its
//! budget. They are ignored by default; run them with the scripts in this directory.

#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    clippy::print_stdout,
    reason = "a benchmark: it reads the clock and prints, and what fails fails it"
)]

mod schedule;
