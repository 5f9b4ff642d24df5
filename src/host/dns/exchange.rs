//! Asks one name server one question: over UDP, and over TCP if the response is truncated.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use async_io::{Async, Timer};
use simple_dns::{Name, PacketFlag, TYPE};
use skep_os::entropy;
use smol::future::{or, yield_now};
use smol::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::config::Config;
use super::message::{self, Reply};

/// Shorter than a server's head start, so that one lost packet does not change who answers.
const RESEND_INTERVAL: Duration = Duration::from_millis(700);

/// A longer datagram is cut off. A correct server sends at most 1,200 bytes.
const DATAGRAM_BYTES_MAX: usize = 4_096;

/// Returns no addresses if the server says that there are none. The caller sets the timeout.
pub(super) async fn ask(
    server: SocketAddr,
    name: &Name<'_>,
    kind: TYPE,
    config: &Config,
) -> io::Result<Vec<IpAddr>> {
    let id = u16::from_ne_bytes(entropy::bytes()?);
    let mut packet = message::new_query(id, name, kind);
    packet.set_flags(PacketFlag::RECURSION_DESIRED);
    let query = message::encode(&packet)?;
    let mut reply = None;
    if !config.uses_tcp {
        if config.uses_edns {
            packet = message::with_edns(packet);
        }
        reply = Some(over_udp(server, &message::encode(&packet)?, &query).await?);
    }
    if matches!(reply, None | Some(Reply::Truncated)) {
        reply = over_tcp(server, &query).await?;
    }
    match reply {
        Some(Reply::Addresses(found)) => Ok(found),
        Some(Reply::Failed(reason)) => Err(io::Error::other(reason)),
        Some(Reply::Truncated) | None => Err(io::Error::other("invalid response over TCP")),
    }
}

/// A connected socket receives only from `address`, and reports a closed port at once.
pub(super) fn connect_udp(address: SocketAddr) -> io::Result<UdpSocket> {
    let any: IpAddr =
        if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(address)?;
    Ok(socket)
}

async fn over_udp(server: SocketAddr, sent: &[u8], query: &[u8]) -> io::Result<Reply> {
    let socket = Async::new(connect_udp(server)?)?;
    let send = async {
        loop {
            socket.send(sent).await?;
            Timer::after(RESEND_INTERVAL).await;
        }
    };
    let receive = async {
        let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
        loop {
            let length = socket.recv(&mut buffer).await?;
            if let Some(reply) = message::parse_reply(&buffer[..length], query) {
                return Ok(reply);
            }
            // Lets the timeout fire during a flood.
            yield_now().await;
        }
    };
    or(send, receive).await
}

async fn over_tcp(server: SocketAddr, query: &[u8]) -> io::Result<Option<Reply>> {
    let mut stream = Async::<TcpStream>::connect(server).await?;
    let mut length = u16::try_from(query.len()).map_err(io::Error::other)?.to_be_bytes();
    stream.write_all(&[&length, query].concat()).await?;
    stream.read_exact(&mut length).await?;
    let mut packet = vec![0; u16::from_be_bytes(length).into()];
    stream.read_exact(&mut packet).await?;
    Ok(message::parse_reply(&packet, query))
}
