//! [`Socket`] methods for network interfaces: veth pairs, aliases and flags.

use std::os::fd::{AsRawFd, BorrowedFd};

use nix::libc::{
    IFLA_ADDRESS, IFLA_EXT_MASK, IFLA_GROUP, IFLA_IFALIAS, IFLA_IFNAME, IFLA_INFO_DATA,
    IFLA_INFO_KIND, IFLA_LINK, IFLA_LINKINFO, IFLA_LINKMODE, IFLA_MTU, IFLA_NET_NS_FD,
    IFLA_OPERSTATE, RTM_DELLINK, RTM_GETLINK, RTM_NEWLINK, RTM_SETLINK,
};

use super::message::{Request, Response, attribute, attributes};
use super::{CREATE, EXCLUSIVE, Result, Socket};

/// Length of `ifinfomsg`.
const IFINFOMSG_LEN: usize = 16;

/// Flags of a link (`IFF_*`).
const UP: u32 = 1;
const LOOPBACK: u32 = 8;
const NO_ARP: u32 = 0x80;
const MULTICAST: u32 = 0x1000;

/// `IF_LINK_MODE_DORMANT` and `IF_OPER_DORMANT`.
const MODE_DORMANT: u8 = 1;
const STATE_DORMANT: u8 = 5;

/// `RTEXT_FILTER_SKIP_STATS`.
const SKIP_STATS: u32 = 8;

/// `VETH_INFO_PEER`: holds a whole request for the other end.
const VETH_PEER: u16 = 1;

/// A hardware address.
pub(crate) type Mac = [u8; 6];

/// A network interface as reported by the kernel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Link {
    /// Interface index in this namespace.
    pub index: u32,
    pub name: String,
    pub alias: Option<String>,
    pub mtu: u32,
    /// Index of the veth peer, in the peer's namespace.
    pub peer: Option<u32>,
    pub up: bool,
    pub loopback: bool,
    pub has_arp: bool,
}

/// A veth pair to create, with one end in this namespace and the peer in another.
#[derive(Debug)]
pub struct VethPair<'a> {
    /// Name of the end in this namespace.
    pub name: &'a str,
    /// Hardware address of that end.
    pub mac: Mac,
    /// Name of the other end.
    pub peer_name: &'a str,
    /// Hardware address of the other end. If both ends share one, the other end uses no ARP.
    pub peer_mac: Mac,
    /// The namespace in which the peer is created.
    pub peer_netns: BorrowedFd<'a>,
    /// MTU of both ends.
    pub mtu: u32,
}

impl Socket {
    /// Creates a veth pair. Fails if the name is taken.
    ///
    /// The end in this namespace is dormant: it carries packets, but never has `IFF_RUNNING`.
    /// dhcpcd waits for that flag, so it adds no addresses or routes to the interface.
    ///
    /// # Errors
    /// `EOPNOTSUPP` if the kernel lacks veth support, or any other kernel error.
    pub fn create_veth(&mut self, pair: &VethPair<'_>) -> Result<()> {
        let flags = if pair.mac == pair.peer_mac { NO_ARP } else { 0 };
        let peer = [
            ifinfomsg(0, flags, flags).to_vec(),
            attribute(IFLA_IFNAME, pair.peer_name.as_bytes()),
            attribute(IFLA_ADDRESS, &pair.peer_mac),
            attribute(IFLA_MTU, &pair.mtu.to_ne_bytes()),
            attribute(IFLA_NET_NS_FD, &pair.peer_netns.as_raw_fd().to_ne_bytes()),
        ];
        let kind = [
            attribute(IFLA_INFO_KIND, b"veth"),
            attribute(IFLA_INFO_DATA, &attribute(VETH_PEER, &peer.concat())),
        ];
        let request = Request::new(RTM_NEWLINK, &ifinfomsg(0, 0, 0))
            .with(IFLA_IFNAME, pair.name.as_bytes())
            .with(IFLA_ADDRESS, &pair.mac)
            .with_u32(IFLA_MTU, pair.mtu)
            .with(IFLA_LINKMODE, &[MODE_DORMANT])
            .with(IFLA_OPERSTATE, &[STATE_DORMANT])
            .with(IFLA_LINKINFO, &kind.concat());
        let operation = format!("create the veth link {}", pair.name);
        self.change(&operation, request, CREATE | EXCLUSIVE)
    }

    /// The link of this name, if there is one.
    pub fn link(&mut self, name: &str) -> Result<Option<Link>> {
        let request = get_link().with(IFLA_IFNAME, name.as_bytes());
        match self.query(&format!("show the link {name}"), request) {
            Ok(found) => Ok(found.iter().find_map(parse_link)),
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// All links of this namespace.
    pub(crate) fn links(&mut self) -> Result<Vec<Link>> {
        let found = self.dump("list the links", get_link())?;
        Ok(found.iter().filter_map(parse_link).collect())
    }

    /// Brings a link up.
    pub fn set_up(&mut self, link: &Link) -> Result<()> {
        self.set_flags(link, UP, "up")
    }

    /// Brings an interface down, which also removes its routes.
    pub fn set_down(&mut self, link: &Link) -> Result<()> {
        self.set_flags(link, 0, "down")
    }

    fn set_flags(&mut self, link: &Link, flags: u32, state: &str) -> Result<()> {
        let request = Request::new(RTM_SETLINK, &ifinfomsg(link.index, flags, UP));
        let operation = format!("bring the link {} {state}", link.name);
        self.change(&operation, request, 0)
    }

    /// Clears an interface's multicast flag.
    pub(crate) fn disable_multicast(&mut self, link: &Link) -> Result<()> {
        let request = Request::new(RTM_SETLINK, &ifinfomsg(link.index, 0, MULTICAST));
        self.change(&format!("disable multicast on the link {}", link.name), request, 0)
    }

    /// Sets an interface's MTU.
    pub(crate) fn set_mtu(&mut self, link: &Link, mtu: u32) -> Result<()> {
        let request =
            Request::new(RTM_SETLINK, &ifinfomsg(link.index, 0, 0)).with_u32(IFLA_MTU, mtu);
        self.change(&format!("set the MTU of the link {}", link.name), request, 0)
    }

    /// Sets an interface's alias.
    pub(crate) fn set_alias(&mut self, link: &Link, alias: &str) -> Result<()> {
        let request = Request::new(RTM_SETLINK, &ifinfomsg(link.index, 0, 0))
            .with(IFLA_IFALIAS, alias.as_bytes());
        let operation = format!("label the link {}", link.name);
        self.change(&operation, request, 0)
    }

    /// Moves an interface to a group, which nft rules can match with `iifgroup`.
    pub(crate) fn set_group(&mut self, link: &Link, group: u32) -> Result<()> {
        let request =
            Request::new(RTM_SETLINK, &ifinfomsg(link.index, 0, 0)).with_u32(IFLA_GROUP, group);
        let operation = format!("set the group of the link {}", link.name);
        self.change(&operation, request, 0)
    }

    /// Deletes an interface and its peer. Returns false if it did not exist.
    pub(crate) fn delete_link(&mut self, name: &str) -> Result<bool> {
        let request =
            Request::new(RTM_DELLINK, &ifinfomsg(0, 0, 0)).with(IFLA_IFNAME, name.as_bytes());
        let operation = format!("remove the link {name}");
        self.delete_if_present(&operation, request)
    }
}

/// Builds an `ifinfomsg` that sets the bits in `change` to their values in `flags`.
fn ifinfomsg(index: u32, flags: u32, change: u32) -> [u8; IFINFOMSG_LEN] {
    let mut header = [0; IFINFOMSG_LEN];
    header[4..8].copy_from_slice(&index.to_ne_bytes());
    header[8..12].copy_from_slice(&flags.to_ne_bytes());
    header[12..].copy_from_slice(&change.to_ne_bytes());
    header
}

/// Builds an `RTM_GETLINK` request that skips statistics.
fn get_link() -> Request {
    Request::new(RTM_GETLINK, &ifinfomsg(0, 0, 0)).with_u32(IFLA_EXT_MASK, SKIP_STATS)
}

fn parse_link(response: &Response) -> Option<Link> {
    let (header, rest) = response.body.split_first_chunk::<IFINFOMSG_LEN>()?;
    if response.kind != RTM_NEWLINK {
        return None;
    }
    let number = |bytes: &[u8]| bytes.first_chunk().map_or(0, |bytes| u32::from_ne_bytes(*bytes));
    let text = |bytes: &[u8]| {
        let bytes = bytes.strip_suffix(&[0]).unwrap_or(bytes);
        String::from_utf8_lossy(bytes).into_owned()
    };
    let flags = number(&header[8..]);
    let mut link = Link {
        index: number(&header[4..]),
        name: String::new(),
        alias: None,
        mtu: 0,
        peer: None,
        up: flags & UP != 0,
        loopback: flags & LOOPBACK != 0,
        has_arp: flags & NO_ARP == 0,
    };
    for (kind, value) in attributes(rest) {
        match kind {
            IFLA_IFNAME => link.name = text(value),
            IFLA_IFALIAS => link.alias = Some(text(value)),
            IFLA_MTU => link.mtu = number(value),
            IFLA_LINK => link.peer = Some(number(value)),
            _ => {}
        }
    }
    Some(link)
}
