//! Counts the flows that the kernel tracks (ctnetlink).

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use nix::libc::AF_INET;

use super::{DUMP, REQUEST, Request, Result, Socket, attributes};

/// `NFNL_SUBSYS_CTNETLINK << 8` with `IPCTNL_MSG_CT_GET`.
const GET: u16 = 1 << 8 | 1;

/// Length of `nfgenmsg`.
const HEADER_LEN: usize = 4;

/// `CTA_MARK` and `CTA_MARK_MASK`.
const MARK: u16 = 8;
const MARK_MASK: u16 = 21;

/// The nested attributes `CTA_PROTOINFO`, `CTA_PROTOINFO_TCP` and `CTA_PROTOINFO_TCP_STATE`.
const TCP_STATE_PATH: [u16; 3] = [4, 1, 1];

/// `CTA_TUPLE_REPLY` and `CTA_TUPLE_IP`, with `CTA_IP_V4_SRC` and `CTA_IP_V4_DST`.
const ADDRESS_PATHS: [[u16; 3]; 2] = [[2, 1, 1], [2, 1, 2]];

/// From `TCP_CONNTRACK_ESTABLISHED` to `TCP_CONNTRACK_CLOSE_WAIT`, which includes half-closed ones.
const OPEN_STATES: std::ops::RangeInclusive<u8> = 3..=5;

/// The number of flows between `hosts` with this conntrack mark. A TCP connection must be open.
pub(crate) fn count_open(
    socket: &mut Socket,
    mark: u32,
    hosts: &BTreeSet<Ipv4Addr>,
) -> Result<u64> {
    const OPERATION: &str = "list the tracked connections";
    let family = u8::try_from(AF_INET).unwrap_or_default();
    let request = Request::new(GET, &[family, 0, 0, 0]);
    let mut request = request.with(MARK, &mark.to_be_bytes()).with_u32(MARK_MASK, u32::MAX);
    socket.send(OPERATION, &mut request, REQUEST | DUMP)?;
    let mut count = 0;
    socket.receive_each(OPERATION, &mut |flow| {
        let find = |path: [u16; 3]| {
            path.iter().try_fold(flow.body.get(HEADER_LEN..)?, |bytes, kind| {
                attributes(bytes).find(|it| it.0 == *kind).map(|it| it.1)
            })
        };
        let address = |path| Some(Ipv4Addr::from(*find(path)?.first_chunk::<4>()?));
        let is_between = ADDRESS_PATHS
            .map(address)
            .iter()
            .all(|address| address.is_some_and(|ip| hosts.contains(&ip)));
        let state = find(TCP_STATE_PATH).and_then(<[u8]>::first);
        count += u64::from(is_between && state.is_none_or(|it| OPEN_STATES.contains(it)));
    })?;
    Ok(count)
}
