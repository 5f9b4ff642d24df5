//! The leader's log lines about the state of nodes.

use std::collections::BTreeMap;

use log::Level;
use skep_base::id::NodeId;
use skep_base::time::Time;
use skep_model::node::NodeState;
use skep_model::protocol::peer::CloseReason;

use crate::manager::Manager;

/// The state changes that are still to be logged.
#[derive(Debug, Default)]
pub(super) struct NodeLog {
    /// The state that was last logged for each node.
    states: BTreeMap<NodeId, NodeState>,
    /// Emptied in each turn of the event loop.
    pending: Vec<(NodeId, NodeState, CloseReason)>,
}

impl NodeLog {
    /// Records a node's state. `Unknown` is logged only for a node that was ready: it is normal
    /// while a node joins, returns or looks for a new leader.
    pub(super) fn record(&mut self, node: NodeId, state: NodeState, reason: CloseReason) {
        let last = self.states.get(&node).copied();
        let expected = state == NodeState::Unknown && last != Some(NodeState::Ready);
        if last != Some(state) && !expected {
            self.states.insert(node, state);
            self.pending.push((node, state, reason));
        }
    }

    /// Forgets a node that was removed.
    pub(super) fn forget(&mut self, node: NodeId) {
        self.states.remove(&node);
    }

    /// The lines for the changes since the last call, which `manager` must have processed.
    pub(super) fn lines(&mut self, now: Time, manager: &Manager) -> Vec<(Level, String)> {
        let line = |(node, state, reason)| {
            let (level, text) = match (state, reason) {
                (NodeState::Ready, _) => (Level::Info, "Ready"),
                (NodeState::Unknown, CloseReason::Restart) => {
                    (Level::Info, "Unknown: its daemon stopped; its tasks keep running")
                }
                (NodeState::Unknown, CloseReason::Silent | CloseReason::Shutdown) => {
                    (Level::Warn, "Unknown: the connection to its daemon was lost")
                }
                (NodeState::Down, CloseReason::Shutdown) => {
                    (Level::Info, "Down: it shut down or left")
                }
                (NodeState::Down, CloseReason::Silent | CloseReason::Restart) => {
                    (Level::Warn, "Down: it does not respond")
                }
            };
            let mut text = format!("node {} ({node}) is {text}", manager.node_name(node));
            if let Some(at) = manager.eviction_time(node).filter(|_| state == NodeState::Down) {
                let secs = at.since(now).as_std().as_secs_f64();
                text.push_str(&format!("; its tasks stay there for another {secs:.0}s"));
            }
            (level, text)
        };
        self.pending.drain(..).map(line).collect()
    }
}
