//! Tests of backlog limits when the leader's disk or a follower stalls.

use super::lab::Lab;
use super::member::id;
use crate::logic::raft::io::Body;

#[test]
fn leader_with_stalled_disk_bounds_its_backlog() {
    let mut lab = Lab::after(&["members 1 2 3", "tick 1", "settle"]);
    let propose = |lab: &mut Lab| {
        lab.text.clear();
        for command in ["bytes 1 1500000", "deliver", "persist 2", "persist 3", "deliver"] {
            lab.run(command);
        }
        !lab.text.contains("too many uncommitted changes")
    };
    let taken = (0..100).take_while(|_| propose(&mut lab)).count();
    assert_eq!(taken, 45, "64 MiB, plus the entry that crosses the limit");
    lab.run("persist 1");
    assert!(propose(&mut lab));
}

#[test]
fn bytes_in_flight_to_an_unresponsive_follower_are_bounded() {
    let mut lab = Lab::after(&["members 1 2 3", "tick 1", "settle"]);
    for _ in 0..50 {
        for command in ["bytes 1 100000", "persist 1", "deliver 1>2", "persist 2", "deliver 2>1"] {
            lab.run(command);
        }
    }
    assert_eq!(lab.raft(1).commit(), 52, "the other members still commit");
    let to_third = lab.under_way.iter().filter(|(_, to, _)| *to == id(3));
    let bytes = to_third.map(|(_, _, message)| match &message.body {
        Body::Append { entries, .. } => entries.len() * 100_000,
        _ => 0,
    });
    // The 1 MiB limit, plus the entry that crosses it.
    assert_eq!(bytes.sum::<usize>(), 1_100_000);
}
