//! Fetches the index, manifest and configuration of a pull into memory. A document that is already
//! stored is not requested.

use std::io::{self, Read};
use std::time::Instant;

use skep_model::image::digest::Digest;
use skep_model::image::platform::Platform;
use skep_model::image::reference::Reference;

use super::blobs::verify;
use super::error::{ImageError, Result};
use super::manifest::{self, Descriptor, Document, Manifest};
use super::registry::Session;
use super::sources::{Attempt, Peer, Sources, Transfer};
use super::store::Inner;
use skep_layer::digest_of;

/// The most indexes on the way to a manifest.
const INDEX_DEPTH_MAX: usize = 2;

/// Read buffer size for documents.
const CHUNK_BYTES: usize = 8 * 1024;

/// Requests one document from a registry and verifies it.
type RegistryRequest<'a> = &'a dyn Fn(&Session<'_>) -> Result<Vec<u8>>;

/// The documents of one pull.
pub(super) struct Documents<'a, 's> {
    pub(super) inner: &'a Inner,
    pub(super) sources: &'a Sources<'s>,
}

impl Documents<'_, '_> {
    /// Returns the index or manifest with the digest `root`.
    pub(super) fn root(&self, reference: &Reference, root: Digest) -> Result<Vec<u8>> {
        let pinned = reference.clone().with_digest(root);
        self.fetch(root, None, &|session| Ok(session.manifest(&pinned)?.bytes))
    }

    /// Returns a manifest that an index lists.
    pub(super) fn manifest(&self, child: &Descriptor) -> Result<Vec<u8>> {
        self.fetch(child.digest, Some(child.size), &|session| session.child_manifest(child))
    }

    /// Returns an image configuration.
    pub(super) fn configuration(&self, config: &Descriptor) -> Result<Vec<u8>> {
        self.fetch(config.digest, Some(config.size), &|session| session.document(config))
    }

    fn fetch(
        &self,
        digest: Digest,
        size: Option<u64>,
        request: RegistryRequest<'_>,
    ) -> Result<Vec<u8>> {
        if let Ok(bytes) = self.inner.read_blob(&digest) {
            return Ok(bytes);
        }
        let (inner, sources) = (self.inner, self.sources);
        let mut transfer =
            DocumentTransfer { inner, sources, digest, size, request, bytes: Vec::new() };
        sources.fetch(digest, &mut transfer)?;
        Ok(transfer.bytes)
    }
}

struct DocumentTransfer<'a, 's> {
    inner: &'a Inner,
    sources: &'a Sources<'s>,
    digest: Digest,
    /// Unknown for the root document.
    size: Option<u64>,
    request: RegistryRequest<'a>,
    bytes: Vec<u8>,
}

impl Transfer for DocumentTransfer<'_, '_> {
    fn try_peer(&mut self, _: usize, peer: &dyn Peer, _: bool) -> Result<Attempt> {
        let max = self.inner.limits().document_bytes_max.min(self.size.unwrap_or(u64::MAX));
        let mut reader = match peer.open(&self.digest, 0) {
            Ok(reader) => reader.take(max),
            Err(e) => return Ok(Attempt::from_error(&e, false)),
        };
        let timeout = self.inner.registry.throughput.document_timeout;
        let (started, mut chunk) = (Instant::now(), [0; CHUNK_BYTES]);
        self.bytes.clear();
        loop {
            match reader.read(&mut chunk) {
                Ok(0) => break,
                Ok(count) => self.bytes.extend_from_slice(&chunk[..count]),
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) => return Ok(Attempt::from_error(&e, false)),
            }
            self.sources.check_aborted(self.digest)?;
            if started.elapsed() > timeout {
                let received = self.bytes.len();
                return Ok(Attempt::Failed(format!("too slow: {received} bytes in {timeout:?}")));
            }
        }
        let is_valid = digest_of(&self.bytes) == self.digest;
        Ok(if is_valid { Attempt::Complete } else { Attempt::wrong_data() })
    }

    fn try_registry(&mut self, session: &Session<'_>, _: u32) -> Result<()> {
        self.bytes = (self.request)(session)?;
        Ok(())
    }
}

impl Session<'_> {
    /// Fetches and verifies a manifest listed in an index.
    pub(super) fn child_manifest(&self, chosen: &Descriptor) -> Result<Vec<u8>> {
        let fetched = self.fetch_manifest(&chosen.digest.to_string(), Some(chosen.digest))?;
        let what = format!("manifest {}", chosen.digest);
        verify(&what, chosen.digest, chosen.size, fetched.digest, fetched.bytes.len() as u64)?;
        Ok(fetched.bytes)
    }
}

impl Inner {
    /// Returns the manifest for the platform, resolving an index if necessary. A loaded image may
    /// lack platforms that its index lists. If `is_loaded` and no peer has the best manifest, this
    /// tries the next one that the node can run.
    pub(super) fn choose_manifest(
        &self,
        root: &[u8],
        what: &str,
        platform: Option<&Platform>,
        is_loaded: bool,
        fetch: &dyn Fn(&Descriptor) -> Result<Vec<u8>>,
    ) -> Result<(Vec<u8>, Manifest)> {
        let mut bytes = root.to_vec();
        for _ in 0..=INDEX_DEPTH_MAX {
            let mut index = match manifest::read_document(&bytes, what, self.limits())? {
                Document::Image(manifest) => return Ok((bytes, manifest)),
                Document::Index(index) => index,
            };
            let mut first_error = None;
            bytes = loop {
                let chosen = match manifest::choose(&index, platform.unwrap_or(&self.platform)) {
                    Ok(chosen) => chosen.clone(),
                    Err(e) => return Err(first_error.unwrap_or(e)),
                };
                match fetch(&chosen) {
                    Err(e @ ImageError::NoSource { is_not_found: true, .. }) if is_loaded => {
                        first_error = first_error.or(Some(e));
                    }
                    result => break result?,
                }
                index.retain(|other| other.platform.is_some() && other.platform != chosen.platform);
            };
        }
        Err(ImageError::manifest(what, "its indexes are nested more than two deep"))
    }
}
