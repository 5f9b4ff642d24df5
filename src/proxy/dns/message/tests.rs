//! Tests DNS message handling with valid and malformed queries.

use proptest::prelude::*;

use super::*;

/// Builds a query followed by `count` additional records.
fn query(name: &str, kind: u16, additional: &[u8], count: u16) -> Vec<u8> {
    let mut packet = Vec::new();
    for field in [0x1234, FLAG_RECURSION_DESIRED, 1, 0, 0, count] {
        packet.extend(field.to_be_bytes());
    }
    packet.extend(encode_name(name));
    packet.extend(kind.to_be_bytes());
    packet.extend(CLASS_IN.to_be_bytes());
    packet.extend(additional);
    packet
}

/// An EDNS OPT record that advertises `size_max` bytes.
fn edns(size_max: u16, version: u8) -> Vec<u8> {
    let mut record = vec![0];
    record.extend(OPT.to_be_bytes());
    record.extend(size_max.to_be_bytes());
    record.extend([0, version, 0, 0, 0, 0]);
    record
}

fn parse_query(packet: &[u8]) -> Query<'_> {
    match parse(packet) {
        Parsed::Query(query) => query,
        other => panic!("{other:?}"),
    }
}

/// The error response's code, including the EDNS extended bits.
fn error_code(packet: &[u8]) -> Option<u16> {
    let Parsed::Invalid(answer) = parse(packet) else { return None };
    assert_eq!(read_u16(&answer, 0), read_u16(packet, 0));
    let opt = records(&answer).flatten().find(|record| record.kind == OPT);
    Some(rcode(&answer) | opt.map_or(0, |opt| u16::try_from(opt.ttl >> 24).unwrap() << 4))
}

#[test]
fn query_is_parsed_and_answered() {
    let packet = query("Tasks.WEB", A, &[], 0);
    let query = parse_query(&packet);
    assert_eq!(
        (query.id, &*query.name, query.kind, query.udp_size_max()),
        (0x1234, "tasks.web", A, 512)
    );
    let two = Answer::Addresses(vec![[10, 0, 1, 2].into(), [10, 0, 1, 3].into()]);
    let answer = query.response(&two, 1, query.udp_size_max());
    let hex: String = answer.iter().map(|byte| format!("{byte:02x}")).collect();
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
        (edns(4_096, 0), 1, DATAGRAM_BYTES_MAX, true),
    ] {
        let packet = query("tasks.web", A, &additional, count);
        let query = parse_query(&packet);
        assert_eq!(query.udp_size_max(), size_max);
        let answer = query.response(&many, 0, query.udp_size_max());
        assert!(answer.len() <= size_max && answer.len() > size_max - 16, "{}", answer.len());
        assert_eq!(is_truncated(&answer), truncated);
        let complete = query.response(&many, 0, usize::from(u16::MAX));
        assert!(!is_truncated(&complete));
        assert_eq!(read_u16(&complete, 6), Some(200));
        assert!(records(&complete).all(|record| record.is_some()));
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
        (with(2, 0x28), Some(NOTIMP)),
        (with(5, 0), Some(FORMERR)),
        (with(5, 2), Some(FORMERR)),
        (with(11, 1), Some(FORMERR)),
        (with(12, 0xc0), Some(FORMERR)),
        (with(12, 0x40), Some(FORMERR)),
        (with(12, 63), Some(FORMERR)),
        (good[..good.len() - 1].to_vec(), Some(FORMERR)),
        (query(&"a.".repeat(140), A, &[], 0), Some(FORMERR)),
        (query("web", A, &edns(512, 1), 1), Some(BADVERS)),
        (query("web", A, &[edns(512, 0), edns(512, 0)].concat(), 2), Some(FORMERR)),
    ] {
        assert_eq!(error_code(&packet), code, "{packet:02x?}");
    }
    assert_eq!(parse_query(&with(13, b' ')).name, "", "cluster names have no spaces");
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
                Parsed::Invalid(answer) => prop_assert!(answer.len() <= PLAIN_BYTES_MAX),
                Parsed::Ignored => {}
            }
            let original = packet.clone();
            is_response_to(&packet, id, &original[original.len().min(2)..]);
            prop_assert!(rcode(&packet) < 16);
            reduce_ttls(&mut packet, 7);
            prop_assert_eq!(packet.len(), original.len());
        }
    }

    #[test]
    fn names_round_trip(labels in prop::collection::vec("[a-z0-9_-]{1,20}", 1..8)) {
        let name = labels.join(".");
        prop_assert_eq!(decode_name(&encode_name(&name)), Some(name));
    }
}
