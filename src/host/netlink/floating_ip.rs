//! [`Socket`] methods that add and remove the floating IP.
//!
//! The address is a /32 with host scope, so the kernel adds no route for it and never selects it as
//! a source address. Its label marks it, so that skep does not take it for the node's own address.

use std::net::Ipv4Addr;

use nix::libc::{
    IFA_ADDRESS, IFA_CACHEINFO, IFA_LABEL, IFA_LOCAL, RT_SCOPE_HOST, RTM_DELADDR, RTM_NEWADDR,
};

use super::message::{Request, Response, attributes, messages};
use super::route::INET;
use super::{CREATE, REPLACE, Result, Socket};

const LABEL_SUFFIX: &str = ":skep";

/// The kernel's limit on the length of a label.
const LABEL_BYTES_MAX: usize = 15;

/// Length of `ifaddrmsg`.
const IFADDRMSG_LEN: usize = 8;

/// Whether an address with this label, which `getifaddrs` reports as the name, is a floating IP.
pub(crate) fn is_floating_label(label: &str) -> bool {
    label.ends_with(LABEL_SUFFIX)
}

/// Whether a datagram of notifications concerns only the floating IP.
pub(super) fn is_floating_notification(datagram: &[u8]) -> bool {
    let is_floating = |Response { kind, body, .. }| {
        let mut attributes = attributes(body.get(IFADDRMSG_LEN..).unwrap_or_default());
        let label = attributes.find(|(kind, _)| *kind == IFA_LABEL);
        let label = label.and_then(|(_, value)| str::from_utf8(value).ok());
        matches!(kind, RTM_NEWADDR | RTM_DELADDR)
            && label.is_some_and(|label| is_floating_label(label.trim_end_matches('\0')))
    };
    let mut notifications = messages(datagram).filter_map(Response::new).peekable();
    notifications.peek().is_some() && notifications.all(is_floating)
}

impl Socket {
    /// Adds the address to the interface `name` with this `index`, or renews its lifetime.
    pub fn add_floating_ip(
        &mut self,
        (name, index): (&str, u32),
        address: Ipv4Addr,
        lifetime_secs: u32,
    ) -> Result<()> {
        let prefix = name.get(..LABEL_BYTES_MAX - LABEL_SUFFIX.len()).unwrap_or(name);
        // `ifa_cacheinfo`: the preferred and valid lifetimes, and two timestamps.
        let lifetimes = [lifetime_secs, lifetime_secs, 0, 0].map(u32::to_ne_bytes);
        let request = request(RTM_NEWADDR, index, address)
            .with(IFA_LABEL, format!("{prefix}{LABEL_SUFFIX}\0").as_bytes())
            .with(IFA_CACHEINFO, lifetimes.as_flattened());
        self.change(&format!("add the address to {name}"), request, CREATE | REPLACE)
    }

    /// Removes the address. Idempotent.
    pub fn remove_floating_ip(
        &mut self,
        (name, index): (&str, u32),
        address: Ipv4Addr,
    ) -> Result<()> {
        let operation = format!("remove the address from {name}");
        self.delete_if_present(&operation, request(RTM_DELADDR, index, address)).map(drop)
    }
}

fn request(message: u16, index: u32, address: Ipv4Addr) -> Request {
    let header = [[INET, 32, 0, RT_SCOPE_HOST], index.to_ne_bytes()];
    Request::new(message, header.as_flattened())
        .with(IFA_ADDRESS, &address.octets())
        .with(IFA_LOCAL, &address.octets())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_notifications_with_the_label_are_ignored() {
        let notification = |kind, label: &[u8]| {
            request(kind, 2, Ipv4Addr::LOCALHOST).with(IFA_LABEL, label).finish(0, 0).to_vec()
        };
        let floating = notification(RTM_NEWADDR, b"eth0:skep\0");
        let ordinary = notification(RTM_NEWADDR, b"eth0\0");
        assert!(is_floating_notification(&floating));
        assert!(!is_floating_notification(&ordinary));
        assert!(!is_floating_notification(&[&floating[..], &ordinary].concat()));
        assert!(!is_floating_notification(&floating[..20]), "truncated");
        assert!(!is_floating_notification(&notification(nix::libc::RTM_NEWROUTE, b"a:skep\0")));
    }
}
