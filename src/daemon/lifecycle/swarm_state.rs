//! Creates and removes a node's swarm state: its identity, credentials, log, containers and network.

use std::sync::atomic::Ordering;

use skep_base::error_chain;
use skep_base::id::{ClusterId, NodeId};
use skep_host::dataplane::Dataplane;
use skep_host::pki::Credentials;
use skep_os::entropy;

use super::shutdown::FORWARDING_TIMEOUT;
use crate::error::{Fatal, OrFatal, RequestError};
use crate::host::{Host, empty_dir};
use crate::requests::{InitRequest, check_certificate_lifetime};
use crate::storage::damage::Remedy;
use crate::storage::identity::{self, Identity};
use crate::storage::{node_files, records};

impl Host {
    /// Removes the kernel network state of a daemon that is not in a swarm.
    pub(crate) fn close(&self) {
        log_err_chain!(warn, self.net.teardown_all(), "cannot remove the nftables rules");
    }

    /// Removes leftovers of a swarm that this node is no longer in. `leaving` means that a `leave`
    /// was interrupted.
    ///
    /// # Errors
    /// If the node has lost its identity. Only an operator can decide to remove the rest.
    pub(crate) fn remove_leftovers(&self, leaving: bool) -> Result<(), Fatal> {
        // An interrupted join leaves a certificate too, but no fence.
        let was_worker =
            Credentials::path(self.data.path()).exists() && records::has_fence(&self.data);
        if !leaving && (self.has_raft_log() || was_worker) {
            let path = Identity::path(self.data.path());
            let problem = format!("{} is missing, but this node is in a swarm", path.display());
            return Err(Remedy::ResetNode.refuse(&self.data, problem));
        }
        let is_clean = self.runtime.discover().is_ok_and(|found| found.is_empty())
            && records::task_ids(&self.data).is_ok_and(|tasks| tasks.is_empty());
        if !leaving && is_clean {
            return Ok(());
        }
        log::info!("removing the leftovers of this node's previous swarm");
        let detached = if leaving { Ok(()) } else { self.remove_tasks_but_not_volumes() };
        if let Err(err) = detached.and_then(|()| self.remove_swarm()) {
            log::error!(
                "leave: {} (the next start or init tries again)",
                error_chain::format(&err)
            );
        }
        Ok(())
    }

    /// Removes the tasks of a node that was reset without a `leave`. Their anonymous volumes stay,
    /// as [`Remedy::ResetNode`] promises.
    fn remove_tasks_but_not_volumes(&self) -> Result<(), Fatal> {
        let tasks = records::task_ids(&self.data).or_fatal("cannot list the task directories")?;
        for task in tasks {
            self.runtime
                .clean(task)
                .map_err(|err| Fatal::new(format!("cannot remove task {task}"), err))?;
        }
        empty_dir(&self.data.tasks())
    }

    /// Creates the identity of a new cluster's first node.
    pub(crate) fn create_identity(&self, request: &InitRequest) -> Result<Identity, RequestError> {
        request.certificate_validity.map_or(Ok(()), check_certificate_lifetime)?;
        let (advertise, listen) = identity::addresses(request).map_err(RequestError::Address)?;
        self.remove_previous_swarm()?;
        let random = |what: &str| {
            entropy::u128()
                .map_err(|err| RequestError::Host(format!("cannot generate {what} id: {err}")))
        };
        let node = NodeId::new(random("a node")?);
        let cluster = ClusterId::new(random("a cluster")?);
        let new_identity =
            Identity::new(node, cluster, advertise, listen).with_listen_option(&request.listen);
        // Credentials left by an interrupted join belong to another cluster.
        node_files::remove(&self.data).map_err(|err| {
            RequestError::Host(error_chain::with_context("cannot remove an old certificate", &err))
        })?;
        self.persist_identity(&new_identity, request.provisional)?;
        Ok(new_identity)
    }

    /// Persists the identity of a node that enters a swarm, and whether it is `provisional`.
    pub(crate) fn persist_identity(
        &self,
        new_identity: &Identity,
        provisional: Option<u8>,
    ) -> Result<(), RequestError> {
        self.had_swarm.store(true, Ordering::Relaxed);
        let written = self.provisional.set(provisional);
        written.and_then(|()| new_identity.write(self.data.path())).map_err(|err| {
            RequestError::Host(error_chain::with_context("cannot persist the node identity", &err))
        })
    }

    /// Completes a failed cleanup before entering a new swarm, which must not inherit the old log.
    /// Refuses if the identity appeared after this process started: its disk was mounted late, and
    /// that swarm must not be removed.
    pub(crate) fn remove_previous_swarm(&self) -> Result<(), RequestError> {
        let path = Identity::path(self.data.path());
        if !path.exists() {
            return Ok(());
        }
        if !self.had_swarm.load(Ordering::Relaxed) {
            return Err(RequestError::Host(format!(
                "{} did not exist when the daemon started: this host is in a swarm, but its disk was \
                 mounted late. Nothing was changed; restart the daemon (sudo systemctl restart skep) to \
                 rejoin that swarm",
                path.display()
            )));
        }
        self.remove_swarm().map_err(RequestError::host)
    }

    /// Removes the swarm's containers, networks, ports and state. Volumes and images remain, as in
    /// Docker. Safe to interrupt and repeat.
    pub(crate) fn remove_swarm(&self) -> Result<(), Fatal> {
        // Flush pending writes so that none lands after the removal.
        self.state_writer.flush();
        self.mesh_cache().remove();
        self.sealed.clear().or_fatal("cannot remove the sealed secrets")?;
        let tasks = records::task_ids(&self.data).or_fatal("cannot list the task directories")?;
        for task in tasks {
            self.runtime
                .remove(task)
                .map_err(|err| Fatal::new(format!("cannot remove task {task}"), err))?;
        }
        Dataplane::shutdown_within(self.proxy_config.clone(), FORWARDING_TIMEOUT)
            .or_fatal("cannot stop the proxy")?;
        self.net.teardown_all().or_fatal("cannot remove the network")?;
        self.runtime.purge();
        self.data_store.volumes().forget_claims(&self.data.node());
        for dir in [self.data.raft(), self.data.tasks()] {
            empty_dir(&dir)?;
        }
        records::remove_fence(&self.data).or_fatal("cannot remove the fence")?;
        node_files::remove(&self.data).or_fatal("cannot remove the certificate")?;
        // Removed last, because without it the node is not in a swarm.
        skep_os::disk::state_file::remove(&Identity::path(self.data.path()))
            .or_fatal("cannot remove the identity")?;
        self.provisional.set(None).or_fatal("cannot remove the record of a provisional node")
    }
}
