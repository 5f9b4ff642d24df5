//! The steps of task network setup: namespace, veth pair, interface configuration and routes.
//!
//! The helper thread receives a netlink socket in the host's namespace, then enters the task's
//! namespace and opens a second one.

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{AsFd as _, BorrowedFd};

use skep_os::failpoint;
use skep_os::failpoint::Point;

use super::names::task_mac;
use super::{
    NO_LINK_LOCAL_GROUP, Names, NetError, ROUTE_PROTOCOL, Result, Step, TaskAddress, TaskEndpoint,
    TaskNet, interfaces, netns, sysctl,
};
use crate::netlink::{Link, Mac, NetlinkError, Route, RouteKind, Socket, VethPair};

/// Parameters for setting up one task.
pub(super) struct Setup<'a> {
    pub(super) task: &'a TaskNet,
    pub(super) endpoint: TaskEndpoint,
    pub(super) names: &'a Names,
    pub(super) mtu: u32,
    pub(super) last: Step,
}

impl Setup<'_> {
    /// Runs the steps inside the task's namespace. The thread stays in that namespace, so it must
    /// exit afterwards. `host` is a socket in the host's namespace.
    pub(super) fn run_inside(&self, mut host: Socket) -> Result<()> {
        let task = self.task.task;
        let netns = netns::enter_or_create(&self.endpoint.netns)
            .map_err(|source| NetError::Netns { task, source })?;
        failpoint::hit(Point::NetPinned);
        if self.last < Step::Linked {
            return Ok(());
        }
        let mut task_socket = self.check(Socket::open())?;
        let mut links = Vec::new();
        for (index, addresses) in self.task.interfaces().into_iter().enumerate() {
            let mac = task_mac(addresses[0].address);
            let link = self.ensure_veth(&mut host, &mut task_socket, netns.as_fd(), index, mac)?;
            links.push((link, addresses));
        }
        failpoint::hit(Point::NetLinked);
        if self.last < Step::Configured {
            return Ok(());
        }
        // Network sysctls apply to the calling thread's namespace.
        configure_namespace().map_err(NetError::Sysctl)?;
        let lo = self.check(task_socket.link("lo")).and_then(|lo| self.require_link("lo", lo))?;
        self.check(task_socket.set_up(&lo))?;
        for (link, addresses) in &links {
            self.configure_inside(&mut task_socket, link, addresses)?;
        }
        let (first, addresses) = &links[0];
        let to_node = host_route(self.endpoint.gateway, first, addresses[0].address);
        self.check(task_socket.add_route(&to_node))?;
        if let Some(hidden) = self.task.hidden() {
            self.check(task_socket.add_local_route(first, hidden))?;
        }
        failpoint::hit(Point::NetInside);
        Ok(())
    }

    /// The steps in the host's namespace, which the calling thread is in.
    pub(super) fn run_outside(&self, host: &mut Socket) -> Result<()> {
        if self.last < Step::Configured {
            return Ok(());
        }
        for (link, addresses) in self.host_links(host)? {
            self.configure_outside(host, &link, &addresses)?;
        }
        failpoint::hit(Point::NetOutside);
        Ok(())
    }

    /// The host's end of each veth, with the addresses behind it.
    fn host_links(&self, host: &mut Socket) -> Result<Vec<(Link, Vec<Ipv4Addr>)>> {
        let mut links = Vec::new();
        for (index, visible) in self.task.interfaces().iter().enumerate() {
            let name = &self.names.nth_link(self.task.task, index);
            let link =
                self.check(host.link(name)).and_then(|link| self.require_link(name, link))?;
            let hidden = self.task.hidden().filter(|_| index == 0);
            links.push((link, visible.iter().map(|it| it.address).chain(hidden).collect()));
        }
        Ok(links)
    }

    /// Creates the veth pair unless it exists, and recreates it if the two ends do not match or a
    /// release up to 0.7.0 has created it. Returns the task end.
    fn ensure_veth(
        &self,
        host: &mut Socket,
        task_socket: &mut Socket,
        netns: BorrowedFd<'_>,
        index: usize,
        mac: Mac,
    ) -> Result<Link> {
        let task = self.task.task;
        let (name, peer_name) = (&self.names.nth_link(task, index), &interfaces::name(index));
        if let Some(outside) = self.check(host.link(name))? {
            if let Some(owner) = outside.alias.clone().filter(|a| *a != task.to_string()) {
                return Err(NetError::LinkTaken { task, link: name.clone(), owner });
            }
            let inside = self.check(task_socket.link(peer_name))?;
            match inside.filter(|inside| inside.peer == Some(outside.index) && !inside.has_arp) {
                Some(inside) => return Ok(inside),
                None => self.check(host.delete_link(name))?,
            };
        }
        let pair =
            VethPair { name, mac, peer_name, peer_mac: mac, peer_netns: netns, mtu: self.mtu };
        match host.create_veth(&pair) {
            Err(error) if error.errno() == Some(nix::errno::Errno::EOPNOTSUPP) => {
                return Err(NetError::NoVeth);
            }
            result => self.check(result)?,
        }
        self.check(task_socket.link(peer_name)).and_then(|link| self.require_link(peer_name, link))
    }

    /// Configures the task end. A published connection may leave on another interface than the one
    /// on which it arrives, so the reverse path filter is loose.
    fn configure_inside(
        &self,
        socket: &mut Socket,
        link: &Link,
        addresses: &[TaskAddress],
    ) -> Result<()> {
        let name = &link.name;
        sysctl::set_if_exists(&format!("ipv6/conf/{name}/disable_ipv6"), "1")
            .and_then(|()| sysctl::set(&format!("ipv4/conf/{name}/rp_filter"), "2"))
            .map_err(NetError::Sysctl)?;
        for it in addresses {
            self.check(socket.add_address(link, it.address, it.subnet.prefix, false))?;
        }
        self.check(socket.set_up(link))?;
        let outbound = self.task.outbound();
        if self.task.has_default_route && addresses.contains(&outbound) {
            // Scripts parse `ip route`, which shows neither a source nor this protocol.
            self.check(socket.add_route(&Route {
                destination: Ipv4Addr::UNSPECIFIED,
                prefix: 0,
                kind: RouteKind::Gateway(outbound.gateway),
                link: Some(link.index),
                source: None,
                metric: 0,
                protocol: nix::libc::RTPROT_BOOT,
            }))?;
        }
        Ok(())
    }

    /// Configures the host end, with IPv6 fully disabled. The nft table already validates source
    /// addresses, so the reverse path filter is set to loose. With `src_valid_mark` the kernel does
    /// the reverse lookup by the packet's mark, which resolves to this host. A value of 0 would let
    /// `conf/all` enable strict filtering.
    fn configure_outside(
        &self,
        host: &mut Socket,
        link: &Link,
        addresses: &[Ipv4Addr],
    ) -> Result<()> {
        let task = self.task.task;
        self.check(host.set_alias(link, &task.to_string()))?;
        if self.task.blocks_link_local {
            self.check(host.set_group(link, NO_LINK_LOCAL_GROUP))?;
        }
        for (setting, value) in
            [("rp_filter", "2"), ("accept_local", "1"), ("accept_redirects", "0")]
        {
            sysctl::set(&format!("ipv4/conf/{}/{setting}", link.name), value)
                .map_err(NetError::Sysctl)?;
        }
        sysctl::set_if_exists(&format!("ipv6/conf/{}/disable_ipv6", link.name), "1")
            .map_err(NetError::Sysctl)?;
        // Avahi joins its group on every multicast interface that has an address. Linux allows 20
        // memberships per socket, so tasks would leave none for the LAN.
        self.check(host.disable_multicast(link))?;
        self.check(host.add_address(link, self.endpoint.gateway, 32, true))?;
        self.check(host.set_up(link))?;
        for address in addresses {
            self.check(host.set_neighbour(link, *address, task_mac(addresses[0])))?;
        }
        Ok(())
    }

    /// Adds host routes to the task's addresses.
    pub(super) fn add_host_routes(&self, host: &mut Socket) -> Result<()> {
        for (link, addresses) in self.host_links(host)? {
            for address in addresses {
                let route = host_route(address, &link, self.endpoint.gateway);
                if !self.check(host.add_route(&route))?
                    && !self.check(host.routes())?.contains(&route)
                {
                    return Err(NetError::AddressTaken { task: self.task.task, address });
                }
            }
        }
        failpoint::hit(Point::NetRouted);
        Ok(())
    }

    fn check<T>(&self, result: std::result::Result<T, NetlinkError>) -> Result<T> {
        result.map_err(|source| NetError::Task { task: self.task.task, source })
    }

    fn require_link(&self, name: &str, link: Option<Link>) -> Result<Link> {
        let missing = || NetlinkError::Refused {
            operation: format!("use the interface {name}, which another program has removed"),
            explanation: None,
            source: io::Error::from(io::ErrorKind::NotFound),
        };
        link.ok_or_else(|| NetError::Task { task: self.task.task, source: missing() })
    }
}

/// The on-link route to one address.
const fn host_route(destination: Ipv4Addr, link: &Link, source: Ipv4Addr) -> Route {
    let (link, source) = (Some(link.index), Some(source));
    let (kind, protocol) = (RouteKind::Link, ROUTE_PROTOCOL);
    Route { destination, prefix: 32, kind, link, source, metric: 0, protocol }
}

/// Applies Docker's container defaults: unprivileged ports below 1024 and unprivileged ping.
fn configure_namespace() -> std::result::Result<(), sysctl::SysctlError> {
    sysctl::set_if_exists("ipv4/ip_unprivileged_port_start", "0")?;
    sysctl::set_if_exists("ipv4/ping_group_range", "0\t2147483647")
}
