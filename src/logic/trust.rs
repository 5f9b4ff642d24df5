//! The cluster's trust (root CA, join secrets and gossip keys) as read from the store, and the rules
//! for dating and replacing node certificates.

use skep_base::encoding::wire::WireError;
use skep_base::time::{Span, Wall};
use skep_model::protocol::peer::CertificateId;
use skep_model::security::cluster_trust::{ClusterTrust, RESOURCE_KIND, RESOURCE_NAME};
use skep_model::security::join_token::RootDigest;
use skep_model::security::validity::{TimeSources, Validity};

use crate::command::Command;
use crate::store::Store;

/// Delay before repeating the renewal of a stale certificate.
pub(crate) const STALE_RENEWAL_INTERVAL: Span = Span::from_millis(1_500);

/// The resolution of certificate timestamps.
const SECOND: Span = Span::from_secs(1);

/// One version of the trust resource, before its root certificate has been parsed.
#[derive(Debug)]
pub struct StoredTrust {
    pub trust: ClusterTrust,
    pub version: u64,
    pub updated: Wall,
}

impl StoredTrust {
    /// Reads the resource. `None` if there is none, or if it has the same version as `loaded`.
    pub fn read(store: &Store, loaded: Option<&TrustRecord>) -> Result<Option<Self>, WireError> {
        let Some(resource) = store.resource_named(RESOURCE_KIND, RESOURCE_NAME) else {
            return Ok(None);
        };
        let (version, updated) = (resource.meta.version, resource.meta.updated);
        if loaded.is_some_and(|it| it.stored.version == version) {
            return Ok(None);
        }
        Ok(Some(Self { trust: ClusterTrust::decode(&resource.payload)?, version, updated }))
    }
}

/// The stored trust, with what is known about the root that issues certificates.
#[derive(Debug)]
pub struct TrustRecord {
    stored: StoredTrust,
    root: RootDigest,
    root_not_before: Wall,
    /// When this program was built. An earlier system time is known to be wrong.
    build_time: Wall,
}

impl TrustRecord {
    /// `root` and `root_not_before` describe the first root in `stored`.
    #[must_use]
    pub fn new(
        stored: StoredTrust,
        root: RootDigest,
        root_not_before: Wall,
        build_time: Wall,
    ) -> Self {
        Self { stored, root, root_not_before, build_time }
    }

    #[must_use]
    pub const fn trust(&self) -> &ClusterTrust {
        &self.stored.trust
    }

    /// The digest of the issuing root.
    #[must_use]
    pub const fn root(&self) -> RootDigest {
        self.root
    }

    /// The validity period of a certificate that is issued now.
    #[must_use]
    pub fn new_validity(&self, now: Wall, store: &Store) -> Validity {
        // Timestamps have whole seconds, so add one to make this later than all earlier
        // certificates.
        let start = Wall(self.base_time(now, store).0.saturating_add(SECOND.0));
        Validity::from_base(start, self.trust().cert_lifetime)
    }

    /// The current time for dating certificates. A wrong clock cannot move it before the store's
    /// node and trust timestamps.
    #[must_use]
    pub fn base_time(&self, now: Wall, store: &Store) -> Wall {
        let nodes = store.nodes().map(|node| node.meta.updated).max().unwrap_or_default();
        let newest_in_log = nodes.max(self.stored.updated).max(self.renewal_cutoff());
        let (build, root_not_before) = (self.build_time, self.root_not_before);
        TimeSources { system: now, build, root_not_before, newest_in_log }.base()
    }

    /// Whether a certificate needs early renewal: another root issued it, or it may predate the
    /// last forced renewal.
    #[must_use]
    pub fn is_stale(&self, certificate: &CertificateId) -> bool {
        certificate.root != self.root || certificate.issued <= self.renewal_cutoff()
    }

    /// Whether the trust has been unchanged for `age`. False if the clock is before the build time.
    pub(crate) fn is_older_than(&self, age: Span, now: Wall) -> bool {
        now >= self.build_time && now.0.saturating_sub(self.stored.updated.0) >= age.0
    }

    /// The command that replaces this version with `next`. It fails if the resource has changed, so
    /// a rotation step and a user's change cannot overwrite each other.
    pub fn replace_with(&self, next: &ClusterTrust) -> Result<Command, WireError> {
        let (kind, name) = (RESOURCE_KIND.to_owned(), RESOURCE_NAME.to_owned());
        let (version, payload) = (self.stored.version, next.encode()?);
        Ok(Command::ReplaceResource { kind, name, version, payload })
    }

    /// Certificates issued up to this time must be renewed. New ones are dated later regardless of
    /// the clock, or they would be renewed in a loop.
    fn renewal_cutoff(&self) -> Wall {
        let since = self.trust().renew_since;
        if since > Wall(0) { Wall(since.0.saturating_add(SECOND.0)) } else { since }
    }
}

/// The command that stores a new cluster's trust.
pub(crate) fn create(trust: &ClusterTrust) -> Result<Command, WireError> {
    let (kind, name) = (RESOURCE_KIND.to_owned(), RESOURCE_NAME.to_owned());
    Ok(Command::SetResource { kind, name, payload: trust.encode()? })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture;

    #[test]
    fn reissued_certificate_is_not_stale_when_the_clock_is_behind() {
        // The leader's clock was ahead when the renewal was forced.
        let renew_since = Wall(100_000 * SECOND.0 + 999_999);
        let record = fixture::trust_record(ClusterTrust { renew_since, ..fixture::trust() });
        let start = record.new_validity(Wall(1), &Store::default()).not_before;
        let new = CertificateId { root: record.root(), issued: Wall(start.0 - start.0 % SECOND.0) };
        assert!(!record.is_stale(&new), "{new:?}");
        assert!(record.is_stale(&CertificateId { issued: renew_since, ..new }));
        assert!(record.is_stale(&CertificateId { root: RootDigest([2; 32]), ..new }));
    }
}
