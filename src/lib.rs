#![doc = include_str!("ARCHITECTURE.md")]
// Lint exceptions for whole top-level modules are declared only here.

#[macro_use]
extern crate skep_core;

pub use skep_core::{base, logic, model};

pub mod compose;

macro_rules! io_shell {
    ($($(#[$attr:meta])* $name:ident),* $(,)?) => { $(
        #[allow(
            clippy::disallowed_methods,
            clippy::disallowed_types,
            reason = "these modules perform I/O and may use clocks, threads and randomness"
        )]
        $(#[$attr])*
        pub mod $name;
    )* };
}

io_shell! {
    api,
    archive,
    #[allow(clippy::print_stdout, clippy::print_stderr, reason = "the CLI prints its output")]
    cli,
    daemon,
    demo,
    #[cfg(any(test, feature = "fuzzing"))]
    fuzz,
    hello,
    #[allow(unsafe_code, reason = "system calls that nix does not wrap")]
    host,
    http_client,
    #[allow(unsafe_code, reason = "splice and file descriptor passing")]
    proxy,
    #[allow(unsafe_code, reason = "fork, exec, wait and raw file descriptors")]
    shim,
}
