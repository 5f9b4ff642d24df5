//! Golden encodings of messages, memberships and snapshots, and handling of malformed input.

use std::sync::Arc;

use proptest::prelude::*;
use skep_base::encoding::wire;
use skep_base::encoding::wire::CodecError;
use skep_base::encoding::wire::{Kind, WireError};
use skep_base::hex;

use super::member::id;
use crate::codec::{
    decode_message, encode_message, from_record, from_snapshot, to_record, to_snapshot,
};
use crate::io::{Body, Entry, MEMBERS_MAX, Members, Message, PROPOSAL_BYTES_MAX, Payload};

const GOLDEN: &str = include_str!("../../../tests/data/wire/raft-v1.txt");

fn members() -> Members {
    Members { voters: [id(1), id(u64::MAX)].into(), learners: [id(300)].into() }
}

fn command(bytes: &[u8]) -> Payload {
    Payload::Command(Arc::from(bytes))
}

fn entry(index: u64, payload: Payload) -> Entry {
    Entry { index, term: 7, payload }
}

/// One message of each kind.
fn bodies() -> Vec<Body> {
    vec![
        Body::Vote { pre: true, transfer: false, last_index: 300, last_term: 6 },
        Body::VoteReply { pre: false, granted: true, maybe_truncated: false },
        Body::Append {
            previous_index: 4,
            previous_term: 6,
            entries: vec![
                entry(5, Payload::Noop),
                entry(6, Payload::Members(members())),
                entry(7, command(b"abc")),
            ],
            commit: 3,
        },
        Body::AppendOk { index: 7 },
        Body::AppendRejected { rejected: 9, hint_index: 8, hint_term: 5 },
        Body::Heartbeat { commit: 1, last: 2, read: 3 },
        Body::HeartbeatReply { read: u64::MAX },
        Body::Snapshot {
            index: 9,
            term: 7,
            members: members(),
            offset: 1,
            total: 4,
            checksum: u32::MAX,
            chunk: vec![1, 2, 3],
        },
        Body::SnapshotReply { index: 9, offset: 4 },
        Body::Read { id: 5 },
        Body::ReadReply { id: 5, index: 10 },
        Body::TimeoutNow,
        Body::StaleEpoch,
    ]
}

/// Log records, including one from a release that predates membership entries.
fn records() -> Vec<Entry> {
    let store = wire::encode(Kind::STORE_ENTRY, 1, &"x", 100).expect("fits");
    vec![entry(5, Payload::Noop), entry(6, Payload::Members(members())), entry(7, command(&store))]
}

fn hex(bytes: &[u8]) -> String {
    hex::encode(bytes)
}

#[test]
fn encoding_is_frozen() {
    let mut encoded = Vec::new();
    for body in bodies() {
        let message = Message { epoch: 1, term: 200, body };
        let bytes = encode_message(&message).expect("encodes");
        assert_eq!(decode_message(&bytes), Ok(message));
        encoded.push(hex(&bytes));
    }
    for entry in records() {
        let record = to_record(&entry).expect("encodes");
        encoded.push(hex(&record.data));
        assert_eq!(from_record(record), Ok(entry));
    }
    let snapshot = to_snapshot(&members(), b"store").expect("encodes");
    encoded.push(hex(&snapshot));
    assert_eq!(from_snapshot(&snapshot), Ok((members(), Arc::from(*b"store"))));
    let golden: Vec<&str> = GOLDEN.lines().filter(|line| !line.starts_with('#')).collect();
    assert_eq!(encoded, golden, "a released encoding must not change; add a new version");
}

#[test]
fn snapshot_without_membership_is_readable() {
    let old = wire::encode(Kind::STORE_SNAPSHOT, 1, &"state", 100).expect("fits");
    let (members, store) = from_snapshot(&old).expect("is read");
    assert!(members.is_empty());
    assert_eq!(*store, *old);
}

#[test]
fn unknown_kinds_are_errors() {
    for kind in [Kind::RAFT_MESSAGE, Kind::STORE_SNAPSHOT, Kind(999)] {
        let data = wire::encode(kind, 1, &(), 100).expect("fits");
        let unknown = CodecError::Wire(WireError::Unknown { kind, version: 1 });
        assert_eq!(
            from_record(wire::Entry { term: 1, index: 1, data: data.clone() }),
            Err(unknown)
        );
        let is_old = kind == Kind::STORE_SNAPSHOT;
        assert_eq!(from_snapshot(&data).is_ok(), is_old);
    }
    let mut longer = to_record(&entry(1, Payload::Noop)).expect("encodes");
    longer.data.push(0);
    assert_eq!(from_record(longer), Err(CodecError::TrailingBytes(1)));
}

#[test]
fn largest_values_fit_their_limits() {
    let all: Vec<_> = (0..MEMBERS_MAX).map(|it| id(u64::MAX - it as u64)).collect();
    let members = Members { voters: all.into_iter().collect(), learners: [].into() };
    to_record(&entry(u64::MAX, Payload::Members(members))).expect("fits");
    let entries = vec![Entry {
        index: u64::MAX,
        term: u64::MAX,
        payload: command(&vec![0; PROPOSAL_BYTES_MAX]),
    }];
    let body = Body::Append {
        previous_index: u64::MAX,
        previous_term: u64::MAX,
        entries,
        commit: u64::MAX,
    };
    encode_message(&Message { epoch: u64::MAX, term: u64::MAX, body }).expect("fits");
}

#[test]
fn truncated_messages_are_rejected() {
    for body in bodies() {
        let bytes = encode_message(&Message { epoch: 1, term: 2, body }).expect("encodes");
        for end in 0..bytes.len() {
            assert!(decode_message(&bytes[..end]).is_err());
        }
    }
}

fn payload() -> impl Strategy<Value = Payload> {
    let ids = || {
        proptest::collection::vec(any::<u64>().prop_map(id), 0..4).prop_map(FromIterator::from_iter)
    };
    prop_oneof![
        Just(Payload::Noop),
        (ids(), ids())
            .prop_map(|(voters, learners)| Payload::Members(Members { voters, learners })),
        proptest::collection::vec(any::<u8>(), 0..40).prop_map(|data| {
            command(&wire::encode(Kind::STORE_ENTRY, 1, &data, 100).expect("fits"))
        }),
    ]
}

proptest! {
    #[test]
    fn encoding_round_trips(
        numbers in any::<(u64, u64, u64, u64)>(),
        payloads in proptest::collection::vec(payload(), 0..5),
    ) {
        let (epoch, term, index, commit) = numbers;
        let entries: Vec<Entry> = payloads
            .into_iter()
            .map(|payload| Entry { index, term, payload })
            .collect();
        for entry in &entries {
            let record = to_record(entry).expect("encodes");
            prop_assert_eq!(&from_record(record).expect("decodes"), entry);
        }
        let body = Body::Append { previous_index: index, previous_term: term, entries, commit };
        let message = Message { epoch, term, body };
        let bytes = encode_message(&message).expect("encodes");
        prop_assert_eq!(decode_message(&bytes), Ok(message));
    }

    /// Decoding never panics, and whatever decodes also round-trips.
    #[test]
    fn arbitrary_bytes_are_rejected_or_round_trip(
        tail in proptest::collection::vec(any::<u8>(), 0..60),
        kind in 192u16..199,
    ) {
        let mut bytes = kind.to_le_bytes().to_vec();
        bytes.extend([1, 0]);
        bytes.extend(u32::try_from(tail.len()).expect("fits").to_le_bytes());
        bytes.extend(tail);
        if let Ok(message) = decode_message(&bytes) {
            let reencoded = encode_message(&message).expect("encodes");
            prop_assert_eq!(decode_message(&reencoded), Ok(message));
        }
        if let Ok(entry) = from_record(wire::Entry { term: 1, index: 1, data: bytes.clone() }) {
            let reencoded = to_record(&entry).expect("encodes");
            prop_assert_eq!(from_record(reencoded), Ok(entry));
        }
        drop(from_snapshot(&bytes));
    }
}
