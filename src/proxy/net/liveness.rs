//! Detects dead TCP connections, without giving up on those that only wait for an outage to end.

use std::os::fd::{AsRawFd, BorrowedFd};

use nix::libc;
use nix::sys::socket::{setsockopt, sockopt};

/// The longest outage that a connection survives.
const OUTAGE_S_MAX: u32 = 300;
pub(crate) const OUTAGE_US_MAX: u64 = OUTAGE_S_MAX as u64 * 1_000_000;

/// A connection has lost its NAT mapping if it has no acknowledgement for this long, although its
/// node has been reachable for [`REACHABLE_US_MIN`].
const MAPPING_TIMEOUT_S: u32 = 27;
const REACHABLE_US_MIN: u64 = 12_000_000;

/// TCP keepalive settings.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Keepalive {
    idle_s: u32,
    interval_s: u32,
}

impl Keepalive {
    pub(crate) const DEFAULT: Self = Self { idle_s: 60, interval_s: 15 };

    /// Frequent enough for routers that expire idle mappings early.
    pub(crate) const NAT: Self = Self { idle_s: 15, interval_s: 3 };

    pub(crate) fn enable(self, fd: BorrowedFd<'_>) -> nix::Result<()> {
        setsockopt(&fd, sockopt::KeepAlive, &true)?;
        setsockopt(&fd, sockopt::TcpKeepIdle, &self.idle_s)?;
        setsockopt(&fd, sockopt::TcpKeepInterval, &self.interval_s)?;
        // An outage may begin just before the first probe, so the probes alone must outlast it.
        setsockopt(&fd, sockopt::TcpKeepCount, &(OUTAGE_S_MAX / self.interval_s + 2))
    }
}

/// Makes the peer acknowledge the connection at once, or reset it if it no longer has it.
///
/// The kernel sends a window probe when a socket leaves repair mode. Unlike keepalive, that also
/// works while data waits for its retransmission, which can take two minutes.
pub(crate) fn probe(fd: BorrowedFd<'_>) {
    let result = setsockopt(&fd, sockopt::TcpRepair, &1)
        .and_then(|()| setsockopt(&fd, sockopt::TcpRepair, &0));
    log_err!(debug, result, "cannot probe a connection");
}

/// Checks a connection that crosses NAT, where a router may drop its mapping without notifying
/// either end. `reachable_us` is how long the node at the other end has responded on other
/// connections. Those notice an outage only after `detection_delay_us`, so that much silence does
/// not count. Call this every few seconds, because it also probes a silent connection.
///
/// `TCP_USER_TIMEOUT` cannot distinguish an outage from a lost mapping, and would also close a
/// connection whose reader has merely paused.
pub(crate) fn is_dead(fd: BorrowedFd<'_>, reachable_us: u64, detection_delay_us: u64) -> bool {
    // SAFETY: `tcp_info` has only integer fields, for which zero is valid.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let mut length = libc::socklen_t::try_from(size_of_val(&info)).unwrap_or(0);
    let (level, name) = (libc::IPPROTO_TCP, libc::TCP_INFO);
    // SAFETY: the kernel writes at most `length` bytes to `info`. Both live through the call.
    let result = unsafe {
        libc::getsockopt(fd.as_raw_fd(), level, name, (&raw mut info).cast(), &raw mut length)
    };
    let silent_s = info.tcpi_last_ack_recv.min(info.tcpi_last_data_recv) / 1_000;
    if result != 0 || silent_s <= Keepalive::NAT.idle_s {
        return false;
    }
    if reachable_us > 0 {
        probe(fd);
    }
    let silent_s =
        silent_s.saturating_sub(u32::try_from(detection_delay_us / 1_000_000).unwrap_or(0));
    (info.tcpi_retransmits > 0 || info.tcpi_probes > 0) && has_timed_out(silent_s, reachable_us)
}

const fn has_timed_out(silent_s: u32, reachable_us: u64) -> bool {
    // The connection may have been idle for a keepalive period before the outage.
    silent_s > OUTAGE_S_MAX + MAPPING_TIMEOUT_S
        || (silent_s > MAPPING_TIMEOUT_S && reachable_us >= REACHABLE_US_MIN)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::os::fd::AsFd;

    use nix::sys::socket::getsockopt;

    use super::*;

    #[test]
    fn keepalive_probes_outlast_an_outage_of_five_minutes() {
        let socket = TcpListener::bind("127.0.0.1:0").unwrap();
        for keepalive in [Keepalive::DEFAULT, Keepalive::NAT] {
            keepalive.enable(socket.as_fd()).unwrap();
            let count = getsockopt(&socket, sockopt::TcpKeepCount).unwrap();
            let last_probe_s = (count - 1) * getsockopt(&socket, sockopt::TcpKeepInterval).unwrap();
            assert!((301..330).contains(&last_probe_s), "{keepalive:?}: {last_probe_s} s");
        }
    }

    #[test]
    fn only_a_reachable_node_shortens_the_timeout() {
        for (silent_s, reachable_s, expected) in
            [(20, 60, false), (30, 60, true), (60, 5, false), (315, 0, false), (330, 0, true)]
        {
            let timed_out = has_timed_out(silent_s, reachable_s * 1_000_000);
            assert_eq!(
                timed_out, expected,
                "silent for {silent_s} s, reachable for {reachable_s} s"
            );
        }
    }
}
