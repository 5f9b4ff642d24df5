//! What a manager reports while its cluster has no leader.

use crate::base::id::NodeId;
use crate::base::time::Span;
use crate::daemon::event_loop::EventLoop;
use crate::daemon::sessions::addresses::host_of;

/// A manager counts as missing after this long without a gossip heartbeat.
const MISSING_AFTER: Span = Span::from_secs(3);

impl EventLoop {
    /// Names the missing managers and the remedy. Follows Docker's "no leader" message.
    pub(in crate::daemon) fn quorum_advice(&self) -> String {
        let Some(seat) = &self.node.seat else { return advice(&[]) };
        let (now, heard) = (self.clock.mono(), self.gossip.last_seen());
        let is_online = |id: &NodeId| {
            *id == self.node.id || heard.get(id).is_some_and(|at| now.since(*at) < MISSING_AFTER)
        };
        let describe = |id: &NodeId| {
            let name = seat.manager.node_name(*id);
            match self.own.managers.iter().find(|manager| manager.node == *id) {
                Some(manager) => format!("{name} ({})", host_of(&manager.address)),
                None => name,
            }
        };
        let voters = seat.manager.raft().members().voters.iter();
        let mut missing: Vec<String> = voters.filter(|id| !is_online(id)).map(describe).collect();
        missing.sort();
        advice(&missing)
    }
}

fn advice(missing: &[String]) -> String {
    let remedy = match missing {
        [] => "No manager appears to be offline: check that they reach each other on 2377/tcp."
            .to_owned(),
        names => format!(
            "Unreachable managers: {}. Bring them back online or, if they are lost for good, run \
             'skep init --force-new-cluster' on this node.",
            names.join(", ")
        ),
    };
    format!("{remedy} Tasks keep running; 'skep node ps --local' lists those on this node.")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_cluster_is_suggested_only_if_a_manager_is_missing() {
        let text = advice(&["pi2 (10.0.0.2)".to_owned(), "pi3".to_owned()]);
        assert!(text.starts_with("Unreachable managers: pi2 (10.0.0.2), pi3. "), "{text}");
        assert!(text.contains("'skep init --force-new-cluster'"), "{text}");
        let text = advice(&[]);
        assert!(text.contains("2377/tcp") && !text.contains("--force-new-cluster"), "{text}");
    }
}
