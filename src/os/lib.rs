//! The operating system, for crates that perform I/O: clocks, processes, sockets and mounts, and in
//! [`disk`] the Raft log and the state files.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this crate performs I/O and may use clocks, threads and randomness"
)]
#![allow(unsafe_code, reason = "system calls that nix does not wrap")]

#[cfg(target_os = "linux")]
#[macro_use]
extern crate skep_base;

// The client-only build has only these modules.
pub mod entropy;
pub mod http_client;

cfg_select! {
    target_os = "linux" => {
        pub mod child;
        pub mod clock;
        pub mod clock_steps;
        pub mod code_lock;
        pub mod device_events;
        pub mod disk;
        pub mod docker;
        pub mod failpoint;
        pub mod file_events;
        pub mod file_system;
        pub mod heap;
        pub mod hostname;
        pub mod log;
        pub mod log_repeats;
        pub mod mount_table;
        pub mod poll;
        pub mod process;
        pub mod reactor;
        pub mod seqpacket;
        pub mod time_zone;
        pub mod tree;
        pub mod wan;
    }
    _ => {}
}
