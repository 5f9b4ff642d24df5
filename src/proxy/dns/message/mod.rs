//! The DNS messages (RFC 1035, 6891) of a resolver that answers address queries and forwards the
//! rest.
//!
//! `simple-dns` parses the queries of tasks and encodes the resolver's own responses. Forwarded
//! responses stay raw bytes, and [`forwarded`] reads them.

pub(super) mod forwarded;
#[cfg(test)]
mod tests;

use std::net::Ipv4Addr;

use simple_dns::rdata::{OPT, RData};
use simple_dns::{
    CLASS, Label, Name, OPCODE, Packet, PacketFlag, ParsingOptions, QTYPE, Question, RCODE,
    ResourceRecord, TYPE, header_buffer,
};

const HEADER_BYTES: usize = 12;

/// The reserved Z flag, in the fourth byte of the header.
const Z_FLAG: u8 = 0x40;

/// Size of a generated record without its data. Its name is a pointer to the question.
const RECORD_BYTES: usize = 12;

/// UDP size limit for clients without EDNS (RFC 1035, section 4.2.1).
const PLAIN_BYTES_MAX: u16 = 512;

/// Maximum UDP payload. It fits in one packet on every link.
const DATAGRAM_BYTES_MAX: u16 = 1_232;

const LABEL_BYTES_MAX: usize = 63;

/// Maximum compression pointers in a query. A query with more is invalid. The limit bounds the
/// parser's memory, because each pointer can expand to a name of 127 labels.
const POINTERS_MAX: usize = 64;

/// The query types that the resolver answers with records.
pub(super) const A: QTYPE = QTYPE::TYPE(TYPE::A);
pub(super) const PTR: QTYPE = QTYPE::TYPE(TYPE::PTR);
pub(super) const ANY: QTYPE = QTYPE::ANY;

/// A parsed client message.
#[derive(Debug)]
pub(super) enum Parsed {
    Query(Query),
    /// An invalid or unsupported query, with the error response.
    Invalid(Vec<u8>),
    /// A message to ignore.
    Ignored,
}

/// A DNS query.
#[derive(Debug)]
pub(super) struct Query {
    pub(super) id: u16,
    wants_recursion: bool,
    /// Lower case, without the trailing dot. Empty if it cannot be a cluster name.
    pub(super) name: String,
    /// The question as the client spelled it.
    pub(super) question: Question<'static>,
    /// The client's EDNS UDP payload size.
    edns_size: Option<u16>,
}

/// The result of a lookup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    Addresses(Vec<Ipv4Addr>),
    Pointer(String),
    /// The name exists but has no record of this type.
    NoData,
    /// An error response code.
    Error(RCODE),
}

/// Parses a client's message.
pub(super) fn parse(packet: &[u8]) -> Parsed {
    let (Ok(id), Ok(opcode)) = (header_buffer::id(packet), header_buffer::opcode(packet)) else {
        return Parsed::Ignored;
    };
    if has_flag(packet, PacketFlag::RESPONSE) {
        return Parsed::Ignored;
    }
    let wants_recursion = has_flag(packet, PacketFlag::RECURSION_DESIRED);
    let invalid = |code| {
        let mut response = new_response(id, wants_recursion, code);
        *response.opcode_mut() = opcode;
        Parsed::Invalid(encode(&response))
    };
    if opcode != OPCODE::StandardQuery {
        return invalid(RCODE::NotImplemented);
    }
    // The resolver ignores the Z flag, but `simple-dns` rejects a message that has it.
    let mut packet = packet.to_vec();
    packet[3] &= !Z_FLAG;
    let options = ParsingOptions::new().with_budget(POINTERS_MAX);
    let Ok(parsed) = Packet::parse_with(&packet, options) else {
        return invalid(RCODE::FormatError);
    };
    let [question] = &parsed.questions[..] else { return invalid(RCODE::FormatError) };
    // A compressed question could point at the id, which changes when the query is forwarded.
    if forwarded::name_end(&packet, HEADER_BYTES)
        != Some(HEADER_BYTES + name_bytes(&question.qname))
    {
        return invalid(RCODE::FormatError);
    }
    let query = Query {
        id,
        wants_recursion,
        name: cluster_name(question),
        question: question.clone().into_owned(),
        edns_size: parsed.opt().map(|opt| opt.udp_packet_size),
    };
    if parsed.opt().is_some_and(|opt| opt.version != 0) {
        let unsupported = Answer::Error(RCODE::BADVERS);
        return Parsed::Invalid(query.response(&unsupported, 0, query.udp_size_max()));
    }
    Parsed::Query(query)
}

impl Query {
    /// The maximum UDP response size for this client.
    pub(super) fn udp_size_max(&self) -> usize {
        self.edns_size.unwrap_or(PLAIN_BYTES_MAX).clamp(PLAIN_BYTES_MAX, DATAGRAM_BYTES_MAX).into()
    }

    /// Encodes a response of at most `size_max` bytes. Omits addresses that do not fit and sets the
    /// TC flag, so that the client retries over TCP.
    pub(super) fn response(&self, answer: &Answer, ttl: u32, size_max: usize) -> Vec<u8> {
        let code = if let Answer::Error(code) = answer { *code } else { RCODE::NoError };
        let mut response = new_response(self.id, self.wants_recursion, code);
        response.questions.push(self.question.clone());
        if self.edns_size.is_some() {
            let udp_packet_size = DATAGRAM_BYTES_MAX;
            let opt = OPT { udp_packet_size, version: 0, flags: 0, opt_codes: Vec::new() };
            *response.opt_mut() = Some(opt);
        }
        let (records, data_bytes) = match answer {
            Answer::Addresses(all) => (all.iter().map(|ip| RData::A((*ip).into())).collect(), 4),
            Answer::Pointer(name) => {
                let name = to_name(name);
                let data_bytes = name_bytes(&name);
                (vec![RData::PTR(name.into())], data_bytes)
            }
            Answer::NoData | Answer::Error(_) => return encode(&response),
        };
        let free_bytes = size_max.saturating_sub(encode(&response).len());
        let records_max = free_bytes / (RECORD_BYTES + data_bytes);
        if records.len() > records_max {
            response.set_flags(PacketFlag::TRUNCATION);
        }
        for data in records.into_iter().take(records_max) {
            let name = self.question.qname.clone();
            response.answers.push(ResourceRecord::new(name, CLASS::IN, ttl, data));
        }
        encode(&response)
    }
}

/// Builds a response that has only a header.
fn new_response<'a>(id: u16, wants_recursion: bool, code: RCODE) -> Packet<'a> {
    let mut response = Packet::new_reply(id);
    response.set_flags(PacketFlag::RECURSION_AVAILABLE);
    if wants_recursion {
        response.set_flags(PacketFlag::RECURSION_DESIRED);
    }
    *response.rcode_mut() = code;
    response
}

/// Encoding fails only for an overlong label or section, or for an extended response code without
/// an OPT record. This module builds no such response.
fn encode(response: &Packet<'_>) -> Vec<u8> {
    response.build_bytes_vec_compressed().unwrap_or_default()
}

fn has_flag(packet: &[u8], flag: PacketFlag) -> bool {
    header_buffer::has_flags(packet, flag).unwrap_or(false)
}

/// The question's name in lower case. Empty if no cluster name has its class or its characters.
fn cluster_name(question: &Question<'_>) -> String {
    let is_allowed = |byte: &u8| byte.is_ascii_graphic() && *byte != b'.';
    if question.qclass != CLASS::IN.into() || !question.qname.as_bytes().flatten().all(is_allowed) {
        return String::new();
    }
    let labels: Vec<_> = question.qname.as_bytes().map(String::from_utf8_lossy).collect();
    labels.join(".").to_ascii_lowercase()
}

/// Splits a cluster name into labels, and truncates overlong ones.
fn to_name(name: &str) -> Name<'_> {
    let labels: Vec<_> = name
        .split('.')
        .filter(|label| !label.is_empty())
        .map(|label| Label::new_unchecked(&label.as_bytes()[..label.len().min(LABEL_BYTES_MAX)]))
        .collect();
    Name::new_with_labels(&labels)
}

/// The encoded size of a name without compression.
fn name_bytes(name: &Name<'_>) -> usize {
    name.as_bytes().map(|label| 1 + label.len()).sum::<usize>() + 1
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
