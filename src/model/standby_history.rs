//! How a standby's restore points survive a promotion that has no last round.
//!
//! The undo logs of the points apply only to the files of the newest point, and a promotion gives
//! those files to the services. After a switchover, the old holder still has the same files. After
//! any other promotion no node would have them, so the standby's node first copies them. That copy
//! and the logs are the *kept history*. It stays on the promoted node until the new standby has
//! received it, and then continues there as an ordinary history.

use serde::{Deserialize, Serialize};
use skep_base::id::NodeId;
use skep_base::time::Span;

use crate::problem::Problem;
use crate::standby::Round;

/// The feature level from which a promotion keeps the history.
pub const LEVEL: u32 = 14;

/// The longest time by which keeping the history may delay a promotion.
pub const DELAY_MAX: Span = Span::from_secs(30);

/// The part of a standby's record that concerns its restore points.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// Of the promotion in progress.
    pub policy: HistoryPolicy,
    pub kept: Option<KeptHistory>,
    /// Why the points from before the last promotion were lost. Adding the standby again clears it.
    pub loss: Problem,
}

crate::named_enum! {
    /// What a promotion does with the restore points.
    HistoryPolicy {
        /// The promotion does not try to keep them.
        #[default]
        Discard = "discard",
        /// The promotion continues without them if it cannot keep them.
        Prefer = "prefer",
        /// The promotion aborts if it cannot keep them.
        Require = "require",
    }
}

/// A history that a promoted node has kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptHistory {
    pub node: NodeId,
    /// The history was delivered to the standby or given up, and the node has yet to delete it.
    pub is_obsolete: bool,
}

/// What the coordinator has learned about a history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HistoryEvent {
    /// The standby has stored the kept history.
    Delivered,
    /// The history cannot be kept or delivered, for this reason. A promotion then continues.
    Lost(Problem),
    /// The promoted node no longer has the history.
    Deleted,
}

/// What the leader asks of a node about a kept history. Every request is safe to repeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HistoryAction {
    /// Copies the history before a promotion. Refused if that needs more room than the disk has, or
    /// more than this time.
    Keep(Span),
    /// Adds the state before a restore to the kept history.
    ReceiveRound(Round),
    /// Removes the points that this round would remove.
    Thin(Round),
    /// Sends the points, with the files of the newest one.
    Send,
    /// Stores them as the standby's copy.
    Receive,
    Delete,
}

impl History {
    /// The record of a new standby whose history is on this promoted node.
    #[must_use]
    pub fn kept_on(node: NodeId) -> Self {
        Self { kept: Some(KeptHistory { node, is_obsolete: false }), ..Self::default() }
    }

    /// The promoted node that has the restore points, until the standby has received them.
    #[must_use]
    pub fn keeper(&self) -> Option<NodeId> {
        self.kept.filter(|kept| !kept.is_obsolete).map(|kept| kept.node)
    }
}
