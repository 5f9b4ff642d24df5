//! [`Socket`] methods for IPv4 addresses, routes and neighbours. Task networks do not use IPv6.

use std::net::Ipv4Addr;

use nix::libc::{
    IFA_ADDRESS, IFA_BROADCAST, IFA_LOCAL, NDA_DST, NDA_LLADDR, NUD_PERMANENT, RT_SCOPE_HOST,
    RT_SCOPE_LINK, RT_SCOPE_UNIVERSE, RT_TABLE_LOCAL, RT_TABLE_MAIN, RTA_DST, RTA_GATEWAY, RTA_OIF,
    RTA_PREFSRC, RTA_PRIORITY, RTM_DELROUTE, RTM_GETROUTE, RTM_NEWADDR, RTM_NEWNEIGH, RTM_NEWROUTE,
    RTN_LOCAL, RTN_UNICAST, RTN_UNREACHABLE, RTN_UNSPEC, RTPROT_KERNEL,
};
use skep_model::network::Subnet;

use super::message::{Request, Response, attributes};
use super::{CREATE, Link, Mac, REPLACE, Result, Socket};

/// `AF_INET` as the single byte used in message headers.
pub(super) const INET: u8 = 2;

/// Length of `rtmsg`.
const RTMSG_LEN: usize = 12;

/// What a route does with a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RouteKind {
    /// Sends it straight out of a link.
    Link,
    /// Sends it to a gateway.
    Gateway(Ipv4Addr),
    /// Rejects it as unreachable.
    Unreachable,
    /// Anything else; only read, never written.
    Other,
}

/// An IPv4 route. Changes apply to the main table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Route {
    /// Destination. With `prefix` 0 this is the default route.
    pub destination: Ipv4Addr,
    /// Length of the prefix of `destination`.
    pub prefix: u8,
    pub kind: RouteKind,
    /// Index of the output interface.
    pub link: Option<u32>,
    /// Preferred source address for locally generated packets.
    pub source: Option<Ipv4Addr>,
    /// The lowest metric wins among routes to the same destination.
    pub metric: u32,
    /// Origin of the route (`RTPROT_*`).
    pub protocol: u8,
}

impl Route {
    pub(crate) const fn subnet(&self) -> Subnet {
        Subnet { base: self.destination, prefix: self.prefix }
    }
}

impl Socket {
    /// Adds an address to an interface, and with it the route to its subnet. Idempotent.
    pub fn add_address(
        &mut self,
        link: &Link,
        address: Ipv4Addr,
        prefix: u8,
        local: bool,
    ) -> Result<()> {
        let scope = if local { RT_SCOPE_LINK } else { RT_SCOPE_UNIVERSE };
        let mut header = vec![INET, prefix, 0, scope];
        header.extend(link.index.to_ne_bytes());
        let mut request = Request::new(RTM_NEWADDR, &header)
            .with(IFA_ADDRESS, &address.octets())
            .with(IFA_LOCAL, &address.octets());
        if prefix < 31 {
            let broadcast = address.to_bits() | (u32::MAX >> prefix);
            request = request.with(IFA_BROADCAST, &broadcast.to_be_bytes());
        }
        self.create_address(link, address, request)
    }

    /// Accepts packets for an address that the interface does not list. Idempotent.
    pub(crate) fn add_local_route(&mut self, link: &Link, address: Ipv4Addr) -> Result<()> {
        let header =
            [INET, 32, 0, 0, RT_TABLE_LOCAL, RTPROT_KERNEL, RT_SCOPE_HOST, RTN_LOCAL, 0, 0, 0, 0];
        let request = Request::new(RTM_NEWROUTE, &header).with(RTA_DST, &address.octets());
        self.create_address(link, address, request.with_u32(RTA_OIF, link.index))
    }

    fn create_address(&mut self, link: &Link, address: Ipv4Addr, request: Request) -> Result<()> {
        let operation = format!("add the address {address} to {}", link.name);
        self.create_if_absent(&operation, request).map(drop)
    }

    /// Adds a route. Returns false if any route with the same destination and metric exists.
    pub fn add_route(&mut self, route: &Route) -> Result<bool> {
        let operation = format!("add the route to {}/{}", route.destination, route.prefix);
        let request = request(RTM_NEWROUTE, route);
        self.create_if_absent(&operation, request)
    }

    /// Removes a route; false if there was none.
    pub(crate) fn delete_route(&mut self, route: &Route) -> Result<bool> {
        let operation = format!("remove the route to {}/{}", route.destination, route.prefix);
        self.delete_if_present(&operation, request(RTM_DELROUTE, route))
    }

    /// The IPv4 routes of the main table.
    pub(crate) fn routes(&mut self) -> Result<Vec<Route>> {
        self.list_routes(Some(RT_TABLE_MAIN))
    }

    /// The IPv4 routes of all tables, including those of VPNs.
    pub(crate) fn routes_of_all_tables(&mut self) -> Result<Vec<Route>> {
        self.list_routes(None)
    }

    fn list_routes(&mut self, table: Option<u8>) -> Result<Vec<Route>> {
        let mut header = [0; RTMSG_LEN];
        header[0] = INET;
        let found = self.dump("list the routes", Request::new(RTM_GETROUTE, &header))?;
        Ok(found.iter().filter_map(|response| parse_route(response, table)).collect())
    }

    /// Sets a permanent neighbour (ARP) entry.
    pub(crate) fn set_neighbour(&mut self, link: &Link, address: Ipv4Addr, mac: Mac) -> Result<()> {
        let mut header = vec![INET, 0, 0, 0];
        header.extend(link.index.to_ne_bytes());
        header.extend(NUD_PERMANENT.to_ne_bytes());
        header.extend([0, RTN_UNICAST]);
        let request = Request::new(RTM_NEWNEIGH, &header)
            .with(NDA_DST, &address.octets())
            .with(NDA_LLADDR, &mac);
        let operation = format!("set the neighbour {address} of {}", link.name);
        self.change(&operation, request, CREATE | REPLACE)
    }
}

/// Builds an `rtmsg` request for the route.
fn request(message: u16, route: &Route) -> Request {
    let (kind, scope) = match route.kind {
        RouteKind::Link => (RTN_UNICAST, RT_SCOPE_LINK),
        RouteKind::Gateway(_) => (RTN_UNICAST, RT_SCOPE_UNIVERSE),
        RouteKind::Unreachable => (RTN_UNREACHABLE, RT_SCOPE_UNIVERSE),
        RouteKind::Other => (RTN_UNSPEC, RT_SCOPE_UNIVERSE),
    };
    let header = [INET, route.prefix, 0, 0, RT_TABLE_MAIN, route.protocol, scope, kind, 0, 0, 0, 0];
    let mut request = Request::new(message, &header);
    if route.prefix > 0 {
        request = request.with(RTA_DST, &route.destination.octets());
    }
    if let RouteKind::Gateway(gateway) = route.kind {
        request = request.with(RTA_GATEWAY, &gateway.octets());
    }
    if let Some(source) = route.source {
        request = request.with(RTA_PREFSRC, &source.octets());
    }
    if let Some(link) = route.link {
        request = request.with_u32(RTA_OIF, link);
    }
    if route.metric > 0 {
        request = request.with_u32(RTA_PRIORITY, route.metric);
    }
    request
}

fn parse_route(response: &Response, wanted_table: Option<u8>) -> Option<Route> {
    let (&[family, prefix, _, _, table, protocol, _, kind, ..], rest) =
        response.body.split_first_chunk::<RTMSG_LEN>()?;
    if response.kind != RTM_NEWROUTE || family != INET || wanted_table.is_some_and(|it| it != table)
    {
        return None;
    }
    let mut route = Route {
        destination: Ipv4Addr::UNSPECIFIED,
        prefix,
        kind: match kind {
            RTN_UNICAST => RouteKind::Link,
            RTN_UNREACHABLE => RouteKind::Unreachable,
            _ => RouteKind::Other,
        },
        link: None,
        source: None,
        metric: 0,
        protocol,
    };
    for (kind, value) in attributes(rest) {
        // All attributes of interest are four bytes long.
        let Some(value) = value.first_chunk::<4>() else { continue };
        let (number, address) = (u32::from_ne_bytes(*value), Ipv4Addr::from(*value));
        match kind {
            RTA_DST => route.destination = address,
            RTA_GATEWAY => route.kind = RouteKind::Gateway(address),
            RTA_PREFSRC => route.source = Some(address),
            RTA_OIF => route.link = Some(number),
            RTA_PRIORITY => route.metric = number,
            _ => {}
        }
    }
    Some(route)
}
