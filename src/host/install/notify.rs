//! Reports the daemon's state to the service manager (`sd_notify(3)`).
//!
//! Without `NOTIFY_SOCKET` every call is a no-op. Send failures are only logged, since the daemon
//! works without a service manager. Child processes must not inherit the variable, or runc would
//! create a notify socket for the container. [`VARIABLES`] lists what to unset.

use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

/// Service manager environment variables that child processes must not inherit.
pub(crate) const VARIABLES: [&str; 8] = [
    "NOTIFY_SOCKET",
    "WATCHDOG_PID",
    "WATCHDOG_USEC",
    "LISTEN_PID",
    "LISTEN_FDS",
    "LISTEN_FDNAMES",
    "JOURNAL_STREAM",
    "INVOCATION_ID",
];

/// Reports that the daemon is ready.
pub fn ready() {
    notify("READY=1\n");
}

/// Reports that the daemon is shutting down.
pub fn stopping() {
    notify("STOPPING=1\n");
}

/// Sends a watchdog keep-alive every half timeout, to show that the polling thread is responsive.
/// Never returns. If the watchdog is disabled, it never wakes the thread.
pub async fn run_watchdog<T>() -> T {
    let Some(timeout) = configured_timeout() else { return std::future::pending().await };
    loop {
        smol::Timer::after(timeout / 2).await;
        notify("WATCHDOG=1\n");
    }
}

/// Whether a service manager watches this process, and so starts it again if it exits.
#[must_use]
pub fn is_supervised() -> bool {
    configured_timeout().is_some()
}

fn configured_timeout() -> Option<Duration> {
    let variable = |name| std::env::var(name).ok();
    watchdog_timeout(variable("WATCHDOG_USEC").as_deref(), variable("WATCHDOG_PID").as_deref())
}

/// The watchdog timeout for this process (`sd_watchdog_enabled(3)`).
fn watchdog_timeout(micros: Option<&str>, pid: Option<&str>) -> Option<Duration> {
    if pid.is_some_and(|pid| pid != std::process::id().to_string()) {
        return None;
    }
    micros?.parse().ok().filter(|micros| *micros > 0).map(Duration::from_micros)
}

fn notify(message: &str) {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET").filter(|path| !path.is_empty()) else {
        return;
    };
    match send(&socket, message) {
        Ok(()) => {}
        // `skep init` listens only until the daemon is ready.
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {}
        Err(error) => {
            log::warn!("cannot notify the service manager of {:?}: {error}", message.trim());
        }
    }
}

fn send(socket: &OsStr, message: &str) -> io::Result<()> {
    let address = match socket.as_bytes() {
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name)?,
        _ => SocketAddr::from_pathname(socket)?,
    };
    let sender = UnixDatagram::unbound()?;
    // The event loop must not wait for a full queue, and repeats this message anyway.
    sender.set_nonblocking(message.starts_with("WATCHDOG"))?;
    sender.send_to_addr(message.as_bytes(), &address).map(|_| ())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watchdog_applies_only_to_the_watched_pid() {
        let own_pid = std::process::id().to_string();
        let second = Some(Duration::from_secs(1));
        assert_eq!(watchdog_timeout(Some("1000000"), Some(&own_pid)), second);
        assert_eq!(watchdog_timeout(Some("1000000"), None), second);
        assert_eq!(watchdog_timeout(Some("1000000"), Some("1")), None);
        assert_eq!(watchdog_timeout(Some("0"), None), None);
        assert_eq!(watchdog_timeout(None, Some(&own_pid)), None);
    }

    #[test]
    fn sends_to_abstract_and_path_sockets() {
        let name = format!("skep-notify-{}", std::process::id());
        let abstract_address = SocketAddr::from_abstract_name(&name).unwrap();
        let abstract_socket = UnixDatagram::bind_addr(&abstract_address).unwrap();
        send(OsStr::new(&format!("@{name}")), "READY=1\n").unwrap();
        let path = std::env::temp_dir().join(&name);
        let path_socket = UnixDatagram::bind(&path).unwrap();
        send(path.as_os_str(), "STOPPING=1\n").unwrap();
        std::fs::remove_file(&path).unwrap();
        let mut buffer = [0; 64];
        let len = abstract_socket.recv(&mut buffer).unwrap();
        assert_eq!(&buffer[..len], b"READY=1\n");
        let len = path_socket.recv(&mut buffer).unwrap();
        assert_eq!(&buffer[..len], b"STOPPING=1\n");
        assert!(send(path.as_os_str(), "READY=1\n").is_err());
    }
}
