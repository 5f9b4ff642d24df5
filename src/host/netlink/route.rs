//! [`Socket`] methods for IPv4 addresses, routes and neighbours. Task networks do not use IPv6.

use std::net::Ipv4Addr;

use nix::libc::{
    IFA_ADDRESS, IFA_LOCAL, NDA_DST, NDA_LLADDR, NUD_PERMANENT, RT_SCOPE_LINK, RT_SCOPE_UNIVERSE,
    RT_TABLE_MAIN, RTA_DST, RTA_GATEWAY, RTA_OIF, RTA_PREFSRC, RTA_PRIORITY, RTM_DELROUTE,
    RTM_GETROUTE, RTM_NEWADDR, RTM_NEWNEIGH, RTM_NEWROUTE, RTN_UNICAST, RTN_UNREACHABLE,
    RTN_UNSPEC,
};

use super::message::{Answer, Request, attributes};
use super::{CREATE, EXCLUSIVE, Link, Mac, REPLACE, Result, Socket};

/// `AF_INET` as the single byte used in message headers.
pub(super) const INET: u8 = 2;

/// Length of `rtmsg`.
const FIXED_LEN: usize = 12;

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

/// An IPv4 route of the main table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Route {
    /// Destination. With `prefix` 0 this is the default route.
    pub to: Ipv4Addr,
    /// Length of the prefix of `to`.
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

impl Socket {
    /// Adds an address to an interface. Idempotent.
    pub fn add_address(&mut self, link: &Link, address: Ipv4Addr, local: bool) -> Result<()> {
        let scope = if local { RT_SCOPE_LINK } else { RT_SCOPE_UNIVERSE };
        let mut fixed = vec![INET, 32, 0, scope];
        fixed.extend(link.index.to_ne_bytes());
        let request = Request::new(RTM_NEWADDR, &fixed)
            .with(IFA_ADDRESS, &address.octets())
            .with(IFA_LOCAL, &address.octets());
        let doing = format!("add the address {address} to {}", link.name);
        match self.change(&doing, request, CREATE | EXCLUSIVE) {
            Err(error) if error.is_exists() => Ok(()),
            done => done,
        }
    }

    /// Adds a route. Returns false if any route with the same destination and metric exists.
    pub fn add_route(&mut self, route: &Route) -> Result<bool> {
        let doing = format!("add the route to {}/{}", route.to, route.prefix);
        let request = request(RTM_NEWROUTE, route);
        match self.change(&doing, request, CREATE | EXCLUSIVE) {
            Ok(()) => Ok(true),
            Err(error) if error.is_exists() => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Removes a route; false if there was none.
    pub fn delete_route(&mut self, route: &Route) -> Result<bool> {
        let doing = format!("remove the route to {}/{}", route.to, route.prefix);
        match self.change(&doing, request(RTM_DELROUTE, route), 0) {
            Ok(()) => Ok(true),
            Err(error) if error.is_not_found() => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// The IPv4 routes of the main table.
    pub fn routes(&mut self) -> Result<Vec<Route>> {
        let mut fixed = [0; FIXED_LEN];
        fixed[0] = INET;
        let found = self.dump("list the routes", Request::new(RTM_GETROUTE, &fixed))?;
        Ok(found.iter().filter_map(route_of).collect())
    }

    /// Sets a permanent neighbour (ARP) entry.
    pub fn set_neighbour(&mut self, link: &Link, address: Ipv4Addr, mac: Mac) -> Result<()> {
        let mut fixed = vec![INET, 0, 0, 0];
        fixed.extend(link.index.to_ne_bytes());
        fixed.extend(NUD_PERMANENT.to_ne_bytes());
        fixed.extend([0, RTN_UNICAST]);
        let request = Request::new(RTM_NEWNEIGH, &fixed)
            .with(NDA_DST, &address.octets())
            .with(NDA_LLADDR, &mac);
        let doing = format!("set the neighbour {address} of {}", link.name);
        self.change(&doing, request, CREATE | REPLACE)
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
    let fixed = [INET, route.prefix, 0, 0, RT_TABLE_MAIN, route.protocol, scope, kind, 0, 0, 0, 0];
    let mut request = Request::new(message, &fixed);
    if route.prefix > 0 {
        request = request.with(RTA_DST, &route.to.octets());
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

fn route_of(answer: &Answer) -> Option<Route> {
    let (&[family, prefix, _, _, table, protocol, _, kind, ..], rest) =
        answer.body.split_first_chunk::<FIXED_LEN>()?;
    if answer.kind != RTM_NEWROUTE || family != INET || table != RT_TABLE_MAIN {
        return None;
    }
    let mut route = Route {
        to: Ipv4Addr::UNSPECIFIED,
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
            RTA_DST => route.to = address,
            RTA_GATEWAY => route.kind = RouteKind::Gateway(address),
            RTA_PREFSRC => route.source = Some(address),
            RTA_OIF => route.link = Some(number),
            RTA_PRIORITY => route.metric = number,
            _ => {}
        }
    }
    Some(route)
}
