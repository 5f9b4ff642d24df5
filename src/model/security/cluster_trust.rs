//! The cluster's trust material: root CA and key, join token secrets and gossip keys.
//!
//! It is stored as one resource, so it is on every manager and in every snapshot, encrypted like
//! the log. This module has only the type and its codec; `host::pki` interprets the bytes.
//!
//! **Invariant:** its `Debug` output contains no secrets.

use serde::{Deserialize, Serialize};
use skep_base::encoding::wire;
use skep_base::encoding::wire::{Kind, WireError};
use skep_base::id::NodeId;
use skep_base::time::{Span, Wall};

use crate::node::Role;

/// The resource's kind.
pub const RESOURCE_KIND: &str = "trust";

/// The resource's name.
pub const RESOURCE_NAME: &str = "cluster";

/// Maximum size of the record, in bytes.
pub(crate) const CLUSTER_TRUST_BYTES_MAX: usize = 64 << 10;

/// Maximum number of trusted roots: the issuing one, plus a previous one, a next one or both.
pub const ROOTS_MAX: usize = 3;

/// Maximum number of revoked nodes; the oldest is dropped first. A dropped node's certificate is
/// usable only until it expires.
pub(crate) const REMOVED_MAX: usize = 1_024;

/// The layout version of the record.
const VERSION: u16 = 2;

/// The stored trust record.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterTrust {
    /// Trusted root certificates (DER), the issuing one first.
    pub roots: Vec<Vec<u8>>,
    /// The issuing root's key (PKCS#8).
    pub key: Vec<u8>,
    /// The secret of the worker join token.
    pub worker_secret: u128,
    /// The secret of the manager join token.
    pub manager_secret: u128,
    /// Gossip keys. The first is used for encryption.
    pub gossip_keys: Vec<[u8; 32]>,
    /// Lifetime of a node certificate.
    pub cert_lifetime: Span,
    /// The key (PKCS#8) of the last root, while that root is being distributed to nodes and does
    /// not issue yet.
    pub next_key: Option<Vec<u8>>,
    /// Certificates issued at or before this time must be renewed.
    pub renew_since: Wall,
    /// Removed nodes, oldest first. Their certificates are revoked.
    pub removed: Vec<NodeId>,
}

impl ClusterTrust {
    /// The role that a join secret grants, or `None` if it is invalid. Runs in constant time.
    #[must_use]
    pub const fn role_of(&self, secret: u128) -> Option<Role> {
        let (worker, manager) = (self.worker_secret ^ secret, self.manager_secret ^ secret);
        match (worker, manager) {
            (0, _) => Some(Role::Worker),
            (_, 0) => Some(Role::Manager),
            (_, _) => None,
        }
    }

    /// The join secret for a role.
    #[must_use]
    pub const fn secret(&self, role: Role) -> u128 {
        match role {
            Role::Worker => self.worker_secret,
            Role::Manager => self.manager_secret,
        }
    }

    /// Whether a root rotation is in progress.
    #[must_use]
    pub const fn is_rotating(&self) -> bool {
        self.roots.len() > 1
    }

    /// Adds a new trusted root and its key. It issues certificates after [`Self::issue_from_next`].
    /// A pending root that never issued is discarded, while roots that have issued stay trusted
    /// because nodes depend on them. Returns false if there are already too many.
    #[must_use]
    pub fn start_rotation(&mut self, root: Vec<u8>, key: Vec<u8>, now: Wall) -> bool {
        if self.next_key.is_some() {
            self.roots.pop();
        }
        if self.roots.len() >= ROOTS_MAX {
            return false;
        }
        self.roots.push(root);
        (self.next_key, self.renew_since) = (Some(key), now);
        true
    }

    /// Makes the next root the issuer, once all nodes trust it. The previous root stays trusted.
    pub fn issue_from_next(&mut self, now: Wall) {
        if let Some(key) = self.next_key.take() {
            self.roots.rotate_right(1);
            (self.key, self.renew_since) = (key, now);
        }
    }

    /// Drops the previous roots, once all nodes have certificates from the issuing one.
    pub fn finish_rotation(&mut self) {
        if self.next_key.is_none() {
            self.roots.truncate(1);
        }
    }

    /// Revokes the certificate of a removed node.
    pub fn revoke(&mut self, node: NodeId) {
        self.removed.retain(|it| *it != node);
        let excess = (self.removed.len() + 1).saturating_sub(REMOVED_MAX);
        self.removed.drain(..excess);
        self.removed.push(node);
    }

    /// Encodes the record for the store.
    ///
    /// # Errors
    /// Fails if it exceeds [`CLUSTER_TRUST_BYTES_MAX`].
    pub fn encode(&self) -> Result<Vec<u8>, WireError> {
        wire::encode(Kind::CLUSTER_TRUST, VERSION, self, CLUSTER_TRUST_BYTES_MAX)
    }

    /// Decodes a stored record.
    ///
    /// # Errors
    /// Fails if the version is unknown or the bytes are malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        let (frame, _rest) = wire::split(bytes, CLUSTER_TRUST_BYTES_MAX)?;
        frame.decode(Kind::CLUSTER_TRUST, VERSION)
    }
}

impl std::fmt::Debug for ClusterTrust {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ClusterTrust").field("roots", &self.roots.len()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use skep_base::hex;

    use super::*;

    fn trust() -> ClusterTrust {
        ClusterTrust {
            roots: vec![vec![1, 2]],
            key: vec![77],
            worker_secret: 300,
            manager_secret: 301,
            gossip_keys: vec![[9; 32]],
            cert_lifetime: Span::from_secs(90),
            next_key: Some(vec![78]),
            renew_since: Wall(400),
            removed: vec![NodeId::new(5)],
        }
    }

    fn hex(bytes: &[u8]) -> String {
        hex::encode(bytes) + "\n"
    }

    #[test]
    fn encoding_is_frozen_and_debug_hides_secrets() {
        let trust = trust();
        let bytes = trust.encode().unwrap();
        expect_test::expect_file!["../../../tests/data/wire/cluster-trust-2.hex"]
            .assert_eq(&hex(&bytes));
        assert_eq!(ClusterTrust::decode(&bytes), Ok(trust.clone()));
        assert!(ClusterTrust::decode(&bytes[..bytes.len() - 1]).is_err());
        assert_eq!(trust.role_of(300), Some(Role::Worker));
        assert_eq!(trust.role_of(trust.secret(Role::Manager)), Some(Role::Manager));
        assert_eq!(trust.role_of(0), None);
        let debug = format!("{trust:?}");
        assert!(!debug.contains("77") && !debug.contains("30"), "{debug}");
    }

    #[test]
    fn rotation_trusts_new_root_before_issuing_and_drops_old_root_last() {
        let (old, new) = (vec![1, 2], vec![3]);
        let mut trust = ClusterTrust { next_key: None, ..trust() };
        assert!(trust.start_rotation(vec![9], vec![99], Wall(4)));
        assert!(trust.start_rotation(new.clone(), vec![79], Wall(5)));
        assert_eq!((&trust.roots, &trust.key), (&vec![old.clone(), new.clone()], &vec![77]));
        trust.finish_rotation();
        assert!(trust.is_rotating(), "the new root is not the issuer yet");
        trust.issue_from_next(Wall(6));
        trust.issue_from_next(Wall(7));
        assert_eq!((&trust.roots, &trust.key), (&vec![new.clone(), old], &vec![79]));
        assert_eq!((trust.renew_since, &trust.next_key), (Wall(6), &None));
        trust.finish_rotation();
        assert_eq!(trust.roots, [new]);
        assert!(!trust.is_rotating());
    }

    #[test]
    fn root_still_in_use_stays_trusted_through_the_next_rotation() {
        let mut trust = ClusterTrust { roots: vec![vec![1]], next_key: None, ..trust() };
        assert!(trust.start_rotation(vec![2], vec![], Wall(1)));
        trust.issue_from_next(Wall(2));
        assert!(trust.start_rotation(vec![3], vec![], Wall(3)));
        trust.issue_from_next(Wall(4));
        assert_eq!(trust.roots, [vec![3], vec![2], vec![1]]);
        assert!(
            !trust.start_rotation(vec![4], vec![], Wall(5)),
            "would drop a root that is in use"
        );
        assert_eq!((trust.roots.len(), &trust.next_key), (3, &None));
    }

    #[test]
    fn removed_node_list_is_bounded() {
        let mut trust = ClusterTrust { removed: Vec::new(), ..trust() };
        for node in 0..=1_024 {
            trust.revoke(NodeId::new(node));
        }
        trust.revoke(NodeId::new(7));
        assert_eq!(trust.removed.len(), REMOVED_MAX);
        assert_eq!(trust.removed.first(), Some(&NodeId::new(1)));
        assert_eq!(trust.removed.last(), Some(&NodeId::new(7)));
        assert!(trust.encode().is_ok(), "a full list fits the size limit");
    }
}
