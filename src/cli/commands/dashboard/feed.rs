//! The state that the polling threads write and all open pages read.
//!
//! It consists of named JSON sections, each of which is replaced as a whole. `page/types.js`
//! describes them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Condvar, MutexGuard, PoisonError};
use std::time::Duration;

use serde_json::Value;
use skep_base::sync::Mutex;
use skep_model::engine::node::Node;
use skep_model::node::NodeState;

/// A resource that has its own polling thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Resource {
    Nodes,
    Services,
    Usage,
}

#[derive(Debug, Default)]
pub(super) struct Feed {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    version: u64,
    /// Each section's JSON, and the version at which it last changed.
    sections: BTreeMap<&'static str, (u64, String)>,
    /// The resources to poll without waiting for their interval.
    stale: BTreeSet<Resource>,
    nodes: Arc<Vec<Node>>,
    is_closed: bool,
}

impl Feed {
    fn update(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.state.lock());
        self.changed.notify_all();
    }

    fn wait_until(
        &self,
        timeout: Duration,
        done: impl Fn(&State) -> bool,
    ) -> MutexGuard<'_, State> {
        let result =
            self.changed.wait_timeout_while(self.state.lock(), timeout, |state| !done(state));
        result.unwrap_or_else(PoisonError::into_inner).0
    }

    /// Replaces a section, unless it is unchanged.
    pub(super) fn publish(&self, name: &'static str, value: &Value) {
        let json = value.to_string();
        self.update(|state| {
            if state.sections.get(name).is_none_or(|(_, old)| *old != json) {
                state.version += 1;
                state.sections.insert(name, (state.version, json));
            }
        });
    }

    /// Waits for sections that are newer than `version`, and advances it. Returns them as one line
    /// of JSON, or an empty line after `timeout`.
    pub(super) fn next_line(&self, version: &mut u64, timeout: Duration) -> String {
        let state = self.wait_until(timeout, |state| state.version > *version);
        let changed = state.sections.iter().filter(|(_, (changed_at, _))| *changed_at > *version);
        let fields: Vec<_> =
            changed.map(|(name, (_, json))| format!("\"{name}\":{json}")).collect();
        *version = state.version;
        if fields.is_empty() { "\n".to_owned() } else { format!("{{{}}}\n", fields.join(",")) }
    }

    pub(super) fn mark_stale(&self, resource: Resource) {
        self.update(|state| {
            state.stale.insert(resource);
        });
    }

    /// Waits until `resource` is stale, `timeout` has passed or the feed is closed.
    pub(super) fn wait_until_stale(&self, resource: Resource, timeout: Duration) {
        let done = |state: &State| state.is_closed || state.stale.contains(&resource);
        self.wait_until(timeout, done).stale.remove(&resource);
    }

    /// Waits until `duration` has passed or the feed is closed.
    pub(super) fn sleep(&self, duration: Duration) {
        drop(self.wait_until(duration, |state| state.is_closed));
    }

    /// The IDs of the nodes whose usage can be requested.
    pub(super) fn ready_nodes(&self) -> Vec<String> {
        let nodes = self.nodes();
        let ready = nodes.iter().filter(|node| node.status.state == NodeState::Ready);
        ready.map(|node| node.id.clone()).collect()
    }

    pub(super) fn nodes(&self) -> Arc<Vec<Node>> {
        Arc::clone(&self.state.lock().nodes)
    }

    /// The usage and the health of tasks depend on which nodes are ready.
    pub(super) fn set_nodes(&self, nodes: Vec<Node>) {
        let ready = self.ready_nodes();
        self.state.lock().nodes = Arc::new(nodes);
        if self.ready_nodes() != ready {
            self.mark_stale(Resource::Usage);
            self.mark_stale(Resource::Services);
        }
    }

    /// Tells the polling threads to exit.
    pub(super) fn close(&self) {
        self.update(|state| state.is_closed = true);
    }

    pub(super) fn is_open(&self) -> bool {
        !self.state.lock().is_closed
    }
}
