//! Tracks an `init` request, with or without `--force-new-cluster`, until its result is persisted.

use super::LocalManager;
use crate::base::id::NodeId;
use crate::base::time::Now;
use crate::daemon::error::{RequestError, Responder, reply};
use crate::daemon::storage::identity::Identity;
use crate::host::net::address;
use crate::logic::manager::io::Output;
use crate::logic::store::Store;

/// A pending `init` request.
#[derive(Debug)]
pub(crate) struct PendingInit {
    reply_tx: Responder<NodeId>,
    /// The request completes when the store reaches this epoch.
    epoch: u64,
}

/// The result of `--force-new-cluster`.
#[derive(Debug)]
pub(crate) struct ForcedCluster {
    pub(crate) epoch: u64,
    /// The new advertise address, if the user has asked for another one.
    pub(crate) advertise: Option<String>,
}

impl PendingInit {
    /// A new cluster has epoch 1.
    pub(crate) const fn new(reply_tx: Responder<NodeId>, epoch: u64) -> Self {
        Self { reply_tx, epoch }
    }

    pub(crate) fn is_persisted(&self, store: &Store) -> bool {
        store.cluster().is_some_and(|cluster| self.epoch <= cluster.epoch)
    }

    pub(crate) fn complete(self, node: NodeId) {
        reply(&self.reply_tx, Ok(node));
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

/// Recovers from lost quorum by making this manager the only voter. Tasks are unaffected. The
/// caller must perform `outputs` even if this fails.
pub(crate) fn force_new_cluster(
    manager: Option<&mut LocalManager>,
    identity: &Identity,
    advertise: &str,
    now: Now,
    outputs: &mut Vec<Output>,
) -> Result<ForcedCluster, RequestError> {
    let chosen = (!advertise.is_empty()).then(|| address::choose(advertise, &identity.listen));
    let chosen = chosen.transpose().map_err(RequestError::Invalid)?;
    let advertise = chosen.map(|(address, _listen)| address).filter(|it| *it != identity.advertise);
    let manager = manager.ok_or(RequestError::NotManager)?;
    let epoch = manager.state().raft().epoch() + 1;
    outputs.extend(manager.force_new_cluster(now));
    if !manager.state().raft().members().is_sole_voter(identity.node) {
        return Err(RequestError::Host(
            "this manager does not have the cluster state: it has not finished replicating, or is \
             no longer a member (use another manager)"
                .to_owned(),
        ));
    }
    log::warn!("this node is now the swarm's only manager (epoch {epoch})");
    Ok(ForcedCluster { epoch, advertise })
}
