//! Pulls an image from other nodes or its registry: first the documents, then the missing layers,
//! and finally the record and names.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use skep_model::host_error::ErrorKind;
use skep_model::image::digest::Digest;
use skep_model::image::platform::Platform;
use skep_model::image::record::{ImageRecord, LayerRecord};
use skep_model::image::reference::Reference;
use skep_model::image::report::PullEvent;

use super::auth::Credentials;
use super::documents::Documents;
use super::error::{ImageError, Result};
use super::fetch_layers::fetch_layers;
use super::manifest::{self, Configuration, Manifest};
use super::partial;
use super::record::{Origin, StoredImage};
use super::registry::{RegistryConfig, Session};
use super::sources::{PeerCopies, Sources};
use super::store::{ImageStore, Inner};
use skep_layer::digest_of;

/// What to pull, and from where.
pub struct PullRequest<'a> {
    pub reference: &'a Reference,
    /// `None` means this node's.
    pub platform: Option<&'a Platform>,
    pub copies: Option<&'a PeerCopies<'a>>,
    /// Verify and repair the blobs and layers that are already stored, which reads all of them.
    pub verify_stored: bool,
    pub credentials: Option<&'a Credentials>,
    /// The pull ends soon after this is set.
    pub cancelled: &'a AtomicBool,
}

impl_debug!(PullRequest<'_> { reference, .. });

impl<'a> PullRequest<'a> {
    /// A request for this node's platform from the registry, without credentials.
    pub fn new(reference: &'a Reference, cancelled: &'a AtomicBool) -> Self {
        let (platform, copies, credentials) = (None, None, None);
        Self { reference, platform, copies, verify_stored: false, credentials, cancelled }
    }
}

/// The index of the image to pull, or its manifest if it has no index.
enum Root {
    /// The document must still be fetched.
    Digest(Digest),
    /// The registry has resolved the reference to this document.
    Document(Vec<u8>),
}

impl ImageStore {
    /// Pulls `reference` from its registry and stores the image under that name.
    ///
    /// # Errors
    /// The registry does not have the image, or verification fails. After a connection failure,
    /// complete layers and partial downloads are kept so that a retry can resume.
    pub fn pull(
        &self,
        reference: &Reference,
        credentials: Option<&Credentials>,
        progress: &mut dyn FnMut(PullEvent),
    ) -> Result<ImageRecord> {
        let cancelled = AtomicBool::new(false);
        let request = PullRequest::new(reference, &cancelled);
        self.pull_for_user(&PullRequest { credentials, verify_stored: true, ..request }, progress)
    }

    /// Pulls for a client of the API.
    ///
    /// # Errors
    /// As for [`pull`](Self::pull), or the image does not exist for the requested platform.
    pub fn pull_for_user(
        &self,
        request: &PullRequest<'_>,
        progress: &mut dyn FnMut(PullEvent),
    ) -> Result<ImageRecord> {
        let image = self.run_pull(request, &self.inner.registry, progress)?;
        self.inner.unresponsive.forget(request.reference.domain());
        if request.reference.digest().is_some() {
            let state = &mut *self.inner.state.lock();
            state.requested.retain(|id| state.images.contains_key(id));
            state.requested.insert(image.id);
        }
        Ok(image)
    }

    /// Pulls an image for a task with the credentials that the leader `delivered`. Without any, it
    /// uses those that this node's API has received.
    ///
    /// With `copies`, it fetches that image from the peers, and contacts the registry only for what
    /// they fail to deliver.
    ///
    /// # Errors
    /// As [`pull`](Self::pull). If a peer fails, the error lists each source.
    pub fn pull_for_task(
        &self,
        reference: &Reference,
        delivered: Option<Credentials>,
        cancelled: &AtomicBool,
        copies: Option<&PeerCopies<'_>>,
        progress: &mut dyn FnMut(PullEvent),
    ) -> Result<ImageRecord> {
        let credentials = delivered.or_else(|| self.cached_credentials(reference));
        let credentials = credentials.as_ref();
        let request = PullRequest { copies, credentials, ..PullRequest::new(reference, cancelled) };
        self.run_pull(&request, &self.inner.registry, progress)
    }

    /// Like [`Self::pull_for_task`] without peers, but does not retry a registry that it cannot
    /// reach. For a caller that retries, and may have another source by then.
    ///
    /// # Errors
    /// As [`pull`](Self::pull).
    pub fn pull_if_reachable(
        &self,
        reference: &Reference,
        delivered: Option<Credentials>,
        cancelled: &AtomicBool,
        progress: &mut dyn FnMut(PullEvent),
    ) -> Result<ImageRecord> {
        let credentials = delivered.or_else(|| self.cached_credentials(reference));
        let credentials = credentials.as_ref();
        let request = PullRequest { credentials, ..PullRequest::new(reference, cancelled) };
        let config =
            RegistryConfig { retries_transport_errors: false, ..self.inner.registry.clone() };
        self.run_pull(&request, &config, progress)
    }

    fn cached_credentials(&self, reference: &Reference) -> Option<Credentials> {
        self.inner.credentials.lock().get(&reference.name()).cloned()
    }

    fn run_pull(
        &self,
        request: &PullRequest<'_>,
        config: &RegistryConfig,
        progress: &mut dyn FnMut(PullEvent),
    ) -> Result<ImageRecord> {
        let reference = &request.reference.clone().with_default_tag();
        if reference.is_hello() {
            if request.verify_stored {
                self.repair_hello(progress)?;
            }
            return self.pull_hello(request.platform, reference, progress);
        }
        // A platform of a loaded index needs no source, unless the user asks for a repair.
        let is_stored = |it: &Digest| self.inner.loaded_variant(*it).is_some();
        let stored = reference.digest().filter(|it| !request.verify_stored && is_stored(it));
        let stored = stored.map(|digest| PeerCopies { digest, loaded: true, peers: &[] });
        let request = &PullRequest { copies: request.copies.or(stored.as_ref()), ..*request };
        // The registry most likely lacks a loaded image, so do not wait long for it.
        let quick = request.copies.is_some_and(|it| it.loaded).then(|| self.lookup_config(false));
        let config = quick.as_ref().unwrap_or(config);
        let registry = Session::new(&self.inner, config, reference, request.credentials)
            .cancelled_by(request.cancelled);
        let root = match request.copies {
            Some(copies) => Root::Digest(reference.digest().unwrap_or(copies.digest)),
            None => Root::Document(registry.manifest(reference)?.bytes),
        };
        let request = PullRequest { reference, ..*request };
        let sources =
            Sources::new(&self.inner.registry, request.copies, registry, request.cancelled);
        let result = self.inner.pull(&request, root, &sources, progress);
        if result.as_ref().is_err_and(|e| !is_resumable(e)) {
            self.inner.collect_orphans()?;
        }
        result
    }

    /// Handles a pull of the built-in image, which needs no registry.
    fn pull_hello(
        &self,
        platform: Option<&Platform>,
        reference: &Reference,
        progress: &mut dyn FnMut(PullEvent),
    ) -> Result<ImageRecord> {
        let record = self.ensure_hello()?;
        if !record.repo_tags.contains(&reference.to_string()) {
            return Err(ImageError::ManifestUnknown { name: reference.to_string() });
        }
        check_platform(platform, &record.platform, reference)?;
        let status = format!("Status: Image is up to date for {reference}");
        progress(PullEvent::new(None, status));
        Ok(record)
    }
}

impl Inner {
    fn pull<'s>(
        self: &'s Arc<Self>,
        request: &PullRequest<'_>,
        root: Root,
        sources: &Sources<'s>,
        progress: &mut dyn FnMut(PullEvent),
    ) -> Result<ImageRecord> {
        let PullRequest { reference, platform, copies, .. } = *request;
        let documents = Documents { inner: self, sources };
        let root_bytes = match root {
            Root::Digest(digest) => documents.root(reference, digest)?,
            Root::Document(bytes) => bytes,
        };
        let root = digest_of(&root_bytes);
        let display_tag = match (reference.digest(), reference.tag()) {
            (Some(digest), _) => digest.to_string(),
            (None, tag) => tag.unwrap_or_default().to_owned(),
        };
        progress(PullEvent::new(Some(display_tag), format!("Pulling from {}", reference.path())));
        let what = format!("manifest of {reference}");
        let is_loaded = copies.is_some_and(|it| it.loaded);
        let fetch = |child: &_| documents.manifest(child);
        let (manifest_bytes, manifest) =
            self.choose_manifest(&root_bytes, &what, platform, is_loaded, &fetch)?;
        let id = manifest.config.digest;
        let manifest_digest = digest_of(&manifest_bytes);
        let before = self.state.lock().find(&reference.canonical()).ok();

        let mut pins = self.pin([id, manifest_digest, root]);
        pins.add(manifest.layers.iter().map(|layer| layer.digest));
        self.remove_partials(partial::AGE_MAX)?;
        let config_bytes = documents.configuration(&manifest.config)?;
        let configuration = check_configuration(&config_bytes, &manifest, &what)?;
        if manifest_digest == root {
            // There was no index, so the platform has not been checked yet.
            check_platform(platform, &configuration.platform, reference)?;
        }
        pins.add(configuration.diff_ids.iter().copied());
        let layers = manifest.layers.iter().zip(configuration.diff_ids.iter().copied());
        let layers: Vec<_> = layers.collect();
        let mut damaged = BTreeSet::new();
        for (blob, diff_id) in layers.iter().filter(|_| request.verify_stored) {
            sources.check_aborted(blob.digest)?;
            self.remove_if_damaged(&blob.digest)?;
            if self.layer(diff_id)?.is_some() && !self.is_intact(diff_id) {
                damaged.insert(*diff_id);
            }
        }
        let fetched = fetch_layers(self, sources, (&layers, &damaged), progress);
        let digests = layers.iter().flat_map(|(blob, diff_id)| [blob.digest, *diff_id]);
        self.set_interrupted(digests, fetched.as_ref().is_err_and(is_resumable));
        fetched?;

        self.store_blob(&id, &config_bytes)?;
        self.store_blob(&manifest_digest, &manifest_bytes)?;
        self.store_blob(&root, &root_bytes)?;
        let image = self.build_record(id, configuration, &manifest, Some(manifest_digest))?;
        let origin = if is_loaded { Origin::Peer } else { Origin::Registry };
        let names = pulled_names(reference, root);
        let record = self.commit_with_root(image, Some((root, origin)), &names)?;
        drop(pins);
        self.document_cache.remove(&[id, manifest_digest, root]);
        progress(PullEvent::new(None, format!("Digest: {root}")));
        let status = if before == Some(id) {
            format!("Status: Image is up to date for {reference}")
        } else {
            format!("Status: Downloaded newer image for {reference}")
        };
        progress(PullEvent::new(None, status));
        Ok(record)
    }

    /// Builds the record of an image whose layers are all stored.
    pub(super) fn build_record(
        &self,
        id: Digest,
        configuration: Configuration,
        manifest: &Manifest,
        manifest_digest: Option<Digest>,
    ) -> Result<StoredImage> {
        let mut layers = Vec::with_capacity(configuration.diff_ids.len());
        for (diff_id, blob) in configuration.diff_ids.iter().zip(&manifest.layers) {
            let layer = self.layer(diff_id)?;
            let missing = || super::store::not_found(&format!("layer {diff_id}"));
            let bytes = layer.ok_or_else(missing)?.bytes;
            let blob = self.has_blob(&blob.digest).then_some(blob.digest);
            layers.push(LayerRecord { diff_id: *diff_id, blob, bytes });
        }
        Ok(StoredImage {
            id,
            created: configuration.created,
            platform: configuration.platform,
            config: configuration.config,
            layers,
            manifest: manifest_digest,
            has_config_blob: true,
        })
    }
}

/// Whether a retry may succeed. Access is denied in the middle of a pull if a token expires.
fn is_resumable(error: &ImageError) -> bool {
    matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::RateLimited | ErrorKind::Denied)
}

/// Rejects an image that does not match the requested platform.
fn check_platform(
    requested: Option<&Platform>,
    actual: &Platform,
    reference: &Reference,
) -> Result<()> {
    match requested {
        Some(requested) if requested.rank(actual).is_none() => Err(ImageError::PlatformMismatch {
            name: reference.to_string(),
            requested: requested.to_string(),
            actual: actual.to_string(),
        }),
        _ => Ok(()),
    }
}

/// Parses a configuration and checks that its layer count matches the manifest.
pub(super) fn check_configuration(
    bytes: &[u8],
    manifest: &Manifest,
    what: &str,
) -> Result<Configuration> {
    let configuration = manifest::read_configuration(bytes, what)?;
    if configuration.diff_ids.len() != manifest.layers.len() {
        let (declared, actual) = (configuration.diff_ids.len(), manifest.layers.len());
        let reason = format!("its configuration names {declared} layers, but it has {actual}");
        return Err(ImageError::manifest(what, reason));
    }
    Ok(configuration)
}

/// The names a pulled image gets: its tag and the digest it was pulled by.
fn pulled_names(reference: &Reference, digest: Digest) -> Vec<String> {
    let by_digest = reference.clone().without_tag().with_digest(digest).canonical();
    let by_tag = reference.clone().without_digest();
    let mut names = vec![by_digest];
    if by_tag.tag().is_some() && reference.digest().is_none() {
        names.push(by_tag.canonical());
    }
    names
}
