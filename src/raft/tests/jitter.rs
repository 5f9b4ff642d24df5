//! Tests of the timeouts after late messages, and of a leader's confirmation.

use super::cluster::TestCluster;
use super::member::id;

/// Member 1 leads. Its last heartbeats have been answered.
fn idle_cluster() -> TestCluster {
    TestCluster::from_commands(&["members 1 2 3", "tick 1", "settle", "tick 1", "settle"])
}

fn run(cluster: &mut TestCluster, commands: &str) {
    commands.split(',').for_each(|command| cluster.run(command));
}

fn election_timeout_millis(cluster: &mut TestCluster, member: u64) -> u64 {
    let now = cluster.now;
    cluster.raft(member).deadline().expect("an election deadline").since(now).0 / 1_000
}

fn is_confirmed(cluster: &mut TestCluster) -> bool {
    let now = cluster.now;
    now < cluster.raft(1).confirmed_until()
}

#[test]
fn a_late_heartbeat_raises_the_election_timeout_without_a_false_alarm() {
    let mut cluster = idle_cluster();
    assert!(election_timeout_millis(&mut cluster, 2) <= 800);
    run(&mut cluster, "advance 450,tick 1,settle");
    assert!((900..=1_200).contains(&election_timeout_millis(&mut cluster, 2)));
}

#[test]
fn a_deposed_leader_counts_as_jitter_only_if_it_was_alive() {
    for (returns, is_raised) in [("tick 1", true), ("stop 1,start 1", false)] {
        let mut cluster = idle_cluster();
        // The heartbeats of member 1 are held back during the election.
        run(&mut cluster, "tick 1");
        let held = std::mem::take(&mut cluster.in_flight);
        run(&mut cluster, "advance 800,tick 2");
        for _ in 0..5 {
            run(&mut cluster, "deliver 2>3,persist,deliver 3>2,lose 2>1");
        }
        assert!(cluster.raft(2).is_leader());
        if is_raised {
            cluster.in_flight.extend(held);
        }
        run(&mut cluster, returns);
        run(&mut cluster, "settle,tick 2,settle");
        assert_eq!(election_timeout_millis(&mut cluster, 3) > 800, is_raised, "{returns}");
    }
}

#[test]
fn jitter_delays_check_quorum_but_not_the_end_of_the_confirmation() {
    let mut cluster = idle_cluster();
    run(&mut cluster, "tick 1,advance 500,settle,tick 1,settle");
    run(&mut cluster, "advance 799");
    assert!(is_confirmed(&mut cluster));
    run(&mut cluster, "advance 1");
    assert!(!is_confirmed(&mut cluster));
    run(&mut cluster, "advance 900,tick 1,lose");
    assert_eq!(cluster.leaders(), [1]);
    run(&mut cluster, "advance 1000,tick 1");
    assert_eq!(cluster.leaders(), [0; 0]);
}

#[test]
fn a_leader_that_has_lost_its_quorum_campaigns_without_the_margin() {
    let mut cluster = idle_cluster();
    run(&mut cluster, "tick 1,advance 2000,settle,tick 1,settle");
    run(&mut cluster, "advance 8400,tick 1,lose");
    assert_eq!(cluster.leaders(), [0; 0]);
    assert!((500..=800).contains(&election_timeout_millis(&mut cluster, 1)));
}

#[test]
fn only_a_prompt_response_confirms_a_leader_again() {
    let mut cluster = idle_cluster();
    run(&mut cluster, "tick 1,deliver,advance 2000,deliver");
    assert!(cluster.raft(1).is_leader() && !is_confirmed(&mut cluster), "old responses");
    run(&mut cluster, "deliver,advance 500,deliver");
    assert!(!is_confirmed(&mut cluster), "late responses to the new round");
    run(&mut cluster, "deliver,advance 499,deliver");
    assert!(is_confirmed(&mut cluster));
}

#[test]
fn followers_do_not_wait_for_a_leader_that_has_stepped_down() {
    let mut cluster = idle_cluster();
    // The last heartbeats of member 1 are held back until it has stepped down.
    run(&mut cluster, "tick 1");
    let held = std::mem::take(&mut cluster.in_flight);
    run(&mut cluster, "advance 3000,tick 1,lose");
    assert_eq!(cluster.leaders(), [0; 0]);
    cluster.in_flight.extend(held);
    run(&mut cluster, "deliver,lose");
    assert!(election_timeout_millis(&mut cluster, 2) >= 8_000);
    run(&mut cluster, "tick 1,settle");
    assert_eq!(cluster.leaders(), [1]);
}

#[test]
fn a_pre_vote_from_before_its_election_does_not_depose_the_leader() {
    let mut cluster = TestCluster::from_commands(&["members 1 2 3", "tick 1"]);
    let late = cluster.in_flight.clone();
    run(&mut cluster, "settle");
    cluster.in_flight.extend(late);
    run(&mut cluster, "settle");
    assert_eq!(cluster.raft(2).leader(), Some(id(1)));
}

#[test]
fn a_gap_that_the_longest_timeout_covers_raises_the_timeout() {
    let mut cluster = idle_cluster();
    run(&mut cluster, "tick 1,advance 7700,deliver");
    assert!(election_timeout_millis(&mut cluster, 2) >= 8_000);
}
