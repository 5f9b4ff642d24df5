//! Handles `init` requests: bootstrapping a cluster and `--force-new-cluster`.

use std::sync::mpsc::SyncSender;

use crate::base::error_chain;
use crate::base::id::NodeId;
use crate::base::time::Span;
use crate::daemon::event_loop::{EventLoop, reply};
use crate::daemon::handle::{InitRequest, RequestError};
use crate::daemon::storage::identity::is_external_address;
use crate::host::net::address;
use crate::model::cluster::BootstrapOptions;

/// A pending `init` request.
#[derive(Debug)]
pub(in crate::daemon) struct PendingInit {
    reply_tx: SyncSender<Result<NodeId, RequestError>>,
    /// The request completes when the store reaches this epoch.
    epoch: u64,
}

impl EventLoop {
    /// Sets the bootstrap parameters and the channel to notify once the cluster is persisted.
    pub(in crate::daemon) fn set_pending_init(
        &mut self,
        bootstrap: BootstrapOptions,
        certificate_validity: Option<Span>,
        reply_tx: SyncSender<Result<NodeId, RequestError>>,
    ) {
        if let Some(validity) = certificate_validity {
            self.certificate_life = validity;
        }
        if let Some(manager_state) = &mut self.node.seat {
            manager_state.manager.set_bootstrap_options(bootstrap);
        }
        self.init = Some(PendingInit { reply_tx, epoch: 1 });
    }

    /// Handles `init` on a node that is already in a swarm. Rejected without `force_new_cluster`.
    pub(in crate::daemon) fn reinit(
        &mut self,
        request: &InitRequest,
        reply_tx: SyncSender<Result<NodeId, RequestError>>,
    ) {
        if !request.force_new_cluster {
            return reply(&reply_tx, Err(RequestError::AlreadySwarm));
        }
        match self.force_new_cluster(&request.advertise) {
            Ok(epoch) => self.init = Some(PendingInit { reply_tx, epoch }),
            Err(failure) => reply(&reply_tx, Err(failure)),
        }
    }

    /// Recovers from lost quorum by making this manager the only voter. Returns the epoch to wait
    /// for. Tasks are unaffected.
    fn force_new_cluster(&mut self, advertise: &str) -> Result<u64, RequestError> {
        if self.init.is_some() {
            return Err(RequestError::AlreadySwarm);
        }
        let (id, now) = (self.node.id, self.clock.now());
        let advertise = self.changed_advertise_address(advertise)?;
        let manager_state = self.node.seat.as_mut().ok_or(RequestError::NotManager)?;
        let epoch = manager_state.manager.raft().epoch() + 1;
        let mut outputs = Vec::new();
        manager_state.manager.force_new_cluster(now, &mut outputs);
        let is_sole_voter = manager_state.manager.raft().members().is_sole_voter(id);
        outputs.into_iter().for_each(|output| self.perform_manager(output));
        if !is_sole_voter {
            return Err(RequestError::Host(
                "this manager does not have the cluster state: it has not finished replicating, \
                 or is no longer a member (use another manager)"
                    .to_owned(),
            ));
        }
        log::warn!("this node is now the swarm's only manager (epoch {epoch})");
        if let Some(address) = advertise {
            self.identity.external_address = is_external_address(&address);
            self.identity.advertise.clone_from(&address);
            if let Err(err) = self.identity.write(self.host.data.path()) {
                log::error!("cannot persist the address {address}: {}", error_chain::format(&err));
            }
            self.refresh_address();
        }
        Ok(epoch)
    }

    /// Resolves the requested advertise address. Returns `None` if it is empty or unchanged.
    fn changed_advertise_address(&self, advertise: &str) -> Result<Option<String>, RequestError> {
        if advertise.is_empty() {
            return Ok(None);
        }
        let (chosen, _listen) =
            address::choose(advertise, &self.identity.listen).map_err(RequestError::Invalid)?;
        Ok(Some(chosen).filter(|it| *it != self.identity.advertise))
    }

    /// Fails a pending `init` because the initial state could not be persisted.
    pub(in crate::daemon) fn fail_init(&mut self, reason: &str) {
        if let Some(pending) = self.init.take() {
            let text = format!(
                "{reason}. The swarm is created automatically once that is fixed. To cancel, run: skep \
                 leave --force"
            );
            reply(&pending.reply_tx, Err(RequestError::Host(text)));
        }
    }

    /// Responds to a pending `init` once the cluster is bootstrapped.
    pub(in crate::daemon) fn complete_init(&mut self) {
        let Some(manager_state) = &self.node.seat else { return };
        let epoch = manager_state.manager.store().cluster().map_or(0, |cluster| cluster.epoch);
        if let Some(pending) = self.init.take_if(|it| it.epoch <= epoch && !self.lock.is_founding())
        {
            reply(&pending.reply_tx, Ok(self.node.id));
        }
    }
}
