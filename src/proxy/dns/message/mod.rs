//! Minimal DNS message parsing and encoding (RFC 1035, 6891) for a resolver that answers address
//! queries and forwards the rest.
//!
//! Forwarded messages stay raw bytes. The parser never follows compression pointers, so its cost is
//! linear in the message length.
//!
//! The `simple-dns` crate does not fit: it rejects query types that it does not know, which must be
//! forwarded, and it can only change a TTL by decoding and re-encoding the whole response.

use std::net::Ipv4Addr;

const HEADER_BYTES: usize = 12;

/// Size of a generated record without its data.
const RECORD_BYTES: usize = 12;

/// UDP size limit for clients without EDNS (RFC 1035, section 4.2.1).
const PLAIN_BYTES_MAX: usize = 512;

/// Maximum UDP payload. It fits in one packet on every link.
pub(super) const DATAGRAM_BYTES_MAX: usize = 1_232;

/// Maximum encoded name length, including length bytes.
const NAME_BYTES_MAX: usize = 255;

const FLAG_RESPONSE: u16 = 0x8000;
const OPCODE_MASK: u16 = 0x7800;
const FLAG_TRUNCATED: u16 = 0x0200;
const FLAG_RECURSION_DESIRED: u16 = 0x0100;
const FLAG_RECURSION_AVAILABLE: u16 = 0x0080;

/// Record types.
pub(super) const A: u16 = 1;
pub(super) const PTR: u16 = 12;
const OPT: u16 = 41;
pub(super) const ANY: u16 = 255;
const CLASS_IN: u16 = 1;

/// Response codes.
pub(super) const FORMERR: u16 = 1;
pub(super) const SERVFAIL: u16 = 2;
pub(super) const NXDOMAIN: u16 = 3;
const NOTIMP: u16 = 4;
const BADVERS: u16 = 16;

/// A parsed client message.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Parsed<'a> {
    Query(Query<'a>),
    /// An invalid or unsupported query, with the error response.
    Invalid(Vec<u8>),
    /// A message to ignore.
    Ignored,
}

/// A DNS query.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Query<'a> {
    pub(super) id: u16,
    flags: u16,
    /// Lower case, without the trailing dot. Empty if it cannot be a cluster name.
    pub(super) name: String,
    pub(super) kind: u16,
    /// The raw question section.
    question: &'a [u8],
    /// The client's EDNS UDP payload size.
    edns_size: Option<usize>,
}

/// The result of a lookup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    Addresses(Vec<Ipv4Addr>),
    Pointer(String),
    /// The name exists but has no record of this type.
    NoData,
    /// An error response code.
    Error(u16),
}

/// Parses a client's message.
pub(super) fn parse(packet: &[u8]) -> Parsed<'_> {
    let (Some(id), Some(flags)) = (read_u16(packet, 0), read_u16(packet, 2)) else {
        return Parsed::Ignored;
    };
    if packet.len() < HEADER_BYTES || flags & FLAG_RESPONSE != 0 {
        return Parsed::Ignored;
    }
    let invalid = |code| {
        let question: &[u8] = &[];
        let query = Query { id, flags, name: String::new(), kind: 0, question, edns_size: None };
        Parsed::Invalid(query.response(&Answer::Error(code), 0, PLAIN_BYTES_MAX))
    };
    if flags & OPCODE_MASK != 0 {
        return invalid(NOTIMP);
    }
    let Some(end) = name_end(packet, HEADER_BYTES).filter(|_| read_u16(packet, 4) == Some(1))
    else {
        return invalid(FORMERR);
    };
    let (Some(kind), Some(class)) = (read_u16(packet, end), read_u16(packet, end + 2)) else {
        return invalid(FORMERR);
    };
    let Some(name) = decode_name(&packet[HEADER_BYTES..end]) else { return invalid(FORMERR) };
    let mut query = Query {
        id,
        flags,
        name: if class == CLASS_IN { name } else { String::new() },
        kind,
        question: &packet[HEADER_BYTES..end + 4],
        edns_size: None,
    };
    for record in records(packet) {
        match record {
            None => return invalid(FORMERR),
            Some(Record { kind: OPT, .. }) if query.edns_size.is_some() => return invalid(FORMERR),
            Some(Record { kind: OPT, class, ttl, .. }) => {
                query.edns_size = Some(usize::from(class).max(PLAIN_BYTES_MAX));
                if ttl >> 16 & 0xff != 0 {
                    let other = query.response(&Answer::Error(BADVERS), 0, PLAIN_BYTES_MAX);
                    return Parsed::Invalid(other);
                }
            }
            Some(_) => {}
        }
    }
    Parsed::Query(query)
}

impl Query<'_> {
    /// The maximum UDP response size for this client.
    pub(super) fn udp_size_max(&self) -> usize {
        self.edns_size.unwrap_or(PLAIN_BYTES_MAX).min(DATAGRAM_BYTES_MAX)
    }

    /// Encodes a response of at most `size_max` bytes. Omits addresses that do not fit and sets the
    /// TC flag, so that the client retries over TCP.
    pub(super) fn response(&self, answer: &Answer, ttl: u32, size_max: usize) -> Vec<u8> {
        let code = if let Answer::Error(code) = answer { *code } else { 0 };
        let mut flags = FLAG_RESPONSE
            | FLAG_RECURSION_AVAILABLE
            | self.flags & (OPCODE_MASK | FLAG_RECURSION_DESIRED)
            | code & 0xf;
        let mut records: Vec<Vec<u8>> = match answer {
            Answer::Addresses(all) => all.iter().map(|address| address.octets().to_vec()).collect(),
            Answer::Pointer(name) => vec![encode_name(name)],
            Answer::NoData | Answer::Error(_) => Vec::new(),
        };
        let opt = if self.edns_size.is_some() { 11 } else { 0 };
        let mut used = HEADER_BYTES + self.question.len() + opt;
        let fits = records.iter().take_while(|data| {
            used += RECORD_BYTES + data.len();
            used <= size_max
        });
        let fits = fits.count();
        if fits < records.len() {
            flags |= FLAG_TRUNCATED;
            records.truncate(fits);
        }
        let mut packet = Vec::with_capacity(used.min(size_max));
        let count = |present: bool| u16::from(present);
        let answers = u16::try_from(records.len()).unwrap_or(u16::MAX);
        let questions = count(!self.question.is_empty());
        for field in [self.id, flags, questions, answers, 0, count(self.edns_size.is_some())] {
            packet.extend(field.to_be_bytes());
        }
        packet.extend(self.question);
        let kind = if matches!(answer, Answer::Pointer(_)) { PTR } else { A };
        for data in records {
            // 0xc00c is a pointer to the question's name.
            for field in [0xc00c, kind, CLASS_IN] {
                packet.extend(field.to_be_bytes());
            }
            packet.extend(ttl.to_be_bytes());
            packet.extend(u16::try_from(data.len()).unwrap_or(0).to_be_bytes());
            packet.extend(data);
        }
        if self.edns_size.is_some() {
            packet.push(0);
            packet.extend(OPT.to_be_bytes());
            packet.extend(u16::try_from(DATAGRAM_BYTES_MAX).unwrap_or(0).to_be_bytes());
            packet.extend((u32::from(code >> 4) << 24).to_be_bytes());
            packet.extend([0, 0]);
        }
        packet
    }
}

/// Whether `response` answers `query`, which is given without its id.
pub(super) fn is_response_to(response: &[u8], id: u16, query: &[u8]) -> bool {
    // The question follows the header, of which `query` lacks the first two bytes.
    let question = |packet: &[u8]| {
        let end = name_end(packet, HEADER_BYTES)? + 4;
        packet.get(HEADER_BYTES..end).map(<[u8]>::to_ascii_lowercase)
    };
    let full_query = [&[0, 0], query].concat();
    read_u16(response, 0) == Some(id)
        && read_u16(response, 2).is_some_and(|flags| flags & FLAG_RESPONSE != 0)
        && question(response).is_some()
        && question(response) == question(&full_query)
}

/// The response code: 0 is success, 3 is NXDOMAIN.
pub(super) fn rcode(response: &[u8]) -> u16 {
    read_u16(response, 2).map_or(SERVFAIL, |flags| flags & 0xf)
}

/// Whether the answer section is not empty.
pub(super) fn has_answer(response: &[u8]) -> bool {
    read_u16(response, 6).is_some_and(|answers| answers > 0)
}

/// Whether the response is truncated.
pub(super) fn is_truncated(response: &[u8]) -> bool {
    read_u16(response, 2).is_some_and(|flags| flags & FLAG_TRUNCATED != 0)
}

/// The response's lowest TTL in seconds; `None` if it cannot be cached.
pub(super) fn min_ttl(response: &[u8]) -> Option<u32> {
    let mut min = None;
    for record in records(response) {
        let record = record?;
        if record.kind != OPT {
            min = Some(min.map_or(record.ttl, |min: u32| min.min(record.ttl)));
        }
    }
    min
}

/// Subtracts `seconds` from every TTL.
pub(super) fn reduce_ttls(response: &mut [u8], seconds: u32) {
    let ttls: Vec<(usize, u32)> = records(response)
        .flatten()
        .filter(|record| record.kind != OPT)
        .map(|record| (record.ttl_offset, record.ttl.saturating_sub(seconds)))
        .collect();
    for (at, ttl) in ttls {
        response[at..at + 4].copy_from_slice(&ttl.to_be_bytes());
    }
}

/// The fields of a resource record that the resolver needs.
struct Record {
    kind: u16,
    class: u16,
    ttl: u32,
    ttl_offset: usize,
}

/// Iterates over the records after the question. Yields `None` and stops at a truncated record.
fn records(packet: &[u8]) -> impl Iterator<Item = Option<Record>> {
    let count = (3..6).map(|at| usize::from(read_u16(packet, at * 2).unwrap_or(0))).sum::<usize>();
    let mut at = match read_u16(packet, 4) {
        Some(0) => Some(HEADER_BYTES),
        _ => name_end(packet, HEADER_BYTES).map(|end| end + 4),
    };
    (0..count).map_while(move |_| {
        let record = at.and_then(|start| {
            let start = name_end(packet, start)?;
            let (high, low) = (read_u16(packet, start + 4)?, read_u16(packet, start + 6)?);
            let end = start + 10 + usize::from(read_u16(packet, start + 8)?);
            (end <= packet.len()).then(|| {
                let ttl = u32::from(high) << 16 | u32::from(low);
                let (kind, class) = (read_u16(packet, start), read_u16(packet, start + 2));
                let (kind, class) = (kind.unwrap_or(0), class.unwrap_or(0));
                (end, Record { kind, class, ttl, ttl_offset: start + 4 })
            })
        });
        // Stop after a truncated record.
        at?;
        at = record.as_ref().map(|(end, _)| *end);
        Some(record.map(|(_, record)| record))
    })
}

/// The end offset of the name at `at`. A pointer terminates a name.
fn name_end(packet: &[u8], at: usize) -> Option<usize> {
    let mut end = at;
    loop {
        match packet.get(end)? {
            0 => return Some(end + 1),
            length @ 1..=63 => end += 1 + usize::from(*length),
            0xc0..=0xff => return packet.get(end + 1).map(|_| end + 2),
            _ => return None,
        }
        if end - at >= NAME_BYTES_MAX {
            return None;
        }
    }
}

/// Decodes a name. Returns `None` if it contains a pointer, and an empty string if a label has
/// characters that no cluster name has.
fn decode_name(mut wire: &[u8]) -> Option<String> {
    let mut name = String::new();
    while let Some((length, rest)) = wire.split_first() {
        let label = rest.get(..usize::from(*length))?;
        if label.is_empty() {
            break;
        }
        if !label.iter().all(|byte| byte.is_ascii_graphic() && *byte != b'.') {
            return Some(String::new());
        }
        if !name.is_empty() {
            name.push('.');
        }
        name.extend(label.iter().map(|byte| char::from(byte.to_ascii_lowercase())));
        wire = &rest[label.len()..];
    }
    Some(name)
}

/// Encodes a name. Truncates overlong labels, which cluster names do not have.
fn encode_name(name: &str) -> Vec<u8> {
    let mut wire = Vec::with_capacity(name.len() + 2);
    for label in name.split('.').map(str::as_bytes).filter(|label| !label.is_empty()) {
        let label = &label[..label.len().min(63)];
        wire.push(u8::try_from(label.len()).unwrap_or(63));
        wire.extend(label);
    }
    wire.push(0);
    wire
}

/// Parses the address in an `in-addr.arpa` name.
pub(super) fn parse_reverse_name(name: &str) -> Option<Ipv4Addr> {
    let mut octets = [0; 4];
    let mut parts = name.strip_suffix(".in-addr.arpa")?.split('.');
    for octet in octets.iter_mut().rev() {
        *octet = parts.next()?.parse().ok()?;
    }
    parts.next().is_none().then(|| octets.into())
}

fn read_u16(packet: &[u8], at: usize) -> Option<u16> {
    packet.get(at..at + 2).map(|bytes| u16::from_be_bytes([bytes[0], bytes[1]]))
}

#[cfg(test)]
mod tests;
