//! Round-trip and random-input tests for the compact encoding.

use skep_base::hex;
use skep_base::rng::Rng;

use super::*;
use crate::gossip::wire::SectionContent;

fn id(node: &str, generation: u64) -> ChitchatId {
    ChitchatId::new(node, generation, ([10, 0, 0, 1], 7946).into())
}

fn digest_entry(id: ChitchatId) -> DigestEntry {
    DigestEntry { id, heartbeat: 300, last_gc: 0, max_version: u64::MAX }
}

fn value(key: &str, value: &str, version: u64) -> Value {
    Value { key: key.into(), value: value.into(), version, status: 1 }
}

fn section(id: ChitchatId, what: SectionContent) -> Section {
    Section { id, last_gc: 1, from: 1 << 40, content: what }
}

fn messages() -> Vec<Message> {
    let six = ChitchatId::new("six", 9, "[fe80::1]:7".parse().unwrap());
    let digest =
        vec![digest_entry(id("a", 1)), digest_entry(id("a", 2)), digest_entry(six.clone())];
    let delta = vec![
        section(id("a", 1), SectionContent::Values(vec![value("k", "v", 1), value("l", "", 200)])),
        section(six, SectionContent::Version(4)),
        section(id("c", 0), SectionContent::Values(vec![])),
    ];
    vec![
        Message::Syn { cluster: "swarm".into(), digest: digest.clone() },
        Message::SynAck { digest, delta: delta.clone() },
        Message::Ack { delta },
    ]
}

fn tagged(digest: &[DigestEntry]) -> TaggedDigest {
    digest
        .iter()
        .map(|it| {
            let DigestEntry { id, heartbeat, last_gc, max_version } = it;
            let (heartbeat, last_gc, max_version) = (*heartbeat, *last_gc, *max_version);
            (tag(id), DigestVersions { heartbeat, last_gc, max_version })
        })
        .collect()
}

fn full_message(message: &Message) -> Vec<u8> {
    write(message, &TaggedDigest::new()).unwrap()
}

fn read_without_tags(bytes: &[u8]) -> Option<DecodedMessage> {
    read(bytes, "swarm", std::iter::empty())
}

#[test]
fn messages_round_trip() {
    for message in messages() {
        let read = read_without_tags(&full_message(&message)).unwrap();
        assert_eq!(read.message, message);
        let tagged_digest = match &message {
            Message::Syn { digest, .. } | Message::SynAck { digest, .. } => Some(tagged(digest)),
            Message::Ack { .. } => None,
        };
        assert_eq!(read.tagged_digest, tagged_digest);
    }
    assert_eq!(write(&Message::Ack { delta: vec![] }, &TaggedDigest::new()), None);
}

/// The format is frozen, because other releases must read it.
#[test]
fn wire_format_is_stable() {
    let tags = tagged(&[digest_entry(id("a", 2))]);
    let hex = |message| {
        let bytes = write(&message, &tags).unwrap();
        hex::encode(&bytes)
    };
    let messages: Vec<String> = messages().into_iter().map(hex).collect();
    expect_test::expect![[r#"
        0003016101040a0000010a1fac0200ffffffffffffffffff0100ef198426ac0200ffffffffffffffffff01037369780906fe8000000000000000000000000000010700ac0200ffffffffffffffffff01
        0103016101040a0000010a1fac0200ffffffffffffffffff0100ef198426ac0200ffffffffffffffffff01037369780906fe8000000000000000000000000000010700ac0200ffffffffffffffffff0100016101040a0000010a1f0180808080802001016b0176010101016c00c8010100037369780906fe800000000000000000000000000001070001808080808020020400016300040a0000010a1f01808080808020
        0200016101040a0000010a1f0180808080802001016b0176010101016c00c8010100037369780906fe800000000000000000000000000001070001808080808020020400016300040a0000010a1f01808080808020"#]].assert_eq(&messages.join("\n"));
}

#[test]
fn known_nodes_are_encoded_as_tags() {
    let ids: Vec<_> = (0..20).map(|node| id(&format!("{node:025}"), 7)).collect();
    let entry = |id: &ChitchatId| DigestEntry { max_version: 9, ..digest_entry(id.clone()) };
    let digest: Vec<_> = ids.iter().map(entry).collect();
    let delta = vec![section(ids[3].clone(), SectionContent::Version(4))];
    let tags = tagged(&digest);
    let message = Message::SynAck { digest, delta };
    assert_eq!(tags.len(), 20);
    let short = write(&message, &tags).unwrap();
    assert!(short.len() < 20 * 9 + 20 && full_message(&message).len() > 20 * 38);
    assert_eq!(read(&short, "swarm", ids.iter()).unwrap().message, message);
    // Unknown tags are dropped from the message but kept in `tagged_digest`.
    let DecodedMessage { message, tagged_digest } = read(&short, "swarm", ids[..3].iter()).unwrap();
    let Message::SynAck { digest, delta } = message else { panic!() };
    assert_eq!((digest.len(), delta.len(), tagged_digest), (3, 0, Some(tags)));
}

#[test]
fn syn_ack_is_skipped_only_when_redundant() {
    let entry = |node: u8| DigestEntry { max_version: 9, ..digest_entry(id(&node.to_string(), 7)) };
    let digest = |count| (0..count).map(entry).collect::<Vec<_>>();
    let syn_ack =
        |digest: &[DigestEntry]| Message::SynAck { digest: digest.to_vec(), delta: vec![] };
    let peer_digest = tagged(&digest(4));
    let beats: Vec<_> =
        digest(4).into_iter().map(|it| DigestEntry { heartbeat: it.heartbeat + 1, ..it }).collect();
    assert!(is_redundant_syn_ack(&syn_ack(&beats), &peer_digest));
    let is_redundant_after = |change: fn(&mut DigestEntry)| {
        let mut digest = digest(4);
        change(&mut digest[2]);
        is_redundant_syn_ack(&syn_ack(&digest), &peer_digest)
    };
    assert!(
        !is_redundant_after(|it| it.max_version = 10) && !is_redundant_after(|it| it.last_gc = 1)
    );
    assert!(!is_redundant_after(|it| it.id = id("x", 7)), "the peer does not know this node");
    assert!(
        is_redundant_after(|it| it.heartbeat += 5) && !is_redundant_after(|it| it.heartbeat += 6)
    );
    assert!(
        !is_redundant_syn_ack(&syn_ack(&digest(3)), &peer_digest),
        "only the peer knows this node"
    );
    let delta = vec![section(id("0", 7), SectionContent::Version(9))];
    assert!(!is_redundant_syn_ack(&Message::SynAck { digest: digest(4), delta }, &peer_digest));
    let syn = Message::Syn { cluster: String::new(), digest: digest(4) };
    assert!(!is_redundant_syn_ack(&syn, &peer_digest));
    let many = digest(5);
    assert!(
        !is_redundant_syn_ack(&syn_ack(&many), &tagged(&many)),
        "a round does not send a Syn to every peer"
    );
}

#[test]
fn rejects_deltas_that_would_crash_chitchat() {
    let first = |id| {
        full_message(&Message::Ack { delta: vec![section(id, SectionContent::Values(vec![]))] })
    };
    let is_rejected = |operations: &[&[u8]]| {
        read_without_tags(&[&first(id("a", 1))[..], &operations.concat()].concat()).is_none()
    };
    let (five, six): (&[u8], &[u8]) = (&[1, 1, b'k', 0, 5, 0], &[1, 1, b'l', 1, b'x', 6, 2]);
    let other = &first(id("b", 1))[1..];
    assert!(
        !is_rejected(&[five, six])
            && !is_rejected(&[&[2, 9]])
            && !is_rejected(&[five, other, five])
    );
    assert!(
        is_rejected(&[six, five]) && is_rejected(&[five, five]) && is_rejected(&[five, &[2, 4]])
    );
    assert!(
        is_rejected(&[&[2, 9], five])
            && is_rejected(&[&[2, 9], &[2, 9]])
            && is_rejected(&[&[2, 0]])
    );
    assert!(is_rejected(&[&first(id("a", 1))[1..]]) && is_rejected(&[&[3]]));
    assert!(is_rejected(&[&[1, 1, b'k', 0, 5, 3]]) && is_rejected(&[&[1, 1, 0xff, 0, 5, 0]]));
    // Sections with an unknown tag are parsed under the same rules.
    let unknown_tag: &[u8] = &[0, 0, 1, 2, 3, 4, 0, 0];
    assert!(
        !is_rejected(&[unknown_tag, five, unknown_tag, six, other, five])
            && is_rejected(&[unknown_tag, six, five])
    );
    let message = [&first(id("a", 1))[..], unknown_tag, five].concat();
    let Message::Ack { delta } = read_without_tags(&message).unwrap().message else { panic!() };
    assert_eq!(delta, [section(id("a", 1), SectionContent::Values(vec![]))]);
}

#[test]
fn truncated_and_random_input_is_safe() {
    let mut rng = Rng::new(3);
    let below = |rng: &mut Rng, len: usize| usize::try_from(rng.below(len as u64)).unwrap();
    let tags = tagged(&[digest_entry(id("a", 1))]);
    for message in messages() {
        let bytes = write(&message, &tags).unwrap();
        let ids = [id("a", 1)];
        for len in 0..bytes.len() {
            // A delta may end after any operation; a digest must be complete.
            let shorter = read(&bytes[..len], "swarm", ids.iter());
            assert!(shorter.is_none_or(|read| read.message != message));
        }
        for _ in 0..5_000 {
            let mut bytes = bytes.clone();
            for _ in 0..=rng.below(4) {
                let at = below(&mut rng, bytes.len());
                bytes[at] = u8::try_from(rng.below(256)).unwrap();
            }
            // Anything decoded must round-trip, also in chitchat's format.
            if let Some(DecodedMessage { message, .. }) = read(&bytes, "swarm", ids.iter()) {
                let Some(reencoded) = write(&message, &TaggedDigest::new()) else { continue };
                assert_eq!(read_without_tags(&reencoded).unwrap().message, message);
                assert_eq!(wire::read(&wire::write(&message)), Some(message));
            }
        }
        for _ in 0..2_000 {
            let len = below(&mut rng, 300);
            let noise: Vec<u8> = (0..len).map(|_| u8::try_from(rng.below(256)).unwrap()).collect();
            drop(read_without_tags(&noise));
        }
    }
    // Counts that exceed the remaining input.
    for bytes in [&[0, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1][..], &[0, 9], &[]] {
        assert_eq!(read_without_tags(bytes), None);
    }
    assert_eq!(Reader(&[0xff; 9]).varint(), None);
    assert_eq!(Reader(&[&[0xff; 9][..], &[2]].concat()).varint(), None);
    assert_eq!(Reader(&[&[0xff; 9][..], &[1]].concat()).varint(), Some(u64::MAX));
}

#[test]
fn oversized_delta_is_truncated_between_values() {
    let text = "x".repeat(10_000);
    let values: Vec<Value> = (1..=20).map(|version| value("k", &text, version)).collect();
    let delta = vec![
        section(id("a", 1), SectionContent::Values(values)),
        section(id("b", 1), SectionContent::Version(1)),
    ];
    let bytes = full_message(&Message::Ack { delta });
    assert!(bytes.len() <= MESSAGE_BYTES_MAX);
    let Message::Ack { delta } = read_without_tags(&bytes).unwrap().message else { panic!() };
    let [Section { content: SectionContent::Values(values), .. }] = &delta[..] else {
        panic!("{delta:?}")
    };
    assert_eq!(values.len(), 6);
}
