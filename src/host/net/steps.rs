//! The steps of task network setup: namespace, veth pair, interface configuration and routes.
//!
//! The helper thread receives a netlink socket in the host's namespace, then enters the task's
//! namespace and opens a second one.

use std::io;
use std::os::fd::{AsFd as _, BorrowedFd};

use super::names::{GATEWAY_MAC, task_mac};
use super::{NetError, ROUTE_PROTOCOL, Result, Step, TaskEndpoint, TaskNet, netns, sysctl};
use crate::host::netlink::{Link, NetlinkError, Route, RouteKind, Socket, VethPair};
use crate::host::os::failpoint;
use crate::host::os::failpoint::Point;

/// Name of the task's end of the veth.
pub(super) const TASK_LINK: &str = "eth0";

/// Parameters for setting up one task.
pub(super) struct Setup<'a> {
    pub(super) task: &'a TaskNet,
    pub(super) endpoint: &'a TaskEndpoint,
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
        let link = self.ensure_veth(&mut host, &mut task_socket, netns.as_fd())?;
        failpoint::hit(Point::NetLinked);
        if self.last < Step::Configured {
            return Ok(());
        }
        // Network sysctls apply to the calling thread's namespace.
        configure_namespace().map_err(NetError::Sysctl)?;
        self.configure_inside(&mut task_socket, &link)?;
        failpoint::hit(Point::NetInside);
        Ok(())
    }

    /// The steps in the host's namespace, which the calling thread is in.
    pub(super) fn run_outside(&self, host: &mut Socket) -> Result<()> {
        if self.last < Step::Configured {
            return Ok(());
        }
        let name = &self.endpoint.link;
        let link = self.check(host.link(name)).and_then(|link| self.require_link(name, link))?;
        self.configure_outside(host, &link)?;
        failpoint::hit(Point::NetOutside);
        if self.last < Step::Routed {
            return Ok(());
        }
        self.add_host_routes(host, &link)?;
        failpoint::hit(Point::NetRouted);
        Ok(())
    }

    /// Creates the veth pair unless it exists, and recreates it if the two ends do not match.
    /// Returns the task end.
    fn ensure_veth(
        &self,
        host: &mut Socket,
        task_socket: &mut Socket,
        netns: BorrowedFd<'_>,
    ) -> Result<Link> {
        let task = self.task.task;
        let name = &self.endpoint.link;
        if let Some(outside) = self.check(host.link(name))? {
            if let Some(owner) = outside.alias.clone().filter(|a| *a != task.to_string()) {
                return Err(NetError::LinkTaken { task, link: name.clone(), owner });
            }
            let inside = self.check(task_socket.link(TASK_LINK))?;
            match inside.filter(|inside| inside.peer == Some(outside.index)) {
                Some(inside) => return Ok(inside),
                None => self.check(host.delete_link(name))?,
            };
        }
        let pair = VethPair {
            name,
            mac: GATEWAY_MAC,
            peer_name: TASK_LINK,
            peer_mac: task_mac(self.task.addresses[0].address),
            peer_netns: netns,
            mtu: self.mtu,
        };
        match host.create_veth(&pair) {
            Err(error) if error.errno() == Some(nix::errno::Errno::EOPNOTSUPP) => {
                return Err(NetError::NoVeth);
            }
            result => self.check(result)?,
        }
        self.check(task_socket.link(TASK_LINK)).and_then(|link| self.require_link(TASK_LINK, link))
    }

    /// Configures the task end: addresses, the gateway route, and one route per network so that
    /// packets use the source address of the destination network.
    fn configure_inside(&self, task_socket: &mut Socket, link: &Link) -> Result<()> {
        sysctl::set_if_exists(&format!("ipv6/conf/{TASK_LINK}/disable_ipv6"), "1")
            .map_err(NetError::Sysctl)?;
        let lo = self.check(task_socket.link("lo")).and_then(|lo| self.require_link("lo", lo))?;
        self.check(task_socket.set_up(&lo))?;
        for address in &self.task.addresses {
            self.check(task_socket.add_address(link, address.address, false))?;
        }
        self.check(task_socket.set_up(link))?;
        let gateway = self.endpoint.gateway;
        self.check(task_socket.set_neighbour(link, gateway, GATEWAY_MAC))?;
        let route = |to, prefix, kind, source| Route {
            destination: to,
            prefix,
            kind,
            link: Some(link.index),
            source: Some(source),
            metric: 0,
            protocol: ROUTE_PROTOCOL,
        };
        let first = self.task.addresses[0].address;
        // The resolver identifies a task by its addresses on user-defined networks, which come
        // last.
        let last = self.task.addresses.last().map_or(first, |last| last.address);
        self.check(task_socket.add_route(&route(gateway, 32, RouteKind::Link, last)))?;
        let by_gateway = RouteKind::Gateway(gateway);
        if self.task.has_default_route {
            self.check(task_socket.add_route(&route([0, 0, 0, 0].into(), 0, by_gateway, first)))?;
        }
        for address in &self.task.addresses {
            let subnet = address.subnet;
            let route = route(subnet.base, subnet.prefix, by_gateway, address.address);
            self.check(task_socket.add_route(&route))?;
        }
        Ok(())
    }

    /// Configures the host end, with IPv6 fully disabled. The nft table already validates source
    /// addresses, so the reverse path filter is set to loose. With `src_valid_mark` the kernel does
    /// the reverse lookup by the packet's mark, which resolves to this host. A value of 0 would let
    /// `conf/all` enable strict filtering.
    fn configure_outside(&self, host: &mut Socket, link: &Link) -> Result<()> {
        let task = self.task.task;
        self.check(host.set_alias(link, &task.to_string()))?;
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
        self.check(host.add_address(link, self.endpoint.gateway, true))?;
        self.check(host.set_up(link))?;
        let mac = task_mac(self.task.addresses[0].address);
        for address in &self.task.addresses {
            self.check(host.set_neighbour(link, address.address, mac))?;
        }
        Ok(())
    }

    /// Adds host routes to the task's addresses.
    fn add_host_routes(&self, host: &mut Socket, link: &Link) -> Result<()> {
        let task = self.task.task;
        for address in self.task.addresses.iter().map(|a| a.address) {
            let route = Route {
                destination: address,
                prefix: 32,
                kind: RouteKind::Link,
                link: Some(link.index),
                source: Some(self.endpoint.gateway),
                metric: 0,
                protocol: ROUTE_PROTOCOL,
            };
            if !self.check(host.add_route(&route))? && !self.check(host.routes())?.contains(&route)
            {
                return Err(NetError::AddressTaken { task, address });
            }
        }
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

/// Applies Docker's container defaults: unprivileged ports below 1024 and unprivileged ping.
fn configure_namespace() -> std::result::Result<(), sysctl::SysctlError> {
    sysctl::set_if_exists("ipv4/ip_unprivileged_port_start", "0")?;
    sysctl::set_if_exists("ipv4/ping_group_range", "0\t2147483647")
}
