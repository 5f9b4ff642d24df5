//! Tests whether another node's port or a name server responds.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use async_io::{Async, Timer};
use skep_os::entropy;
use smol::future::or;

use super::files::{RESOLVED_FILE, only_loopback_servers, values};

/// How long a probe waits for a response. TCP sends its SYN three times within it.
const TIMEOUT: Duration = Duration::from_millis(3_500);

/// Interval between the datagrams of one UDP probe.
const RESEND_INTERVAL: Duration = Duration::from_millis(400);

/// Further servers in a `resolv.conf` are ignored, as in the C library.
const NAME_SERVERS_MAX: usize = 3;

/// A query for the address of `localhost`, without its ID. Name servers answer it themselves
/// (RFC 6761, section 6.3).
const QUERY: &[u8] = b"\x01\0\0\x01\0\0\0\0\0\0\x09localhost\0\0\x01\0\x01";

async fn time_out<T>() -> io::Result<T> {
    Timer::after(TIMEOUT).await;
    Err(io::ErrorKind::TimedOut.into())
}

/// Opens a TCP connection and closes it.
pub async fn connect(address: SocketAddr) -> io::Result<()> {
    or(async { Async::<TcpStream>::connect(address).await.map(drop) }, time_out()).await
}

/// Sends `request` repeatedly until `accept` returns a result for a response. The socket is not
/// connected, because a node with several addresses may respond from another one.
pub(crate) async fn exchange<T>(
    address: SocketAddr,
    request: &[u8],
    mut accept: impl FnMut(&mut [u8]) -> Option<T>,
) -> io::Result<T> {
    let any: IpAddr =
        if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = Async::<UdpSocket>::bind((any, 0))?;
    let send = async {
        loop {
            socket.send_to(request, address).await?;
            Timer::after(RESEND_INTERVAL).await;
        }
    };
    let receive = async {
        let mut buffer = [0; 512];
        loop {
            let (length, _) = socket.recv_from(&mut buffer).await?;
            if let Some(result) = accept(&mut buffer[..length]) {
                return Ok(result);
            }
            // Lets the timeout fire during a flood.
            smol::future::yield_now().await;
        }
    };
    or(time_out(), or(send, receive)).await
}

/// The node's name servers. Behind systemd-resolved, also the servers that it forwards to.
pub fn name_servers() -> Vec<IpAddr> {
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    let host = read("/etc/resolv.conf");
    let upstream = if only_loopback_servers(&host) { read(RESOLVED_FILE) } else { String::new() };
    let mut servers = Vec::new();
    for text in [&host, &upstream] {
        let listed = values(text, "nameserver").filter_map(|it| it.parse::<IpAddr>().ok());
        servers.extend(listed.take(NAME_SERVERS_MAX));
    }
    servers.sort_unstable();
    servers.dedup();
    servers
}

/// Sends a query to a name server. Fails unless it returns an address or "no such name".
pub async fn query(server: SocketAddr) -> io::Result<()> {
    let id: [u8; 2] = entropy::bytes()?;
    let request = [&id, QUERY].concat();
    match exchange(server, &request, |response| response_code(id, response)).await? {
        0 | 3 => Ok(()),
        2 => Err(io::Error::other("it responds with SERVFAIL")),
        5 => Err(io::Error::other("it responds with REFUSED")),
        code => Err(io::Error::other(format!("it responds with error code {code}"))),
    }
}

/// `None` unless `message` is a response to the query with this ID.
fn response_code(id: [u8; 2], message: &[u8]) -> Option<u8> {
    let &[high, low, flags, code, ..] = message.first_chunk::<12>()?;
    ([high, low] == id && flags & 0x80 != 0).then_some(code & 0x0f)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_response_to_the_query_counts() {
        let header = |id, flags, code| [7, id, flags, code, 0, 0, 0, 0, 0, 0, 0, 0];
        assert_eq!(response_code([7, 1], &header(1, 0x81, 0x85)), Some(5));
        assert_eq!(response_code([7, 1], &header(2, 0x81, 0x80)), None, "another ID");
        assert_eq!(response_code([7, 1], &header(1, 0x01, 0)), None, "an echo of the query");
        assert_eq!(response_code([7, 1], &header(1, 0x81, 0)[..11]), None, "too short");
    }

    #[test]
    fn query_is_resent_and_error_codes_fail() {
        for (code, is_ok) in [(0, true), (3, true), (2, false), (5, false)] {
            let server = UdpSocket::bind("127.0.0.1:0").unwrap();
            let address = server.local_addr().unwrap();
            let serve = std::thread::spawn(move || {
                let mut message = [0; 64];
                server.recv_from(&mut message).unwrap();
                let (length, client) = server.recv_from(&mut message).unwrap();
                (message[2], message[3]) = (0x81, code);
                server.send_to(&message[..length], client).unwrap();
            });
            assert_eq!(smol::block_on(query(address)).is_ok(), is_ok, "{code}");
            serve.join().unwrap();
        }
    }
}
