//! Finds the sockets and programs that listen on a port of this host, and the clients of a
//! container, from `/proc`.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::net::{IpAddr, Ipv6Addr};
use std::path::Path;

use skep_model::service::Protocol;

/// A listening TCP socket or an unconnected UDP socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListeningSocket {
    pub address: IpAddr,
    pub inode: u64,
}

/// The sockets that listen on `port` in this network namespace.
pub fn listening_sockets(port: u16, protocol: Protocol) -> Vec<ListeningSocket> {
    // The states are `TCP_LISTEN`, and `TCP_CLOSE` for an unconnected UDP socket.
    let (tables, state) = match protocol {
        Protocol::Tcp => (["tcp", "tcp6"], "0A"),
        Protocol::Udp => (["udp", "udp6"], "07"),
    };
    let mut sockets = Vec::new();
    for table in tables {
        // A kernel without IPv6 lacks the second table.
        let Ok(file) = File::open(Path::new("/proc/net").join(table)) else { continue };
        let lines = BufReader::new(file).lines().map_while(Result::ok);
        sockets.extend(lines.filter_map(|line| parse_line(&line, port, state)));
    }
    sockets
}

fn parse_line(line: &str, port: u16, state: &str) -> Option<ListeningSocket> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let (address, local_port) = fields.get(1)?.split_once(':')?;
    if u16::from_str_radix(local_port, 16) != Ok(port) || *fields.get(3)? != state {
        return None;
    }
    Some(ListeningSocket { address: parse_address(address)?, inode: fields.get(9)?.parse().ok()? })
}

/// Whether the container of process `pid` has a TCP client that may still expect a response. This
/// covers every path to it, with or without the proxy. Connections on its loopback do not count, and
/// neither do those of a container on the host's network.
#[must_use]
pub fn has_clients(pid: u32) -> bool {
    let process = Path::new("/proc").join(pid.to_string());
    if fs::read_link(process.join("ns/net")).ok() == fs::read_link("/proc/self/ns/net").ok() {
        return false;
    }
    let tables = ["net/tcp", "net/tcp6"].into_iter();
    let mut tables = tables.filter_map(|table| File::open(process.join(table)).ok());
    tables.any(|table| lists_client(BufReader::new(table).lines().map_while(Result::ok)))
}

/// Whether a socket table has a connection to a listening port. The kernel lists the listeners first.
fn lists_client(lines: impl Iterator<Item = String>) -> bool {
    const ESTABLISHED: &str = "01";
    const SYN_RECV: &str = "03";
    const CLOSE_WAIT: &str = "08";
    const LISTEN: &str = "0A";
    let mut listening = Vec::new();
    for line in lines {
        let mut fields = line.split_whitespace().skip(1);
        let Some((address, port)) = fields.next().and_then(|it| it.split_once(':')) else {
            continue;
        };
        match fields.nth(1) {
            Some(LISTEN) => listening.push(port.to_owned()),
            Some(ESTABLISHED | SYN_RECV | CLOSE_WAIT)
                if listening.iter().any(|it| it == port)
                    && parse_address(address).is_some_and(|it| !it.is_loopback()) =>
            {
                return true;
            }
            _ => {}
        }
    }
    false
}

/// The kernel prints an address as 32-bit words in host byte order.
pub(super) fn parse_address(text: &str) -> Option<IpAddr> {
    let mut bytes = Vec::new();
    for start in (0..text.len()).step_by(8) {
        bytes.extend(u32::from_str_radix(text.get(start..start + 8)?, 16).ok()?.to_ne_bytes());
    }
    Some(match <[u8; 4]>::try_from(&bytes[..]) {
        Ok(v4) => IpAddr::from(v4),
        Err(_) => Ipv6Addr::from(<[u8; 16]>::try_from(bytes).ok()?).to_canonical(),
    })
}

impl ListeningSocket {
    /// Describes a process that has the socket open, as in `nginx (pid 4711)`.
    pub fn program(self) -> Option<String> {
        let target = format!("socket:[{}]", self.inode);
        fs::read_dir("/proc").ok()?.flatten().find_map(|process| {
            let pid: u32 = process.file_name().to_str()?.parse().ok()?;
            let mut descriptors = fs::read_dir(process.path().join("fd")).ok()?.flatten();
            descriptors
                .find(|fd| fs::read_link(fd.path()).is_ok_and(|it| it == Path::new(&target)))?;
            let name = fs::read_to_string(process.path().join("comm")).ok()?;
            // A process chooses its own name, which may contain control characters.
            Some(format!("{} (pid {pid})", name.trim_end().escape_default()))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream, UdpSocket};

    use super::*;

    #[test]
    fn only_an_open_connection_from_outside_to_a_listening_port_is_a_client() {
        let hex = |ip: [u8; 4]| format!("{:08X}", u32::from_ne_bytes(ip));
        let (own, loopback) = (hex([10, 0, 0, 2]), hex([127, 0, 0, 1]));
        for (case, address, port, state, expected) in [
            ("established", &own, "0050", "01", true),
            ("half-closed by the client", &own, "0050", "08", true),
            ("closed by the server", &own, "0050", "05", false),
            ("outgoing", &own, "9C40", "01", false),
            ("a health check", &loopback, "0050", "01", false),
        ] {
            let table = [
                "sl local_address rem_address st".to_owned(),
                "0: 00000000:0050 00000000:0000 0A".to_owned(),
                format!("1: {address}:{port} {own}:1538 {state}"),
            ];
            assert_eq!(lists_client(table.into_iter()), expected, "{case}");
        }
    }

    #[test]
    fn finds_listeners_and_their_program_but_no_connections() {
        let tcp = TcpListener::bind("127.0.0.53:0").unwrap();
        let udp = UdpSocket::bind("127.0.0.53:0").unwrap();
        let _connection = TcpStream::connect(tcp.local_addr().unwrap()).unwrap();
        for (local, protocol) in
            [(tcp.local_addr(), Protocol::Tcp), (udp.local_addr(), Protocol::Udp)]
        {
            let local = local.unwrap();
            let mut found = listening_sockets(local.port(), protocol);
            found.retain(|socket| socket.address == local.ip());
            assert_eq!(found.len(), 1, "{protocol:?}: {found:?}");
            let program = found[0].program().unwrap();
            assert!(program.ends_with(&format!(" (pid {})", std::process::id())), "{program}");
        }
    }
}
