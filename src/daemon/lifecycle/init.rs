//! Handles `init` requests: bootstrapping a cluster and `--force-new-cluster`.

use std::sync::mpsc::SyncSender;

use crate::base::chain;
use crate::base::id::NodeId;
use crate::base::time::Span;
use crate::daemon::event_loop::{EventLoop, reply};
use crate::daemon::handle::{Failure, InitRequest};
use crate::daemon::storage::identity::is_foreign;
use crate::host::address;
use crate::model::cluster::BootstrapOptions;

/// A pending `init` request.
#[derive(Debug)]
pub(in crate::daemon) struct Beginner {
    answer: SyncSender<Result<NodeId, Failure>>,
    /// The request completes when the store reaches this epoch.
    epoch: u64,
}

impl EventLoop {
    /// Sets the bootstrap parameters and the channel to notify once the cluster is persisted.
    pub(in crate::daemon) fn answer_init(
        &mut self,
        founding: BootstrapOptions,
        certificate_life: Option<Span>,
        answer: SyncSender<Result<NodeId, Failure>>,
    ) {
        if let Some(life) = certificate_life {
            self.certificate_life = life;
        }
        if let Some(seat) = &mut self.node.seat {
            seat.manager.set_founding(founding);
        }
        self.init = Some(Beginner { answer, epoch: 1 });
    }

    /// Handles `init` on a node that is already in a swarm. Rejected without `force_new_cluster`.
    pub(in crate::daemon) fn init_again(
        &mut self,
        request: &InitRequest,
        answer: SyncSender<Result<NodeId, Failure>>,
    ) {
        if !request.force_new_cluster {
            return reply(&answer, Err(Failure::AlreadySwarm));
        }
        match self.force_new_cluster(&request.advertise) {
            Ok(epoch) => self.init = Some(Beginner { answer, epoch }),
            Err(failure) => reply(&answer, Err(failure)),
        }
    }

    /// Recovers from lost quorum by making this manager the only voter. Returns the epoch to wait
    /// for. Tasks are unaffected.
    fn force_new_cluster(&mut self, advertise: &str) -> Result<u64, Failure> {
        if self.init.is_some() {
            return Err(Failure::AlreadySwarm);
        }
        let (id, now) = (self.node.id, self.clock.now());
        let advertise = self.other_address(advertise)?;
        let seat = self.node.seat.as_mut().ok_or(Failure::NotManager)?;
        let epoch = seat.manager.raft().epoch() + 1;
        let mut outputs = Vec::new();
        seat.manager.force_new_cluster(now, &mut outputs);
        let alone = seat.manager.raft().members().is_sole_voter(id);
        outputs.into_iter().for_each(|output| self.perform_manager(output));
        if !alone {
            return Err(Failure::Host(
                "this manager does not have the cluster state: it has not finished replicating, \
                 or is no longer a member (use another manager)"
                    .to_owned(),
            ));
        }
        log::warn!("this node is now the swarm's only manager (epoch {epoch})");
        if let Some(address) = advertise {
            self.identity.foreign = is_foreign(&address);
            self.identity.advertise.clone_from(&address);
            if let Err(err) = self.identity.write(self.host.data.path()) {
                log::error!("cannot persist the address {address}: {}", chain::text(&err));
            }
            self.look_at_addresses();
        }
        Ok(epoch)
    }

    /// Resolves the requested advertise address. Returns `None` if it is empty or unchanged.
    fn other_address(&self, advertise: &str) -> Result<Option<String>, Failure> {
        if advertise.is_empty() {
            return Ok(None);
        }
        let (chosen, _listen) =
            address::choose(advertise, &self.identity.listen).map_err(Failure::Invalid)?;
        Ok(Some(chosen).filter(|it| *it != self.identity.advertise))
    }

    /// Fails a pending `init` because the initial state could not be persisted.
    pub(in crate::daemon) fn refuse_init(&mut self, reason: &str) {
        if let Some(beginner) = self.init.take() {
            let text = format!(
                "{reason}. The swarm is created automatically once that is fixed. To cancel, run: skep \
                 leave --force"
            );
            reply(&beginner.answer, Err(Failure::Host(text)));
        }
    }

    /// Responds to a pending `init` once the cluster is bootstrapped.
    pub(in crate::daemon) fn tell_begun(&mut self) {
        let Some(seat) = &self.node.seat else { return };
        let epoch = seat.manager.store().cluster().map_or(0, |cluster| cluster.epoch);
        if let Some(beginner) =
            self.init.take_if(|it| it.epoch <= epoch && !self.lock.is_founding())
        {
            reply(&beginner.answer, Ok(self.node.id));
        }
    }
}
