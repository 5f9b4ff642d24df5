//! The scheduler: filters nodes in Swarm's order, explains rejections, and ranks the remaining
//! nodes.
//!
//! [`NodeTable`] tracks each node's reserved resources and is updated incrementally from the store's
//! effects. [`Overlay`] adds one scheduling pass's own placements on top. [`rebalance()`] picks a
//! task to move.
//!
//! When to schedule, and volume locations, are decided elsewhere. Invariants: the same nodes and
//! task give the same result, and the table equals one rebuilt from the store's tasks.

pub(crate) mod constraint;
mod filter;
mod generic;
mod info;
mod load;
mod nodes;
mod overlay;
mod platform;
mod rank;
pub(crate) mod rebalance;
#[cfg(test)]
mod tests;

use skep_base::time::Span;

pub(crate) use self::filter::{
    NoSuitableNode, check_fit, has_devices, meets_constraints, supports_platform,
};
pub(crate) use self::info::NodeInfo;
pub(crate) use self::load::MemoryPolicy;
pub use self::nodes::NodeTable;
pub(crate) use self::nodes::reservations_still_fit;
pub(crate) use self::overlay::Overlay;
pub(crate) use self::platform::can_run;

/// Maximum number of unfinished tasks per node.
pub(crate) const TASKS_PER_NODE_MAX: u64 = 1_000;

/// A node ranks last if a service's version failed this often on it within [`FAILURES_WINDOW`]
/// (swarmkit `scheduler.maxFailures`).
pub(crate) const FAILURES_MAX: usize = 5;

/// Failures older than this do not count (swarmkit `scheduler.monitorFailures`).
pub(crate) const FAILURES_WINDOW: Span = Span::from_secs(300);

/// Message of a task that waits for a node.
pub(crate) const MESSAGE_PENDING: &str = "pending task scheduling";

/// Message of a task that was given a node.
pub(crate) const MESSAGE_ASSIGNED: &str = "scheduler assigned task to node";

/// Message of a global service's task that may run on its node.
pub(crate) const MESSAGE_CONFIRMED: &str = "scheduler confirmed task can run on preassigned node";
