//! Builds address queries and reads the addresses in their responses (RFC 1035, RFC 6762).

use std::io;
use std::net::IpAddr;

use simple_dns::rdata::{OPT, RData};
use simple_dns::{
    CLASS, Name, OPCODE, Packet, PacketFlag, ParsingOptions, Question, RCODE, ResourceRecord, TYPE,
    header_buffer,
};

const HEADER_BYTES: usize = 12;

/// The datagram size that an EDNS query accepts. glibc advertises the same size.
const EDNS_DATAGRAM_BYTES: u16 = 1_200;

/// Maximum records read from a response. Further ones are ignored.
const RECORDS_MAX: u16 = 64;

/// Maximum compression pointers in a response. A response with more is invalid. The limit bounds
/// the parser's memory, because each pointer can expand to a name of 127 labels.
const POINTERS_MAX: usize = 1_024;

/// A name server's response.
#[derive(Debug)]
pub enum Reply {
    /// Empty if the name does not exist, or has no address of the requested family.
    Addresses(Vec<IpAddr>),
    Truncated,
    /// Another server may know the name.
    Failed(&'static str),
}

/// A successful mDNS response.
#[derive(Debug, PartialEq, Eq)]
pub struct Response {
    pub(super) id: u16,
    /// The address records of all sections, with their names.
    pub(super) addresses: Vec<(Name<'static>, IpAddr)>,
}

/// Converts a host name to lower case and splits it into labels. Returns `None` if a label is empty
/// or a length limit is exceeded.
pub(super) fn parse_name(name: &str) -> Option<Name<'static>> {
    let name = name.trim_suffix('.').to_ascii_lowercase();
    // `Name::new` reads the syntax of zone files: it skips empty labels and interprets backslashes.
    if name.split('.').any(str::is_empty) {
        return None;
    }
    let escaped = name.replace('\\', r"\\");
    Name::new(&escaped).ok().map(Name::into_owned)
}

/// Builds a query with one question and no flags.
pub(super) fn new_query<'a>(id: u16, name: &Name<'a>, kind: TYPE) -> Packet<'a> {
    let mut query = Packet::new_query(id);
    query.questions.push(Question::new(name.clone(), kind.into(), CLASS::IN.into(), false));
    query
}

/// Adds an EDNS OPT record to a query.
pub(super) fn with_edns(mut query: Packet<'_>) -> Packet<'_> {
    let udp_packet_size = EDNS_DATAGRAM_BYTES;
    *query.opt_mut() = Some(OPT { udp_packet_size, version: 0, flags: 0, opt_codes: Vec::new() });
    query
}

pub(super) fn encode(query: &Packet<'_>) -> io::Result<Vec<u8>> {
    query.build_bytes_vec().map_err(io::Error::other)
}

/// Parses any bytes. `None` unless they are a well-formed, successful mDNS response.
#[must_use]
pub fn parse_response(packet: &[u8]) -> Option<Response> {
    let options = ParsingOptions::new().mdns(true).with_budget(POINTERS_MAX);
    let response = Packet::parse_with(packet, options).ok()?;
    let is_success = response.has_flags(PacketFlag::RESPONSE)
        && response.opcode() == OPCODE::StandardQuery
        && response.rcode() == RCODE::NoError;
    if !is_success {
        return None;
    }
    let addresses = [&response.answers, &response.name_servers, &response.additional_records]
        .into_iter()
        .flatten()
        .filter_map(|record| address_of(record).map(|ip| (record.name.clone().into_owned(), ip)))
        .take(RECORDS_MAX.into())
        .collect();
    Some(Response { id: response.id(), addresses })
}

/// Parses any bytes. `None` unless they respond to `query`, which has no OPT record. Every address
/// in the answer section counts, because the server has followed any CNAME records.
///
/// The header is read before the records, because a truncated response may end within a record.
pub fn parse_reply(packet: &[u8], query: &[u8]) -> Option<Reply> {
    let has_flag = |flag| header_buffer::has_flags(packet, flag).unwrap_or(false);
    let question = packet.get(HEADER_BYTES..query.len())?;
    let is_match =
        packet[..2] == query[..2] && question.eq_ignore_ascii_case(&query[HEADER_BYTES..]);
    if !is_match || !has_flag(PacketFlag::RESPONSE) {
        return None;
    }
    if has_flag(PacketFlag::TRUNCATION) {
        return Some(Reply::Truncated);
    }
    let answers = header_buffer::answers(packet).ok()?;
    let is_referral = answers == 0
        && !has_flag(PacketFlag::AUTHORITATIVE_ANSWER)
        && !has_flag(PacketFlag::RECURSION_AVAILABLE);
    Some(match header_buffer::rcode(packet).ok()? {
        RCODE::NoError if is_referral => Reply::Failed("recursion is not available"),
        RCODE::NoError => match read_answers(packet, answers.min(RECORDS_MAX)) {
            Ok(found) => Reply::Addresses(found),
            Err(_) => Reply::Failed("invalid response"),
        },
        RCODE::ServerFailure => Reply::Failed("SERVFAIL"),
        RCODE::NameError => Reply::Addresses(Vec::new()),
        RCODE::Refused => Reply::Failed("REFUSED"),
        _ => Reply::Failed("unexpected response code"),
    })
}

/// Returns the addresses in the first `count` answers. `packet` must have a complete header.
fn read_answers(packet: &[u8], count: u16) -> simple_dns::Result<Vec<IpAddr>> {
    let mut packet = packet.to_vec();
    // The caller has read the flags. The parser would reject a reserved one.
    packet[2..4].fill(0);
    // The header ends with the record counts of the three sections. Lowering them makes the parser
    // skip the records that a lookup does not need, so a defect in those does not fail the lookup.
    packet[6..HEADER_BYTES].copy_from_slice([count, 0, 0].map(u16::to_be_bytes).as_flattened());
    let response = Packet::parse_with(&packet, ParsingOptions::new().with_budget(POINTERS_MAX))?;
    Ok(response.answers.iter().filter_map(address_of).collect())
}

fn address_of(record: &ResourceRecord<'_>) -> Option<IpAddr> {
    match (record.class, &record.rdata) {
        (CLASS::IN, RData::A(data)) => Some(IpAddr::V4(data.address.into())),
        (CLASS::IN, RData::AAAA(data)) => Some(IpAddr::V6(data.address.into()).to_canonical()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A question, then an A, a TXT and an AAAA record. The last belongs to `nas.local`.
    const RESPONSE: &[u8] = b"\x12\x34\x84\0\0\x01\0\x02\0\0\0\x01\
        \x03Pi1\x05local\0\0\x01\0\x01\
        \xc0\x0c\0\x01\x80\x01\0\0\0\x0a\0\x04\x0a\x09\0\x01\
        \xc0\x0c\0\x10\0\x01\0\0\0\x0a\0\x01\0\
        \x03nas\xc0\x10\0\x1c\0\x01\0\0\0\x0a\0\x10\xfd\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x07";

    #[test]
    fn an_edns_query_has_one_additional_record() {
        let query = new_query(1, &parse_name("a").unwrap(), TYPE::A);
        let expected =
            b"\0\x01\0\0\0\x01\0\0\0\0\0\x01\x01a\0\0\x01\0\x01\0\0\x29\x04\xb0\0\0\0\0\0\0";
        assert_eq!(encode(&with_edns(query)).unwrap(), expected);
    }

    #[test]
    fn parses_addresses_with_compressed_names() {
        let record = |name, ip: &str| (parse_name(name).unwrap(), ip.parse().unwrap());
        let addresses = vec![record("PI1.local.", "10.9.0.1"), record("nas.local", "fd00::7")];
        assert_eq!(parse_response(RESPONSE), Some(Response { id: 0x1234, addresses }));
    }

    #[test]
    fn rejects_queries_errors_truncation_and_pointer_loops() {
        for length in 0..RESPONSE.len() {
            assert_eq!(parse_response(&RESPONSE[..length]), None, "{length} bytes");
        }
        // A query, NXDOMAIN, a pointer to itself, a reserved label type, a short address.
        for (at, byte) in [(2, 0), (3, 3), (28, 27), (12, 0x40), (38, 3)] {
            let mut packet = RESPONSE.to_vec();
            packet[at] = byte;
            assert_eq!(parse_response(&packet), None, "byte {at}");
        }
    }

    #[test]
    fn any_changed_byte_yields_bounded_names() {
        for (at, byte) in (0..RESPONSE.len()).flat_map(|at| (0..=255).map(move |it| (at, it))) {
            let mut packet = RESPONSE.to_vec();
            packet[at] = byte;
            let addresses = parse_response(&packet).map(|it| it.addresses).unwrap_or_default();
            for (name, _) in addresses {
                let encoded_bytes = name.as_bytes().map(|label| 1 + label.len()).sum::<usize>() + 1;
                assert!(encoded_bytes <= 255);
            }
        }
    }

    #[test]
    fn encodes_only_valid_names() {
        let query = encode(&new_query(0x1234, &parse_name("Pi1.local").unwrap(), TYPE::A)).unwrap();
        assert_eq!(query, b"\x12\x34\0\0\0\x01\0\0\0\0\0\0\x03pi1\x05local\0\0\x01\0\x01");
        let (long_label, long_name) = ("a".repeat(64) + ".local", "a.".repeat(125) + "local");
        for name in [".local", "a..local", &long_label, &long_name] {
            assert_eq!(parse_name(name), None, "{name}");
        }
    }

    #[test]
    fn a_backslash_in_a_name_is_not_an_escape() {
        let name = parse_name(r"a\.b\065").unwrap();
        assert_eq!(name.as_bytes().collect::<Vec<_>>(), [&br"a\"[..], br"b\065"]);
    }

    /// A query for `a`, and a response with this many A records. Each has one compression pointer.
    fn query_and_response(answers: u16) -> (Vec<u8>, Vec<u8>) {
        let query = encode(&new_query(1, &parse_name("a").unwrap(), TYPE::A)).unwrap();
        let record = b"\xc0\x0c\0\x01\0\x01\0\0\0\x0a\0\x04\x0a\x09\0\x01";
        let mut response = [query.clone(), record.repeat(answers.into())].concat();
        response[2] = 0x84;
        response[6..8].copy_from_slice(&answers.to_be_bytes());
        (query, response)
    }

    #[test]
    fn a_reply_is_read_only_as_far_as_its_first_answers() {
        for (answers, expected) in [(1, 1), (4_000, RECORDS_MAX.into())] {
            let (query, mut response) = query_and_response(answers);
            // The header announces authority and additional records that do not follow.
            response[8..HEADER_BYTES].fill(0xff);
            let reply = parse_reply(&response, &query);
            let Some(Reply::Addresses(found)) = reply else { panic!("{reply:?}") };
            assert_eq!(found.len(), expected);
        }
    }

    #[test]
    fn the_z_flag_of_a_reply_is_ignored() {
        let (query, mut response) = query_and_response(1);
        response[3] |= 0x40;
        assert!(matches!(parse_reply(&response, &query), Some(Reply::Addresses(_))));
    }

    #[test]
    fn compression_pointers_are_limited_per_response() {
        let limit = u16::try_from(POINTERS_MAX).unwrap();
        let response = parse_response(&query_and_response(limit).1).unwrap();
        assert_eq!(response.addresses.len(), usize::from(RECORDS_MAX));
        assert_eq!(parse_response(&query_and_response(limit + 1).1), None);
    }
}
