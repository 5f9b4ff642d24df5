//! Reads the cluster's heartbeat period, and what it means for each node.

use skep_base::time::Span;
use skep_model::dispatcher::{Dispatcher, RESOURCE_KIND, RESOURCE_NAME};
use skep_model::node::Node;

use super::Store;

impl Store {
    pub(crate) fn dispatcher(&self) -> Dispatcher {
        let stored = self.resource_named(RESOURCE_KIND, RESOURCE_NAME);
        stored.and_then(|it| Dispatcher::decode(&it.payload).ok()).unwrap_or_default()
    }

    /// The ping interval of `node`, if it is a metered worker.
    pub(crate) fn metered_ping_interval(&self, node: &Node) -> Option<Span> {
        self.dispatcher().ping_interval_of(node)
    }
}
