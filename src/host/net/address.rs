//! Selects and validates a node's listen and advertise addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::{AsRawFd, OwnedFd};

use nix::errno::Errno;
use nix::net::if_::InterfaceFlags;
use nix::sys::socket::{
    AddressFamily, Backlog, SockFlag, SockType, SockaddrStorage, bind, listen, setsockopt, socket,
    sockopt,
};
use skep_model::error_code::{CodedError, ErrorCode};
use skep_model::host_network::is_public;
use skep_model::network::Subnet;

use crate::netlink::is_floating_label;

/// Default port for node-to-node traffic.
const PORT_DEFAULT: u16 = 2377;

/// Validates the `init` addresses and fills in defaults. If the host has no network yet, the
/// advertise address has no host part; that is detected later.
///
/// # Errors
/// Returns Docker's message if an address is invalid or none can be chosen.
pub fn choose(advertise: &str, listen: &str) -> Result<(String, String), CodedError> {
    let listen = match listen {
        "" => SocketAddr::from((Ipv4Addr::UNSPECIFIED, PORT_DEFAULT)),
        text => parse(text, PORT_DEFAULT).ok_or(
            "ListenAddr must be an IP address or network interface (with optional port number)",
        )?,
    };
    check_local(listen)?;
    let advertise = match advertise {
        "" if !listen.ip().is_unspecified() => listen,
        "" => {
            let chosen = choose_unambiguous(&advertise_candidates());
let Some(ip) = chosen.map_err(|it| ErrorCode::AmbiguousAddress.error(it))? else {
                return Ok((format!(":{}", listen.port()), listen.to_string()));
            };
            SocketAddr::from((ip, listen.port()))
        }
        text => parse(text, listen.port())
            .filter(|address| !address.ip().is_unspecified())
            .ok_or("advertise address must be a non-zero IP address or network interface (with optional port number)")?,
    };
    Ok((advertise.to_string(), listen.to_string()))
}

/// This host's addresses, without the floating IP, which moves between nodes.
pub(crate) fn own_addresses() -> impl Iterator<Item = nix::ifaddrs::InterfaceAddress> {
    let all = nix::ifaddrs::getifaddrs().into_iter().flatten();
    all.filter(|entry| !is_floating_label(&entry.interface_name))
}

/// Candidate advertise addresses with their interfaces. As in Docker, Docker's own bridges are
/// excluded. Task interfaces drop out because their addresses are link-local.
fn advertise_candidates() -> Vec<(String, IpAddr)> {
    global_addresses(InterfaceFlags::IFF_UP)
}

/// The candidate advertise addresses on interfaces that support broadcast and multicast.
pub(crate) fn lan_addresses() -> Vec<(String, IpAddr)> {
    global_addresses(
        InterfaceFlags::IFF_UP | InterfaceFlags::IFF_BROADCAST | InterfaceFlags::IFF_MULTICAST,
    )
}

/// The broadcast address of each IPv4 LAN that this host is on.
pub(crate) fn broadcast_addresses() -> BTreeSet<Ipv4Addr> {
    let lans = lan_addresses();
    let broadcast = |entry: nix::ifaddrs::InterfaceAddress| {
        let ip = entry.address?.as_sockaddr_in()?.ip();
        let hosts = !entry.netmask?.as_sockaddr_in()?.ip();
        // A /31 or /32 has no broadcast address.
        (hosts.to_bits() > 1 && lans.iter().any(|(_, lan)| *lan == ip)).then_some(ip | hosts)
    };
    own_addresses().filter_map(broadcast).collect()
}

fn global_addresses(required: InterfaceFlags) -> Vec<(String, IpAddr)> {
    let found = own_addresses().filter_map(|entry| {
        let (name, address) = (entry.interface_name, entry.address?);
        let v4 = address.as_sockaddr_in().map(|it| IpAddr::V4(it.ip()));
        let v6 = address.as_sockaddr_in6().map(|it| IpAddr::V6(it.ip()));
        let has_flags = entry.flags.contains(required);
        Some((name, v4.or(v6)?))
            .filter(|(name, ip)| has_flags && !is_docker_bridge(name) && is_global(*ip))
    });
    found.collect()
}

/// Whether this is a bridge of Docker's own networks.
fn is_docker_bridge(interface: &str) -> bool {
    let network = interface.strip_prefix("br-");
    matches!(interface, "docker0" | "docker_gwbridge")
        || network.is_some_and(|id| id.len() == 12 && id.bytes().all(|it| it.is_ascii_hexdigit()))
}

/// Whether this is a unicast address that is valid beyond its link.
pub(crate) const fn is_global(ip: IpAddr) -> bool {
    if ip.is_loopback() || ip.is_unspecified() || ip.is_multicast() {
        return false;
    }
    match ip {
        IpAddr::V4(ip) => !ip.is_link_local() && !ip.is_broadcast(),
        IpAddr::V6(ip) => !ip.is_unicast_link_local(),
    }
}

/// Picks the only candidate address. On a dual-stack interface IPv4 wins, however many IPv6
/// addresses there are (home networks assign several). Otherwise, like Docker, this never guesses,
/// because all other nodes will dial the result.
fn choose_unambiguous(candidates: &[(String, IpAddr)]) -> Result<Option<IpAddr>, String> {
    const AMBIGUOUS: &str =
        "could not choose an IP address to advertise since this system has multiple addresses on";
    let mut chosen: Option<(&str, IpAddr)> = None;
    for (index, (interface, _)) in candidates.iter().enumerate() {
        if candidates[..index].iter().any(|(other, _)| other == interface) {
            continue;
        }
        let addresses_of = |v4| {
            let addresses_of = candidates
                .iter()
                .filter(move |(other, ip)| other == interface && ip.is_ipv4() == v4);
            addresses_of.map(|(_, ip)| *ip)
        };
        let same: Vec<IpAddr> = addresses_of(addresses_of(true).next().is_some()).collect();
        if let [first, second, ..] = same[..] {
            return Err(format!("{AMBIGUOUS} interface {interface} ({first} and {second})"));
        }
        let Some(ip) = addresses_of(true).chain(addresses_of(false)).next() else { continue };
        if let Some((other, first)) = chosen.replace((interface, ip)) {
            return Err(format!(
                "{AMBIGUOUS} different interfaces ({first} on {other} and {ip} on {interface})"
            ));
        }
    }
    Ok(chosen.map(|(_, ip)| ip))
}

/// Rejects a listen address that is not local. An advertise address need not be: it may belong to a
/// router that forwards connections.
fn check_local(listen: SocketAddr) -> Result<(), String> {
    if can_bind(listen.ip()) {
        return Ok(());
    }
    Err(format!(
        "failed to listen on remote API address: listen tcp {listen}: bind: cannot assign \
         requested address - --listen-addr must be an address of this machine"
    ))
}

/// Whether this host receives the traffic for `ip`. A port conflict is detected at the real bind.
#[must_use]
pub fn can_bind(ip: IpAddr) -> bool {
    // Binding a UDP socket to port 0 tests the address without occupying a port.
    !UdpSocket::bind((ip, 0)).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
}

/// Binds a socket, and listens if it is a stream socket. As in Docker, `0.0.0.0` includes IPv6, so
/// IPv4 peers appear with mapped addresses ([`IpAddr::to_canonical`]).
///
/// # Errors
/// The address is in use.
pub(crate) fn bind_socket(address: SocketAddr, kind: SockType) -> io::Result<OwnedFd> {
    if address.ip() == IpAddr::V4(Ipv4Addr::UNSPECIFIED) {
        let all = SocketAddr::from((Ipv6Addr::UNSPECIFIED, address.port()));
        match bind_exact(all, kind) {
            // IPv6 is unavailable.
            Err(Errno::EAFNOSUPPORT | Errno::EADDRNOTAVAIL) => {}
            opened => return Ok(opened?),
        }
    }
    Ok(bind_exact(address, kind)?)
}

fn bind_exact(address: SocketAddr, kind: SockType) -> nix::Result<OwnedFd> {
    let v6 = address.is_ipv6();
    let family = if v6 { AddressFamily::Inet6 } else { AddressFamily::Inet };
    let socket = socket(family, kind, SockFlag::SOCK_CLOEXEC, None)?;
    if v6 {
        setsockopt(&socket, sockopt::Ipv6V6Only, &false)?;
    }
    if !address.ip().is_unspecified() {
        // The interface may come up after the daemon.
        setsockopt(&socket, sockopt::IpFreebind, &true)?;
    }
    if kind == SockType::Stream {
        setsockopt(&socket, sockopt::ReuseAddr, &true)?;
    }
    bind(socket.as_raw_fd(), &SockaddrStorage::from(address))?;
    if kind == SockType::Stream {
        listen(&socket, Backlog::MAXALLOWABLE)?;
    }
    Ok(socket)
}

/// Checks that the listen address is free, so that a node that cannot listen never enters a swarm.
///
/// # Errors
/// With Docker's text.
pub fn check_free(listen: &str) -> Result<(), String> {
    let address = listen.parse().map_err(|err| io::Error::new(ErrorKind::InvalidInput, err));
    match address.and_then(|address| bind_socket(address, SockType::Stream)) {
        Ok(_) => Ok(()),
        Err(error) => Err(format!(
            "failed to listen on remote API address: listen tcp {listen}: bind: {error}"
        )),
    }
}

/// Why `interface[:port]` has no address yet. `None` if it has one, or names no interface.
#[must_use]
pub fn missing_interface(text: &str) -> Option<String> {
    let name = match text.rsplit_once(':') {
        Some((name, port)) => port.parse::<u16>().ok().map(|_| name)?,
        None => text,
    };
    if parse(text, PORT_DEFAULT).is_some() {
        None
    } else if named_interface(text).is_some() {
        Some(format!("interface {name} has no address yet"))
    } else {
        let cause =
            || format!("{name} is not an IP address, and this host has no such interface yet");
        may_be_interface(name).then(cause)
    }
}

/// Whether a name resembles `wwan0` or `eth0.100`, and not a mistyped address or a domain name.
fn may_be_interface(name: &str) -> bool {
    let (device, vlan) = name.split_once('.').unwrap_or((name, "0"));
    name.len() < nix::libc::IFNAMSIZ
        && device.starts_with(|it: char| it.is_ascii_alphabetic())
        && device.chars().all(|it| it.is_ascii_alphanumeric() || "-_".contains(it))
        && vlan.parse::<u16>().is_ok()
}

/// Returns the interface named in `interface[:port]` if it exists.
#[must_use]
pub fn named_interface(text: &str) -> Option<&str> {
    let name = text.rsplit_once(':').map_or(text, |(name, _)| name);
    (!name.is_empty() && nix::net::if_::if_nametoindex(name).is_ok()).then_some(name)
}

/// `address[:port]` or `interface[:port]`.
fn parse(text: &str, default_port: u16) -> Option<SocketAddr> {
    if let Ok(address) = text.parse::<SocketAddr>() {
        return Some(address);
    }
    if let Ok(ip) = text.trim_matches(['[', ']']).parse::<IpAddr>() {
        return Some(SocketAddr::from((ip, default_port)));
    }
    let (name, port) = match text.rsplit_once(':') {
        Some((name, port)) => (name, port.parse().ok()?),
        None => (text, default_port),
    };
    let mut addresses = interface_addresses().remove(name)?;
    addresses.sort_by_key(IpAddr::is_ipv6);
    Some(SocketAddr::from((*addresses.first()?, port)))
}

/// This host's addresses by interface name.
#[must_use]
pub fn interface_addresses() -> BTreeMap<String, Vec<IpAddr>> {
    let mut by_interface: BTreeMap<String, Vec<IpAddr>> = BTreeMap::new();
    for (interface, ip) in interface_entries() {
        // Skip IPv6 addresses that need a scope id.
        let ip = ip.filter(|ip| !matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local()));
        by_interface.entry(interface).or_default().extend(ip);
    }
    by_interface
}

/// This host's addresses, including link-local ones, each with the name of its interface.
#[must_use]
pub fn all_addresses() -> Vec<(String, IpAddr)> {
    interface_entries().filter_map(|(interface, ip)| Some((interface, ip?))).collect()
}

/// Whether the interface exists and has a carrier. The kernel clears `IFF_RUNNING` up to a second
/// late, and sets `IFF_LOWER_UP` before a Wi-Fi link has authenticated.
#[must_use]
pub fn has_carrier(interface: &str) -> bool {
    let up = InterfaceFlags::IFF_RUNNING | InterfaceFlags::IFF_LOWER_UP;
    own_addresses().any(|entry| entry.interface_name == interface && entry.flags.contains(up))
}

/// An interface appears once for each IP address, and once for its hardware address.
fn interface_entries() -> impl Iterator<Item = (String, Option<IpAddr>)> {
    own_addresses().filter_map(|entry| {
        let address = entry.address?;
        let v4 = address.as_sockaddr_in().map(|it| IpAddr::V4(it.ip()));
        let v6 = address.as_sockaddr_in6().map(|it| IpAddr::V6(it.ip()));
        Some((entry.interface_name, v4.or(v6)))
    })
}

/// Whether an address is one of this machine's interfaces.
#[must_use]
pub fn is_local(ip: IpAddr) -> bool {
    own_addresses().any(|entry| {
        let Some(address) = entry.address else { return false };
        match ip {
            IpAddr::V4(ip) => address.as_sockaddr_in().is_some_and(|it| it.ip() == ip),
            IpAddr::V6(ip) => address.as_sockaddr_in6().is_some_and(|it| it.ip() == ip),
        }
    })
}

/// The IPv4 subnets of this host's interfaces, without loopback and link-local ones.
#[must_use]
pub fn own_subnets() -> Vec<Subnet> {
    let subnets = own_addresses().filter_map(|entry| {
        let ip = entry.address?.as_sockaddr_in()?.ip();
        let mask = entry.netmask?.as_sockaddr_in()?.ip();
        let prefix = u8::try_from(mask.to_bits().count_ones()).ok()?;
        let is_candidate = is_global(ip.into()) && !is_docker_bridge(&entry.interface_name);
        is_candidate.then_some(Subnet { base: ip & mask, prefix })
    });
    subnets.collect()
}

/// The advertise address of a host that started without a network, once it can be determined.
#[must_use]
pub fn detect_advertise_ip() -> Option<IpAddr> {
    choose_unambiguous(&advertise_candidates()).unwrap_or_else(|_several| default_route_ip())
}

/// The source address for the first routable of `hosts`, or else for outbound traffic. `None` while
/// there is only loopback.
#[must_use]
pub fn source_ip_for(hosts: impl IntoIterator<Item = IpAddr>) -> Option<IpAddr> {
    let is_usable = |ip: &IpAddr| match ip {
        IpAddr::V4(ip) => !ip.is_loopback() && !ip.is_unspecified() && !ip.is_link_local(),
        IpAddr::V6(ip) => !ip.is_loopback() && !ip.is_unspecified() && !ip.is_unicast_link_local(),
    };
    let source_for = |host: IpAddr| {
        let any: IpAddr = match host {
            IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        let socket = UdpSocket::bind((any, 0)).ok()?;
        // Connecting a datagram socket sends nothing.
        socket.connect((host, PORT_DEFAULT)).ok()?;
        Some(socket.local_addr().ok()?.ip())
    };
    let sources = hosts.into_iter().filter(is_usable).filter_map(source_for);
    sources.chain(outbound_ip()).find(is_usable)
}

/// The source address of the default route; without one, the first IPv4 candidate.
fn outbound_ip() -> Option<IpAddr> {
    let first = || advertise_candidates().into_iter().map(|(_, ip)| ip).find(IpAddr::is_ipv4);
    default_route_ip().or_else(first)
}

/// The source address of the default route. Connecting a datagram socket sends nothing.
fn default_route_ip() -> Option<IpAddr> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
    socket.connect((Ipv4Addr::new(192, 0, 2, 1), 9)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Whether the host has a default route for IPv6 but none for IPv4. A host without a network has
/// neither.
#[must_use]
pub fn is_ipv6_only() -> bool {
    let ipv6_source = || {
        let socket = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).ok()?;
        // Connecting a datagram socket sends nothing.
        socket.connect((Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0xffff, 0, 0, 0, 1), 9)).ok()?;
        Some(socket.local_addr().ok()?.ip())
    };
    default_route_ip().is_none() && ipv6_source().is_some_and(is_global)
}

/// A public address at which the internet reaches a node that listens on `listen` and that the
/// other nodes know as `advertised`.
///
/// A global IPv6 address counts only if the node advertises it, listens on it or has no IPv4. Most
/// home networks assign one to every host, behind a router that drops inbound connections.
#[must_use]
pub fn public_address(listen: IpAddr, advertised: Option<IpAddr>) -> Option<IpAddr> {
    let mut local = vec![listen];
    if listen.is_unspecified() {
        let counts_ipv6 = is_ipv6_only();
        let all = advertise_candidates().into_iter().map(|(_, ip)| ip);
        local = all.filter(|ip| ip.is_ipv4() || counts_ipv6 || Some(*ip) == advertised).collect();
    }
    let forwarded = advertised.filter(|ip| !is_local(*ip));
    local.into_iter().chain(forwarded).find(|ip| is_public(*ip))
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn wildcard_listens_on_ipv4_and_ipv6() {
        let socket = bind_socket("0.0.0.0:0".parse().unwrap(), SockType::Stream).unwrap();
        let listener = TcpListener::from(socket);
        let port = listener.local_addr().unwrap().port();
        for (host, expected) in [("127.0.0.1", "127.0.0.1"), ("::1", "::1")] {
            let _client = std::net::TcpStream::connect((host, port)).unwrap();
            let (_, from) = listener.accept().unwrap();
            assert_eq!(from.ip().to_canonical().to_string(), expected);
        }
    }

    #[test]
    fn address_in_use_is_reported() {
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = taken.local_addr().unwrap().to_string();
        assert!(check_free(&address).unwrap_err().contains(&address));
        drop(taken);
        assert_eq!(check_free(&address), Ok(()));
    }

    fn check(advertise: &str, listen: &str) -> Result<(String, String), String> {
        choose(advertise, listen).map_err(|error| error.to_string())
    }

    #[test]
    fn given_addresses_are_completed() {
        assert_eq!(
            check("10.0.0.5", ""),
            Ok(("10.0.0.5:2377".to_owned(), "0.0.0.0:2377".to_owned()))
        );
        assert_eq!(
            check("", "127.0.0.1:99"),
            Ok(("127.0.0.1:99".to_owned(), "127.0.0.1:99".to_owned()))
        );
        assert_eq!(check("::1", "").map(|both| both.0), Ok("[::1]:2377".to_owned()));
    }

    #[test]
    fn ambiguous_advertise_address_is_an_error() {
        let only = |found: &[(&str, &str)]| {
            let found =
                found.iter().map(|(interface, ip)| ((*interface).to_owned(), ip.parse().unwrap()));
            choose_unambiguous(&found.collect::<Vec<_>>()).map(|ip| ip.map(|ip| ip.to_string()))
        };
        assert_eq!(only(&[]), Ok(None));
        let one = only(&[("eth0", "10.0.0.5"), ("eth0", "2001:db8::5"), ("eth0", "2001:db8::6")]);
        assert_eq!(one, Ok(Some("10.0.0.5".to_owned())));
        let two = only(&[("eth0", "2001:db8::5"), ("eth0", "2001:db8::6")]).unwrap_err();
        assert!(two.ends_with("eth0 (2001:db8::5 and 2001:db8::6)"), "{two}");
        assert_eq!(only(&[("wlan0", "2001:db8::5")]), Ok(Some("2001:db8::5".to_owned())));
        let two = only(&[("eth0", "10.0.0.5"), ("wlan0", "10.0.0.6"), ("eth0", "2001:db8::5")]);
        assert_eq!(
            two.unwrap_err(),
            "could not choose an IP address to advertise since this system has multiple addresses on \
             different interfaces (10.0.0.5 on eth0 and 10.0.0.6 on wlan0)"
        );
        let two = only(&[("eth0", "10.0.0.5"), ("eth0", "10.0.0.6")]).unwrap_err();
        assert!(
            two.ends_with("multiple addresses on interface eth0 (10.0.0.5 and 10.0.0.6)"),
            "{two}"
        );
    }

    #[test]
    fn docker_bridges_and_non_global_addresses_are_excluded() {
        for (interface, expected) in [
            ("docker0", true),
            ("docker_gwbridge", true),
            ("br-0123456789ab", true),
            ("br-lan", false),
            ("br0", false),
            ("eth0", false),
        ] {
            assert_eq!(is_docker_bridge(interface), expected, "{interface}");
        }
        for (ip, global) in [
            ("192.168.1.5", true),
            ("fd00::1", true),
            ("169.254.83.1", false),
            ("fe80::1", false),
            ("127.0.0.1", false),
            ("224.0.0.1", false),
        ] {
            assert_eq!(is_global(ip.parse().unwrap()), global, "{ip}");
        }
    }

    #[test]
    fn detects_local_addresses() {
        for local in ["127.0.0.1", "::1"] {
            assert!(is_local(local.parse().unwrap()), "{local}");
        }
        for other in ["192.0.2.1", "2001:db8::1"] {
            assert!(!is_local(other.parse().unwrap()), "{other}");
        }
        let loopback = ["127.0.0.1".parse().unwrap()];
        assert!(
            source_ip_for(loopback).is_none_or(|ip| !ip.is_loopback()),
            "loopback is never chosen"
        );
    }

    #[test]
    fn invalid_addresses_are_rejected() {
        for bad in ["0.0.0.0", "no-such-interface", "1.2.3.4:x", "1.2.3.4.5", "::"] {
            assert!(check(bad, "").is_err(), "{bad}");
        }
        assert!(check("", "nope:1").is_err());
    }

    #[test]
    fn the_advertised_port_defaults_to_the_listen_port() {
        let cases = [
            ("192.0.2.1", "192.0.2.1:4000"),
            ("192.0.2.1:2377", "192.0.2.1:2377"),
            ("2001:db8::1", "[2001:db8::1]:4000"),
            ("lo", "127.0.0.1:4000"),
        ];
        for (advertise, expected) in cases {
            assert_eq!(check(advertise, "0.0.0.0:4000").unwrap().0, expected);
        }
    }

    #[test]
    fn listen_address_must_be_local() {
        // Reserved for documentation, so no host has it.
        let error = check("", "192.0.2.1:2377").unwrap_err();
        assert!(error.contains("listen tcp 192.0.2.1:2377: bind: cannot assign"), "{error}");
        for local in ["0.0.0.0:2377", "[::]:2377", "127.0.0.1", "lo:99"] {
            check("10.0.0.5", local).unwrap();
        }
        assert_eq!(check("192.0.2.1", "").unwrap().0, "192.0.2.1:2377");
    }
}
