//! Keeps the indexes, manifests and configurations that a registry has sent until a pull stores
//! them, so that the lookups and pulls of a deploy download each once.
//!
//! **Invariant:** the cache grants no access and resolves no tag. A session finds only the
//! documents of its own repository, and the registry must accept its request for the root document.
//! Other nodes read only manifests, so they need their own credentials for the configuration and
//! layers.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use skep_base::sync::Mutex;
use skep_model::image::digest::Digest;

use super::limits::Limits;
use super::manifest::{Document, read_document};

/// Limits on all documents together. Beyond either, the oldest documents are dropped.
const BYTES_MAX: usize = 2 << 20;
const DOCUMENTS_MAX: usize = 512;

/// A new document also drops the older ones that no pull has stored within this time.
const LIFETIME: Duration = Duration::from_secs(3_600);

/// Verified documents, oldest first.
#[derive(Debug, Default)]
pub(super) struct DocumentCache(Mutex<VecDeque<Entry>>);

#[derive(Debug)]
struct Entry {
    repository: String,
    digest: Digest,
    bytes: Vec<u8>,
    added: Instant,
}

impl DocumentCache {
    pub(super) fn insert(&self, now: Instant, repository: &str, digest: Digest, bytes: &[u8]) {
        if bytes.len() > BYTES_MAX {
            return;
        }
        let mut entries = self.0.lock();
        entries.retain(|it| {
            now < it.added + LIFETIME && (it.digest != digest || it.repository != repository)
        });
        let (repository, bytes) = (repository.to_owned(), bytes.to_vec());
        entries.push_back(Entry { repository, digest, bytes, added: now });
        while entries.len() > DOCUMENTS_MAX
            || entries.iter().map(|it| it.bytes.len()).sum::<usize>() > BYTES_MAX
        {
            entries.pop_front();
        }
    }

    pub(super) fn get(&self, repository: &str, digest: &Digest) -> Option<Vec<u8>> {
        let entries = self.0.lock();
        let entry = entries.iter().find(|it| it.digest == *digest && it.repository == repository);
        entry.map(|it| it.bytes.clone())
    }

    /// For another node: the index or manifest `root`, or a manifest that the index lists.
    pub(super) fn manifest(
        &self,
        root: &Digest,
        digest: &Digest,
        limits: &Limits,
    ) -> Option<Vec<u8>> {
        let repository = self.0.lock().iter().find(|it| it.digest == *root)?.repository.clone();
        let bytes = self.get(&repository, root)?;
        match read_document(&bytes, "manifest", limits).ok()? {
            _ if digest == root => Some(bytes),
            Document::Index(index) if index.iter().any(|it| it.digest == *digest) => {
                self.get(&repository, digest)
            }
            Document::Index(_) | Document::Image(_) => None,
        }
    }

    pub(super) fn remove(&self, digests: &[Digest]) {
        self.0.lock().retain(|it| !digests.contains(&it.digest));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_documents_are_dropped_at_each_limit() {
        let (cache, now, digest) = (DocumentCache::default(), Instant::now(), Digest([1; 32]));
        for (repository, bytes) in [("a", BYTES_MAX), ("b", 1), ("c", BYTES_MAX + 1)] {
            cache.insert(now, repository, digest, &vec![0; bytes]);
        }
        assert_eq!(
            ["a", "b", "c"].map(|it| cache.get(it, &digest).is_some()),
            [false, true, false]
        );
        (0..DOCUMENTS_MAX).for_each(|n| cache.insert(now, &n.to_string(), digest, b""));
        assert_eq!(["b", "0"].map(|it| cache.get(it, &digest).is_some()), [false, true]);
        cache.insert(now + LIFETIME, "d", digest, b"");
        assert_eq!(cache.0.lock().len(), 1);
    }
}
