//! Receives the packets that an nft rule sends to a log group (nfnetlink_log). This does not affect
//! the rule's verdict.

use std::os::fd::{AsRawFd, OwnedFd};

use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, setsockopt, socket,
    sockopt,
};

use super::{attributes, messages};

/// `NFNL_SUBSYS_ULOG << 8` with `NFULNL_MSG_PACKET` and `NFULNL_MSG_CONFIG`.
const PACKET: u16 = 4 << 8;
const CONFIG: u16 = 4 << 8 | 1;

/// `NLM_F_REQUEST | NLM_F_ACK`.
const REQUEST_WITH_ACK: u16 = 5;

/// Attributes of the configuration (`NFULA_CFG_*`) and of a packet.
const COMMAND: u16 = 1;
const MODE: u16 = 2;
const QUEUE_THRESHOLD: u16 = 5;
const PAYLOAD: u16 = 9;

const BIND: u8 = 1;
const COPY_PACKET: u8 = 2;

/// Length of the headers of netlink and nfnetlink.
const HEADERS_LEN: usize = 16 + 4;

/// Socket receive buffer size. Packets that overflow it are lost.
const BUFFER_BYTES: usize = 1 << 20;

/// Maximum number of bytes that the kernel copies per packet.
const COPY_BYTES_MAX: u32 = 0xffff;

/// Buffer size for one netlink datagram: a packet and its metadata.
pub const DATAGRAM_BYTES_MAX: usize = 68 * 1024;

/// Binds to a log group. Packets are delivered without batching, truncated to the rule's `snaplen`.
///
/// # Errors
/// `EBUSY` if another program has bound the group, or any other kernel error.
pub fn listen(group: u16) -> nix::Result<OwnedFd> {
    let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
    let netfilter = SockProtocol::NetlinkNetFilter;
    let fd = socket(AddressFamily::Netlink, SockType::Raw, flags, netfilter)?;
    setsockopt(&fd, sockopt::RcvBufForce, &BUFFER_BYTES)?;
    let mut mode = COPY_BYTES_MAX.to_be_bytes().to_vec();
    mode.extend([COPY_PACKET, 0]);
    for (kind, value) in
        [(COMMAND, vec![BIND]), (MODE, mode), (QUEUE_THRESHOLD, 1u32.to_be_bytes().to_vec())]
    {
        send(fd.as_raw_fd(), &request(group, kind, &value), MsgFlags::empty())?;
        // The ACK is already queued when `send` returns.
        let mut ack = [0; 128];
        let count = recv(fd.as_raw_fd(), &mut ack, MsgFlags::empty())?;
        let code = ack[..count].get(16..20).and_then(|code| code.first_chunk::<4>());
        match code.map(|code| i32::from_ne_bytes(*code)) {
            Some(0) => {}
            Some(code) => return Err(Errno::from_raw(-code)),
            None => return Err(Errno::EPROTO),
        }
    }
    Ok(fd)
}

/// Extracts the packets from a datagram read from the log socket.
pub fn packets(datagram: &[u8]) -> impl Iterator<Item = &[u8]> {
    messages(datagram).filter_map(|message| {
        let kind = message.get(4..6)?;
        if u16::from_ne_bytes([kind[0], kind[1]]) != PACKET {
            return None;
        }
        let found = attributes(message.get(HEADERS_LEN..)?).find(|(kind, _)| *kind == PAYLOAD);
        found.map(|(_, payload)| payload)
    })
}

fn request(group: u16, kind: u16, value: &[u8]) -> Vec<u8> {
    let length = HEADERS_LEN + 4 + value.len().next_multiple_of(4);
    let mut message = u32::try_from(length).unwrap_or(0).to_ne_bytes().to_vec();
    message.extend(CONFIG.to_ne_bytes());
    message.extend(REQUEST_WITH_ACK.to_ne_bytes());
    message.extend([0; 8]);
    // The address family is irrelevant here.
    message.extend([0, 0]);
    message.extend(group.to_be_bytes());
    message.extend(u16::try_from(4 + value.len()).unwrap_or(0).to_ne_bytes());
    message.extend(kind.to_ne_bytes());
    message.extend(value);
    message.resize(length, 0);
    message
}
