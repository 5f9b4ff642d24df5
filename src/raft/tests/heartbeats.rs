//! Tests of the heartbeat interval.

use super::cluster::TestCluster;

/// Milliseconds until the next heartbeat, after running `commands` 1 ms after the previous one.
fn next_after(commands: &[&str]) -> u64 {
    let mut cluster =
        TestCluster::from_commands(&["members 1 2 3", "tick 1", "settle", "tick 1", "advance 1"]);
    commands.iter().for_each(|command| cluster.run(command));
    let now = cluster.now.0;
    (cluster.raft(1).deadline().expect("a heartbeat deadline").0 - now) / 1_000
}

#[test]
fn heartbeats_slow_down_when_idle_and_speed_up_after_loss() {
    assert_eq!(next_after(&["settle"]), 249);
    assert_eq!(next_after(&["lose"]), 99);
    assert_eq!(next_after(&["lose 1>3", "settle"]), 99, "one lost heartbeat is enough");
    // The followers do not know the new commit index yet.
    assert_eq!(next_after(&["settle", "propose 1 a", "settle"]), 99);
}
