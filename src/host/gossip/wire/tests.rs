//! Tests the codec against chitchat's own encoding and against random input.

use chitchat::{Chitchat, ChitchatConfig, FailureDetectorConfig, ProtocolVersion};
use skep_base::rng::Rng;

use super::*;

fn id(node: &str, generation: u64) -> ChitchatId {
    ChitchatId::new(node, generation, ([10, 0, 0, 1], 7946).into())
}

fn value(key: &str, value: &str, version: u64) -> Value {
    Value { key: key.into(), value: value.into(), version, status: 0 }
}

fn section(node: &str, content: SectionContent) -> Section {
    Section { id: id(node, 1), last_gc: 3, from: 0, content }
}

fn digest_entry(node: &str) -> DigestEntry {
    DigestEntry { id: id(node, 2), heartbeat: 5, last_gc: 0, max_version: 9 }
}

fn messages() -> Vec<Message> {
    let v6 = ChitchatId::new("six", 7, "[fe80::1]:7".parse().unwrap());
    let digest = vec![digest_entry("a"), DigestEntry { id: v6, ..digest_entry("b") }];
    let delta = vec![
        section("a", SectionContent::Values(vec![value("k", "v", 1), value("l", "", 2)])),
        section("b", SectionContent::Version(4)),
        section("c", SectionContent::Values(vec![])),
    ];
    vec![
        Message::Syn { cluster: "swarm".into(), digest: digest.clone() },
        Message::SynAck { digest, delta: delta.clone() },
        Message::Ack { delta },
    ]
}

fn byte(rng: &mut Rng) -> u8 {
    u8::try_from(rng.below(256)).unwrap()
}

#[test]
fn messages_round_trip() {
    for message in messages() {
        assert_eq!(read(&write(&message)), Some(message));
    }
}

#[test]
fn truncated_and_random_input_is_safe() {
    let mut rng = Rng::new(3);
    for message in messages() {
        let bytes = write(&message);
        for len in 0..bytes.len() {
            assert_eq!(read(&bytes[..len]), None, "{len} of {message:?}");
        }
        assert_eq!(read(&[&bytes[..], &[0]].concat()), None);
        for _ in 0..3_000 {
            let mut bytes = bytes.clone();
            for _ in 0..=rng.below(4) {
                let at = usize::try_from(rng.below(bytes.len() as u64)).unwrap();
                bytes[at] = byte(&mut rng);
            }
            // Anything decoded must round-trip.
            if let Some(message) = read(&bytes) {
                assert_eq!(read(&write(&message)).as_ref(), Some(&message));
            }
        }
    }
}

#[test]
fn rejects_deltas_that_would_crash_chitchat() {
    let is_rejected = |operations: &[&[u8]]| {
        let mut bytes = vec![0x53, 0xb0, 0, 2];
        write_blocks(&mut bytes, &operations.concat());
        read(&bytes).is_none()
    };
    let node = operations(&section("a", SectionContent::Version(9))).collect::<Vec<_>>();
    let values = SectionContent::Values(vec![value("k", "v", 5), value("l", "w", 6)]);
    let values = operations(&section("a", values)).collect::<Vec<_>>();
    let [first, version] = &node[..] else { panic!() };
    let [_, five, six] = &values[..] else { panic!() };
    assert!(!is_rejected(&[first, version]) && !is_rejected(&[first, five, six]));
    // A version after values, decreasing versions, and duplicates.
    assert!(is_rejected(&[first, five, version]) && is_rejected(&[first, six, five]));
    assert!(is_rejected(&[first, five, five]) && is_rejected(&[first, version, version]));
    assert!(is_rejected(&[first, version, five]) && is_rejected(&[first, first]));
    // Operations outside a section, unknown operations, and version zero.
    assert!(is_rejected(&[five]) && is_rejected(&[version]) && is_rejected(&[&[3]]));
    assert!(is_rejected(&[first, &[2, 0, 0, 0, 0, 0, 0, 0, 0]]));
    let mut status = five.clone();
    *status.last_mut().unwrap() = 3;
    assert!(is_rejected(&[first, &status]));
}

fn compressed(len: usize) -> Vec<u8> {
    let mut packed = Vec::with_capacity(zstd_safe::compress_bound(len));
    zstd_safe::compress(&mut packed, &vec![0; len], 3).unwrap();
    packed
}

#[test]
fn decompression_is_bounded() {
    let zeros = compressed(BLOCK_BYTES_MAX);
    let mut block = vec![1];
    block.extend(u16::try_from(zeros.len()).unwrap().to_le_bytes());
    block.extend(zeros);
    let many = [block.repeat(MESSAGE_BYTES_MAX / block.len() - 1), vec![0]].concat();
    let stream = decompress_blocks(&mut Reader(&many)).unwrap();
    assert!(stream.truncated && stream.bytes.len() == STREAM_BYTES_MAX);
    // The zeros do not parse as operations, which a truncated stream tolerates.
    let message = read(&[&[0x53, 0xb0, 0, 2][..], &many].concat());
    assert_eq!(message, Some(Message::Ack { delta: vec![] }));
    let too_long = compressed(BLOCK_BYTES_MAX + 1);
    let len = u16::try_from(too_long.len()).unwrap().to_le_bytes();
    assert!(decompress_blocks(&mut Reader(&[&[1][..], &len, &too_long, &[0]].concat())).is_none());
}

#[test]
fn oversized_delta_is_truncated_between_values() {
    let text = "x".repeat(10_000);
    let values: Vec<Value> = (1..=20).map(|version| value("k", &text, version)).collect();
    let delta = vec![
        section("a", SectionContent::Values(values)),
        section("b", SectionContent::Version(1)),
    ];
    let bytes = write(&Message::SynAck { digest: vec![digest_entry("a")], delta });
    assert!(bytes.len() <= MESSAGE_BYTES_MAX);
    let Some(Message::SynAck { delta, .. }) = read(&bytes) else { panic!() };
    let [Section { content: SectionContent::Values(values), .. }] = &delta[..] else {
        panic!("{delta:?}")
    };
    assert_eq!(values.last().unwrap().version, 6);
}

/// Compares our id encoding with chitchat's.
#[test]
fn id_encoding_matches_chitchat() {
    let run = |node: &str, values: &[(&str, &str)]| {
        let (_, seeds) = tokio::sync::watch::channel(Default::default());
        let config = ChitchatConfig {
            chitchat_id: id(node, 1),
            cluster_id: "swarm".into(),
            gossip_interval: std::time::Duration::from_secs(1),
            listen_addr: ([127, 0, 0, 1], 0).into(),
            seed_nodes: Vec::new(),
            failure_detector_config: FailureDetectorConfig::default(),
            marked_for_deletion_grace_period: std::time::Duration::from_secs(60),
            catchup_callback: None,
            extra_liveness_predicate: None,
            protocol_version: ProtocolVersion::V1,
        };
        let values = values.iter().map(|(key, value)| ((*key).into(), (*value).into()));
        Chitchat::with_chitchat_id_and_seeds(config, seeds, values.collect())
    };
    let chitchat = run("a", &[("k", "v"), ("long", &"word ".repeat(2_000))]);
    let id = chitchat.self_chitchat_id().clone();
    // Ids are the only public part of chitchat's format.
    let mut bytes = Vec::new();
    super::id(&mut bytes, &id);
    assert_eq!(bytes, chitchat::Serializable::serialize_to_vec(&id));
    let state = chitchat.node_state(&id).unwrap();
    assert_eq!(state.max_version(), 2);
}
