//! A manager's security state: loads the cluster's trust from the store, and steps the rotation and
//! autolock. Every error is fatal.

use super::Context;
use super::io::{Output, SecurityOutput, StorageJob};
use crate::command::Command;
use crate::dispatcher::Dispatcher;
use crate::manager::Manager;
use crate::security::autolock::{self, AutolockReconciler};
use crate::security::rotation::{self, Rotation};
use crate::store::Store;
use crate::trust::{self, StoredTrust, TrustRecord};

#[derive(Debug, Default)]
pub(super) struct Security {
    pub(super) trust: Option<TrustRecord>,
    /// Belongs to one period of leadership.
    pub(super) rotation: Rotation,
    pub(super) autolock: AutolockReconciler,
}

impl Security {
    /// Loads a new version of the stored trust. Returns whether there was one.
    pub(super) fn reload(
        &mut self,
        manager: &Manager,
        cx: &mut Context<'_>,
    ) -> Result<bool, String> {
        let invalid = |err| format!("the swarm's root CA is invalid: {err}");
        let stored = StoredTrust::read(manager.store(), self.trust.as_ref());
        let Some(stored) = stored.map_err(|err| invalid(err.to_string()))? else {
            return Ok(false);
        };
        let record = cx.env.parse_trust(stored).map_err(invalid)?;
        let trust = record.trust();
        // A follower receives the roots in its session. Its store may replay an older list after a
        // restart, and without the leader's root it could never connect again.
        if manager.is_leader() {
            cx.out.push(Output::Security(SecurityOutput::Roots(trust.roots.clone())));
        } else if !trust.roots.iter().any(|root| cx.env.is_issued_by(root)) {
            // The store is catching up, and predates this manager's certificate.
            return Ok(false);
        }
        cx.out.extend([
            Output::Security(SecurityOutput::Revoked(trust.removed.clone())),
            Output::Security(SecurityOutput::GossipKeys(trust.gossip_keys.clone())),
        ]);
        self.trust = Some(record);
        Ok(true)
    }

    /// Returns the leader's command that creates the trust or rotates it, if one is due.
    pub(super) fn rotate(
        &mut self,
        store: &Store,
        dispatcher: &Dispatcher,
        cx: &mut Context<'_>,
    ) -> Result<Option<Command>, String> {
        let state = rotation::Context {
            local: (cx.node, cx.env.certificate()),
            store,
            trust: self.trust.as_ref(),
            dispatcher,
            nodes_with_key: &|key| cx.env.nodes_with_key(key),
            new_key: &|| cx.env.new_gossip_key(),
        };
        let (mut outputs, mut proposal) = (Vec::new(), None);
        self.rotation.step(cx.now, state, &mut outputs);
        for output in outputs {
            match output {
                rotation::Output::CreateTrust => {
                    let failed = |err| format!("cannot create the swarm's root CA: {err}");
                    let created = trust::create(&cx.env.new_trust().map_err(failed)?);
                    proposal = Some(created.map_err(|err| failed(err.to_string()))?);
                }
                rotation::Output::Propose(command) => proposal = Some(command),
                rotation::Output::RenewCertificate => {
                    cx.out.push(Output::Security(SecurityOutput::RenewCertificate))
                }
            }
        }
        Ok(proposal)
    }

    /// Applies the store's autolock setting. Returns the command that stores a new cluster's key.
    pub(super) fn lock(
        &mut self,
        manager: &Manager,
        cx: &mut Context<'_>,
    ) -> Result<Option<Command>, String> {
        let may_propose = manager.is_leader() && self.trust.is_some();
        let output = self.autolock.step(cx.now.mono, manager.store(), may_propose);
        match output.map_err(|err| format!("the swarm's unlock key is invalid: {err}"))? {
            Some(autolock::Output::Propose(command)) => return Ok(Some(command)),
            Some(autolock::Output::Reseal { version, key }) => {
                cx.role.start_job(StorageJob::Reseal { version, key }, cx.out);
            }
            None => {}
        }
        Ok(None)
    }
}
