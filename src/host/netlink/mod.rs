//! Routing netlink over one blocking socket: links, addresses, routes, neighbours.
//!
//! A socket stays in the network namespace in which it was opened, even if the thread later
//! switches. Nothing is cached. Opening a socket takes a few microseconds, so threads do not share
//! them.
//!
//! The messages are encoded here. `netlink-packet-route` decodes every attribute, so one that an
//! unexpected kernel sends can fail a whole message.

mod address_events;
pub(crate) mod conntrack;
mod delivery;
mod floating_ip;
mod link;
mod message;
pub mod nflog;
mod nftables;
mod route;
mod subnet_rules;

use std::io;

pub use address_events::AddressEvents;
pub(crate) use address_events::RouteEvents;
pub(crate) use floating_ip::is_floating_label;
pub(crate) use link::Link;
pub(crate) use link::Mac;
pub use link::VethPair;
use message::{HEADER_LEN, Request, Response, attributes, messages};
use netlink_sys::{Socket as RawSocket, SocketAddr};
pub(crate) use nftables::{NftEvents, nft_tables};
use nix::errno::Errno;
use nix::libc::{NETLINK_NETFILTER, NETLINK_ROUTE};
use nix::sys::socket::{setsockopt, sockopt};
use nix::sys::time::{TimeVal, TimeValLike as _};
pub use route::{Route, RouteKind};

/// Receive timeout. The kernel normally responds immediately.
const RECEIVE_TIMEOUT_SECS: i64 = 10;

/// Maximum attempts for a dump that concurrent changes interrupt.
const DUMP_ATTEMPTS_MAX: usize = 16;

/// Flags of messages (`NLM_F_*`).
const REQUEST: u16 = 1;
const ACK: u16 = 4;
const DUMP: u16 = 0x300;
const CREATE: u16 = 0x400;
const EXCLUSIVE: u16 = 0x200;
const REPLACE: u16 = 0x100;

/// `NLM_F_DUMP_INTR`: the dump is inconsistent.
const DUMP_INTERRUPTED: u16 = 16;

/// Message types that terminate a response (`NLMSG_*`).
const ERROR: u16 = 2;
const DONE: u16 = 3;

/// `NLMSGERR_ATTR_MSG`: the explanation as text.
const EXPLANATION_ATTR: u16 = 1;

/// A netlink error.
#[derive(Debug, thiserror::Error)]
pub enum NetlinkError {
    #[error("cannot open a netlink socket")]
    Open(#[source] io::Error),
    #[error("cannot send the netlink request to {operation}")]
    Send { operation: String, source: io::Error },
    #[error("no response from the kernel to: {operation}")]
    Receive { operation: String, source: io::Error },
    /// The kernel rejected the request.
    #[error("cannot {operation}{}", explain(.explanation))]
    Refused {
        operation: String,
        /// The extended ACK message, if any.
        explanation: Option<String>,
        /// The error number.
        source: io::Error,
    },
}

impl NetlinkError {
    /// The errno, if the kernel rejected the request.
    #[must_use]
    pub(crate) fn errno(&self) -> Option<Errno> {
        match self {
            Self::Refused { source, .. } => source.raw_os_error().map(Errno::from_raw),
            Self::Open(_) | Self::Send { .. } | Self::Receive { .. } => None,
        }
    }

    /// Whether the object does not exist.
    #[must_use]
    pub(crate) fn is_not_found(&self) -> bool {
        matches!(
            self.errno(),
            Some(Errno::ENODEV | Errno::ENOENT | Errno::ESRCH | Errno::EADDRNOTAVAIL)
        )
    }

    /// Whether the object already exists.
    #[must_use]
    pub(crate) fn is_already_exists(&self) -> bool {
        self.errno() == Some(Errno::EEXIST)
    }
}

fn explain(text: &Option<String>) -> String {
    text.as_ref().map(|text| format!(" (the kernel says: {text})")).unwrap_or_default()
}

type Result<T> = std::result::Result<T, NetlinkError>;

/// A blocking routing netlink socket in the namespace of the thread that opened it.
#[derive(Debug)]
pub struct Socket {
    raw: RawSocket,
    sequence: u32,
}

impl Socket {
    /// Opens a socket in the calling thread's network namespace.
    pub fn open() -> Result<Self> {
        Self::open_protocol(NETLINK_ROUTE)
    }

    /// Opens a socket for [`conntrack`] and nftables.
    pub(crate) fn open_netfilter() -> Result<Self> {
        Self::open_protocol(NETLINK_NETFILTER)
    }

    fn open_protocol(protocol: i32) -> Result<Self> {
        let raw = RawSocket::new(protocol).map_err(NetlinkError::Open)?;
        raw.bind_auto().map_err(NetlinkError::Open)?;
        let timeout = TimeVal::seconds(RECEIVE_TIMEOUT_SECS);
        setsockopt(&raw, sockopt::ReceiveTimeout, &timeout)
            .map_err(|e| NetlinkError::Open(e.into()))?;
        // Optional features of newer kernels: filtered dumps and extended ACKs.
        for (feature, result) in [
            ("strict checks", raw.set_netlink_strict_chk(true)),
            ("short errors", raw.set_cap_ack(true)),
            ("explained errors", raw.set_ext_ack(true)),
        ] {
            log_err!(debug, result, "netlink without {feature}");
        }
        Ok(Self { raw, sequence: 0 })
    }

    /// Sends a change request and waits for the ACK.
    fn change(&mut self, operation: &str, mut request: Request, flags: u16) -> Result<()> {
        self.send(operation, &mut request, REQUEST | ACK | flags)?;
        self.receive(operation).map(|_| ())
    }

    /// Creates an object. Returns false if it exists already.
    fn create_if_absent(&mut self, operation: &str, request: Request) -> Result<bool> {
        match self.change(operation, request, CREATE | EXCLUSIVE) {
            Err(error) if error.is_already_exists() => Ok(false),
            result => result.map(|()| true),
        }
    }

    /// Deletes an object. Returns false if it does not exist.
    fn delete_if_present(&mut self, operation: &str, request: Request) -> Result<bool> {
        match self.change(operation, request, 0) {
            Err(error) if error.is_not_found() => Ok(false),
            result => result.map(|()| true),
        }
    }

    /// Requests one object.
    fn query(&mut self, operation: &str, mut request: Request) -> Result<Vec<Response>> {
        self.send(operation, &mut request, REQUEST | ACK)?;
        self.receive(operation).map(|(found, _)| found)
    }

    /// Dumps a table, retrying if it changed during the dump.
    fn dump(&mut self, operation: &str, mut request: Request) -> Result<Vec<Response>> {
        let mut found = Vec::new();
        for _ in 0..DUMP_ATTEMPTS_MAX {
            self.send(operation, &mut request, REQUEST | DUMP)?;
            let interrupted;
            (found, interrupted) = self.receive(operation)?;
            if !interrupted {
                break;
            }
        }
        Ok(found)
    }

    fn send(&mut self, operation: &str, request: &mut Request, flags: u16) -> Result<()> {
        self.sequence = self.sequence.wrapping_add(1);
        let kernel = SocketAddr::new(0, 0);
        self.raw
            .send_to(request.finish(flags, self.sequence), &kernel, 0)
            .map(|_| ())
            .map_err(|source| NetlinkError::Send { operation: operation.to_owned(), source })
    }

    /// Reads a complete response. Also returns whether the kernel flagged it as interrupted.
    fn receive(&self, operation: &str) -> Result<(Vec<Response>, bool)> {
        let mut found = Vec::new();
        let interrupted = self.receive_each(operation, &mut |response| found.push(response))?;
        Ok((found, interrupted))
    }

    /// Like [`Self::receive`], but passes each message to `handle`.
    fn receive_each(&self, operation: &str, handle: &mut dyn FnMut(Response)) -> Result<bool> {
        let mut interrupted = false;
        loop {
            let (bytes, _) = self.raw.recv_from_full().map_err(|source| NetlinkError::Receive {
                operation: operation.to_owned(),
                source,
            })?;
            for response in messages(&bytes).filter_map(Response::new) {
                if response.sequence != self.sequence {
                    continue;
                }
                interrupted |= response.flags & DUMP_INTERRUPTED != 0;
                match response.kind {
                    DONE => return Ok(interrupted),
                    ERROR => return parse_ack(operation, &response.body).map(|()| interrupted),
                    _ => handle(response),
                }
            }
        }
    }
}

/// Parses an `NLMSG_ERROR` body: an errno (zero for success), the request's header, then extended
/// ACK attributes.
fn parse_ack(operation: &str, body: &[u8]) -> Result<()> {
    let code = body.first_chunk().map_or(-(Errno::EPROTO as i32), |code| i32::from_ne_bytes(*code));
    if code == 0 {
        return Ok(());
    }
    Err(NetlinkError::Refused {
        operation: operation.to_owned(),
        explanation: explanation(body.get(4..).unwrap_or_default()),
        source: io::Error::from_raw_os_error(-code),
    })
}

/// Extracts the extended ACK message that follows the request's header.
fn explanation(tail: &[u8]) -> Option<String> {
    let (_, value) =
        attributes(tail.get(HEADER_LEN..)?).find(|(kind, _)| *kind == EXPLANATION_ATTR)?;
    let text = value.split(|byte| *byte == 0).next()?;
    Some(String::from_utf8_lossy(text).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_extended_ack_and_ignores_garbage() {
        let mut tail = vec![0u8; HEADER_LEN];
        tail.extend_from_slice(&8u16.to_ne_bytes());
        tail.extend_from_slice(&2u16.to_ne_bytes());
        tail.extend_from_slice(&[0; 4]);
        tail.extend_from_slice(&9u16.to_ne_bytes());
        tail.extend_from_slice(&1u16.to_ne_bytes());
        tail.extend_from_slice(b"nope\0");
        assert_eq!(explanation(&tail).as_deref(), Some("nope"));
        for len in 0..tail.len() {
            assert_eq!(explanation(&tail[..len.min(tail.len() - 6)]), None);
        }
        assert_eq!(explanation(&[0; 40]), None);
    }
}
