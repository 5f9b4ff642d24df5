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

use skep_base::id::NodeId;
use skep_base::time::{Now, Span, Time, Wall};
use skep_model::protocol::peer::CertificateId;
use skep_model::security::cluster_trust::ClusterTrust;
use skep_model::security::validity::clock_stepped;

use crate::command::Command;
use crate::dispatcher::Dispatcher;
use crate::store::Store;
use crate::trust::{STALE_RENEWAL_INTERVAL, TrustRecord};

const GOSSIP_KEY_LIFETIME: Span = Span::from_secs(12 * 3_600);

/// The next gossip key becomes primary after this long, even if some nodes have not acknowledged
/// it.
const GOSSIP_KEY_ACK_TIMEOUT: Span = Span::from_secs(60);

/// Retry delay after a failed write, for example on a full disk.
const RETRY_DELAY: Span = Span::from_secs(5);

/// The state that the rotation reads but does not own.
#[derive(Clone, Copy)]
pub(crate) struct Context<'a> {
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

impl_debug!(Context<'_> { .. });

/// An effect for the caller to perform.
#[derive(Debug)]
pub(crate) enum Output {
    /// The store has no trust. Propose one, and report the result to [`Rotation::proposal_ended`].
    CreateTrust,
    /// Propose the next step, and report the result to [`Rotation::proposal_ended`].
    Propose(Command),
    /// Renew the leader's own certificate.
    RenewCertificate,
}

/// The rotation state of the current leader.
#[derive(Debug, Default)]
pub(crate) struct Rotation {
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
    /// The root that is being distributed, and the nodes that this leader has since seen with a
    /// stale certificate.
    distribution: Option<(Vec<u8>, BTreeSet<NodeId>)>,
}

impl Rotation {
    /// Proposes the next step, if one is due. Call it after every batch of inputs.
    pub(crate) fn step(&mut self, now: Now, cx: Context<'_>, out: &mut Vec<Output>) {
        let may_propose = !self.proposal_pending && self.retry_at.is_none_or(|at| at <= now.mono);
        let Some(record) = cx.trust else {
            if may_propose {
                self.proposal_pending = true;
                out.push(Output::CreateTrust);
            }
            return;
        };
        let key_age = self.observe(now, record.trust());
        self.observe_certificates(record, cx);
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
        if root_due && self.has_seen_all_renew(cx) {
            advance_root(&mut next, base_time);
        } else if root_due {
            next.renew_since = certificates(cx).map(|(_, it)| it.issued).fold(base_time, Wall::max);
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
    pub(crate) fn deadline(&self, now: Time) -> Option<Time> {
        let key = self.keys.as_ref().map(|(keys, since)| {
            *since + if keys.len() > 1 { GOSSIP_KEY_ACK_TIMEOUT } else { GOSSIP_KEY_LIFETIME }
        });
        [key, self.retry_at, self.renew_at].into_iter().flatten().filter(|at| *at > now).min()
    }

    /// Handles the result of the pending proposal.
    pub(crate) fn proposal_ended(&mut self, now: Time, committed: bool) {
        self.proposal_pending = false;
        self.clock_stepped &= !committed;
        self.key_compromised |= std::mem::take(&mut self.replacing_compromised_key) && !committed;
        self.retry_at = (!committed).then(|| now + RETRY_DELAY);
    }

    /// Schedules a gossip key rotation to lock out a removed node. If leadership changes right now,
    /// the node can read gossip until the next periodic rotation. Its certificate is revoked in the
    /// same write as the removal.
    pub(crate) const fn node_removed(&mut self) {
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

    /// Records which nodes have a stale certificate while a new root is being distributed.
    fn observe_certificates(&mut self, record: &TrustRecord, cx: Context<'_>) {
        let trust = record.trust();
        let pending = trust.roots.last().filter(|_| trust.next_key.is_some());
        self.distribution.take_if(|(root, _)| Some(&*root) != pending);
        let Some(root) = pending else { return };
        let (_, seen) = self.distribution.get_or_insert_with(|| (root.clone(), BTreeSet::new()));
        seen.extend(certificates(cx).filter(|(_, it)| record.is_stale(it)).map(|(node, _)| node));
    }

    /// Whether every node's current certificate is known to have come with the new root. Its date
    /// does not prove that: a leader whose clock was ahead may have issued it before the rotation
    /// started. If this is false, all nodes must renew once more.
    fn has_seen_all_renew(&self, cx: Context<'_>) -> bool {
        let Some((_, seen)) = &self.distribution else { return true };
        cx.store.nodes().all(|node| seen.contains(&node.id))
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
                // Such a worker gets the key in its session, and does not gossip.
                let is_metered = |node| {
                    cx.store
                        .node(node)
                        .is_some_and(|it| cx.store.metered_ping_interval(it).is_some())
                };
                let mut connected = cx.dispatcher.certificates().peekable();
                // A new leader has no sessions yet, which must not count as all nodes
                // acknowledging.
                let all_acknowledged = connected.peek().is_some()
                    && connected.all(|(node, _)| acknowledged.contains(&node) || is_metered(node));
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

/// The certificates of the leader and of the nodes that have a session.
fn certificates(cx: Context<'_>) -> impl Iterator<Item = (NodeId, CertificateId)> {
    cx.dispatcher.certificates().chain([cx.local])
}

/// Whether a root rotation is in progress and every node has renewed since its last step.
fn is_root_step_due(record: &TrustRecord, cx: Context<'_>) -> bool {
    if !record.trust().is_rotating() {
        return false;
    }
    let certificates: BTreeMap<_, _> = certificates(cx).collect();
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

#[cfg(test)]
mod tests {
    use skep_base::id::ClusterId;
    use skep_model::object::Object;
    use skep_raft::io::{Recovered, Timing};

    use super::*;
    use crate::fixture;
    use crate::manager::Manager;
    use crate::manager::io::Config;

    const NEW_KEY: [u8; 32] = [2; 32];

    fn at(secs: u64) -> Now {
        Now { mono: Time(0) + Span::from_secs(secs), wall: Wall(Span::from_secs(secs).0) }
    }

    /// Node 1 as the leader, with no sessions.
    struct Leader {
        rotation: Rotation,
        store: Store,
        dispatcher: Dispatcher,
        trust: ClusterTrust,
        /// The date of its certificate.
        issued: Wall,
    }

    impl Leader {
        fn of_nodes(count: u128) -> Self {
            let config = Config {
                node: NodeId::new(1),
                cluster: ClusterId::new(1),
                seed: [1; 32],
                report_batch: Span::ZERO,
                snapshot_after_bytes: 1 << 20,
                advertise: String::new(),
                feature_level: skep_base::encoding::OLDEST_LEVEL,
                timing: Timing::default(),
            };
            let manager = Manager::new(config, Recovered::default(), at(0)).unwrap();
            let nodes = (1..=count).map(|id| Object::Node(Box::new(fixture::node(id))));
            Self {
                rotation: Rotation::default(),
                store: fixture::store(nodes.collect()),
                dispatcher: Dispatcher::new(NodeId::new(1), &manager),
                trust: fixture::trust(),
                issued: at(1).wall,
            }
        }

        /// Runs one step and commits its proposal.
        fn step(&mut self, secs: u64) -> &ClusterTrust {
            let record = fixture::trust_record(self.trust.clone());
            let cx = Context {
                local: (NodeId::new(1), CertificateId { root: record.root(), issued: self.issued }),
                store: &self.store,
                trust: Some(&record),
                dispatcher: &self.dispatcher,
                nodes_with_key: &|_| BTreeSet::new(),
                new_key: &|| Ok(NEW_KEY),
            };
            let mut out = Vec::new();
            self.rotation.step(at(secs), cx, &mut out);
            if let Some(Output::Propose(Command::ReplaceResource { payload, .. })) = out.last() {
                self.trust = ClusterTrust::decode(payload).unwrap();
                self.rotation.proposal_ended(at(secs).mono, true);
            }
            &self.trust
        }
    }

    #[test]
    fn next_gossip_key_is_distributed_before_use() {
        let mut leader = Leader::of_nodes(2);
        let old = leader.step(0).gossip_keys[0];
        leader.rotation.node_removed();
        assert_eq!(leader.step(1).gossip_keys, [old, NEW_KEY]);
        assert_eq!(leader.step(2).gossip_keys, [old, NEW_KEY], "no node has acknowledged it");
        assert_eq!(leader.step(61).gossip_keys, [old, NEW_KEY]);
        assert_eq!(leader.step(62).gossip_keys, [NEW_KEY]);
        assert_eq!(leader.step(63).gossip_keys, [NEW_KEY]);
    }

    #[test]
    fn certificate_dated_in_the_future_is_renewed_before_a_new_root_issues() {
        let mut leader = Leader::of_nodes(1);
        leader.issued = at(1_000).wall;
        assert!(leader.trust.start_rotation(vec![2], Vec::new(), at(10).wall));
        let trust = leader.step(10);
        assert!(trust.next_key.is_some() && trust.renew_since == at(1_000).wall);
        assert!(leader.step(11).next_key.is_some());
        leader.issued = at(1_002).wall;
        assert_eq!(leader.step(12).roots[0], [2]);
    }

    #[test]
    fn deadline_is_never_in_the_past() {
        let at = |secs| at(secs).mono;
        let mut rotation = Rotation { keys: Some((vec![[1; 32]], at(10))), ..Rotation::default() };
        assert_eq!(rotation.deadline(at(10)), Some(at(10 + 12 * 3_600)));
        assert_eq!(rotation.deadline(at(10 + 12 * 3_600)), None);
        rotation.keys = Some((vec![[1; 32], NEW_KEY], at(10)));
        rotation.proposal_ended(at(10), false);
        assert_eq!(rotation.deadline(at(10)), Some(at(15)));
        assert_eq!(rotation.deadline(at(15)), Some(at(70)));
    }
}
