//! I/O for the floating IP: finds the interface on its subnet, exchanges ARP packets there, and
//! stores the proxy's warning for the daemon.

use std::net::Ipv4Addr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, io};

use nix::errno::Errno;
use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::libc;
use nix::net::if_::InterfaceFlags;
use nix::poll::{PollFd, PollFlags, PollTimeout};
use nix::sys::socket::{
    AddressFamily, LinkAddr, MsgFlags, SockFlag, SockType, SockaddrLike as _, SockaddrStorage,
    bind, recv, sendto, socket,
};
use skep_model::floating_ip::{Mac, ProbeReport, Usage};
use skep_model::network::Subnet;
use skep_model::protocol::arp::{self, Kind, Packet, Rank};
use skep_os::poll;

use crate::netlink::is_floating_label;

/// The file in the exec root that holds the proxy's current warning, if it has one.
const WARNING_FILE: &str = "floating-ip.warning";

const ETH_P_ARP: u16 = 0x0806;
const AF_PACKET: u16 = 17;

/// Packets read before yielding to other work.
const PACKETS_MAX: usize = 64;

/// How long [`probe`] waits after each request.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);

/// An interface with a link and an address on the subnet of the floating IP.
#[derive(Clone, Debug)]
pub struct Interface {
    pub name: String,
    pub index: u32,
    mac: Mac,
    /// The node's own address on the subnet.
    pub address: Ipv4Addr,
    subnet: Subnet,
    /// Whether this host has the floating IP, as its holder or as an ordinary address.
    pub local_usage: Usage,
    /// A host with two interfaces on one LAN responds to its own probes.
    local_macs: Vec<Mac>,
}

impl Interface {
    /// Finds the interface for `floating_ip`. Prefers the one with the index `current`.
    pub fn find(floating_ip: Ipv4Addr, current: Option<u32>) -> nix::Result<Option<Self>> {
        let entries: Vec<InterfaceAddress> = getifaddrs()?.collect();
        let ipv4 =
            |address: &Option<SockaddrStorage>| Some(address.as_ref()?.as_sockaddr_in()?.ip());
        let link = |entry: &InterfaceAddress| entry.address.as_ref()?.as_link_addr().copied();
        let local = entries.iter().find(|entry| ipv4(&entry.address) == Some(floating_ip));
        let on_subnet = |entry: &InterfaceAddress| {
            let (address, mask) = (ipv4(&entry.address)?, ipv4(&entry.netmask)?);
            let prefix = u8::try_from(mask.to_bits().count_ones()).ok()?;
            let subnet = Subnet { base: address & mask, prefix };
            let is_usable = entry.flags.contains(InterfaceFlags::IFF_RUNNING)
                && !entry
                    .flags
                    .intersects(InterfaceFlags::IFF_NOARP | InterfaceFlags::IFF_LOOPBACK);
            if !is_usable || !(1..=30).contains(&prefix) || !subnet.contains(floating_ip) {
                return None;
            }
            // An address with a label, such as `eth0:1`, is reported under that label.
            let name = entry.interface_name.split(':').next()?;
            let device = entries.iter().filter(|it| it.interface_name == name).find_map(link)?;
            let mac = device.addr().filter(|_| device.hatype() == libc::ARPHRD_ETHER)?;
            let local_usage = match local {
                None => Usage::Unused,
                Some(it) if is_floating_label(&it.interface_name) => Usage::Holder(address),
                Some(_) => Usage::Host(mac),
            };
            let (name, index) = (name.to_owned(), u32::try_from(device.ifindex()).ok()?);
            let local_macs = entries.iter().filter_map(|it| link(it)?.addr()).collect();
            Some(Self { name, index, mac, address, subnet, local_usage, local_macs })
        };
        Ok(entries.iter().filter_map(on_subnet).min_by_key(|it| Some(it.index) != current))
    }

    /// The gateway of this interface's default route.
    pub fn gateway(&self) -> Option<Ipv4Addr> {
        fs::read_to_string("/proc/net/route").ok()?.lines().find_map(|line| {
            let mut fields = line.split_whitespace();
            let is_default = fields.next()? == self.name && fields.next()? == "00000000";
            let bits = u32::from_str_radix(fields.next()?, 16).ok()?;
            (is_default && bits != 0).then(|| bits.to_ne_bytes().into())
        })
    }
}

/// A non-blocking packet socket for the ARP packets about one address on one interface.
#[derive(Debug)]
pub struct ArpSocket {
    fd: OwnedFd,
    floating_ip: Ipv4Addr,
    /// The caller may replace this with a newer description of the same interface.
    pub interface: Interface,
}

impl ArpSocket {
    pub fn open(floating_ip: Ipv4Addr, interface: Interface) -> nix::Result<Self> {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let fd = socket(AddressFamily::Packet, SockType::Datagram, flags, None)?;
        bind(fd.as_raw_fd(), &link_address(interface.index, interface.mac)?)?;
        Ok(Self { fd, floating_ip, interface })
    }

    pub fn send(&self, to: Mac, kind: Kind, rank: Rank) -> nix::Result<()> {
        self.send_bytes(to, &arp::encode(self.floating_ip, self.interface.mac, kind, rank))
    }

    /// Asks who has another address.
    pub fn request(&self, target: Ipv4Addr) -> nix::Result<()> {
        let Interface { mac, address, .. } = self.interface;
        self.send_bytes(arp::BROADCAST, &arp::encode_request(mac, address, target))
    }

    fn send_bytes(&self, to: Mac, packet: &[u8]) -> nix::Result<()> {
        let to = link_address(self.interface.index, to)?;
        sendto(self.fd.as_raw_fd(), packet, &to, MsgFlags::empty()).map(drop)
    }

    /// Reads up to [`PACKETS_MAX`] packets. Each is `None` unless it is from another host and
    /// about the address.
    pub fn receive(&self) -> Vec<Option<Packet>> {
        let read = || {
            let mut buffer = [0; arp::PACKET_BYTES];
            let length = recv(self.fd.as_raw_fd(), &mut buffer, MsgFlags::empty()).ok()?;
            let packet = arp::decode(self.floating_ip, &buffer[..length]);
            Some(packet.filter(|packet| !self.interface.local_macs.contains(&packet.from)))
        };
        std::iter::from_fn(read).take(PACKETS_MAX).collect()
    }
}

impl AsFd for ArpSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

fn link_address(index: u32, [a, b, c, d, e, f]: Mac) -> nix::Result<LinkAddr> {
    let address = libc::sockaddr_ll {
        sll_family: AF_PACKET,
        sll_protocol: ETH_P_ARP.to_be(),
        sll_ifindex: index.cast_signed(),
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 6,
        sll_addr: [a, b, c, d, e, f, 0, 0],
    };
    // SAFETY: the pointer refers to an initialized `sockaddr_ll`, which `from_raw` copies.
    unsafe { LinkAddr::from_raw((&raw const address).cast(), None) }.ok_or(Errno::EINVAL)
}

/// Finds out who uses `address`, with up to `requests` ARP probes. Blocks until a holder responds
/// or the last request times out. Returns `None` if this host is not on the subnet.
pub fn probe(address: Ipv4Addr, requests: u8) -> nix::Result<Option<ProbeReport>> {
    let Some(interface) = Interface::find(address, None)? else { return Ok(None) };
    let Interface { subnet, address: node_address, local_usage: mut usage, .. } = interface;
    let report = |usage| Ok(Some(ProbeReport { subnet, node_address, usage }));
    if usage != Usage::Unused {
        return report(usage);
    }
    let socket = ArpSocket::open(address, interface)?;
    for _ in 0..requests {
        socket.send(arp::BROADCAST, Kind::Probe, Rank { penalty: 0, address: node_address })?;
        let deadline = Instant::now() + PROBE_INTERVAL;
        while let Some(left) = deadline.checked_duration_since(Instant::now()) {
            let timeout = PollTimeout::from(u16::try_from(left.as_millis() + 1).unwrap_or(1));
            poll::wait(&mut [PollFd::new(socket.as_fd(), PollFlags::POLLIN)], timeout)?;
            for packet in socket.receive().into_iter().flatten() {
                match packet.message {
                    Some((Kind::Announce, rank)) => return report(Usage::Holder(rank.address)),
                    Some(_) => {}
                    // A holder's kernel responds before its proxy does, so keep waiting.
                    None => usage = Usage::Host(packet.from),
                }
            }
        }
    }
    report(usage)
}

/// In the proxy: stores or removes the warning.
pub fn write_warning(exec_root: &Path, warning: Option<&str>) -> io::Result<()> {
    let path = exec_root.join(WARNING_FILE);
    match warning {
        Some(text) => fs::write(path, text),
        None if path.exists() => fs::remove_file(path),
        None => Ok(()),
    }
}

/// In the daemon: the proxy's current warning.
pub fn read_warning(exec_root: &Path) -> Option<String> {
    fs::read_to_string(exec_root.join(WARNING_FILE)).ok().filter(|text| !text.is_empty())
}
