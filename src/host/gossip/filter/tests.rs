//! Boundary tests for the gossip message limits.

use std::time::Duration;

use chitchat::{
    Chitchat, ChitchatConfig, DeletionStatus, FailureDetectorConfig, ProtocolVersion,
    VersionedValue,
};

use super::*;

fn id(node: &str, generation: u64) -> ChitchatId {
    ChitchatId::new(node, generation, ([10, 0, 0, 1], 7946).into())
}

/// The state of member `me`, preloaded with other members' values.
fn chitchat(others: &[(ChitchatId, Vec<(String, String)>)]) -> Chitchat {
    let config = ChitchatConfig {
        chitchat_id: id("me", 5),
        cluster_id: "swarm".into(),
        gossip_interval: Duration::from_secs(1),
        listen_addr: ([127, 0, 0, 1], 0).into(),
        seed_nodes: Vec::new(),
        failure_detector_config: FailureDetectorConfig::default(),
        marked_for_deletion_grace_period: Duration::from_secs(60),
        catchup_callback: None,
        extra_liveness_predicate: None,
        protocol_version: ProtocolVersion::V1,
    };
    let (_, seeds) = tokio::sync::watch::channel(Default::default());
    let mut chitchat = Chitchat::with_chitchat_id_and_seeds(config, seeds, Vec::new());
    for (id, values) in others {
        let last = values.len() as u64 + 1;
        let values = (1..).zip(values).map(|(version, (key, value))| {
            let status = DeletionStatus::Set;
            (key.clone(), VersionedValue { value: value.clone(), version, status })
        });
        chitchat.reset_node_state_if_update(id, values, last, 0);
    }
    chitchat
}

fn check(chitchat: &Chitchat, nodes: &AdmittedNodes, message: Message) -> FilteredMessage {
    let own = chitchat.self_chitchat_id();
    MessageFilter { local_id: own, nodes, states: chitchat.node_states() }.apply(message)
}

fn digest_entry(id: ChitchatId) -> DigestEntry {
    DigestEntry { id, heartbeat: 4, last_gc: 0, max_version: 1 }
}

/// The digest ids that pass the filter.
fn accepted_ids(
    chitchat: &Chitchat,
    nodes: &AdmittedNodes,
    ids: Vec<ChitchatId>,
) -> Vec<ChitchatId> {
    let digest: Vec<DigestEntry> = ids.into_iter().map(digest_entry).collect();
    let count = digest.len();
    let checked = check(chitchat, nodes, Message::Syn { cluster: "swarm".into(), digest });
    let Message::Syn { digest, .. } = checked.message else { panic!() };
    assert_eq!(digest.len() + checked.dropped, count);
    digest.into_iter().map(|digest_entry| digest_entry.id).collect()
}

fn value(key: &str, len: usize, version: u64) -> Value {
    Value { key: key.into(), value: "x".repeat(len), version, status: 0 }
}

/// How many of a section's values pass the filter; `None` if the section is dropped.
fn accepted_values(chitchat: &Chitchat, id: ChitchatId, values: Vec<Value>) -> Option<usize> {
    let count = values.len();
    let delta = vec![Section { id, last_gc: 0, from: 0, content: SectionContent::Values(values) }];
    let checked = check(chitchat, &AdmittedNodes::All, Message::Ack { delta });
    let Message::Ack { delta } = checked.message else { panic!() };
    let section = delta.into_iter().next()?;
    let SectionContent::Values(values) = section.content else { panic!() };
    assert_eq!(values.len() + checked.dropped, count);
    Some(values.len())
}

#[test]
fn invalid_and_unadmitted_ids_are_dropped() {
    let me = chitchat(&[]);
    let at = |address: &str| ChitchatId::new("a", 1, address.parse().unwrap());
    let good = vec![id("a", 1), id("A9", 1), id(&"x".repeat(32), 1), at("[::1]:1"), id("me", 5)];
    assert_eq!(accepted_ids(&me, &AdmittedNodes::All, good.clone()), good);
    let bad = [
        vec![id("", 1), id(&"x".repeat(33), 1), id("a b", 1), id("é", 1), id("me", 4), id("me", 6)],
        vec![at("0.0.0.0:1"), at("1.2.3.4:0"), at("224.0.0.1:1"), at("255.255.255.255:1")],
        vec![at("[::]:1"), at("[ff02::1]:1"), ChitchatId::new("me", 5, ([9, 9, 9, 9], 9).into())],
    ];
    assert_eq!(accepted_ids(&me, &AdmittedNodes::All, bad.concat()), []);
    let only = AdmittedNodes::Only(["b".to_owned()].into());
    assert_eq!(
        accepted_ids(&me, &only, vec![id("a", 1), id("b", 1), id("me", 5)]),
        [id("b", 1), id("me", 5)]
    );
}

#[test]
fn generations_are_limited_per_node_and_in_total() {
    let existing: Vec<_> = (0..30).map(|generation| (id("a", generation), vec![])).collect();
    let me = chitchat(&existing);
    let new: Vec<_> = (25..40).map(|generation| id("a", generation)).collect();
    assert_eq!(
        accepted_ids(&me, &AdmittedNodes::All, new),
        (25..32).map(|generation| id("a", generation)).collect::<Vec<_>>()
    );

    let existing: Vec<_> = (0..500).map(|node| (id(&format!("n{node}"), 1), vec![])).collect();
    let me = chitchat(&existing);
    let new: Vec<_> = (490..600).map(|node| id(&format!("n{node}"), 1)).collect();
    // 501 ids exist, including our own, so 11 more fit.
    assert_eq!(accepted_ids(&me, &AdmittedNodes::All, new).len(), 10 + 11);
    let repeated = vec![id("n7", 1); 2 * IDS_MAX];
    assert_eq!(accepted_ids(&me, &AdmittedNodes::All, repeated).len(), IDS_MAX);
}

#[test]
fn deltas_about_this_node_are_dropped() {
    let me = chitchat(&[]);
    let one = || vec![value("k", 1, 1)];
    assert_eq!(accepted_values(&me, id("a", 1), one()), Some(1));
    assert_eq!(accepted_values(&me, id("me", 5), one()), None);
    assert_eq!(accepted_values(&me, id("me", 6), one()), None);
    assert_eq!(accepted_values(&me, id("a b", 1), one()), None);
}

#[test]
fn values_are_truncated_at_the_first_over_limit() {
    let me = chitchat(&[(id("a", 1), vec![("old".to_owned(), "x".repeat(60_000))])]);
    let at_edge = vec![value("k", VALUE_BYTES_MAX, 1), value("l", VALUE_BYTES_MAX + 1, 2)];
    assert_eq!(accepted_values(&me, id("b", 1), at_edge), Some(1));
    for key in ["", "é", "a b", &"k".repeat(65)] {
        let values = vec![value("k", 1, 1), value(key, 1, 2), value("l", 1, 3)];
        assert_eq!(accepted_values(&me, id("b", 1), values), Some(1), "{key}");
    }
    let values = vec![value("é", 1, 2), value("l", 1, 3)];
    assert_eq!(accepted_values(&me, id("b", 1), values), None);
    let many = (1..200).map(|version| value(&format!("k{version}"), 1, version)).collect();
    assert_eq!(accepted_values(&me, id("b", 1), many), Some(KEYS_PER_GENERATION_MAX));
    // Existing values count; a replacement is not counted twice.
    let remaining = BYTES_PER_GENERATION_MAX - 60_003 - 1;
    assert_eq!(accepted_values(&me, id("a", 1), vec![value("k", remaining, 2)]), Some(1));
    assert_eq!(accepted_values(&me, id("a", 1), vec![value("k", remaining + 1, 2)]), None);
    let repeated = (2..100).map(|version| value("old", VALUE_BYTES_MAX, version)).collect();
    assert_eq!(accepted_values(&me, id("a", 1), repeated), Some(98));
}

#[test]
fn total_state_size_is_limited() {
    let big = || vec![("k".to_owned(), "x".repeat(65_535))];
    let existing: Vec<_> = (0..63).map(|node| (id(&format!("n{node}"), 1), big())).collect();
    let me = chitchat(&existing);
    let values = (1..9).map(|version| value(&format!("k{version}"), 10_000, version)).collect();
    // 65,536 bytes remain, both in total and for one generation.
    assert_eq!(accepted_values(&me, id("b", 1), values), Some(6));
    let values = |node: &str| Section {
        id: id(node, 1),
        last_gc: 0,
        from: 0,
        content: SectionContent::Values(vec![value("k", 16_000, 1), value("l", 16_000, 2)]),
    };
    let delta = vec![values("b"), values("c"), values("d")];
    let checked = check(&me, &AdmittedNodes::All, Message::Ack { delta });
    let Message::Ack { delta } = checked.message else { panic!() };
    assert_eq!((delta.len(), checked.dropped), (2, 2));
}

#[test]
fn first_heartbeat_is_not_reported() {
    let me = chitchat(&[(id("a", 1), vec![])]);
    let digest =
        vec![digest_entry(id("a", 1)), digest_entry(id("new", 1)), digest_entry(id("me", 5))];
    let message = Message::SynAck { digest, delta: Vec::new() };
    // The first heartbeat seen does not count as progress.
    assert_eq!(check(&me, &AdmittedNodes::All, message).advanced, []);
}

#[test]
fn detects_newer_state_for_own_generation() {
    let me = chitchat(&[]);
    let is_superseded = |node: ChitchatId, heartbeat, max_version| {
        let digest = vec![DigestEntry { heartbeat, max_version, ..digest_entry(node) }];
        let message = Message::SynAck { digest, delta: Vec::new() };
        check(&me, &AdmittedNodes::All, message).superseded
    };
    assert!(!is_superseded(id("me", 5), 1, 0) && !is_superseded(id("me", 4), 9, 9));
    assert!(is_superseded(id("me", 5), 2, 0) && is_superseded(id("me", 5), 1, 1));
    assert!(!is_superseded(id("a", 5), 9, 9));
}
