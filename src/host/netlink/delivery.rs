//! [`Socket`] methods that deliver marked packets locally regardless of their destination, using an
//! fwmark rule and a dedicated table with one local route.
//!
//! Both are tagged `RTPROT_KERNEL`, because network managers such as systemd-networkd remove other
//! foreign rules and routes.

use nix::libc::{
    RT_SCOPE_HOST, RT_TABLE_UNSPEC, RTA_OIF, RTA_TABLE, RTM_DELROUTE, RTM_DELRULE, RTM_NEWROUTE,
    RTM_NEWRULE, RTN_LOCAL, RTPROT_KERNEL,
};

use super::message::Request;
use super::route::INET;
use super::{Result, Socket};

/// Rule attributes (`FRA_*`) and the rule action (`FR_ACT_TO_TBL`).
pub(super) const RULE_PRIORITY: u16 = 6;
const RULE_MARK: u16 = 10;
const RULE_TABLE: u16 = 15;
pub(super) const RULE_PROTOCOL: u16 = 21;
pub(super) const TO_TABLE: u8 = 1;

/// Precedes other programs' rules, which may match marks with a bit mask.
const PRIORITY: u32 = 83;

/// The loopback interface has this index in every namespace.
const LOOPBACK: u32 = 1;

impl Socket {
    /// Delivers packets with this mark locally. Idempotent.
    pub(crate) fn deliver_marked(&mut self, mark: u32) -> Result<()> {
        let route = route(RTM_NEWROUTE, mark);
        let rule = rule(RTM_NEWRULE, mark);
        for (operation, message) in [("deliver marked packets", route), ("route by mark", rule)] {
            self.create_if_absent(operation, message)?;
        }
        Ok(())
    }

    /// Undoes [`Self::deliver_marked`]. Idempotent.
    pub(crate) fn remove_mark_delivery(&mut self, mark: u32) -> Result<()> {
        let rule = rule(RTM_DELRULE, mark);
        let route = route(RTM_DELROUTE, mark);
        for message in [rule, route] {
            self.delete_if_present("stop delivering marked packets", message)?;
        }
        Ok(())
    }
}

/// Builds a `fib_rule_hdr` request.
fn rule(message: u16, mark: u32) -> Request {
    Request::new(message, &[INET, 0, 0, 0, RT_TABLE_UNSPEC, 0, 0, TO_TABLE, 0, 0, 0, 0])
        .with_u32(RULE_PRIORITY, PRIORITY)
        .with_u32(RULE_MARK, mark)
        .with_u32(RULE_TABLE, mark)
        .with(RULE_PROTOCOL, &[RTPROT_KERNEL])
}

/// Builds an `rtmsg` request.
fn route(message: u16, table: u32) -> Request {
    let header =
        [INET, 0, 0, 0, RT_TABLE_UNSPEC, RTPROT_KERNEL, RT_SCOPE_HOST, RTN_LOCAL, 0, 0, 0, 0];
    Request::new(message, &header).with_u32(RTA_TABLE, table).with_u32(RTA_OIF, LOOPBACK)
}
