//! Explains quorum to users: why a cluster has no leader, and why a manager may not leave.

use std::collections::BTreeMap;

use skep_base::id::NodeId;
use skep_base::time::{Span, Time};
use skep_model::address::host_of;
use skep_model::node::{NodeState, Role};
use skep_model::problem::Problem;
use skep_model::protocol::peer::ManagerAddress;

use crate::dispatcher::is_sole_manager;
use crate::manager::Manager;

/// A manager counts as missing after this long without a gossip heartbeat.
const MISSING_AFTER: Span = Span::from_secs(3);

/// Why a node may not leave without `--force`.
#[derive(Debug, PartialEq, Eq)]
pub enum LeaveRefusal {
    LastManager,
    /// Holds Docker's warning if the cluster would lose its quorum.
    Manager(String),
}

/// Names the missing managers and the remedy. Follows Docker's "no leader" message.
#[must_use]
pub fn advice(
    now: Time,
    local: NodeId,
    manager: &Manager,
    addresses: &[ManagerAddress],
    last_seen: &BTreeMap<NodeId, Time>,
) -> Problem {
    let is_online = |id: &NodeId| {
        *id == local || last_seen.get(id).is_some_and(|at| now.since(*at) < MISSING_AFTER)
    };
    let describe = |id: &NodeId| {
        let name = manager.node_name(*id);
        match addresses.iter().find(|it| it.node == *id) {
            Some(it) => format!("{name} ({})", host_of(&it.address)),
            None => name,
        }
    };
    let voters = manager.raft().members().voters.iter();
    let mut missing: Vec<String> = voters.filter(|id| !is_online(id)).map(describe).collect();
    missing.sort();
    format_advice(&missing, manager.raft().is_electing(now, MISSING_AFTER))
}

fn format_advice(missing: &[String], is_electing: bool) -> Problem {
    let problem = match missing {
        [] if is_electing => {
            Problem::new("The managers reach each other, but their election has not finished")
                .advise("check the managers' logs for slow or full disks.")
        }
        [] => Problem::new("No manager appears to be offline")
            .advise("check that they reach each other on 2377/tcp."),
        names => Problem::new(format!("Unreachable managers: {}", names.join(", ")))
            .separated_by(". ")
            .mention("Bring them back online or, if they are lost for good, run", "skep takeover")
            .advise(" on this node."),
    };
    problem.mention(" Tasks keep running, and", "skep ps").advise(" lists this node's.")
}

/// Returns the reason why this manager may not leave without `--force`. As in Docker, a manager
/// never may. The message depends on whether the remaining reachable managers would have quorum.
/// A follower passes the node states that the leader sent it.
pub(super) fn leave_refusal(
    local: NodeId,
    manager: &Manager,
    leader_states: &BTreeMap<NodeId, NodeState>,
) -> Option<LeaveRefusal> {
    let raft = manager.raft();
    let is_worker = manager.store().node(local).is_some_and(|node| node.spec.role == Role::Worker);
    if is_worker && !raft.is_participant(local) {
        // Already demoted; only the worker certificate is outstanding.
        return None;
    }
    if is_sole_manager(manager) {
        return Some(LeaveRefusal::LastManager);
    }
    if raft.leader().is_none() {
        let warning = "Doing so may lose the consensus of your cluster. ";
        return Some(LeaveRefusal::Manager(warning.to_owned()));
    }
    let states = if manager.is_leader() {
        &manager.node_states().into_iter().collect()
    } else {
        leader_states
    };
    let voters = &raft.members().voters;
    let is_reachable = |id: &&NodeId| **id == local || states.get(*id) == Some(&NodeState::Ready);
    let reachable = voters.iter().filter(is_reachable).count();
    Some(LeaveRefusal::Manager(loss_of_quorum(reachable, voters.len())))
}

/// Returns Docker's warning if leaving would lose quorum, otherwise an empty string. A manager that
/// leaves by force remains a member until it is demoted and removed.
fn loss_of_quorum(reachable: usize, all: usize) -> String {
    let left = reachable.saturating_sub(1);
    if left > all / 2 {
        return String::new();
    }
    format!(
        "Removing this node leaves {left} managers out of {all}. Without a Raft quorum your swarm \
         will be inaccessible. "
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_cluster_is_suggested_only_if_a_manager_is_missing() {
        let text =
            format_advice(&["pi2 (10.0.0.2)".to_owned(), "pi3".to_owned()], false).to_string();
        assert!(text.starts_with("Unreachable managers: pi2 (10.0.0.2), pi3. "), "{text}");
        assert!(text.contains("'skep takeover'"), "{text}");
        let text = format_advice(&[], true).to_string();
        assert!(text.contains("election") && !text.contains("2377"), "{text}");
        let text = format_advice(&[], false).to_string();
        assert!(text.contains("2377/tcp") && !text.contains("takeover"), "{text}");
    }

    #[test]
    fn leave_warns_if_reachable_managers_would_lose_quorum() {
        let warns = |reachable, all| !loss_of_quorum(reachable, all).is_empty();
        for (reachable, all, warned) in [
            (2, 2, true),
            (3, 3, false),
            (2, 3, true),
            (4, 4, false),
            (3, 4, true),
            (2, 4, true),
            (5, 5, false),
            (4, 5, false),
            (3, 5, true),
        ] {
            assert_eq!(warns(reachable, all), warned, "{reachable} of {all}");
        }
        assert!(loss_of_quorum(2, 3).contains("leaves 1 managers out of 3. Without a Raft quorum"));
    }
}
