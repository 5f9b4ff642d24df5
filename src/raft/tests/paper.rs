//! One test per claim that this implementation takes from the Raft paper (Ongaro and Ousterhout 2014)
//! and thesis (Ongaro 2014), named by section.

use super::cluster::TestCluster;
use super::member::id;
use crate::io::{Body, Entry, Input, Message, PROPOSAL_BYTES_MAX, Payload, ProposeError, Write};
use crate::read::READS_MAX;

/// Three members; 1 leads in term 2 with entries 1 and 2, all durable.
pub(super) fn with_leader(more: &[&str]) -> TestCluster {
    let mut cluster = TestCluster::from_commands(&["members 1 2 3", "tick 1", "settle"]);
    assert_eq!(cluster.leaders(), [1]);
    for command in more {
        cluster.text.clear();
        cluster.run(command);
    }
    cluster
}

/// Members 1, 2 and 3 with these logs after entry 1.
fn with_logs(logs: [&str; 3]) -> TestCluster {
    let mut cluster = TestCluster::from_commands(&["members 1 2 3", "stop 1", "stop 2", "stop 3"]);
    for (number, log) in (1..).zip(logs) {
        cluster.run(&format!("entries {number} {log}"));
        cluster.run(&format!("start {number}"));
    }
    cluster
}

#[test]
fn paper_5_1_terms_never_go_down_and_a_stale_leader_learns_of_a_newer_one() {
    let mut cluster = with_leader(&["say 2 1 9 heartbeat 2"]);
    assert_eq!(cluster.raft(2).term(), 9);
    cluster.run("say 2 1 3 heartbeat 2");
    assert_eq!(cluster.raft(2).term(), 9);
    assert!(cluster.text.contains("2 to 1: t9 heartbeat reply"), "{}", cluster.text);
    cluster.run("deliver");
    assert_eq!((cluster.leaders(), cluster.raft(1).term()), (vec![], 9));
}

#[test]
fn paper_5_2_one_vote_in_a_term_also_after_a_restart() {
    let mut cluster = with_leader(&["advance 900", "say 2 3 7 vote 9/9", "persist 2"]);
    assert!(cluster.text.contains("2 to 3: t7 vote granted"));
    for again in ["say 2 1 7 vote 9/9", "stop 2", "start 2", "say 2 1 7 vote 9/9", "persist 2"] {
        cluster.run(again);
    }
    assert!(!cluster.text.contains("2 to 1: t7 vote granted"), "{}", cluster.text);
    cluster.text.clear();
    cluster.run("say 2 3 7 vote 9/9");
    assert!(cluster.text.contains("2 to 3: t7 vote granted"), "the same candidate asks again");
}

#[test]
fn paper_5_2_vote_is_sent_only_when_durable() {
    let mut cluster = with_leader(&["advance 900", "say 2 3 7 vote 9/9"]);
    assert!(!cluster.text.contains("granted"));
    cluster.run("persist 2");
    assert!(cluster.text.contains("2 to 3: t7 vote granted"));
}

#[test]
fn paper_5_2_a_candidate_needs_a_majority_and_its_own_durable_vote() {
    let mut cluster = TestCluster::from_commands(&[
        "members 1 2 3 4 5",
        "tick 1",
        "deliver",
        "deliver",
        "deliver",
    ]);
    cluster.run("persist 2");
    cluster.run("persist 3");
    cluster.run("persist 4");
    cluster.run("deliver");
    assert_eq!(cluster.leaders(), [] as [u64; 0], "its own vote is not durable");
    cluster.run("persist 1");
    assert_eq!(cluster.leaders(), [1]);
    let mut cluster = TestCluster::from_commands(&[
        "members 1 2 3 4 5",
        "tick 1",
        "deliver",
        "deliver",
        "deliver",
    ]);
    for command in ["persist 1", "persist 2", "deliver"] {
        cluster.run(command);
    }
    assert_eq!(cluster.leaders(), [] as [u64; 0], "two of five");
    cluster.run("persist 3");
    cluster.run("deliver");
    assert_eq!(cluster.leaders(), [1]);
}

#[test]
fn paper_5_2_a_candidate_follows_a_leader_of_its_term() {
    let mut cluster =
        TestCluster::from_commands(&["members 1 2 3", "tick 1", "deliver", "deliver"]);
    assert_eq!(cluster.raft(1).term(), 2);
    cluster.run("say 1 3 2 heartbeat 1");
    cluster.run("settle");
    assert_eq!(cluster.leaders(), [] as [u64; 0]);
    assert_eq!(cluster.raft(1).leader().map(|it| it.0.0), Some(3));
}

#[test]
fn paper_5_2_a_split_vote_ends_with_an_election_in_a_later_term() {
    let mut cluster = with_logs(["", "", ""]);
    // Both campaign at once, so the third member's vote would decide.
    for member in [1, 2] {
        cluster.run(&format!("say {member} 3 1 heartbeat 1"));
        cluster.run(&format!("say {member} 3 1 timeout"));
    }
    cluster.run("stop 3");
    cluster.run("settle");
    let terms = [cluster.raft(1).term(), cluster.raft(2).term()];
    assert_eq!((cluster.leaders(), terms), (vec![], [2, 2]), "{}", cluster.text);
    for _ in 0..4 {
        cluster.run("tick 1");
        cluster.run("settle");
    }
    assert_eq!(cluster.leaders(), [1], "{}", cluster.text);
    assert!(cluster.raft(1).term() > 2);
}

#[test]
fn paper_5_3_a_leader_appends_only() {
    let mut cluster = with_leader(&["propose 1 a", "settle"]);
    // A message from a second leader in the same term is bogus and is ignored.
    cluster.run("say 1 2 2 append 2/2 3/2 4/2");
    cluster.run("persist");
    assert_eq!((cluster.log(1).as_str(), cluster.leaders()), ("1/1 2/2 3/2", vec![1]));
}

#[test]
fn paper_5_2_election_timeouts_are_randomized() {
    let mut cluster = TestCluster::from_commands(&["members 1 2 3"]);
    let mut seen = std::collections::BTreeSet::new();
    for _ in 0..20 {
        for number in 1..=3 {
            cluster.run(&format!("say {number} {} 1 heartbeat 1", number % 3 + 1));
            let wait =
                cluster.raft(number).deadline().expect("a follower waits").0 - now_micros(&cluster);
            assert!((500_000..=800_000).contains(&wait), "{wait}");
            seen.insert(wait);
        }
    }
    assert!(seen.len() > 50, "{seen:?}");
}

fn now_micros(cluster: &TestCluster) -> u64 {
    cluster.now.0
}

#[test]
fn paper_5_3_an_entry_is_committed_once_a_majority_has_it_durable() {
    let mut cluster = with_leader(&["propose 1 a", "deliver", "persist 2", "deliver"]);
    assert_eq!(cluster.raft(1).commit(), 2, "the leader's own log counts only when it is durable");
    cluster.run("persist 1");
    assert_eq!(cluster.raft(1).commit(), 3);
    let mut cluster = with_leader(&["propose 1 a", "persist 1"]);
    assert_eq!(cluster.raft(1).commit(), 2, "one of three");
    for command in ["deliver", "persist 3", "deliver"] {
        cluster.run(command);
    }
    assert_eq!(cluster.raft(1).commit(), 3);
}

#[test]
fn paper_5_3_entries_are_acknowledged_only_when_durable() {
    let mut cluster = with_leader(&["propose 1 a", "deliver"]);
    assert!(!cluster.text.contains("append ok"));
    cluster.run("persist 2");
    assert!(cluster.text.contains("2 to 1: t2 append ok 3"));
}

#[test]
fn paper_5_3_follower_rejects_an_append_with_a_gap() {
    let mut cluster = with_leader(&["say 2 1 2 append 3/2 4/2"]);
    assert!(cluster.text.contains("append rejected 3"));
    assert_eq!(cluster.log(2), "1/1 2/2");
}

#[test]
fn paper_5_3_figure_7_every_follower_ends_with_the_leaders_log() {
    // The logs of figure 7's leader and six followers, after entry 1.
    let leader = "2/1 3/1 4/4 5/4 6/5 7/5 8/6 9/6 10/6";
    let followers = [
        "2/1 3/1 4/4 5/4 6/5 7/5 8/6 9/6",
        "2/1 3/1 4/4",
        "2/1 3/1 4/4 5/4 6/5 7/5 8/6 9/6 10/6 11/6",
        "2/1 3/1 4/4 5/4 6/5 7/5 8/6 9/6 10/6 11/7 12/7",
        "2/1 3/1 4/4 5/4 6/4 7/4",
        "2/1 3/1 4/2 5/2 6/2 7/3 8/3 9/3 10/3 11/3",
    ];
    for follower in followers {
        let mut cluster = with_logs([leader, leader, follower]);
        for number in 1..=3 {
            cluster.run(&format!("stop {number}"));
        }
        // The new leader's term is 8, as in the figure.
        for number in 1..=2 {
            cluster.member(number).disk.hard_state.term = 7;
            cluster.run(&format!("start {number}"));
        }
        for command in ["tick 1", "settle"] {
            cluster.run(command);
        }
        assert_eq!((cluster.leaders(), cluster.raft(1).term()), (vec![1], 8));
        for command in ["start 3", "advance 300", "tick 1", "settle"] {
            cluster.run(command);
        }
        let all = format!("1/1 {leader} 11/8");
        assert_eq!((cluster.log(1), cluster.log(3)), (all.clone(), all), "{follower}");
    }
}

#[test]
fn paper_5_3_stale_append_does_not_truncate() {
    let mut cluster = with_leader(&["propose 1 a", "propose 1 b", "settle"]);
    cluster.run("say 2 1 2 append 2/2 3/2");
    assert_eq!(cluster.log(2), "1/1 2/2 3/2 4/2");
    assert!(cluster.text.contains("2 to 1: t2 append ok 4"), "{}", cluster.text);
}

#[test]
fn paper_5_4_1_no_vote_for_a_log_that_is_behind() {
    let table = [("3/3", true), ("4/3", true), ("2/4", true), ("2/3", false), ("9/2", false)];
    for (last, granted) in table {
        let mut cluster = with_logs(["2/2 3/3", "2/2 3/3", "2/2 3/3"]);
        cluster.run(&format!("say 2 3 9 vote {last}"));
        cluster.run("persist 2");
        assert_eq!(cluster.text.contains("2 to 3: t9 vote granted"), granted, "{last}");
    }
}

#[test]
fn paper_5_4_2_figure_8_an_old_terms_entry_is_not_committed_by_counting() {
    let mut cluster = with_logs(["2/2", "2/2", ""]);
    for command in ["tick 1", "settle"] {
        cluster.run(command);
    }
    assert_eq!((cluster.leaders(), cluster.raft(1).term()), (vec![1], 3));
    let mut cluster = with_logs(["2/2", "2/2", ""]);
    for command in ["tick 1", "deliver", "deliver", "deliver", "persist", "deliver", "lose"] {
        cluster.run(command);
    }
    cluster.run("persist 1");
    cluster.run("say 1 2 3 ok 2");
    assert_eq!(cluster.raft(1).commit(), 1, "on a majority, but of term 2");
    cluster.run("say 1 2 3 ok 3");
    assert_eq!(cluster.raft(1).commit(), 3);
}

#[test]
fn paper_5_5_duplicate_messages_are_idempotent() {
    let mut cluster = with_leader(&["propose 1 a", "repeat 1>2", "repeat 1>3", "settle"]);
    assert_eq!((cluster.log(2), cluster.log(3)), ("1/1 2/2 3/2".into(), "1/1 2/2 3/2".into()));
    assert_eq!(cluster.raft(1).commit(), 3);
}

#[test]
fn follower_with_stalled_disk_bounds_its_backlog() {
    let mut cluster = with_leader(&[]);
    let now = cluster.now;
    for index in 3..60 {
        let payload = Payload::Command(vec![0; PROPOSAL_BYTES_MAX].into());
        let entries = vec![Entry { index, term: 2, payload }];
        let (previous_index, previous_term) = (index - 1, 2);
        let body = Body::Append { previous_index, previous_term, entries, commit: 0 };
        let message = Message { epoch: 1, term: 2, body };
        cluster.member(2).step(now, Input::Message { from: id(1), message });
    }
    assert_eq!(cluster.raft(2).last_index(), 45, "64 MiB and one entry");
    cluster.run("persist 2");
    assert_eq!(cluster.raft(2).durable_index(), 45);
}

#[test]
fn demoted_member_is_not_reported_as_caught_up() {
    let mut cluster = with_leader(&["demote 1 3"]);
    cluster.run("settle");
    assert!(!cluster.text.contains("caught up"), "it must not be promoted again: {}", cluster.text);
}

#[test]
fn candidate_campaigns_with_its_last_durable_index() {
    // It may crash and campaign again in the same term, so an earlier grant must remain valid.
    let mut cluster = with_leader(&["propose 1 a", "deliver", "lose", "advance 900", "tick 2"]);
    assert_eq!(cluster.raft(2).last_index(), 3);
    assert!(cluster.text.contains("2 to 3: t3 pre-vote last 2/2"), "{}", cluster.text);
    for command in ["deliver", "deliver"] {
        cluster.run(command);
    }
    assert!(!cluster.text.contains("vote last 3/2"));
}

#[test]
fn paper_8_a_leader_reads_only_after_an_entry_of_its_own_term() {
    let mut cluster =
        TestCluster::from_commands(&["members 1 2 3", "tick 1", "deliver", "deliver", "deliver"]);
    for command in ["persist", "deliver", "read 1 5", "deliver", "deliver"] {
        cluster.run(command);
    }
    assert_eq!(cluster.leaders(), [1]);
    assert!(!cluster.text.contains("read 5 at"), "confirmed, but nothing of term 2 is committed");
    cluster.run("settle");
    assert!(cluster.text.contains("1 read 5 at 2"));
}

#[test]
fn paper_8_a_read_needs_a_majority_that_still_follows() {
    let cluster = with_leader(&["read 1 5", "lose 1>2", "settle"]);
    assert!(cluster.text.contains("1 read 5 at 2"), "one follower is enough");
    let cluster = with_leader(&["read 1 5", "lose", "settle", "advance 800", "tick 1"]);
    assert!(cluster.text.contains("1 read 5 failed"), "{}", cluster.text);
}

#[test]
fn thesis_3_10_leadership_is_handed_over_with_the_whole_log() {
    let mut cluster = with_leader(&["propose 1 a", "transfer 1 3"]);
    assert!(!cluster.text.contains("timeout now"), "3 lacks the entry");
    assert_eq!(
        cluster.raft(1).propose(skep_base::time::Time(0), [0].as_slice().into()),
        Err(ProposeError::Transferring)
    );
    cluster.run("settle");
    assert_eq!(cluster.leaders(), [3]);
}

#[test]
fn thesis_4_1_one_change_at_a_time_and_from_the_entry_on() {
    let mut cluster = with_leader(&["add 1 4"]);
    assert!(cluster.raft(1).members().contains(id(4)), "before it is committed");
    cluster.run("add 1 5");
    assert!(cluster.text.contains("another change"));
    cluster.run("settle");
    cluster.run("add 1 5");
    assert!(cluster.raft(1).members().contains(id(5)));
}

#[test]
fn thesis_4_1_corrected_no_change_before_an_entry_of_the_own_term_is_committed() {
    let mut cluster =
        TestCluster::from_commands(&["members 1 2 3", "tick 1", "deliver", "deliver", "deliver"]);
    for command in ["persist", "deliver", "add 1 4"] {
        cluster.run(command);
    }
    assert_eq!(cluster.leaders(), [1]);
    assert!(cluster.text.contains("another change"), "{}", cluster.text);
}

#[test]
fn thesis_4_2_2_a_leader_that_removes_itself_leads_until_that_is_committed() {
    let mut cluster = with_leader(&["remove 1 1"]);
    assert_eq!(cluster.leaders(), [1]);
    cluster.run("persist 1");
    cluster.run("deliver");
    cluster.run("persist 2");
    cluster.run("deliver");
    assert_eq!(cluster.leaders(), [1], "one of the two that are left; its own log does not count");
    cluster.run("settle");
    assert!(cluster.text.contains("1 removed"));
    assert!(!cluster.leaders().contains(&1) && cluster.leaders().len() == 1, "handed over");
}

#[test]
fn thesis_4_2_3_a_removed_member_disturbs_nobody() {
    let mut cluster = with_leader(&["say 2 3 9 vote 9/9", "say 1 3 9 vote 9/9"]);
    assert_eq!((cluster.leaders(), cluster.raft(2).term()), (vec![1], 2));
}

#[test]
fn thesis_6_2_leader_without_quorum_steps_down() {
    let cluster = with_leader(&["advance 799", "tick 1"]);
    assert_eq!(cluster.leaders(), [1]);
    let cluster = with_leader(&["advance 900", "tick 1"]);
    assert_eq!(cluster.leaders(), [] as [u64; 0]);
}

#[test]
fn thesis_9_6_a_pre_vote_changes_no_term() {
    let mut cluster = with_leader(&["advance 900", "tick 3"]);
    let before = (cluster.raft(3).term(), cluster.raft(2).term());
    cluster.run("deliver 3>2");
    assert!(cluster.text.contains("2 to 3: t3 pre-vote granted"));
    assert_eq!((before, cluster.raft(2).term()), ((2, 2), 2));
    assert!(cluster.member(2).pending_writes.is_empty(), "nothing is written");
}

#[test]
fn granting_a_vote_delays_own_campaign() {
    for request in ["deliver 3>2", "say 2 3 9 vote 9/9"] {
        let mut cluster = with_leader(&["advance 900", "tick 3", request]);
        let wait = cluster.raft(2).deadline().expect("a follower waits").0 - now_micros(&cluster);
        assert!(wait >= 50_000, "{request}: {wait}");
    }
}

#[test]
fn thesis_10_2_the_leader_sends_and_writes_in_parallel_and_pipelines() {
    let mut cluster = with_leader(&["propose 1 a", "propose 1 b", "propose 1 c"]);
    assert_eq!(cluster.in_flight.len(), 6, "three appends to each of two, no answer yet");
    assert_eq!(cluster.member(1).pending_writes.len(), 3);
    cluster.run("settle");
    assert_eq!(cluster.raft(1).commit(), 5);
}

#[test]
fn nothing_is_written_while_nothing_changes() {
    let mut cluster = with_leader(&["propose 1 a", "settle"]);
    for _ in 0..50 {
        cluster.text.clear();
        cluster.run("tick 1");
        cluster.run("settle");
        assert!(!cluster.text.contains("persist"), "{}", cluster.text);
    }
    let mut cluster =
        TestCluster::from_commands(&["fresh 1", "bootstrap 1", "settle", "stop 1", "start 1"]);
    assert_eq!(cluster.raft(1).deadline(), None, "a sole voter waits for nothing");
    assert!(cluster.member(1).pending_writes.is_empty(), "and writes nothing when it starts");
}

#[test]
fn proposals_are_batched_into_one_write() {
    let mut cluster = with_leader(&[]);
    let now = cluster.now;
    let mut out = Vec::new();
    for byte in 0..5u8 {
        cluster.raft(1).propose(now, [byte].as_slice().into()).expect("accepted");
    }
    cluster.raft(1).flush(now, &mut out);
    cluster.member(1).handle_outputs(&out);
    let writes = &cluster.member(1).pending_writes;
    assert!(
        matches!(writes.front(), Some((_, Write::Log { entries, .. })) if entries.len() == 5),
        "{writes:?}"
    );
}

#[test]
fn limits_refuse_and_change_nothing() {
    let mut cluster = with_leader(&[]);
    cluster.run(&format!("bytes 1 {}", (3 << 19) + 1));
    assert!(cluster.text.contains("the limit is"));
    for _ in 0..20 {
        cluster.run("bytes 1 100000");
    }
    assert!(cluster.text.contains("too many uncommitted changes"));
    assert_eq!(cluster.raft(1).last_index(), 12, "the limit is 1 MiB");
    cluster.text.clear();
    for number in 0..=READS_MAX {
        cluster.run(&format!("read 1 {number}"));
    }
    assert_eq!(cluster.text.matches("failed").count(), 1);
}

/// Entry 1 makes member 1 the only voter. A leader of term 5 may have sent it to a new log.
#[test]
fn thesis_4_1_a_member_that_replays_its_time_as_sole_voter_does_not_lead() {
    for (term, vote, leads) in [(5, None, false), (5, Some(id(1)), true), (1, None, true)] {
        let mut cluster = TestCluster::from_commands(&["members 1", "stop 1"]);
        let disk = &mut cluster.members.get_mut(&id(1)).unwrap().disk;
        (disk.hard_state.term, disk.hard_state.vote, disk.truncated_after) = (term, vote, Some(0));
        for command in ["start 1", "settle"] {
            cluster.run(command);
        }
        if cluster.raft(1).deadline().is_some() {
            cluster.run("tick 1");
            cluster.run("settle");
        }
        assert_eq!(cluster.leaders() == [1], leads, "{term} {vote:?}");
    }
}
