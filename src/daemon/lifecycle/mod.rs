//! The states that a daemon goes through: in no swarm, locked, and running its event loop.
//!
//! `init` or `join` enters a swarm, and `leave` returns to the first state. A manager with autolock
//! is locked after each start.

mod enter;
mod join;
mod join_checks;
mod leave;
mod locked;
mod restore;
mod shutdown;
pub(super) mod signals;
mod start;
mod swarm_state;

use std::ops::ControlFlow;
use std::sync::Arc;

use async_channel::Receiver;
use skep_base::error_chain;
use skep_host::secrets::vault::{Vault, VaultStatus};

use self::enter::SwarmEntry;
use self::locked::{LockedNode, Outcome};
use super::error::{Fatal, OrFatal, RequestError, reply};
use super::event::Event;
use super::event_loop::{EventLoop, Exit, Threads};
use super::executor::local_worker::LocalWorker;
use super::executor::proxy_client::ProxyClient;
use super::handle::{Shared, SwarmState};
use super::host::Host;
use super::sink::Sink;
use super::storage::identity::Identity;

/// What every state needs.
pub(super) struct Lifecycle<'a> {
    pub(super) host: &'a Arc<Host>,
    pub(super) shared: &'a Arc<Shared>,
    pub(super) events: &'a Receiver<Event>,
    /// Starts the API once the node's state is known. Further calls do nothing.
    pub(super) start_api: &'a mut dyn FnMut() -> Result<(), Fatal>,
}

impl Lifecycle<'_> {
    /// Runs until the daemon is stopped. `identity` is present if the node is in a swarm.
    pub(super) async fn run(mut self, mut identity: Option<Identity>) -> Result<(), Fatal> {
        loop {
            let (identity, outcome) = if let Some(identity) = identity.take() {
                let outcome = self.resume(&identity).await?;
                (identity, outcome)
            } else {
                (self.start_api)()?;
                let Some((identity, entry)) = enter::wait_for_swarm(self.host, self.events).await
                else {
                    self.host.close();
                    return Ok(());
                };
                let Some(event_loop) = self.enter(&identity, entry).await else { continue };
                (identity, Outcome::Unlocked(Box::new(event_loop)))
            };
            let flow = match outcome {
                Outcome::Exited(worker, exit) => {
                    self.finish(identity, *worker, || (), exit).await?
                }
                Outcome::Unlocked(event_loop) => {
                    (self.start_api)()?;
                    let (Threads { worker, storage, rpc }, exit) =
                        self.run_event_loop(&identity, event_loop).await?;
                    let stop_threads = || {
                        rpc.stop();
                        storage.stop();
                    };
                    self.finish(identity, worker, stop_threads, exit).await?
                }
            };
            if flow.is_break() {
                return Ok(());
            }
        }
    }

    /// Runs the event loop, and starts it again when a worker takes over with a backup.
    async fn run_event_loop(
        &self,
        identity: &Identity,
        mut event_loop: Box<EventLoop>,
    ) -> Result<(Threads, Exit), Fatal> {
        let (host, shared) = (self.host, self.shared);
        loop {
            let (threads, exit) = Box::pin(event_loop.run(self.events)).await;
            let Exit::Restore(request, reply_tx) = exit else { return Ok((threads, exit)) };
            let (vault, Threads { worker, storage, rpc }) =
                (threads.storage.vault().clone(), threads);
            shared.stop_calls();
            rpc.stop();
            storage.stop();
            let restored = restore::restore_in_place(host, *request, &vault);
            let state = start::UnlockedState::open(host, shared, identity, vault)?;
            *event_loop = state.into_event_loop(host, shared, worker).map_err(|it| it.0)?;
            match restored {
                Ok(()) => event_loop.set_pending_init(reply_tx),
                Err(error) => reply(&reply_tx, Err(error)),
            }
        }
    }

    /// Starts a node that was in a swarm when the daemon started. Waits for the key if it is locked.
    async fn resume(&mut self, identity: &Identity) -> Result<Outcome, Fatal> {
        let (host, shared) = (self.host, self.shared);
        let keys = match load_vault(host)? {
            VaultStatus::Locked(keys) => keys,
            VaultStatus::Open(vault) => {
                return start::start_node(host, shared, identity, vault)
                    .map(Box::new)
                    .map(Outcome::Unlocked);
            }
        };
        // The daemon may have stopped between enabling autolock and deleting the copies.
        log_err_chain!(error, host.sealed.clear(), "cannot remove the sealed secrets");
        let worker = LocalWorker::start(host, identity, Sink::new(&shared.events), |_task| None)?;
        shared.publish(SwarmState::Locked, None);
        (self.start_api)()?;
        Ok(LockedNode { host, shared, identity, keys }.run(worker, self.events).await)
    }

    /// Starts the node after `init` or `join`. A failure goes to that request and is not fatal.
    async fn enter(&self, identity: &Identity, entry: SwarmEntry) -> Option<EventLoop> {
        let vault = match &entry {
            SwarmEntry::Created { unlock: Some((vault, _)), .. }
            | SwarmEntry::Restored { vault, .. } => Ok(vault.clone()),
            _ => load_vault(self.host).and_then(|status| match status {
                VaultStatus::Open(vault) => Ok(vault),
                VaultStatus::Locked(_) => {
                    Err(Fatal::message("found locked keys from another swarm"))
                }
            }),
        };
        match (
            vault.and_then(|vault| start::start_node(self.host, self.shared, identity, vault)),
            entry,
        ) {
            (
                Ok(mut event_loop),
                SwarmEntry::Created { bootstrap, certificate_validity, unlock, reply_tx },
            ) => {
                let key = unlock.map(|(_, key)| key);
                event_loop.configure_cluster(bootstrap, certificate_validity, key);
                event_loop.set_pending_init(reply_tx);
                Some(event_loop)
            }
            (Ok(mut event_loop), SwarmEntry::Restored { reply_tx, .. }) => {
                event_loop.set_pending_init(reply_tx);
                Some(event_loop)
            }
            (Ok(event_loop), SwarmEntry::Joined { role, reply_tx }) => {
                reply(&reply_tx, Ok(role));
                Some(event_loop)
            }
            (Err(fatal), entry) => {
                if matches!(entry, SwarmEntry::Joined { .. }) {
                    self.host.withdraw().await;
                }
                if let Err(err) = self.host.remove_swarm() {
                    log::error!("{} (the next start tries again)", error_chain::format(&err));
                }
                entry.fail(RequestError::Host(error_chain::format(&fatal)));
                None
            }
        }
    }

    /// Stops the node's threads after its loop has exited. Continues only after a `leave`.
    async fn finish(
        &self,
        identity: Identity,
        worker: LocalWorker,
        stop_threads: impl FnOnce(),
        exit: Exit,
    ) -> Result<ControlFlow<()>, Fatal> {
        self.shared.stop_calls();
        let has_peers = worker.queue.state().has_peer_routes();
        let (mut actions, proxy) = worker.finish();
        let proxy = if let Exit::HostShutdown(reply_tx) = &exit {
            self.host.stop_tasks_for_shutdown(&mut actions, proxy, has_peers, self.events).await;
            reply(reply_tx, Ok(()));
            None
        } else {
            Some(proxy)
        };
        let stop_threads = || {
            stop_threads();
            proxy.into_iter().for_each(ProxyClient::stop);
        };
        let Exit::Leave { reply_tx, mut then_stop } = exit else {
            stop_threads();
            self.host.state_writer.flush();
            let Exit::Fatal(reason) = exit else { return Ok(ControlFlow::Break(())) };
            return Err(Fatal::message(format!("{reason} (containers keep running)")));
        };
        self.shared.publish(SwarmState::Inactive, None);
        let left =
            leave::leave(self.host, identity, (actions, stop_threads), self.events, &mut then_stop);
        reply(&reply_tx, left.await);
        if then_stop {
            self.host.close();
            return Ok(ControlFlow::Break(()));
        }
        Ok(ControlFlow::Continue(()))
    }
}

fn load_vault(host: &Host) -> Result<VaultStatus, Fatal> {
    Vault::load(&host.data).or_fatal("cannot read the keys of this node")
}
