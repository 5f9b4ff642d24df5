//! Lists the nftables tables, and monitors the changes that other programs make. Rules themselves
//! are read and changed through `nft`.
//!
//! The kernel sends one message for each change to any table in the namespace, so no polling is
//! needed.

use std::io;
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd};

use netlink_sys::{Socket as RawSocket, SocketAddr};
use nix::errno::Errno;
use nix::libc::NETLINK_NETFILTER;
use nix::sys::socket::{MsgFlags, recv};

use super::{NetlinkError, Request, Response, Result, Socket, attributes, messages};

/// `NFNLGRP_NFTABLES`.
const GROUP: u32 = 7;

/// `NFNL_SUBSYS_NFTABLES << 8` with `NFT_MSG_GETTABLE`, `NFT_MSG_DELTABLE`, `NFT_MSG_NEWCHAIN`,
/// `NFT_MSG_NEWRULE` and `NFT_MSG_DELRULE`.
const GET_TABLE: u16 = 10 << 8 | 1;
const TABLE_REMOVED: u16 = 10 << 8 | 2;
const CHAIN_CHANGED: u16 = 10 << 8 | 3;
const RULE_ADDED: u16 = 10 << 8 | 6;
const RULE_REMOVED: u16 = 10 << 8 | 8;

/// An nfnetlink header that selects every address family.
const ALL_FAMILIES: [u8; 4] = [0; 4];

/// Length of the headers of netlink and nfnetlink.
const HEADERS_LEN: usize = 16 + ALL_FAMILIES.len();

/// `NFTA_TABLE_NAME`, `NFTA_CHAIN_TABLE` and `NFTA_RULE_TABLE`.
const NAME_ATTR: u16 = 1;

/// `NFTA_TABLE_HANDLE`.
const HANDLE_ATTR: u16 = 4;

#[derive(Debug)]
pub(crate) struct NftTable {
    pub(crate) name: String,
    /// A table that is deleted and created again gets a new handle.
    pub(crate) handle: u64,
}

/// The tables of every address family in the calling thread's namespace.
pub(crate) fn nft_tables() -> Result<Vec<NftTable>> {
    let request = Request::new(GET_TABLE, &ALL_FAMILIES);
    let tables = Socket::open_netfilter()?.dump("list the nft tables", request)?;
    Ok(tables.iter().filter_map(parse_table).collect())
}

fn parse_table(response: &Response) -> Option<NftTable> {
    let fields = response.body.get(ALL_FAMILIES.len()..)?;
    let field = |wanted| Some(attributes(fields).find(|(kind, _)| *kind == wanted)?.1);
    Some(NftTable {
        name: String::from_utf8_lossy(field(NAME_ATTR)?.strip_suffix(b"\0")?).into_owned(),
        handle: u64::from_be_bytes(*field(HANDLE_ATTR)?.first_chunk()?),
    })
}

/// A subscription to nftables changes in the namespace of the thread that opened it.
#[derive(Debug)]
pub(crate) struct NftEvents {
    raw: RawSocket,
}

impl NftEvents {
    /// Subscribes to changes.
    pub(crate) fn open() -> Result<Self> {
        let raw = RawSocket::new(NETLINK_NETFILTER).map_err(NetlinkError::Open)?;
        raw.bind(&SocketAddr::new(0, 0)).map_err(NetlinkError::Open)?;
        raw.add_membership(GROUP).map_err(NetlinkError::Open)?;
        raw.set_nonblocking(true).map_err(NetlinkError::Open)?;
        Ok(Self { raw })
    }

    /// Reads the queued messages without blocking. Returns true if a table was removed, if a chain
    /// or rule outside `own_table` changed, or if the kernel dropped messages.
    pub(crate) fn take_changes(&self, own_table: &str) -> Result<bool> {
        loop {
            match self.raw.recv_from_full() {
                Ok((bytes, _)) if messages(&bytes).any(|m| is_relevant(m, own_table)) => break,
                Ok(_) => {}
                Err(error) if error.raw_os_error() == Some(Errno::ENOBUFS as i32) => break,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
                Err(source) => {
                    let operation = "listen for changes of the nft tables".to_owned();
                    return Err(NetlinkError::Receive { operation, source });
                }
            }
        }
        while recv(self.raw.as_raw_fd(), &mut [0], MsgFlags::MSG_DONTWAIT).is_ok() {}
        Ok(true)
    }
}

impl AsFd for NftEvents {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.raw.as_fd()
    }
}

fn is_relevant(message: &[u8], own_table: &str) -> bool {
    let kind = message.get(4..6).map(|bytes| u16::from_ne_bytes([bytes[0], bytes[1]]));
    let is_own = attributes(message.get(HEADERS_LEN..).unwrap_or_default()).any(|(kind, value)| {
        kind == NAME_ATTR && value.strip_suffix(b"\0") == Some(own_table.as_bytes())
    });
    match kind {
        Some(TABLE_REMOVED) => true,
        Some(CHAIN_CHANGED | RULE_ADDED | RULE_REMOVED) => !is_own,
        _ => false,
    }
}
