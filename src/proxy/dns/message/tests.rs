//! Tests DNS message handling with valid and malformed queries.

use proptest::prelude::*;

use super::*;

/// Builds a query followed by `additional` records in `more`.
fn query(name: &str, kind: u16, more: &[u8], additional: u16) -> Vec<u8> {
    let mut packet = Vec::new();
    for word in [0x1234, WANTS_RECURSION, 1, 0, 0, additional] {
        packet.extend(word.to_be_bytes());
    }
    packet.extend(wire_name(name));
    packet.extend(kind.to_be_bytes());
    packet.extend(INTERNET.to_be_bytes());
    packet.extend(more);
    packet
}

/// An EDNS OPT record that advertises `room` bytes.
fn edns(room: u16, version: u8) -> Vec<u8> {
    let mut record = vec![0];
    record.extend(OPT.to_be_bytes());
    record.extend(room.to_be_bytes());
    record.extend([0, version, 0, 0, 0, 0]);
    record
}

fn must(packet: &[u8]) -> Query<'_> {
    match read(packet) {
        Received::Query(query) => query,
        other => panic!("{other:?}"),
    }
}

/// The error response's code, including the EDNS extended bits.
fn refusal(packet: &[u8]) -> Option<u16> {
    let Received::Refused(answer) = read(packet) else { return None };
    assert_eq!(word(&answer, 0), word(packet, 0));
    let more = records(&answer).flatten().find(|record| record.kind == OPT);
    Some(outcome(&answer) | more.map_or(0, |opt| u16::try_from(opt.ttl >> 24).unwrap() << 4))
}

#[test]
fn a_query_is_read_and_answered() {
    let packet = query("Tasks.WEB", A, &[], 0);
    let query = must(&packet);
    assert_eq!((query.id, &*query.name, query.kind, query.room()), (0x1234, "tasks.web", A, 512));
    let two = Answer::Addresses(vec![[10, 0, 1, 2].into(), [10, 0, 1, 3].into()]);
    let answer = query.answer(&two, 1, query.room());
    let hex: String = answer.iter().map(|byte| format!("{byte:02x}")).collect();
    let expected = "1234 8180 0001 0002 0000 0000 05 5461736b73 03 574542 00 0001 0001 \
                    c00c 0001 0001 00000001 0004 0a000102 c00c 0001 0001 00000001 0004 0a000103";
    assert_eq!(hex, expected.replace(' ', ""));
    assert_eq!(lasting(&answer), Some(1));
}

#[test]
fn oversized_response_is_truncated_and_flagged() {
    let many = Answer::Addresses((0..200).map(|n| [10, 0, 1, n].into()).collect());
    for (more, count, room, left) in [
        (vec![], 0, 512, true),
        (edns(100, 0), 1, 512, true),
        (edns(4_096, 0), 1, DATAGRAM_BYTES_MAX, true),
    ] {
        let packet = query("tasks.web", A, &more, count);
        let query = must(&packet);
        assert_eq!(query.room(), room);
        let answer = query.answer(&many, 0, query.room());
        assert!(answer.len() <= room && answer.len() > room - 16, "{}", answer.len());
        assert_eq!(is_cut(&answer), left);
        let whole = query.answer(&many, 0, usize::from(u16::MAX));
        assert!(!is_cut(&whole));
        assert_eq!(word(&whole, 6), Some(200));
        assert!(records(&whole).all(|record| record.is_some()));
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
        (with(2, 0x28), Some(NOT_IMPLEMENTED)),
        (with(5, 0), Some(MALFORMED)),
        (with(5, 2), Some(MALFORMED)),
        (with(11, 1), Some(MALFORMED)),
        (with(12, 0xc0), Some(MALFORMED)),
        (with(12, 0x40), Some(MALFORMED)),
        (with(12, 63), Some(MALFORMED)),
        (good[..good.len() - 1].to_vec(), Some(MALFORMED)),
        (query(&"a.".repeat(140), A, &[], 0), Some(MALFORMED)),
        (query("web", A, &edns(512, 1), 1), Some(OTHER_EDNS)),
        (query("web", A, &[edns(512, 0), edns(512, 0)].concat(), 2), Some(MALFORMED)),
    ] {
        assert_eq!(refusal(&packet), code, "{packet:02x?}");
    }
    assert_eq!(must(&with(13, b' ')).name, "", "no name of ours has a space");
}

#[test]
fn aging_lowers_the_ttl() {
    let packet = query("example.org", A, &edns(1_232, 0), 1);
    let query = must(&packet);
    let mut reply = query.answer(&Answer::Addresses(vec![[192, 0, 2, 1].into()]), 60, 512);
    assert!(is_reply(&reply, 0x1234, &packet[2..]));
    assert!(!is_reply(&reply, 0x1235, &packet[2..]));
    assert!(!is_reply(&packet, 0x1234, &packet[2..]));
    age(&mut reply, 25);
    assert_eq!(lasting(&reply), Some(35));
    age(&mut reply, 50);
    assert_eq!(lasting(&reply), Some(0));
}

#[test]
fn reverse_names_are_parsed() {
    assert_eq!(reversed("4.3.2.10.in-addr.arpa"), Some([10, 2, 3, 4].into()));
    for bad in ["3.2.10.in-addr.arpa", "5.4.3.2.10.in-addr.arpa", "x.3.2.10.in-addr.arpa", "web"] {
        assert_eq!(reversed(bad), None);
    }
}

proptest! {
    #[test]
    fn arbitrary_bytes_do_not_panic(
        id in any::<u16>(),
        counts in prop::collection::vec(0u8..3, 4),
        body in prop::collection::vec(prop_oneof![Just(0u8), Just(0xc0), 0u8..5, any::<u8>()], 0..80),
        plain in prop::collection::vec(any::<u8>(), 0..80),
    ) {
        let mut packet = [id.to_be_bytes(), [1, 0]].concat();
        packet.extend(counts.iter().flat_map(|count| [0, *count]));
        packet.extend(&body);
        for mut packet in [packet, plain] {
            match read(&packet) {
                Received::Query(query) => {
                    let all = Answer::Addresses(vec![[10, 0, 0, 1].into(); 100]);
                    let answer = query.answer(&all, 1, query.room());
                    prop_assert!(answer.len() <= query.room());
                    prop_assert!(is_reply(&answer, query.id, &packet[2..]));
                }
                Received::Refused(answer) => prop_assert!(answer.len() <= PLAIN_BYTES_MAX),
                Received::Noise => {}
            }
            let asked = packet.clone();
            is_reply(&packet, id, &asked[asked.len().min(2)..]);
            prop_assert!(outcome(&packet) < 16);
            age(&mut packet, 7);
            prop_assert_eq!(packet.len(), asked.len());
        }
    }

    #[test]
    fn names_round_trip(labels in prop::collection::vec("[a-z0-9_-]{1,20}", 1..8)) {
        let name = labels.join(".");
        prop_assert_eq!(name_text(&wire_name(&name)), Some(name));
    }
}
