//! Starts rotations of the root CA, and checks their invariants and those of the gossip key.

use skep_base::rng::Rng;
use skep_base::time::{Span, Wall};
use skep_logic::command::Command;
use skep_logic::store::Store;
use skep_logic::trust::{StoredTrust, TrustRecord};
use skep_model::security::cluster_trust::ClusterTrust;
use skep_model::security::validity::CERTIFICATE_LIFETIME;

use super::World;
use super::certificates::digest;
use super::machine::Machine;
use crate::clock::WALL_START;
use crate::random::{Stream, random_bytes};
use crate::trace::trace;

/// When the simulated release was built.
const BUILD_TIME: Wall = Wall(WALL_START - Span::from_secs(3_600).0);

/// Reads the store's trust, unless it has the same version as `loaded`.
fn read_trust(store: &Store, loaded: Option<&TrustRecord>) -> Option<TrustRecord> {
    StoredTrust::read(store, loaded).expect("the stored trust decodes").map(parse_trust)
}

pub(super) fn parse_trust(stored: StoredTrust) -> TrustRecord {
    let root = digest(&stored.trust.roots[0]);
    TrustRecord::new(stored, root, BUILD_TIME, BUILD_TIME)
}

pub(super) fn new_trust(root: Vec<u8>, rng: &mut Rng) -> ClusterTrust {
    ClusterTrust {
        roots: vec![root],
        key: Vec::new(),
        worker_secret: rng.next_u128(),
        manager_secret: rng.next_u128(),
        gossip_keys: vec![random_bytes(rng)],
        cert_lifetime: CERTIFICATE_LIFETIME,
        next_key: None,
        renew_since: Wall(0),
        removed: Vec::new(),
    }
}

impl World {
    pub(super) fn committed_trust(&self) -> Option<ClusterTrust> {
        self.reference.trust.as_ref().map(|record| record.trust().clone())
    }

    /// Rotates the CA, transfers the leadership, or sets a clock up to a day ahead. Together these
    /// give nodes certificates that are dated after the start of a later rotation.
    pub(super) fn rotation_command(&mut self) -> Option<Command> {
        match self.random.below(Stream::RotationWorkload, 8) {
            0 | 1 => self.rotate_ca_command(),
            2 => Some(Command::Transfer { to: None }),
            3 => {
                let machine = self
                    .random
                    .pick(Stream::RotationWorkload, &Vec::from_iter(0..self.machines.len()))?;
                let wall = Wall(
                    WALL_START
                        + self.random.below(Stream::RotationWorkload, Span::from_secs(86_400).0),
                );
                self.machines[machine].clock.set_wall(self.now, wall);
                None
            }
            _ => Some(Command::Read),
        }
    }

    /// The command of `skep ca --rotate` on a random manager.
    pub(super) fn rotate_ca_command(&mut self) -> Option<Command> {
        // A forced new cluster can discard a root that nodes depend on. They must then rejoin.
        if self.may_discard_entries() {
            return None;
        }
        let all = 0..self.machines.len();
        let managers: Vec<usize> = all.filter(|n| self.machines[*n].trust().is_some()).collect();
        let machine = self.random.pick(Stream::RotationWorkload, &managers)?;
        let it = &self.machines[machine];
        let (record, store) = (it.trust()?, it.manager()?.store());
        let mut next = record.trust().clone();
        let root = random_bytes(self.random.generator(Stream::CaRoots)).to_vec();
        let now = record.base_time(it.clock.now(self.now).wall, store);
        next.start_rotation(root, Vec::new(), now).then(|| record.replace_with(&next).unwrap())
    }

    /// Checks the committed trust if it has changed.
    pub(super) fn check_trust(&mut self) {
        let Some(record) = read_trust(&self.reference.store, self.reference.trust.as_ref()) else {
            return;
        };
        let new = record.trust().clone();
        let Some(previous) = self.reference.trust.replace(record) else { return };
        let old = previous.trust();
        trace!(
            self.now,
            "the trust has {} roots, renewal since {:?}",
            new.roots.len(),
            new.renew_since
        );
        if new.roots[0] != old.roots[0] {
            self.invariant_a_root_issues_only_when_all_trust_it(&new.roots[0]);
        }
        for dropped in old.roots.iter().filter(|root| !new.roots.contains(root)) {
            self.invariant_no_root_in_use_is_dropped(dropped);
        }
        if new.roots.iter().any(|root| !old.roots.contains(root)) {
            self.count("CA rotations started");
        } else if old.is_rotating() && !new.is_rotating() {
            self.count("CA rotations completed");
        }
        if new.gossip_keys[0] != old.gossip_keys[0] {
            self.count("gossip keys rotated");
        }
    }

    fn members(&self) -> impl Iterator<Item = &Machine> {
        self.machines.iter().filter(|it| self.reference.store.node(it.id).is_some())
    }

    fn invariant_a_root_issues_only_when_all_trust_it(&self, root: &[u8]) {
        for it in self.members() {
            let trusts = it.credentials.as_ref().is_none_or(|it| it.roots.contains(&digest(root)));
            assert!(trusts, "invariant_a_root_issues_only_when_all_trust_it: {}", it.id);
        }
    }

    fn invariant_no_root_in_use_is_dropped(&self, root: &[u8]) {
        for it in self.members() {
            let uses =
                it.credentials.as_ref().is_some_and(|it| it.certificate.root == digest(root));
            assert!(!uses, "invariant_no_root_in_use_is_dropped: {}", it.id);
        }
    }

    /// Whether there is one root and one gossip key, and every node has only these and a current
    /// certificate.
    pub(super) fn rotations_are_complete(&self) -> bool {
        let Some(record) = &self.reference.trust else { return false };
        let trust = record.trust();
        let is_current = |it: &Machine| {
            let Some(credentials) = &it.credentials else { return false };
            !record.is_stale(&credentials.certificate)
                && credentials.roots == [record.root()]
                && it.gossip_keys == trust.gossip_keys
        };
        !trust.is_rotating() && trust.gossip_keys.len() == 1 && self.machines.iter().all(is_current)
    }
}
