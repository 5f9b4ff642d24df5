//! Tests DNS message handling with valid and malformed queries.

use proptest::prelude::*;

use super::forwarded::{is_response_to, is_truncated, min_ttl, rcode, reduce_ttls};
use super::*;

/// A record without data. Its name is a pointer to the question.
const EMPTY_RECORD: &[u8] = b"\xc0\x0c\0\x0a\0\x01\0\0\0\0\0\0";

/// Builds a query followed by `count` additional records.
fn query(name: &str, kind: QTYPE, additional: &[u8], count: u16) -> Vec<u8> {
    let mut packet = Vec::new();
    for field in [0x1234, PacketFlag::RECURSION_DESIRED.bits(), 1, 0, 0, count] {
        packet.extend(field.to_be_bytes());
    }
    for label in name.split_terminator('.') {
        packet.push(u8::try_from(label.len()).unwrap());
        packet.extend(label.bytes());
    }
    packet.push(0);
    packet.extend(u16::from(kind).to_be_bytes());
    packet.extend(u16::from(CLASS::IN).to_be_bytes());
    packet.extend(additional);
    packet
}

/// An EDNS OPT record that advertises `size_max` bytes.
fn edns(size_max: u16, version: u8) -> Vec<u8> {
    let mut record = vec![0];
    record.extend(u16::from(TYPE::OPT).to_be_bytes());
    record.extend(size_max.to_be_bytes());
    record.extend([0, version, 0, 0, 0, 0]);
    record
}

fn parse_query(packet: &[u8]) -> Query {
    match parse(packet) {
        Parsed::Query(query) => query,
        other => panic!("{other:?}"),
    }
}

/// The error response's code, including the EDNS extended bits.
fn error_code(packet: &[u8]) -> Option<RCODE> {
    let Parsed::Invalid(answer) = parse(packet) else { return None };
    assert_eq!(answer[..2], packet[..2]);
    Some(Packet::parse(&answer).unwrap().rcode())
}

#[test]
fn query_is_parsed_and_answered() {
    let packet = query("Tasks.WEB", A, &[], 0);
    let query = parse_query(&packet);
    assert_eq!(
        (query.id, &*query.name, query.question.qtype, query.udp_size_max()),
        (0x1234, "tasks.web", A, 512)
    );
    let two = Answer::Addresses(vec![[10, 0, 1, 2].into(), [10, 0, 1, 3].into()]);
    let answer = query.response(&two, 1, query.udp_size_max());
    let hex = skep_base::hex::encode(&answer);
    let expected = "1234 8180 0001 0002 0000 0000 05 5461736b73 03 574542 00 0001 0001 \
                    c00c 0001 0001 00000001 0004 0a000102 c00c 0001 0001 00000001 0004 0a000103";
    assert_eq!(hex, expected.replace(' ', ""));
    assert_eq!(min_ttl(&answer), Some(1));
}

#[test]
fn oversized_response_is_truncated_and_flagged() {
    let many = Answer::Addresses((0..200).map(|n| [10, 0, 1, n].into()).collect());
    for (additional, count, size_max, truncated) in [
        (vec![], 0, 512, true),
        (edns(100, 0), 1, 512, true),
        (edns(4_096, 0), 1, DATAGRAM_BYTES_MAX.into(), true),
    ] {
        let packet = query("tasks.web", A, &additional, count);
        let query = parse_query(&packet);
        assert_eq!(query.udp_size_max(), size_max);
        let answer = query.response(&many, 0, query.udp_size_max());
        assert!(answer.len() <= size_max && answer.len() > size_max - 16, "{}", answer.len());
        assert_eq!(is_truncated(&answer), truncated);
        let complete = query.response(&many, 0, usize::from(u16::MAX));
        assert!(!is_truncated(&complete));
        assert_eq!(Packet::parse(&complete).unwrap().answers.len(), 200);
    }
}

#[test]
fn invalid_queries_are_refused_or_ignored() {
    let good = query("web", A, &[], 0);
    let with = |at: usize, byte: u8| {
        let mut packet = good.clone();
        packet[at] = byte;
        packet
    };
    for (packet, code) in [
        (good[..11].to_vec(), None),
        (with(2, 0x80), None),
        (with(2, 0x28), Some(RCODE::NotImplemented)),
        (with(5, 0), Some(RCODE::FormatError)),
        (with(5, 2), Some(RCODE::FormatError)),
        (with(11, 1), Some(RCODE::FormatError)),
        (with(12, 0xc0), Some(RCODE::FormatError)),
        (with(12, 0x40), Some(RCODE::FormatError)),
        (with(12, 63), Some(RCODE::FormatError)),
        (good[..good.len() - 1].to_vec(), Some(RCODE::FormatError)),
        (query(&"a.".repeat(140), A, &[], 0), Some(RCODE::FormatError)),
        (query("web", A, &edns(512, 1), 1), Some(RCODE::BADVERS)),
        (query("web", A, &[edns(512, 0), edns(512, 0)].concat(), 2), Some(RCODE::FormatError)),
    ] {
        assert_eq!(error_code(&packet), code, "{packet:02x?}");
    }
    assert_eq!(parse_query(&with(13, b' ')).name, "", "cluster names have no spaces");
}

#[test]
fn a_compressed_question_is_refused() {
    let mut packet = query("", A, &[], 0);
    // The pointer leads to a zero byte in the header, which reads as the root name.
    packet.splice(HEADER_BYTES..=HEADER_BYTES, [0xc0, 4]);
    assert_eq!(error_code(&packet), Some(RCODE::FormatError));
}

#[test]
fn compression_pointers_are_limited_per_query() {
    let with_pointers =
        |count: usize| query("web", A, &EMPTY_RECORD.repeat(count), u16::try_from(count).unwrap());
    assert_eq!(parse_query(&with_pointers(POINTERS_MAX)).name, "web");
    assert_eq!(error_code(&with_pointers(POINTERS_MAX + 1)), Some(RCODE::FormatError));
}

#[test]
fn the_z_flag_is_ignored() {
    let mut packet = query("web", A, &[], 0);
    packet[3] |= Z_FLAG;
    assert_eq!(parse_query(&packet).response(&Answer::NoData, 0, 512)[2..4], [0x81, 0x80]);
}

#[test]
fn a_question_of_an_unknown_type_or_class_is_echoed() {
    let mut packet = query("Web", TYPE::Unknown(65_280).into(), &[], 0);
    assert_eq!(parse_query(&packet).name, "web");
    let class_at = packet.len() - 2;
    packet[class_at] = 0x80;
    let query = parse_query(&packet);
    assert_eq!(query.name, "", "cluster names have the class IN");
    assert_eq!(query.response(&Answer::NoData, 0, 512)[4..], packet[4..]);
}

#[test]
fn an_overlong_label_in_a_pointer_record_is_truncated() {
    let query = parse_query(&query("2.1.0.10.in-addr.arpa", PTR, &[], 0));
    let response = query.response(&Answer::Pointer("a".repeat(70) + ".back"), 1, 512);
    assert!(response.ends_with(&[&[63][..], &[b'a'; 63], b"\x04back\0"].concat()));
}

/// This test shows why forwarded responses do not pass through the parser of `simple-dns`.
#[test]
fn a_response_with_a_defective_record_is_still_forwarded() {
    let packet = query("example.org", A, &[], 0);
    let mut response = parse_query(&packet).response(&Answer::NoData, 0, 512);
    // The address in this A record has only three bytes.
    response.extend(b"\xc0\x0c\0\x01\0\x01\0\0\0\x3c\0\x03\xc0\0\x02");
    response[7] = 1;
    let incomplete = &response[..response.len() - 1];
    for (response, ttl) in [(&response[..], Some(60)), (incomplete, None)] {
        assert!(Packet::parse(response).is_err());
        assert!(is_response_to(response, 0x1234, &packet[2..]));
        assert_eq!(min_ttl(response), ttl);
    }
}

#[test]
fn aging_lowers_the_ttl() {
    let packet = query("example.org", A, &edns(1_232, 0), 1);
    let query = parse_query(&packet);
    let mut response = query.response(&Answer::Addresses(vec![[192, 0, 2, 1].into()]), 60, 512);
    assert!(is_response_to(&response, 0x1234, &packet[2..]));
    assert!(!is_response_to(&response, 0x1235, &packet[2..]));
    assert!(!is_response_to(&packet, 0x1234, &packet[2..]));
    reduce_ttls(&mut response, 25);
    assert_eq!(min_ttl(&response), Some(35));
    reduce_ttls(&mut response, 50);
    assert_eq!(min_ttl(&response), Some(0));
}

#[test]
fn reverse_names_are_parsed() {
    assert_eq!(parse_reverse_name("4.3.2.10.in-addr.arpa"), Some([10, 2, 3, 4].into()));
    for bad in ["3.2.10.in-addr.arpa", "5.4.3.2.10.in-addr.arpa", "x.3.2.10.in-addr.arpa", "web"] {
        assert_eq!(parse_reverse_name(bad), None);
    }
}

proptest! {
    #[test]
    fn arbitrary_bytes_do_not_panic(
        id in any::<u16>(),
        counts in prop::collection::vec(0u8..3, 4),
        body in prop::collection::vec(
            prop_oneof![Just(0u8), Just(0xc0), 0u8..5, any::<u8>()],
            0..80,
        ),
        plain in prop::collection::vec(any::<u8>(), 0..80),
    ) {
        let mut packet = [id.to_be_bytes(), [1, 0]].concat();
        packet.extend(counts.iter().flat_map(|count| [0, *count]));
        packet.extend(&body);
        for mut packet in [packet, plain] {
            match parse(&packet) {
                Parsed::Query(query) => {
                    let all = Answer::Addresses(vec![[10, 0, 0, 1].into(); 100]);
                    let answer = query.response(&all, 1, query.udp_size_max());
                    prop_assert!(answer.len() <= query.udp_size_max());
                    prop_assert!(is_response_to(&answer, query.id, &packet[2..]));
                }
                Parsed::Invalid(answer) => prop_assert!(answer.len() <= PLAIN_BYTES_MAX.into()),
                Parsed::Ignored => {}
            }
            let original = packet.clone();
            is_response_to(&packet, id, &original[original.len().min(2)..]);
            prop_assert!(u16::from(rcode(&packet)) < 16);
            reduce_ttls(&mut packet, 7);
            prop_assert_eq!(packet.len(), original.len());
        }
    }

    #[test]
    fn names_round_trip(labels in prop::collection::vec("[a-z0-9_-]{1,20}", 1..8)) {
        let name = labels.join(".");
        let question = Question::new(to_name(&name), A, CLASS::IN.into(), false);
        prop_assert_eq!(&cluster_name(&question), &name);
    }
}
