//! Protocol constants shared by the daemon and the exec shim (`skep shim exec`).
//!
//! Only the daemon that started a shim talks to it, so this protocol is not frozen. The daemon
//! passes the process's stdio over a stream socket with a one-byte message. The shim replies with
//! [`STARTED`] (plus the PTY master, if any) and later a one-byte exit status, or with [`FAILED`]
//! and the reason.

/// The process started.
pub const STARTED: u8 = b'S';

/// The process failed to start; the reason follows.
pub const FAILED: u8 = b'F';

/// Sent by the daemon: keep the process running after a disconnect.
pub const DETACH: u8 = b'K';

/// The socket of a container's shim for `skep attach`. The shim sends [`STARTED`] with the pipes for
/// standard output and error, and the terminal or standard input if there is one. The exit status
/// follows. That shim outlives the daemon, so this exchange is frozen.
pub const ATTACH_SOCKET: &str = "attach.sock";

/// The OCI process spec in the shim's directory.
pub const PROCESS_FILE: &str = "process.json";

/// Where a container has skep's own binary, for `--init`.
pub const INIT_PATH: &str = "/sbin/docker-init";

/// With this flag, that binary exits at once.
pub const FLAG_EXIT: &str = "--exit";
