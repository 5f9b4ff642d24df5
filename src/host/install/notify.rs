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
pub const VARIABLES: [&str; 8] = [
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
    tell("READY=1\n");
}

/// Reports that the daemon is shutting down.
pub fn stopping() {
    tell("STOPPING=1\n");
}

/// One line for `systemctl status`.
pub fn status(text: &str) {
    tell(&format!("STATUS={}\n", text.replace('\n', " ")));
}

/// Sends a watchdog keep-alive every half timeout, to show that the polling thread is responsive.
/// Never returns. If the watchdog is disabled, it never wakes the thread.
pub async fn alive<T>() -> T {
    let variable = |name| std::env::var(name).ok();
    let asked = watchdog(variable("WATCHDOG_USEC").as_deref(), variable("WATCHDOG_PID").as_deref());
    let Some(limit) = asked else { return std::future::pending().await };
    loop {
        smol::Timer::after(limit / 2).await;
        tell("WATCHDOG=1\n");
    }
}

/// The watchdog timeout for this process (`sd_watchdog_enabled(3)`).
fn watchdog(micros: Option<&str>, pid: Option<&str>) -> Option<Duration> {
    if pid.is_some_and(|pid| pid != std::process::id().to_string()) {
        return None;
    }
    micros?.parse().ok().filter(|micros| *micros > 0).map(Duration::from_micros)
}

fn tell(message: &str) {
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
    UnixDatagram::unbound()?.send_to_addr(message.as_bytes(), &address).map(|_| ())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watchdog_applies_only_to_the_watched_pid() {
        let own = std::process::id().to_string();
        let second = Some(Duration::from_secs(1));
        assert_eq!(watchdog(Some("1000000"), Some(&own)), second);
        assert_eq!(watchdog(Some("1000000"), None), second);
        assert_eq!(watchdog(Some("1000000"), Some("1")), None);
        assert_eq!(watchdog(Some("0"), None), None);
        assert_eq!(watchdog(None, Some(&own)), None);
    }

    #[test]
    fn sends_to_abstract_and_path_sockets() {
        let name = format!("skep-notify-{}", std::process::id());
        let abstract_one = SocketAddr::from_abstract_name(&name).unwrap();
        let heard = UnixDatagram::bind_addr(&abstract_one).unwrap();
        send(OsStr::new(&format!("@{name}")), "READY=1\n").unwrap();
        let path = std::env::temp_dir().join(&name);
        let heard_path = UnixDatagram::bind(&path).unwrap();
        send(path.as_os_str(), "STOPPING=1\n").unwrap();
        std::fs::remove_file(&path).unwrap();
        let mut buffer = [0; 64];
        let len = heard.recv(&mut buffer).unwrap();
        assert_eq!(&buffer[..len], b"READY=1\n");
        let len = heard_path.recv(&mut buffer).unwrap();
        assert_eq!(&buffer[..len], b"STOPPING=1\n");
        assert!(send(path.as_os_str(), "READY=1\n").is_err());
    }
}
