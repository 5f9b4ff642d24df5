//! Key and certificate rotation on the leader: the gossip key every twelve hours and after a node
//! removal, the root CA on request, and all certificates after a wall clock step.
//!
//! Each rotation takes several steps. The next step is derived from the store and the node
//! sessions, so a new leader resumes where the last one stopped. Every node trusts a new root
//! before it issues certificates, and the old root stays trusted until every node has a certificate
//! from the new one. An offline node blocks the rotation until it returns or is removed.
//!
//! **Invariant:** nothing is written unless a step is due.

use std::collections::{BTreeMap, BTreeSet};

use super::trust::{STALE_RENEWAL_INTERVAL, TrustRecord};
use crate::base::id::NodeId;
use crate::base::time::{Now, Span, Time, Wall};
use crate::logic::dispatcher::Dispatcher;
use crate::logic::manager::io::Command;
use crate::logic::store::Store;
use crate::model::protocol::peer::CertificateId;
use crate::model::security::cluster_trust::ClusterTrust;
use crate::model::security::validity::clock_stepped;

const GOSSIP_KEY_LIFETIME: Span = Span::from_secs(12 * 3_600);

/// The next gossip key becomes primary after this long, even if some nodes have not acknowledged
/// it.
const GOSSIP_KEY_ACK_TIMEOUT: Span = Span::from_secs(60);

/// Retry delay after a failed write, for example on a full disk.
const RETRY_DELAY: Span = Span::from_secs(5);

/// The state that the rotation reads but does not own.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    /// The leader's id and certificate.
    pub local: (NodeId, CertificateId),
    pub store: &'a Store,
    /// `None` until the store has the cluster's CA.
    pub trust: Option<&'a TrustRecord>,
    pub dispatcher: &'a Dispatcher,
    /// Returns the nodes that have acknowledged a gossip key.
    pub nodes_with_key: &'a dyn Fn(&[u8; 32]) -> BTreeSet<NodeId>,
    /// Generates a random gossip key.
    pub new_key: &'a dyn Fn() -> Result<[u8; 32], String>,
}

impl std::fmt::Debug for Context<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Context").finish_non_exhaustive()
    }
}

/// An effect for the caller to perform.
#[derive(Debug)]
pub enum Output {
    /// The store has no trust. Propose one, and report the result to [`Rotation::proposal_ended`].
    CreateTrust,
    /// Propose the next step, and report the result to [`Rotation::proposal_ended`].
    Propose(Command),
    /// Renew the leader's own certificate.
    RenewCertificate,
}

/// The rotation state of the current leader.
#[derive(Debug, Default)]
pub struct Rotation {
    /// The gossip keys, and when this leader first saw them.
    keys: Option<(Vec<[u8; 32]>, Time)>,
    /// A removed node knows the gossip key.
    key_compromised: bool,
    /// The pending proposal replaces a compromised key.
    replacing_compromised_key: bool,
    /// Clock readings at the last step.
    last_step: Option<Now>,
    /// The wall clock stepped, and certificate renewal has not been requested yet.
    clock_stepped: bool,
    proposal_pending: bool,
    retry_at: Option<Time>,
    /// Earliest time to renew the leader's certificate again.
    renew_at: Option<Time>,
}

impl Rotation {
    /// Proposes the next step, if one is due. Call it after every batch of inputs.
    pub fn step(&mut self, now: Now, cx: Context<'_>, out: &mut Vec<Output>) {
        let may_propose = !self.proposal_pending && self.retry_at.is_none_or(|at| at <= now.mono);
        let Some(record) = cx.trust else {
            if may_propose {
                self.proposal_pending = true;
                out.push(Output::CreateTrust);
            }
            return;
        };
        let key_age = self.observe(now, record.trust());
        if !may_propose {
            return;
        }
        if record.is_stale(&cx.local.1) && self.renew_at.is_none_or(|at| at <= now.mono) {
            self.renew_at = Some(now.mono + STALE_RENEWAL_INTERVAL);
            out.push(Output::RenewCertificate);
        }
        let key_due = self.is_key_step_due(now.wall, key_age, record, cx);
        let root_due = is_root_step_due(record, cx);
        if !key_due && !root_due && !self.clock_stepped {
            return;
        }
        let mut next = record.trust().clone();
        let base_time = record.base_time(now.wall, cx.store);
        if self.clock_stepped {
            next.renew_since = base_time;
        }
        if root_due {
            advance_root(&mut next, base_time);
        }
        let advanced = if key_due { self.advance_key(&mut next, cx) } else { Ok(()) };
        match advanced.and_then(|()| record.replace_with(&next).map_err(|err| err.to_string())) {
            Ok(command) => {
                self.proposal_pending = true;
                out.push(Output::Propose(command));
            }
            Err(err) => {
                log::warn!("cannot update the swarm's keys and certificates: {err}");
                self.proposal_ended(now.mono, false);
            }
        }
    }

    /// When to call [`Self::step`] if no input arrives.
    #[must_use]
    pub fn deadline(&self, now: Time) -> Option<Time> {
        let key = self.keys.as_ref().map(|(keys, since)| {
            *since + if keys.len() > 1 { GOSSIP_KEY_ACK_TIMEOUT } else { GOSSIP_KEY_LIFETIME }
        });
        [key, self.retry_at, self.renew_at].into_iter().flatten().filter(|at| *at > now).min()
    }

    /// Handles the result of the pending proposal.
    pub fn proposal_ended(&mut self, now: Time, committed: bool) {
        self.proposal_pending = false;
        self.clock_stepped &= !committed;
        self.key_compromised |= std::mem::take(&mut self.replacing_compromised_key) && !committed;
        self.retry_at = (!committed).then(|| now + RETRY_DELAY);
    }

    /// Schedules a gossip key rotation to lock out a removed node. If leadership changes right now,
    /// the node can read gossip until the next periodic rotation. Its certificate is revoked in the
    /// same write as the removal.
    pub const fn node_removed(&mut self) {
        self.key_compromised = true;
    }

    /// Detects a wall clock step, and returns how long this leader has seen the same gossip keys.
    fn observe(&mut self, now: Now, trust: &ClusterTrust) -> Span {
        if self.last_step.replace(now).is_some_and(|before| clock_stepped(before, now)) {
            log::warn!("the clock was set to {}: reissuing all certificates", now.wall);
            self.clock_stepped = true;
        }
        self.keys.take_if(|(keys, _)| *keys != trust.gossip_keys);
        let (_, since) = self.keys.get_or_insert_with(|| (trust.gossip_keys.clone(), now.mono));
        now.mono.since(*since)
    }

    fn is_key_step_due(&self, now: Wall, age: Span, record: &TrustRecord, cx: Context<'_>) -> bool {
        match record.trust().gossip_keys.as_slice() {
            [] => true,
            [_] if cx.store.nodes().all(|node| node.id == cx.local.0) => false,
            [_] => {
                self.key_compromised
                    || age >= GOSSIP_KEY_LIFETIME
                    || record.is_older_than(GOSSIP_KEY_LIFETIME, now)
            }
            [_, next, ..] => {
                let acknowledged = (cx.nodes_with_key)(next);
                let mut connected = cx.dispatcher.certificates().peekable();
                // A new leader has no sessions yet, which must not count as all nodes
                // acknowledging.
                let all_acknowledged = connected.peek().is_some()
                    && connected.all(|(node, _)| acknowledged.contains(&node));
                all_acknowledged || age >= GOSSIP_KEY_ACK_TIMEOUT
            }
        }
    }

    /// Distributes the next gossip key, or makes it primary.
    fn advance_key(&mut self, trust: &mut ClusterTrust, cx: Context<'_>) -> Result<(), String> {
        if trust.gossip_keys.len() > 1 {
            trust.gossip_keys.remove(0);
        } else {
            // A node removed from now on may know the next key too.
            self.replacing_compromised_key = std::mem::take(&mut self.key_compromised);
            trust.gossip_keys.push((cx.new_key)()?);
        }
        Ok(())
    }
}

/// Whether a root rotation is in progress and every node has renewed since its last step.
fn is_root_step_due(record: &TrustRecord, cx: Context<'_>) -> bool {
    if !record.trust().is_rotating() {
        return false;
    }
    let certificates: BTreeMap<_, _> = cx.dispatcher.certificates().chain([cx.local]).collect();
    let is_current = |id| certificates.get(&id).is_some_and(|it| !record.is_stale(it));
    is_current(cx.local.0) && cx.store.nodes().all(|node| is_current(node.id))
}

fn advance_root(trust: &mut ClusterTrust, now: Wall) {
    if trust.next_key.is_some() {
        log::info!("all nodes trust the new root CA; issuing certificates from it");
        trust.issue_from_next(now);
    } else {
        log::info!("all nodes have certificates from the new root CA; removing the old root");
        trust.finish_rotation();
    }
}
