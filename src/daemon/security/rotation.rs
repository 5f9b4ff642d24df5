//! Key and certificate rotation on the leader: the gossip key every twelve hours and after a node
//! removal, the root CA on request, and all certificates after a wall clock step.
//!
//! Each rotation takes several steps. The next step is derived from the store and the node
//! sessions, so a new leader resumes where the last one stopped. Every node trusts a new root
//! before it issues certificates, and the old root stays trusted until every node has a certificate
//! from the new one. An offline node blocks the rotation until it returns or is removed.
//!
//! **Invariant:** nothing is written unless a step is due.

use std::sync::mpsc::SyncSender;

use crate::base::time::{Now, Span, Time, Wall};
use crate::daemon::event_loop::EventLoop;
use crate::daemon::event_loop::proposals::Waiter;
use crate::daemon::handle::{RequestError, TrustChange};
use crate::daemon::security::credentials;
use crate::daemon::sessions::leader::STALE_AGAIN;
use crate::host::os::entropy;
use crate::logic::manager::io::{Command, Reply};
use crate::model::encoding::wire::WireError;
use crate::model::node::Role;
use crate::model::security::cluster_trust::{ClusterTrust, RESOURCE_KIND, RESOURCE_NAME};
use crate::model::security::validity::{CERTIFICATE_LIFETIME_MIN, clock_stepped};

/// Gossip key rotation interval.
const KEY_EVERY: Span = Span::from_secs(12 * 3_600);

/// The next gossip key becomes primary after this long, even if some nodes have not acknowledged
/// it.
const KEY_KNOWN: Span = Span::from_secs(60);

/// Retry delay after a failed write.
const AGAIN: Span = Span::from_secs(5);

/// The leader's in-memory rotation state.
#[derive(Debug, Default)]
pub(in crate::daemon) struct Rotation {
    /// The gossip keys, and when this leader first saw them.
    keys: Option<(Vec<[u8; 32]>, Time)>,
    /// A removed node knows the gossip key.
    key_known: bool,
    /// The in-flight step was triggered by `key_known`.
    key_asked: bool,
    /// Clock readings at the last check.
    clocks: Option<Now>,
    /// The wall clock stepped, and certificate renewal has not been requested yet.
    stepped: bool,
    /// A step has been proposed and is not committed yet.
    asked: bool,
    /// Earliest time of the next attempt.
    again: Option<Time>,
    /// Earliest time to request renewal of this node's certificate again.
    own_again: Option<Time>,
}

impl Rotation {
    /// Schedules a gossip key rotation to lock out a removed node. If leadership changes right now,
    /// the node can read gossip until the next periodic rotation. Its certificate is revoked in the
    /// same write as the removal.
    pub(in crate::daemon) const fn removed(&mut self) {
        self.key_known = true;
    }

    /// Delays the next attempt if a trust update was rejected, for example on a full disk.
    pub(in crate::daemon) fn refused(&mut self, now: Time, refused: bool) {
        self.again = refused.then(|| now + AGAIN);
    }

    /// Whether the retry delay is still running.
    pub(in crate::daemon) fn waits(&self, now: Time) -> bool {
        self.again.is_some_and(|at| at > now)
    }

    /// When to reconcile next if no event arrives.
    pub(in crate::daemon) fn deadline(&self, now: Time) -> Option<Time> {
        let key = self
            .keys
            .as_ref()
            .map(|(keys, since)| *since + if keys.len() > 1 { KEY_KNOWN } else { KEY_EVERY });
        let all = [key, self.again, self.own_again].into_iter().flatten();
        all.filter(|at| *at > now).min()
    }
}

impl EventLoop {
    /// Proposes the next rotation step, if one is due.
    pub(in crate::daemon) fn look_at_rotation(&mut self, now: Now) {
        let version = self.issuer.as_ref().map_or(0, |issuer| issuer.version);
        let Some(next) = self.next_trust(now) else { return };
        match next.and_then(|trust| replace(&trust, version).map_err(|err| err.to_string())) {
            Ok(command) => {
                if let Some(lead) = &mut self.lead {
                    lead.rotation.asked = true;
                }
                self.put(command, Waiter::Rotation);
            }
            Err(err) => {
                log::warn!("cannot update the swarm's keys and certificates: {err}");
                self.rotated(false);
            }
        }
    }

    /// The trust record after the next step, if one is due.
    fn next_trust(&mut self, now: Now) -> Option<Result<ClusterTrust, String>> {
        let (Some(lead), Some(issuer)) = (&mut self.lead, &self.issuer) else { return None };
        let store = self.node.seat.as_ref()?.manager.store();
        let (rotation, trust) = (&mut lead.rotation, &issuer.trust);
        let before = rotation.clocks.replace(now);
        if before.is_some_and(|before| clock_stepped(before, now)) {
            log::warn!("the clock was set to {}: reissuing all certificates", now.wall);
            rotation.stepped = true;
        }
        let seen = rotation.keys.take().filter(|(keys, _)| *keys == trust.gossip_keys);
        let (_, since) =
            rotation.keys.insert(seen.unwrap_or_else(|| (trust.gossip_keys.clone(), now.mono)));
        let since = now.mono.since(*since);
        if rotation.asked || rotation.waits(now.mono) {
            return None;
        }
        let others = || store.nodes().filter(|node| node.id != self.node.id);
        let key = match trust.gossip_keys.as_slice() {
            [_] if others().next().is_none() => false,
            [_] => {
                lead.rotation.key_known
                    || since >= KEY_EVERY
                    || issuer.is_older(now.wall, KEY_EVERY)
            }
            [_, next, ..] => {
                let known = self.gossip.nodes_with_key(next);
                // A new leader has no sessions yet, which must not count as all nodes
                // acknowledging.
                let told = lead.in_session().next().is_some()
                    && lead.in_session().all(|node| known.contains(&node));
                since >= KEY_KNOWN || told
            }
            [] => true,
        };
        let own = self.node.links.certificate_id();
        if issuer.is_stale(&own) && lead.rotation.own_again.is_none_or(|at| at <= now.mono) {
            lead.rotation.own_again = Some(now.mono + STALE_AGAIN);
            self.node.links.renew();
        }
        let fresh = |node| lead.certified(node).is_some_and(|it| !issuer.is_stale(&it));
        let root =
            trust.is_rotating() && !issuer.is_stale(&own) && others().all(|node| fresh(node.id));
        if !key && !root && !lead.rotation.stepped {
            return None;
        }
        let mut next = trust.clone();
        if key && trust.gossip_keys.len() == 1 {
            // A node removed from now on may know the next key too.
            lead.rotation.key_asked = std::mem::take(&mut lead.rotation.key_known);
        }
        let base = issuer.base(store);
        if lead.rotation.stepped {
            next.renew_since = base;
        }
        if root {
            step_root(&mut next, base);
        }
        Some(if key { step_key(&mut next).map(|()| next) } else { Ok(next) })
    }

    /// Handles the result of a proposed step.
    pub(in crate::daemon) fn rotated(&mut self, done: bool) {
        let now = self.clock.mono();
        if let Some(lead) = &mut self.lead {
            lead.rotation.asked = false;
            lead.rotation.stepped &= !done;
            lead.rotation.key_known |= std::mem::take(&mut lead.rotation.key_asked) && !done;
            lead.rotation.refused(now, !done);
        }
    }
}

/// Advances a root rotation by one step.
fn step_root(trust: &mut ClusterTrust, now: Wall) {
    if trust.next_key.is_some() {
        log::info!("all nodes trust the new root CA; issuing certificates from it");
        trust.issue_from_next(now);
    } else {
        log::info!("all nodes have certificates from the new root CA; removing the old root");
        trust.finish_rotation();
    }
}

/// Advances a gossip key rotation: distributes the next key, or makes it primary.
fn step_key(trust: &mut ClusterTrust) -> Result<(), String> {
    if trust.gossip_keys.len() > 1 {
        trust.gossip_keys.remove(0);
    } else {
        trust.gossip_keys.push(entropy::bytes32().map_err(|err| err.to_string())?);
    }
    Ok(())
}

impl EventLoop {
    /// Handles a user's request to change the join tokens or the CA.
    pub(in crate::daemon) fn change_trust(
        &mut self,
        change: TrustChange,
        answer: SyncSender<Result<Reply, RequestError>>,
    ) {
        match self.trust_with(change) {
            Ok(command) => self.ask(command, answer),
            Err(failure) => crate::daemon::event_loop::reply(&answer, Err(failure)),
        }
    }

    fn trust_with(&self, change: TrustChange) -> Result<Command, RequestError> {
        let failed = |err: &dyn std::fmt::Display| RequestError::Host(err.to_string());
        let seat = self.node.seat.as_ref().ok_or(RequestError::NotManager)?;
        let issuer = self.issuer.as_ref().ok_or_else(|| failed(&NOT_READY))?;
        let mut trust = issuer.trust.clone();
        match change {
            TrustChange::Tokens(roles) => {
                for role in roles {
                    let secret = entropy::u128().map_err(|err| failed(&err))?;
                    match role {
                        Role::Worker => trust.worker_secret = secret,
                        Role::Manager => trust.manager_secret = secret,
                    }
                }
            }
            TrustChange::Certificates { validity: life, new_root } => {
                if let Some(life) = life {
                    check_life(life)?;
                    trust.cert_lifetime = life;
                }
                if new_root {
                    let root = credentials::new_authority(self.identity.cluster);
                    let root = root.map_err(|err| failed(&err))?;
                    let (der, key) = (root.root().der().to_vec(), root.key().pkcs8().to_vec());
                    if !trust.start_rotation(der, key, issuer.base(seat.manager.store())) {
                        return Err(RequestError::Invalid(
                            "earlier CA rotations are in progress, and some nodes still use an old \
                             root: wait until they reconnect (skep node ls), or remove them from the \
                             swarm"
                                .to_owned(),
                        ));
                    }
                }
            }
        }
        replace(&trust, issuer.version).map_err(|err| failed(&err))
    }
}

/// Replaces the trust record only if it is still at `version`, so that a concurrent rotation step
/// and user change cannot overwrite each other.
fn replace(trust: &ClusterTrust, version: u64) -> Result<Command, WireError> {
    let (kind, name) = (RESOURCE_KIND.to_owned(), RESOURCE_NAME.to_owned());
    Ok(Command::ReplaceResource { kind, name, version, payload: trust.encode()? })
}

/// Error returned by a manager that has not loaded the CA yet.
pub(in crate::daemon) const NOT_READY: &str =
    "the swarm's certificates are not ready yet, try again";

/// Validates a certificate lifetime.
///
/// # Errors
/// With Docker's text (swarmkit `manager/controlapi/cluster.go`).
pub(in crate::daemon) fn check_life(life: Span) -> Result<(), RequestError> {
    if life >= CERTIFICATE_LIFETIME_MIN {
        return Ok(());
    }
    Err(RequestError::Invalid(
        "rpc error: code = InvalidArgument desc = minimum certificate expiry time must be 1h0m0s"
            .to_owned(),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_gossip_key_is_distributed_before_use() {
        let mut trust = ClusterTrust {
            roots: vec![vec![1]],
            key: Vec::new(),
            worker_secret: 1,
            manager_secret: 2,
            gossip_keys: vec![[9; 32]],
            cert_lifetime: CERTIFICATE_LIFETIME_MIN,
            next_key: None,
            renew_since: Wall(0),
            removed: Vec::new(),
        };
        step_key(&mut trust).unwrap();
        let [first, next] = trust.gossip_keys[..] else { panic!("two keys") };
        assert!(first == [9; 32] && next != first);
        step_key(&mut trust).unwrap();
        assert_eq!(trust.gossip_keys, [next]);
    }

    #[test]
    fn deadline_is_never_in_the_past() {
        let at = |secs| Time(0) + Span::from_secs(secs);
        let mut rotation = Rotation { keys: Some((vec![[1; 32]], at(10))), ..Rotation::default() };
        assert_eq!(rotation.deadline(at(10)), Some(at(10 + 12 * 3_600)));
        assert_eq!(rotation.deadline(at(10 + 12 * 3_600)), None, "it is done, or nobody is there");
        rotation.keys = Some((vec![[1; 32], [2; 32]], at(10)));
        assert_eq!(rotation.deadline(at(10)), Some(at(70)));
        rotation.again = Some(at(15));
        assert_eq!(rotation.deadline(at(10)), Some(at(15)));
        assert_eq!(rotation.deadline(at(16)), Some(at(70)));
    }

    #[test]
    fn lifetime_below_one_hour_is_rejected() {
        assert!(check_life(Span::from_secs(3_599)).is_err());
        assert_eq!(check_life(Span::from_secs(3_600)), Ok(()));
    }
}
