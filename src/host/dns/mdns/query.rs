//! The sockets of a one-shot mDNS query (RFC 6762, section 5.1), one per interface and IP version.
//!
//! The source port is not 5353, so responders reply by unicast, and the query does not conflict
//! with an avahi-daemon on this host.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6, UdpSocket};
use std::os::fd::AsFd;

use nix::net::if_::if_nametoindex;
use nix::poll::{PollFd, PollFlags};
use simple_dns::{Name, TYPE};
use skep_os::entropy;
use skep_os::poll;

use crate::dns::message;
use crate::net::address;

const PORT: u16 = 5353;
const GROUP_V4: Ipv4Addr = Ipv4Addr::new(224, 0, 0, 251);
const GROUP_V6: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0xfb);

/// Maximum sockets per query. Further interfaces are not queried.
const SOCKETS_MAX: usize = 32;
/// Maximum size of an mDNS message (RFC 6762, section 17). A longer one is dropped.
const MESSAGE_BYTES_MAX: usize = 9_000;
/// How long [`Query::receive`] waits.
const RECEIVE_TIMEOUT_MS: u8 = 50;

/// A query in progress.
pub(super) struct Query {
    id: u16,
    name: Name<'static>,
    /// Each socket with the multicast address that it sends to.
    sockets: Vec<(UdpSocket, SocketAddr)>,
    /// The names of the interfaces that have a socket.
    pub(super) interfaces: Vec<String>,
}

impl Query {
    /// Opens the sockets.
    pub(super) fn open(name: Name<'static>) -> io::Result<Self> {
        let id = u16::from_ne_bytes(entropy::bytes()?);
        let mut query = Self { id, name, sockets: Vec::new(), interfaces: Vec::new() };
        let mut opened = Vec::new();
        for (interface, ip) in address::lan_addresses() {
            let key = (interface.clone(), ip.is_ipv4());
            if opened.contains(&key) || opened.len() >= SOCKETS_MAX {
                continue;
            }
            match open_socket(&interface, ip) {
                Ok(socket) => {
                    query.sockets.push(socket);
                    opened.push(key);
                    if !query.interfaces.contains(&interface) {
                        query.interfaces.push(interface);
                    }
                }
                Err(err) => log::debug!("cannot open an mDNS socket on {interface}: {err}"),
            }
        }
        Ok(query)
    }

    /// Sends the question on every socket. It asks for addresses of the socket's IP version.
    pub(super) fn send(&self) {
        for (socket, group) in &self.sockets {
            let kind = if group.is_ipv4() { TYPE::A } else { TYPE::AAAA };
            let query = message::new_query(self.id, &self.name, kind);
            let result = message::encode(&query).and_then(|bytes| socket.send_to(&bytes, group));
            log_err!(debug, result, "cannot send an mDNS query to {group}");
        }
    }

    /// Waits briefly for responses and returns their addresses.
    pub(super) fn receive(&self) -> io::Result<Vec<IpAddr>> {
        let readable = self.sockets.iter().map(|it| PollFd::new(it.0.as_fd(), PollFlags::POLLIN));
        poll::wait(&mut readable.collect::<Vec<_>>(), RECEIVE_TIMEOUT_MS.into())?;
        let (mut buffer, mut found) = (vec![0; MESSAGE_BYTES_MAX], Vec::new());
        for (socket, _) in &self.sockets {
            if let Ok((length, from)) = socket.recv_from(&mut buffer) {
                found.extend(self.addresses_in(&buffer[..length], from));
            }
        }
        Ok(found)
    }

    /// The addresses that a packet gives for this query. The responder's source address comes
    /// first, because it is known to be reachable.
    fn addresses_in(&self, packet: &[u8], from: SocketAddr) -> Vec<IpAddr> {
        let response = message::parse_response(packet);
        let response = response.filter(|it| it.id == self.id && from.port() == PORT);
        let mut found = Vec::new();
        for (name, ip) in response.map(|it| it.addresses).unwrap_or_default() {
            if name == self.name {
                found.insert(if ip == from.ip() { 0 } else { found.len() }, ip);
            }
        }
        found
    }
}

fn open_socket(interface: &str, ip: IpAddr) -> io::Result<(UdpSocket, SocketAddr)> {
    let socket = UdpSocket::bind((ip, 0))?;
    socket.set_nonblocking(true)?;
    let group = match ip {
        // Linux sends IPv4 multicast on the interface that has the source address.
        IpAddr::V4(_) => (GROUP_V4, PORT).into(),
        IpAddr::V6(_) => SocketAddrV6::new(GROUP_V6, PORT, 0, if_nametoindex(interface)?).into(),
    };
    Ok((socket, group))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_only_matching_responses_and_prefers_their_source() {
        let packet = b"\0\x07\x84\0\0\0\0\x02\0\0\0\0\
            \x03pi1\x05local\0\0\x01\0\x01\0\0\0\x0a\0\x04\xac\x11\0\x01\
            \xc0\x0c\0\x01\0\x01\0\0\0\x0a\0\x04\x0a\x09\0\x01";
        let addresses = |id, name, port| {
            let name = message::parse_name(name).unwrap();
            let query = Query { id, name, sockets: Vec::new(), interfaces: Vec::new() };
            query.addresses_in(packet, ([10, 9, 0, 1], port).into())
        };
        assert_eq!(
            addresses(7, "pi1.local", PORT),
            [[10, 9, 0, 1], [172, 17, 0, 1]].map(IpAddr::from)
        );
        for (id, name, port) in
            [(8, "pi1.local", PORT), (7, "pi2.local", PORT), (7, "pi1.local", 53)]
        {
            assert!(addresses(id, name, port).is_empty(), "{id} {name} {port}");
        }
    }
}
