//! Reads the responses of upstream servers, which the resolver forwards and caches as raw bytes.
//!
//! `simple-dns` reads only their headers. Its parser rejects a whole message for one incomplete or
//! malformed record, and it can only change a TTL by encoding the message again. The walk over the
//! records never follows compression pointers, so its cost is linear in the message length.

use simple_dns::{PacketFlag, RCODE, TYPE, header_buffer};

use super::{HEADER_BYTES, has_flag};

/// Maximum encoded name length, including length bytes.
const NAME_BYTES_MAX: usize = 255;

/// Size of the type and class that follow the name of a question.
const QUESTION_FIELDS_BYTES: usize = 4;

/// Size of the fields that follow the name of a record: type 2, class 2, TTL 4, data length 2.
const RECORD_FIELDS_BYTES: usize = 10;

/// Whether `response` answers `query`, which is given without its id.
pub(in crate::dns) fn is_response_to(response: &[u8], id: u16, query: &[u8]) -> bool {
    let question = |packet: &[u8]| {
        let end = name_end(packet, HEADER_BYTES)? + QUESTION_FIELDS_BYTES;
        packet.get(HEADER_BYTES..end).map(<[u8]>::to_ascii_lowercase)
    };
    // The question follows the header, of which `query` lacks the first two bytes.
    let full_query = [&[0, 0], query].concat();
    header_buffer::id(response) == Ok(id)
        && has_flag(response, PacketFlag::RESPONSE)
        && question(response).is_some()
        && question(response) == question(&full_query)
}

/// The response code in the header, without the extended bits of EDNS.
pub(in crate::dns) fn rcode(response: &[u8]) -> RCODE {
    header_buffer::rcode(response).unwrap_or(RCODE::ServerFailure)
}

/// Whether the answer section is not empty.
pub(in crate::dns) fn has_answer(response: &[u8]) -> bool {
    header_buffer::answers(response).is_ok_and(|answers| answers > 0)
}

/// Whether the response is truncated.
pub(in crate::dns) fn is_truncated(response: &[u8]) -> bool {
    has_flag(response, PacketFlag::TRUNCATION)
}

/// The response's lowest TTL in seconds; `None` if it cannot be cached.
pub(in crate::dns) fn min_ttl(response: &[u8]) -> Option<u32> {
    ttls(response)?.into_iter().map(|(_, ttl)| ttl).min()
}

/// Subtracts `seconds` from every TTL.
pub(in crate::dns) fn reduce_ttls(response: &mut [u8], seconds: u32) {
    for (at, ttl) in ttls(response).unwrap_or_default() {
        response[at..at + 4].copy_from_slice(&ttl.saturating_sub(seconds).to_be_bytes());
    }
}

/// The offset and value of each TTL. Returns `None` if a record is incomplete.
fn ttls(response: &[u8]) -> Option<Vec<(usize, u32)>> {
    let records = u32::from(header_buffer::answers(response).ok()?)
        + u32::from(header_buffer::name_servers(response).ok()?)
        + u32::from(header_buffer::additional_records(response).ok()?);
    let mut at = HEADER_BYTES;
    for _question in 0..header_buffer::questions(response).ok()? {
        at = name_end(response, at)? + QUESTION_FIELDS_BYTES;
    }
    let mut ttls = Vec::new();
    for _record in 0..records {
        at = name_end(response, at)?;
        let fields: [u8; RECORD_FIELDS_BYTES] = *response.get(at..)?.first_chunk()?;
        let [type_high, type_low, _, _, ttl @ .., length_high, length_low] = fields;
        // An OPT record keeps flags in its TTL field.
        if TYPE::from(u16::from_be_bytes([type_high, type_low])) != TYPE::OPT {
            ttls.push((at + 4, u32::from_be_bytes(ttl)));
        }
        at += RECORD_FIELDS_BYTES + usize::from(u16::from_be_bytes([length_high, length_low]));
    }
    (at <= response.len()).then_some(ttls)
}

/// The end offset of the name at `at`. A pointer terminates a name.
pub(super) fn name_end(packet: &[u8], at: usize) -> Option<usize> {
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
