//! Minimal DNS message parsing and encoding (RFC 1035, 6891) for a resolver that answers address
//! queries and forwards the rest.
//!
//! Forwarded messages stay raw bytes. The parser never follows compression pointers, so its cost is
//! linear in the message length.

use std::net::Ipv4Addr;

const HEAD_BYTES: usize = 12;

/// Size of a generated record without its data.
const RECORD_BYTES: usize = 12;

/// UDP size limit for clients without EDNS (RFC 1035, section 4.2.1).
const PLAIN_BYTES_MAX: usize = 512;

/// Maximum UDP payload. It fits in one packet on every link.
pub(super) const DATAGRAM_BYTES_MAX: usize = 1_232;

/// Maximum encoded name length, including length bytes.
const NAME_BYTES_MAX: usize = 255;

const IS_ANSWER: u16 = 0x8000;
const OPERATION: u16 = 0x7800;
const IS_CUT: u16 = 0x0200;
const WANTS_RECURSION: u16 = 0x0100;
const HAS_RECURSION: u16 = 0x0080;

/// Record types.
pub(super) const A: u16 = 1;
pub(super) const PTR: u16 = 12;
const OPT: u16 = 41;
pub(super) const ANY: u16 = 255;
const INTERNET: u16 = 1;

/// Response codes.
pub(super) const MALFORMED: u16 = 1;
pub(super) const FAILED: u16 = 2;
pub(super) const NO_SUCH_NAME: u16 = 3;
const NOT_IMPLEMENTED: u16 = 4;
const OTHER_EDNS: u16 = 16;

/// A parsed client message.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Received<'a> {
    Query(Query<'a>),
    /// An invalid or unsupported query, with the error response.
    Refused(Vec<u8>),
    /// A message to ignore.
    Noise,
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
    room: Option<usize>,
}

/// The result of a lookup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    Addresses(Vec<Ipv4Addr>),
    Pointer(String),
    /// The name exists but has no record of this type.
    Nothing,
    /// An error response code.
    Failed(u16),
}

/// Parses a client's message.
pub(super) fn read(packet: &[u8]) -> Received<'_> {
    let (Some(id), Some(flags)) = (word(packet, 0), word(packet, 2)) else {
        return Received::Noise;
    };
    if packet.len() < HEAD_BYTES || flags & IS_ANSWER != 0 {
        return Received::Noise;
    }
    let refused = |code| {
        let question: &[u8] = &[];
        let query = Query { id, flags, name: String::new(), kind: 0, question, room: None };
        Received::Refused(query.answer(&Answer::Failed(code), 0, PLAIN_BYTES_MAX))
    };
    if flags & OPERATION != 0 {
        return refused(NOT_IMPLEMENTED);
    }
    let Some(end) = name_end(packet, HEAD_BYTES).filter(|_| word(packet, 4) == Some(1)) else {
        return refused(MALFORMED);
    };
    let (Some(kind), Some(class)) = (word(packet, end), word(packet, end + 2)) else {
        return refused(MALFORMED);
    };
    let Some(name) = name_text(&packet[HEAD_BYTES..end]) else { return refused(MALFORMED) };
    let mut query = Query {
        id,
        flags,
        name: if class == INTERNET { name } else { String::new() },
        kind,
        question: &packet[HEAD_BYTES..end + 4],
        room: None,
    };
    for record in records(packet) {
        match record {
            None => return refused(MALFORMED),
            Some(Record { kind: OPT, .. }) if query.room.is_some() => return refused(MALFORMED),
            Some(Record { kind: OPT, class, ttl, .. }) => {
                query.room = Some(usize::from(class).max(PLAIN_BYTES_MAX));
                if ttl >> 16 & 0xff != 0 {
                    let other = query.answer(&Answer::Failed(OTHER_EDNS), 0, PLAIN_BYTES_MAX);
                    return Received::Refused(other);
                }
            }
            Some(_) => {}
        }
    }
    Received::Query(query)
}

impl Query<'_> {
    /// The maximum UDP response size for this client.
    pub(super) fn room(&self) -> usize {
        self.room.unwrap_or(PLAIN_BYTES_MAX).min(DATAGRAM_BYTES_MAX)
    }

    /// Encodes a response of at most `room` bytes. Omits addresses that do not fit and sets the TC
    /// flag, so that the client retries over TCP.
    pub(super) fn answer(&self, answer: &Answer, ttl: u32, room: usize) -> Vec<u8> {
        let code = if let Answer::Failed(code) = answer { *code } else { 0 };
        let mut flags =
            IS_ANSWER | HAS_RECURSION | self.flags & (OPERATION | WANTS_RECURSION) | code & 0xf;
        let mut records: Vec<Vec<u8>> = match answer {
            Answer::Addresses(all) => all.iter().map(|address| address.octets().to_vec()).collect(),
            Answer::Pointer(name) => vec![wire_name(name)],
            Answer::Nothing | Answer::Failed(_) => Vec::new(),
        };
        let opt = if self.room.is_some() { 11 } else { 0 };
        let mut used = HEAD_BYTES + self.question.len() + opt;
        let fits = records.iter().take_while(|data| {
            used += RECORD_BYTES + data.len();
            used <= room
        });
        let fits = fits.count();
        if fits < records.len() {
            flags |= IS_CUT;
            records.truncate(fits);
        }
        let mut packet = Vec::with_capacity(used.min(room));
        let count = |there: bool| u16::from(there);
        let answers = u16::try_from(records.len()).unwrap_or(u16::MAX);
        let asked = count(!self.question.is_empty());
        for word in [self.id, flags, asked, answers, 0, count(self.room.is_some())] {
            packet.extend(word.to_be_bytes());
        }
        packet.extend(self.question);
        let kind = if matches!(answer, Answer::Pointer(_)) { PTR } else { A };
        for data in records {
            // 0xc00c is a pointer to the question's name.
            for word in [0xc00c, kind, INTERNET] {
                packet.extend(word.to_be_bytes());
            }
            packet.extend(ttl.to_be_bytes());
            packet.extend(u16::try_from(data.len()).unwrap_or(0).to_be_bytes());
            packet.extend(data);
        }
        if self.room.is_some() {
            packet.push(0);
            packet.extend(OPT.to_be_bytes());
            packet.extend(u16::try_from(DATAGRAM_BYTES_MAX).unwrap_or(0).to_be_bytes());
            packet.extend((u32::from(code >> 4) << 24).to_be_bytes());
            packet.extend([0, 0]);
        }
        packet
    }
}

/// Whether `reply` answers the query `asked`, given without its id.
pub(super) fn is_reply(reply: &[u8], id: u16, asked: &[u8]) -> bool {
    // The question follows the header, of which `asked` lacks the first two bytes.
    let question = |packet: &[u8]| {
        let end = name_end(packet, HEAD_BYTES)? + 4;
        packet.get(HEAD_BYTES..end).map(<[u8]>::to_ascii_lowercase)
    };
    let whole = [&[0, 0], asked].concat();
    word(reply, 0) == Some(id)
        && word(reply, 2).is_some_and(|flags| flags & IS_ANSWER != 0)
        && question(reply).is_some()
        && question(reply) == question(&whole)
}

/// The response code: 0 is success, 3 is NXDOMAIN.
pub(super) fn outcome(reply: &[u8]) -> u16 {
    word(reply, 2).map_or(FAILED, |flags| flags & 0xf)
}

/// Whether the answer section is not empty.
pub(super) fn has_answer(reply: &[u8]) -> bool {
    word(reply, 6).is_some_and(|answers| answers > 0)
}

/// Whether the reply is truncated.
pub(super) fn is_cut(reply: &[u8]) -> bool {
    word(reply, 2).is_some_and(|flags| flags & IS_CUT != 0)
}

/// The reply's lowest TTL in seconds; `None` if it cannot be cached.
pub(super) fn lasting(reply: &[u8]) -> Option<u32> {
    let mut least = None;
    for record in records(reply) {
        let record = record?;
        if record.kind != OPT {
            least = Some(least.map_or(record.ttl, |least: u32| least.min(record.ttl)));
        }
    }
    least
}

/// Subtracts `seconds` from every TTL.
pub(super) fn age(reply: &mut [u8], seconds: u32) {
    let at: Vec<(usize, u32)> = records(reply)
        .flatten()
        .filter(|record| record.kind != OPT)
        .map(|record| (record.ttl_at, record.ttl.saturating_sub(seconds)))
        .collect();
    for (at, ttl) in at {
        reply[at..at + 4].copy_from_slice(&ttl.to_be_bytes());
    }
}

/// The fields of a resource record that the resolver needs.
struct Record {
    kind: u16,
    class: u16,
    ttl: u32,
    ttl_at: usize,
}

/// Iterates over the records after the question. Yields `None` and stops at a truncated record.
fn records(packet: &[u8]) -> impl Iterator<Item = Option<Record>> {
    let count = (3..6).map(|at| usize::from(word(packet, at * 2).unwrap_or(0))).sum::<usize>();
    let mut at = match word(packet, 4) {
        Some(0) => Some(HEAD_BYTES),
        _ => name_end(packet, HEAD_BYTES).map(|end| end + 4),
    };
    (0..count).map_while(move |_| {
        let record = at.and_then(|start| {
            let start = name_end(packet, start)?;
            let (high, low) = (word(packet, start + 4)?, word(packet, start + 6)?);
            let end = start + 10 + usize::from(word(packet, start + 8)?);
            (end <= packet.len()).then(|| {
                let ttl = u32::from(high) << 16 | u32::from(low);
                let (kind, class) = (word(packet, start), word(packet, start + 2));
                let (kind, class) = (kind.unwrap_or(0), class.unwrap_or(0));
                (end, Record { kind, class, ttl, ttl_at: start + 4 })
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
fn name_text(mut wire: &[u8]) -> Option<String> {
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
fn wire_name(name: &str) -> Vec<u8> {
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
pub(super) fn reversed(name: &str) -> Option<Ipv4Addr> {
    let mut octets = [0; 4];
    let mut parts = name.strip_suffix(".in-addr.arpa")?.split('.');
    for octet in octets.iter_mut().rev() {
        *octet = parts.next()?.parse().ok()?;
    }
    parts.next().is_none().then(|| octets.into())
}

fn word(packet: &[u8], at: usize) -> Option<u16> {
    packet.get(at..at + 2).map(|two| u16::from_be_bytes([two[0], two[1]]))
}

#[cfg(test)]
mod tests;
