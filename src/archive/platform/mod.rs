//! The system calls that differ between Linux and macOS, where only the client runs.
//!
//! A *handle* is a descriptor that names a file without following it, whatever its type. On Linux,
//! that is an `O_PATH` descriptor. Both modules have the same functions.

cfg_select! {
    target_os = "macos" => {
        mod macos;
        pub use macos::*;
    }
    _ => {
        mod linux;
        pub use linux::*;
    }
}
