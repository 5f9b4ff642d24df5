//! [`Socket`] methods for routing rules that look up a subnet in the main table first. VPNs such as
//! Tailscale keep their routes in another table, which otherwise takes precedence.
//!
//! The rules ignore the main table's default route, so a stale rule has no effect. They are tagged
//! `RTPROT_KERNEL` for the reason given in `delivery`.

use std::net::Ipv4Addr;

use nix::libc::{RT_TABLE_MAIN, RTM_DELRULE, RTM_GETRULE, RTM_NEWRULE, RTPROT_KERNEL};
use skep_model::network::Subnet;

use super::delivery::{RULE_PRIORITY, RULE_PROTOCOL, TO_TABLE};
use super::message::{Request, Response, attributes};
use super::route::INET;
use super::{Result, Socket};

/// `FRA_DST` and `FRA_SUPPRESS_PREFIXLEN`.
const RULE_DESTINATION: u16 = 1;
const RULE_SUPPRESS_PREFIX: u16 = 14;

/// Length of `fib_rule_hdr`.
const HEADER_LEN: usize = 12;

/// Directly after the rule for marked packets. Tailscale's rules start at 5210.
const PRIORITY: u32 = 84;

impl Socket {
    /// The subnets that have such a rule.
    pub(crate) fn subnet_rules(&mut self) -> Result<Vec<Subnet>> {
        let mut header = [0; HEADER_LEN];
        header[0] = INET;
        let found = self.dump("list the routing rules", Request::new(RTM_GETRULE, &header))?;
        Ok(found.iter().filter_map(parse_rule).collect())
    }

    /// Removes the IPv4 and IPv6 rules that a new namespace does not have.
    pub(crate) fn delete_custom_rules(&mut self) -> Result<()> {
        for rule in
            self.dump("list the routing rules", Request::new(RTM_GETRULE, &[0; HEADER_LEN]))?
        {
            let mut values = attributes(rule.body.get(HEADER_LEN..).unwrap_or_default());
            if values.any(|(kind, value)| kind == RULE_PROTOCOL && value != [RTPROT_KERNEL]) {
                self.change("remove a routing rule", Request::new(RTM_DELRULE, &rule.body), 0)?;
            }
        }
        Ok(())
    }

    /// Idempotent.
    pub(crate) fn add_subnet_rule(&mut self, subnet: Subnet) -> Result<()> {
        let operation = format!("add the routing rule for {subnet}");
        self.create_if_absent(&operation, rule(RTM_NEWRULE, subnet)).map(drop)
    }

    /// Idempotent.
    pub(crate) fn delete_subnet_rule(&mut self, subnet: Subnet) -> Result<()> {
        let operation = format!("remove the routing rule for {subnet}");
        self.delete_if_present(&operation, rule(RTM_DELRULE, subnet)).map(drop)
    }
}

fn rule(message: u16, subnet: Subnet) -> Request {
    Request::new(message, &[INET, subnet.prefix, 0, 0, RT_TABLE_MAIN, 0, 0, TO_TABLE, 0, 0, 0, 0])
        .with(RULE_DESTINATION, &subnet.base.octets())
        .with_u32(RULE_PRIORITY, PRIORITY)
        .with_u32(RULE_SUPPRESS_PREFIX, 0)
        .with(RULE_PROTOCOL, &[RTPROT_KERNEL])
}

fn parse_rule(response: &Response) -> Option<Subnet> {
    let (&[_, prefix, ..], rest) = response.body.split_first_chunk::<HEADER_LEN>()?;
    let value = |wanted| attributes(rest).find(|(kind, _)| *kind == wanted).map(|(_, value)| value);
    let base = Ipv4Addr::from(*value(RULE_DESTINATION)?.first_chunk::<4>()?);
    (value(RULE_PRIORITY)? == PRIORITY.to_ne_bytes() && value(RULE_PROTOCOL)? == [RTPROT_KERNEL])
        .then_some(Subnet { base, prefix })
}
