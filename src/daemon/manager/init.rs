//! Tracks an `init` request, with or without `--force-new-cluster`, until its result is persisted.

use skep_base::id::NodeId;

use crate::error::{RequestError, Responder, reply};
use crate::storage::writer::StateWriter;

pub(crate) struct PendingInit {
    pub(crate) reply_tx: Responder<NodeId>,
    /// The request completes when the store reaches this epoch. A new cluster has epoch 1.
    pub(crate) epoch: u64,
}

impl PendingInit {
    /// Responds once a new advertise address is on disk too.
    pub(crate) fn complete(self, node: NodeId, writer: StateWriter) {
        smol::unblock(move || {
            writer.flush();
            reply(&self.reply_tx, Ok(node));
        })
        .detach();
    }

    /// Fails the request because the initial state could not be persisted.
    pub(crate) fn fail(self, reason: &str) {
        let message = format!(
            "{reason}. The swarm is created automatically once that is fixed. To cancel, run: skep \
             leave --force"
        );
        reply(&self.reply_tx, Err(RequestError::Host(message)));
    }
}
