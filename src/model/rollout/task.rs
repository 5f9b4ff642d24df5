//! What a rollout asks of a task, and what the task's node reports about that.
//!
//! The leader writes these requests into the task, so they reach its node like any assignment. A
//! new leader therefore finds both the requests and their results in the store.

use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use crate::problem::Problem;

/// A packet filter in a task's network, which keeps clients out while its project is closed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Gate {
    /// The task exchanges packets only with `peers`. With `may_connect`, it also does so on the flows
    /// that it has opened itself.
    Closed { id: u64, peers: Vec<Ipv4Addr>, may_connect: bool },
    /// The node removes the filter. The task keeps this value, because a restarted daemon does not
    /// know whether it has done so.
    Open,
}

/// The part of a task in a running rollout.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trial {
    /// The attempt that has created the task, or 0 if the task is older.
    pub attempt: u64,
    /// The task gets no client until it is healthy, even if its service has no other task.
    pub awaits_health: bool,
    /// The hooks that the node is to run, once.
    pub hooks: Option<HookMoment>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HookMoment {
    PostStart,
    PreStop,
}

/// The node's report about a task's [`Gate`] and [`Trial`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskProgress {
    /// The ID of the closed gate that is in force, or 0.
    pub gate: u64,
    /// The task is on trial and has a health check.
    pub has_health_check: bool,
    pub hooks: Option<Box<HookRun>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HookRun {
    pub moment: HookMoment,
    pub state: HookState,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HookState {
    Running,
    Succeeded,
    Failed(Problem),
    /// The daemon has restarted meanwhile, so the result is unknown.
    Interrupted,
}

impl HookMoment {
    /// The key in a Compose file.
    #[must_use]
    pub const fn key(self) -> &'static str {
        match self {
            Self::PostStart => "post_start",
            Self::PreStop => "pre_stop",
        }
    }
}

impl TaskProgress {
    /// The state of the hooks of this moment, once the node has begun to run them.
    #[must_use]
    pub fn hook_state(&self, moment: HookMoment) -> Option<&HookState> {
        self.hooks.as_ref().filter(|run| run.moment == moment).map(|run| &run.state)
    }
}
