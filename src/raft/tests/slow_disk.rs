//! Tests of a leader whose disk stalls or fails, or whose follower stalls.

use super::cluster::TestCluster;
use super::member::id;
use crate::Raft;
use crate::io::{Body, Input, Output};

#[test]
fn leader_with_stalled_disk_bounds_its_backlog() {
    let mut cluster = TestCluster::from_commands(&["members 1 2 3", "tick 1", "settle"]);
    let propose = |cluster: &mut TestCluster| {
        cluster.text.clear();
        for command in ["bytes 1 1500000", "deliver", "persist 2", "persist 3", "deliver"] {
            cluster.run(command);
        }
        !cluster.text.contains("too many uncommitted changes")
    };
    let accepted = (0..100).take_while(|_| propose(&mut cluster)).count();
    assert_eq!(accepted, 45, "64 MiB, plus the entry that crosses the limit");
    cluster.run("persist 1");
    assert!(propose(&mut cluster));
}

/// Runs three members for `millis`. Only those in `disks` complete their writes.
fn run_with_disks(cluster: &mut TestCluster, millis: u64, disks: &[u64]) {
    for _ in 0..millis / 50 {
        cluster.run("advance 50");
        for number in 1..=3 {
            let now = cluster.now;
            if cluster
                .member(number)
                .raft
                .as_ref()
                .and_then(Raft::deadline)
                .is_some_and(|at| at <= now)
            {
                cluster.run(&format!("tick {number}"));
            }
        }
        disks.iter().for_each(|number| cluster.run(&format!("persist {number}")));
        (0..4).for_each(|_| cluster.run("deliver"));
    }
}

#[test]
fn leader_with_stalled_disk_stays_until_its_backlog_is_large() {
    let mut cluster = TestCluster::from_commands(&["members 1 2 3", "tick 1", "settle"]);
    cluster.run("propose 1 a");
    run_with_disks(&mut cluster, 60_000, &[2, 3]);
    assert_eq!((cluster.leaders(), cluster.raft(1).commit()), (vec![1], 3));
    for _ in 0..23 {
        assert_eq!(cluster.leaders(), [1]);
        cluster.run("bytes 1 1500000");
        run_with_disks(&mut cluster, 200, &[2, 3]);
    }
    run_with_disks(&mut cluster, 1_000, &[2, 3]);
    assert!(matches!(cluster.leaders()[..], [2 | 3]), "{:?}", cluster.leaders());
}

#[test]
fn votes_that_take_three_seconds_to_sync_elect_a_leader() {
    for fast_disks in [&[][..], &[2], &[3]] {
        let mut cluster =
            TestCluster::from_commands(&["members 1 2 3", "tick 1", "settle", "stop 1"]);
        for _ in 0..4 {
            run_with_disks(&mut cluster, 2_950, fast_disks);
            run_with_disks(&mut cluster, 50, &[2, 3]);
        }
        assert_eq!(cluster.leaders().len(), 1, "{fast_disks:?}");
        assert!(cluster.raft(2).term() <= 5, "{fast_disks:?}: term {}", cluster.raft(2).term());
    }
}

#[test]
fn bytes_in_flight_to_an_unresponsive_follower_are_bounded() {
    let mut cluster = TestCluster::from_commands(&["members 1 2 3", "tick 1", "settle"]);
    for _ in 0..50 {
        for command in ["bytes 1 100000", "persist 1", "deliver 1>2", "persist 2", "deliver 2>1"] {
            cluster.run(command);
        }
    }
    assert_eq!(cluster.raft(1).commit(), 52, "the other members still commit");
    let to_third = cluster.in_flight.iter().filter(|(_, to, _)| *to == id(3));
    let bytes = to_third.map(|(_, _, message)| match &message.body {
        Body::Append { entries, .. } => entries.len() * 100_000,
        _ => 0,
    });
    // The 1 MiB limit, plus the entry that crosses it.
    assert_eq!(bytes.sum::<usize>(), 1_100_000);
}

#[test]
fn pending_reads_fail_when_a_failed_write_undoes_a_promotion() {
    let script = "fresh 1,bootstrap 1,persist 1,fresh 2,add 1 2,settle,tick 1,settle,tick 1,\
                  settle,promote 1 2,read 1 7";
    let mut cluster = TestCluster::from_commands(&script.split(',').collect::<Vec<_>>());
    let leader = cluster.members.get_mut(&id(1)).expect("a member");
    let ticket = leader.pending_writes[0].0;
    let out = leader.step(cluster.now, Input::PersistFailed { ticket });
    assert!(out.iter().any(|it| matches!(it, Output::ReadFailed { .. })), "{out:?}");
}
