//! Registry queries that do not pull an image, such as resolving a tag or checking credentials.

use std::time::{Duration, Instant};

use skep_model::host_error::ErrorKind;
use skep_model::image::digest::Digest;
use skep_model::image::record::ImageConfig;
use skep_model::image::reference::Reference;
use skep_model::image::report::Distribution;
use skep_model::image::variant::ImageVariant;

use super::auth::Credentials;
use super::error::{ImageError, Result};
use super::manifest::{self, Document};
use super::registry::{RegistryConfig, Session};
use super::store::ImageStore;
use super::unresponsive::{LookupFailure, Timeouts};

/// Timeout for each step of the first attempt to resolve a reference.
const DISTRIBUTION_TIMEOUT: Duration = Duration::from_secs(5);

/// A lookup that waits for a slow registry starts no retry after this time, so that it ends before
/// the CLI's timeout of five minutes.
const RETRY_PERIOD: Duration = Duration::from_secs(120);

impl ImageStore {
    /// Resolves a reference at the registry without pulling it. Retries a status such as 429 as a
    /// pull does, but waits as long for a slow registry only if `must_wait` returns true.
    ///
    /// # Errors
    /// The registry cannot be reached or does not have it.
    pub fn distribution(
        &self,
        reference: &Reference,
        credentials: Option<&Credentials>,
        must_wait: &dyn Fn() -> bool,
    ) -> Result<Distribution> {
        let reference = reference.clone().with_default_tag();
        self.look_up(&reference, credentials, true, must_wait, |session| {
            let fetched = session.manifest(&reference)?;
            let what = format!("manifest of {reference}");
            let variant = |platform, manifest| ImageVariant { platform, manifest };
            let variants: Vec<_> =
                match manifest::read_document(&fetched.bytes, &what, self.inner.limits())? {
                    Document::Index(index) => index
                        .into_iter()
                        .filter_map(|it| Some(variant(it.platform?, it.digest)))
                        .collect(),
                    Document::Image(image) => {
                        let bytes = session.document(&image.config)?;
                        let platform = manifest::read_configuration(&bytes, &what)?.platform;
                        vec![variant(platform, fetched.digest)]
                    }
                };
            Ok(Distribution {
                media_type: fetched.media_type,
                digest: fetched.digest,
                size: fetched.bytes.len() as u64,
                platforms: variants.iter().map(|it| it.platform.clone()).collect(),
                variants,
            })
        })
    }

    /// Resolves the tag of a task. Makes one attempt, because another node may have the image, and
    /// the pull retries otherwise.
    pub fn digest_for_task(
        &self,
        reference: &Reference,
        credentials: Option<&Credentials>,
    ) -> Result<Digest> {
        let reference = reference.clone().with_default_tag();
        self.look_up(&reference, credentials, false, &|| false, |session| {
            Ok(session.manifest(&reference)?.digest)
        })
    }

    /// The creation time and the configuration of an image. Without a local copy, it queries the
    /// registry, as [`Self::distribution`] does, but only for a reference with a digest.
    ///
    /// # Errors
    /// The image is not on this node, and the registry does not provide it for this platform.
    pub fn look_up_configuration(
        &self,
        reference: &Reference,
        credentials: Option<&Credentials>,
        must_wait: &dyn Fn() -> bool,
    ) -> Result<(String, ImageConfig)> {
        let local = self.resolve_for_task(&reference.canonical());
        if local.is_ok() || reference.digest().is_none() {
            return local.map(|image| (image.created, image.config));
        }
        if let Some(stored) = reference.digest().and_then(|it| self.inner.loaded_configuration(it))
        {
            return stored;
        }
        self.look_up(reference, credentials, true, must_wait, |session| {
            let (root, what) =
                (session.manifest(reference)?.bytes, format!("manifest of {reference}"));
            let fetch = |child: &_| session.child_manifest(child);
            let (_, image) = self.inner.choose_manifest(&root, &what, None, false, &fetch)?;
            let bytes = session.document(&image.config)?;
            manifest::read_configuration(&bytes, &what).map(|it| (it.created, it.config))
        })
    }

    fn look_up<T>(
        &self,
        reference: &Reference,
        credentials: Option<&Credentials>,
        retries: bool,
        must_wait: &dyn Fn() -> bool,
        requests: impl Fn(&Session<'_>) -> Result<T>,
    ) -> Result<T> {
        self.inner.unresponsive.guard(reference.domain(), must_wait, |timeouts| {
            let config = match timeouts {
                Timeouts::Short { may_retry } => self.lookup_config(retries && may_retry),
                Timeouts::Long => RegistryConfig {
                    retry_deadline: Some(Instant::now() + RETRY_PERIOD),
                    ..self.inner.registry.clone()
                },
            };
            let session = Session::new(&self.inner, &config, reference, credentials);
            requests(&session).map_err(|error| {
                let needs_more_time = error.is_timeout()
                    || (error.kind() == ErrorKind::Unavailable
                        && session.has_skipped_slow_source());
                LookupFailure { error, needs_more_time }
            })
        })
    }

    /// Settings with which an offline site fails fast. `retries` applies to a status such as 429.
    pub(super) fn lookup_config(&self, retries: bool) -> RegistryConfig {
        let base = &self.inner.registry;
        RegistryConfig {
            attempts_max: if retries { base.attempts_max } else { 1 },
            retries_transport_errors: false,
            connect_timeout: base.connect_timeout.min(DISTRIBUTION_TIMEOUT),
            read_timeout: base.read_timeout.min(DISTRIBUTION_TIMEOUT),
            ..base.clone()
        }
    }

    /// Resolves a reference to the digest this node pulled it with, for offline sites.
    #[must_use]
    pub fn local_distribution(&self, reference: &Reference) -> Option<Distribution> {
        let reference = reference.clone().with_default_tag();
        let state = self.inner.state.lock();
        let id = state.find(&reference.canonical()).ok()?;
        let image = state.images.get(&id)?;
        let names = state.references(&id).into_iter();
        let same_repository = names.filter(|name| name.name() == reference.name());
        let digests = same_repository.filter_map(|name| name.digest());
        // Several indexes can list the same image. Prefer the one that the tag was pulled with.
        let tag_root = state.roots.of_tag(&reference.canonical(), id);
        let pulled = digests.filter(|digest| !state.roots.is_loaded(digest));
        let digest = pulled.min_by_key(|digest| Some(*digest) != tag_root)?;
        let is_index = image.manifest != Some(digest);
        let size = self.inner.blob_path(&digest).metadata().map_or(0, |meta| meta.len());
        let media_type = if is_index { manifest::INDEX_TYPE } else { manifest::MANIFEST_TYPE };
        // Only one of an index's platforms is known, so do not exclude the others.
        let platforms = if is_index { Vec::new() } else { vec![image.platform.clone()] };
        let (media_type, variants) = (media_type.to_owned(), Vec::new());
        Some(Distribution { media_type, digest, size, platforms, variants })
    }

    /// Empty if this node lacks the index or manifest `root`.
    #[must_use]
    pub fn stored_variants(&self, root: Digest) -> Vec<ImageVariant> {
        let stored = self.inner.state.lock().roots.by_digest.get(&root).cloned();
        let Some(stored) = stored else {
            return self.loaded_platform(root).map(|it| it.variants).unwrap_or_default();
        };
        let variants = stored.variants.iter();
        variants
            .map(|it| ImageVariant { platform: it.platform.clone(), manifest: it.manifest })
            .collect()
    }

    /// The daemon's registry settings.
    #[must_use]
    pub fn registry_config(&self) -> &RegistryConfig {
        &self.inner.registry
    }

    /// Caches a repository's credentials for [`pull_for_task`](Self::pull_for_task).
    pub fn cache_credentials(&self, reference: &Reference, credentials: Credentials) {
        let mut cache = self.inner.credentials.lock();
        cache.put(&reference.name(), credentials);
    }

    /// Checks credentials against a registry, for `POST /auth`.
    ///
    /// # Errors
    /// The registry cannot be reached or refuses them.
    pub fn check_login(&self, host: &str, credentials: &Credentials) -> Result<()> {
        let probe = Reference::parse(&format!("{host}/login/probe"))?;
        let session = Session::new(&self.inner, &self.inner.registry, &probe, Some(credentials));
        match session.check_login() {
            Ok(()) => Ok(()),
            Err(ImageError::Denied { .. }) => {
                Err(ImageError::Unauthorized { host: host.to_owned(), detail: String::new() })
            }
            Err(ImageError::Forbidden { host, status, detail, .. }) => {
                Err(ImageError::Status { operation: "log in to", url: host, status, detail })
            }
            Err(e) => Err(e),
        }
    }
}
