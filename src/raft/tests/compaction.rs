//! Tests of snapshots and log compaction (section 7 of the Raft paper).

use super::member::id;
use super::paper::with_leader;
use crate::io::{Body, Input, Members, Message, Output};

#[test]
fn paper_7_snapshot_replaces_the_log_and_carries_membership() {
    let mut cluster =
        with_leader(&["stop 3", "bytes 1 300000", "bytes 1 300000", "lose 1>3", "settle"]);
    for command in ["save 1", "start 3", "advance 200", "tick 1", "settle", "give 1 3 600000"] {
        cluster.run(command);
    }
    cluster.run("settle");
    assert_eq!(cluster.raft(3).first_index(), 5);
    assert_eq!((cluster.raft(3).commit(), cluster.member(3).applied), (4, 4));
    let state = cluster.member(1).state;
    assert_eq!(cluster.member(3).state, state);
    for command in ["stop 3", "start 3"] {
        cluster.run(command);
    }
    assert_eq!(cluster.raft(3).members().voters.len(), 3);
}

#[test]
fn paper_7_entries_after_the_snapshot_are_kept() {
    let mut cluster = with_leader(&["say 2 1 2 append 2/2 3/2 4/2 5/2", "persist 2"]);
    assert_eq!(cluster.log(2), "1/1 2/2 3/2 4/2 5/2");
    let body = Body::Snapshot {
        index: 3,
        term: 2,
        members: Members { voters: [id(1), id(2), id(3)].into(), ..Members::default() },
        offset: 0,
        total: 8,
        checksum: crc32fast::hash(b"12345678"),
        chunk: b"12345678".to_vec(),
    };
    let (now, message) = (cluster.now, Message { epoch: 1, term: 2, body });
    let out = cluster.member(2).step(now, Input::Message { from: id(1), message });
    let ticket = out.iter().find_map(|it| match it {
        Output::Persist { ticket, .. } => Some(*ticket),
        _ => None,
    });
    cluster.member(2).step(now, Input::Persisted { ticket: ticket.expect("it is written") });
    assert_eq!((cluster.raft(2).first_index(), cluster.raft(2).last_index()), (4, 5));
    assert_eq!(cluster.raft(2).commit(), 3);
}

#[test]
fn paper_7_a_joiner_knows_the_members_from_the_snapshot() {
    let mut cluster =
        with_leader(&["bytes 1 300000", "bytes 1 300000", "settle", "save 1", "add 1 4"]);
    for command in ["settle", "fresh 4", "advance 200", "tick 1", "settle", "give 1 4 9"] {
        cluster.run(command);
    }
    cluster.run("deliver");
    cluster.run("persist 4");
    assert_eq!((cluster.raft(4).first_index(), cluster.raft(4).last_index()), (6, 5));
    assert!(cluster.raft(4).members().learners.contains(&id(4)));
    assert_eq!(cluster.raft(4).members().voters.len(), 3);
}

#[test]
fn snapshot_with_bad_checksum_is_requested_again() {
    for (checksum, is_valid) in [(crc32fast::hash(b"12345678"), true), (7, false)] {
        let mut cluster = with_leader(&[]);
        let body = Body::Snapshot {
            index: 9,
            term: 2,
            members: Members::sole(id(1)),
            offset: 0,
            total: 8,
            checksum,
            chunk: b"12345678".to_vec(),
        };
        let (now, message) = (cluster.now, Message { epoch: 1, term: 2, body });
        let out = cluster.member(2).step(now, Input::Message { from: id(1), message });
        let writes = out.iter().any(|it| matches!(it, Output::Persist { .. }));
        let restart = Body::SnapshotReply { index: 9, offset: 0 };
        let is_restart =
            |it: &Output| matches!(it, Output::Send { message, .. } if message.body == restart);
        assert_eq!((writes, out.iter().any(is_restart)), (is_valid, !is_valid));
    }
}

#[test]
fn nothing_that_is_not_durable_is_compacted() {
    let mut cluster =
        with_leader(&["bytes 1 300000", "bytes 1 300000", "deliver", "persist 2", "persist 3"]);
    cluster.run("deliver");
    assert_eq!((cluster.raft(1).commit(), cluster.raft(1).durable_index()), (4, 2));
    cluster.raft(1).compact(4);
    assert!(cluster.raft(1).first_index() <= 3, "the disk still needs entry 3");
    cluster.run("persist 1");
    cluster.raft(1).compact(4);
    assert_eq!(cluster.raft(1).first_index(), 5);
}

#[test]
fn entries_after_a_snapshot_in_transfer_are_not_compacted() {
    let mut cluster =
        with_leader(&["stop 3", "bytes 1 300000", "bytes 1 300000", "lose 1>3", "settle"]);
    for command in ["save 1", "start 3", "advance 200", "tick 1", "settle", "give 1 3 600000"] {
        cluster.run(command);
    }
    for command in ["bytes 1 300000", "bytes 1 300000", "deliver 1>2", "persist", "deliver 2>1"] {
        cluster.run(command);
    }
    assert_eq!(cluster.raft(1).commit(), 6);
    cluster.raft(1).compact(6);
    assert_eq!(cluster.raft(1).first_index(), 5);
    cluster.run("settle");
    cluster.run("settle");
    assert_eq!(cluster.log(3), "5/2 6/2");
    cluster.run("advance 100");
    cluster.run("tick 1");
    cluster.raft(1).compact(6);
    assert_eq!(cluster.raft(1).first_index(), 7, "the snapshot transfer is over");
}
