//! Detects a path MTU black hole: a path that drops large packets without an ICMP error.
//!
//! Each test opens a TCP connection, sends one segment of a chosen size, and waits until the peer's
//! kernel acknowledges it. The result therefore depends neither on the peer's release nor on its
//! load. If ICMP works, the kernel resends the data in smaller segments, and the test passes.

use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::{AsFd, AsRawFd};
use std::time::{Duration, Instant};

use async_io::{Async, Timer};
use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, SockFlag, SockType, SockaddrStorage, connect, getsockopt, setsockopt, socket,
    sockopt,
};
use skep_os::wan;
use smol::io::AsyncWriteExt;

use crate::peers::with_timeout;

/// The packet sizes that are tried: the usual MTUs of tunnels and of cloud networks.
const SIZES: [u16; 9] = [576, 1200, 1280, 1360, 1400, 1420, 1450, 1480, 1500];

/// TCP sends its SYN twice within this time.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a segment waits for its acknowledgement, in addition to [`ROUND_TRIPS`].
const ACK_TIMEOUT: Duration = Duration::from_secs(1);
const ROUND_TRIPS: u32 = 4;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A probe that takes longer has no result.
const PROBE_TIMEOUT: Duration = Duration::from_secs(8);

/// Returns the largest of [`SIZES`] that reaches the TCP listener at `address`, if full-size
/// packets do not. Returns `None` if they do, or if the listener cannot be tested.
pub async fn find_black_hole(address: SocketAddr) -> Option<u16> {
    let result = with_timeout(PROBE_TIMEOUT, Box::pin(probe(address))).await?;
    result.inspect_err(|err| log::debug!("cannot test the path MTU to {address}: {err}")).ok()?
}

/// A result needs two lost segments with a delivered one in between, so that neither a short outage
/// nor a random loss counts.
async fn probe(address: SocketAddr) -> io::Result<Option<u16>> {
    if is_delivered(address, None).await? {
        return Ok(None);
    }
    let mut largest = None;
    for size in SIZES {
        if !is_delivered(address, Some(size)).await? {
            return Ok(largest);
        }
        largest = Some(size);
    }
    // The interface may use jumbo frames.
    let has_recovered = is_delivered(address, None).await?;
    Ok(largest.filter(|_| !has_recovered))
}

/// Whether the peer acknowledges a packet of `size` bytes, or else of the connection's full size.
async fn is_delivered(address: SocketAddr, size: Option<u16>) -> io::Result<bool> {
    let start = Instant::now();
    let connected = with_timeout(CONNECT_TIMEOUT, connect_with_mtu(address, size)).await;
    let mut stream = connected.ok_or(ErrorKind::TimedOut)??;
    let deadline = Instant::now() + ACK_TIMEOUT + ROUND_TRIPS * start.elapsed();
    let segment = vec![0; getsockopt(&stream, sockopt::TcpMaxSeg)? as usize];
    stream.write_all(&segment).await?;
    loop {
        // A server that closes the connection without reading the segment sends a reset.
        if wan::unacknowledged(stream.as_fd())? == 0 || stream.get_ref().take_error()?.is_some() {
            return Ok(true);
        }
        if Instant::now() >= deadline {
            return Ok(false);
        }
        Timer::after(POLL_INTERVAL).await;
    }
}

async fn connect_with_mtu(address: SocketAddr, mtu: Option<u16>) -> io::Result<Async<TcpStream>> {
    let (family, header_bytes) = match address {
        SocketAddr::V4(_) => (AddressFamily::Inet, 40),
        SocketAddr::V6(_) => (AddressFamily::Inet6, 60),
    };
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let socket = socket(family, SockType::Stream, flags, None)?;
    if let Some(mtu) = mtu {
        setsockopt(&socket, sockopt::TcpMaxSeg, &u32::from(mtu - header_bytes))?;
    }
    match connect(socket.as_raw_fd(), &SockaddrStorage::from(address)) {
        Ok(()) | Err(Errno::EINPROGRESS) => {}
        Err(errno) => return Err(errno.into()),
    }
    let stream = Async::new(TcpStream::from(socket))?;
    stream.writable().await?;
    stream.get_ref().take_error()?.map_or(Ok(stream), Err)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_stalled_server_and_a_closed_port_are_no_black_holes() {
        let stalled = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = stalled.local_addr().unwrap();
        for size in [None, Some(1400)] {
            assert!(smol::block_on(is_delivered(address, size)).unwrap(), "{size:?}");
        }
        drop(stalled);
        assert_eq!(smol::block_on(find_black_hole(address)), None);
    }
}
