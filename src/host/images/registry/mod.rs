//! Registry client for one repository. Fetches manifests and blobs from the registry's mirrors in
//! order, then from the registry. A mirror that fails is skipped for the rest of the session, and
//! never receives credentials.
//!
//! Docker Hub counts each GET of a manifest against its rate limit, but not a HEAD. A session
//! therefore does not GET a document that the store or its document cache already has.
//!
//! The HTTP agents are dropped with their session, so an idle node holds no connections or root
//! certificates, and each pull reads the certificate files again.

mod agent;
mod certs;
mod connect;
mod endpoint;
mod mirror;
mod proxy;
mod resolver;
mod response;
mod tls;

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use log::warn;
use skep_base::error_chain;
use skep_base::sync::Mutex;
use skep_model::host_error::ErrorKind;
use skep_model::image::digest::Digest;
use skep_model::image::reference::Reference;
use ureq::Body;
use ureq::http::Response;

pub use self::certs::certificates;
use self::endpoint::{Endpoint, Request};
pub use self::mirror::Mirror;
pub use self::proxy::ProxyConfig;
use self::response::{header, read_body};
use super::auth::Credentials;
use super::error::{ImageError, Result};
use super::limits::Limits;
use super::manifest;
use super::store::Inner;
use super::throughput::ThroughputLimits;
use skep_layer::digest_of;

/// Registry client settings.
#[derive(Clone, Debug)]
pub struct RegistryConfig {
    /// Hosts (`pi-1`, `pi-1:5000`) that may use HTTP or an untrusted certificate.
    pub insecure: Vec<String>,
    /// Mirrors, tried in order before their registry.
    pub mirrors: Vec<Mirror>,
    /// Directories with a subdirectory of certificates for each `HOST[:PORT]`.
    pub certs_dirs: Vec<PathBuf>,
    /// The HTTP proxy, if any.
    pub proxy: Option<ProxyConfig>,
    /// Additional CA certificates, PEM.
    pub ca_files: Vec<PathBuf>,
    /// System CA bundles. The built-in roots are used if none exists.
    pub system_ca_files: Vec<PathBuf>,
    /// Maximum layers fetched and unpacked concurrently across all pulls. Slow downloads do not
    /// count.
    pub parallel_max: usize,
    /// Maximum attempts without progress for one request or download.
    pub attempts_max: u32,
    /// Whether a request is also retried after a timeout or a broken connection.
    pub retries_transport_errors: bool,
    /// No request is retried after this time.
    pub retry_deadline: Option<Instant>,
    /// Delay before the first retry. Doubles with each further retry.
    pub backoff: Duration,
    /// Covers DNS lookup, connect and TLS handshake.
    pub connect_timeout: Duration,
    /// Idle timeout while reading a response.
    pub read_timeout: Duration,
    /// Throughput limits.
    pub throughput: ThroughputLimits,
    /// Limits on untrusted input.
    pub limits: Limits,
}

/// The CA bundles of Debian and Alpine, of Fedora before and since release 44, and of openSUSE.
const SYSTEM_CA_FILES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/ca-bundle.pem",
];

impl Default for RegistryConfig {
    fn default() -> Self {
        Self {
            insecure: Vec::new(),
            mirrors: Vec::new(),
            certs_dirs: vec!["/etc/skep/certs.d".into(), "/etc/docker/certs.d".into()],
            proxy: None,
            ca_files: Vec::new(),
            system_ca_files: SYSTEM_CA_FILES.map(PathBuf::from).into(),
            parallel_max: 3,
            attempts_max: 5,
            retries_transport_errors: true,
            retry_deadline: None,
            backoff: Duration::from_secs(1),
            connect_timeout: Duration::from_secs(15),
            read_timeout: Duration::from_secs(30),
            throughput: ThroughputLimits::default(),
            limits: Limits::default(),
        }
    }
}

/// A client session for one repository.
pub(super) struct Session<'a> {
    config: &'a RegistryConfig,
    familiar_name: String,
    mirrors: Vec<Endpoint<'a>>,
    registry: Endpoint<'a>,
    /// The index of the mirror in use. At the end of `mirrors`, the registry is in use.
    current: AtomicUsize,
    /// Why each skipped mirror failed.
    mirror_errors: Mutex<Vec<String>>,
    store: &'a Inner,
}

/// A raw manifest as received.
pub(super) struct FetchedManifest {
    pub(super) bytes: Vec<u8>,
    pub(super) digest: Digest,
    pub(super) media_type: String,
}

impl<'a> Session<'a> {
    /// Creates a session. It connects on the first request.
    pub(super) fn new(
        store: &'a Inner,
        config: &'a RegistryConfig,
        reference: &Reference,
        credentials: Option<&'a Credentials>,
    ) -> Self {
        let mirrors = config.mirrors.iter().filter(|it| it.registry() == reference.domain());
        Self {
            config,
            familiar_name: reference.familiar_name(),
            mirrors: mirrors.map(|it| Endpoint::mirror(config, reference, it)).collect(),
            registry: Endpoint::registry(config, reference, credentials),
            current: AtomicUsize::new(0),
            mirror_errors: Mutex::default(),
            store,
        }
    }

    /// Makes the session stop retrying once `cancelled` is set.
    pub(super) const fn cancelled_by(mut self, cancelled: &'a AtomicBool) -> Self {
        self.registry.cancelled = Some(cancelled);
        self
    }

    /// Only checks that the registry accepts the credentials.
    pub(super) fn check_login(&self) -> Result<()> {
        let url = self.registry.api_url()?;
        self.registry.send(&Request { is_login: true, ..Request::get("log in to", &url) }).map(drop)
    }

    /// Fetches the manifest or index for `reference` and verifies its digest. It always sends a
    /// request, so success means that the registry or a mirror provides the image to this user.
    pub(super) fn manifest(&self, reference: &Reference) -> Result<FetchedManifest> {
        let expected = reference.digest();
        let name = match (expected, reference.tag()) {
            (Some(digest), _) => digest.to_string(),
            (None, tag) => tag.unwrap_or_default().to_owned(),
        };
        let result = self.with_fallback(|| {
            let endpoint = self.endpoint();
            match self.stored_manifest(endpoint, &name, expected)? {
                Some(stored) => Ok(stored),
                None => self.get_manifest(endpoint, &name, expected),
            }
        });
        result.map_err(|error| {
            let error = match error {
                ImageError::Status { status: 404, .. } => {
                    ImageError::ManifestUnknown { name: reference.to_string() }
                }
                other => other,
            };
            let mirrors = self.mirror_errors.lock();
            if mirrors.is_empty() {
                return error;
            }
            ImageError::Mirrors { error: Box::new(error), mirrors: mirrors.join("; ") }
        })
    }

    /// Fetches a manifest by tag or digest, unless the store has the `expected` digest.
    pub(super) fn fetch_manifest(
        &self,
        name: &str,
        expected: Option<Digest>,
    ) -> Result<FetchedManifest> {
        if let Some((digest, bytes)) = expected.and_then(|it| Some((it, self.stored(&it)?))) {
            return Ok(FetchedManifest { bytes, digest, media_type: String::new() });
        }
        self.with_fallback(|| self.get_manifest(self.endpoint(), name, expected))
    }

    /// Fetches and verifies a small blob, unless the store has it.
    pub(super) fn document(&self, descriptor: &manifest::Descriptor) -> Result<Vec<u8>> {
        let max = self.config.limits.document_bytes_max;
        let what = format!("blob {}", descriptor.digest);
        if descriptor.size > max {
            return Err(ImageError::Limit { what, limit: max, unit: "bytes" });
        }
        if let Some(bytes) = self.stored(&descriptor.digest) {
            return Ok(bytes);
        }
        self.with_fallback(|| {
            let endpoint = self.endpoint();
            let url = endpoint.url("blobs", &descriptor.digest.to_string())?;
            let request = Request::get("download", &url);
            let bytes = read_body(self.config, &request, endpoint.send(&request)?, max)?;
            let (actual, size) = (digest_of(&bytes), bytes.len() as u64);
            super::blobs::verify(&what, descriptor.digest, descriptor.size, actual, size)?;
            self.cache(actual, &bytes);
            Ok(bytes)
        })
    }

    /// Starts a blob download, at offset `start` if the registry supports ranges. Connection
    /// failures are not retried for a range request: the caller counts those attempts.
    pub(super) fn blob(&self, digest: &Digest, start: u64) -> Result<Response<Body>> {
        self.with_fallback(|| {
            let endpoint = self.endpoint();
            let url = endpoint.url("blobs", &digest.to_string())?;
            endpoint.send(&Request { start, ..Request::get("download", &url) })
        })
    }

    /// Runs `operation`. If it fails while a mirror is in use, skips that mirror and runs it again.
    pub(super) fn with_fallback<T>(&self, mut operation: impl FnMut() -> Result<T>) -> Result<T> {
        loop {
            let index = self.current.load(Ordering::Relaxed);
            match operation() {
                Err(error) if self.skip_mirror(index, &error) => {}
                result => return result,
            }
        }
    }

    /// Stops using the mirror at `index`. Returns false if there is none, or if another source
    /// cannot fix `error`.
    fn skip_mirror(&self, index: usize, error: &ImageError) -> bool {
        let Some(mirror) = self.mirrors.get(index) else { return false };
        // After a 416, the caller restarts the download.
        if error.kind() == ErrorKind::NoSpace
            || matches!(error, ImageError::Status { status: 416, .. })
        {
            return false;
        }
        if error.is_timeout() {
            mirror.has_timed_out.store(true, Ordering::Relaxed);
        }
        if self.current.fetch_max(index + 1, Ordering::Relaxed) == index {
            let text = format!("mirror {} failed: {}", mirror.host(), error_chain::format(error));
            warn!("{}: {text}", self.familiar_name);
            self.mirror_errors.lock().push(text);
        }
        true
    }

    /// Whether a timeout made the session skip a mirror, or HTTPS at an insecure registry. The
    /// session's error is then that of the next source.
    pub(super) fn has_skipped_slow_source(&self) -> bool {
        let mut endpoints = self.mirrors.iter().chain([&self.registry]);
        endpoints.any(|endpoint| endpoint.has_timed_out.load(Ordering::Relaxed))
    }

    /// Maximum attempts without progress for one download.
    pub(super) fn attempts_max(&self) -> u32 {
        self.config.attempts_max
    }

    /// The error message for a stalled download.
    pub(super) fn stall_message(&self, received: u64) -> String {
        let ThroughputLimits { window, window_bytes_min: minimum, .. } = &self.config.throughput;
        format!(
            "{host} sent {received} bytes in {window:?}, below the minimum of {minimum}: check the \
             network between here and {host}, then pull again",
            host = self.endpoint().host()
        )
    }

    fn endpoint(&self) -> &Endpoint<'a> {
        self.mirrors.get(self.current.load(Ordering::Relaxed)).unwrap_or(&self.registry)
    }

    /// A verified document from the cache or the store. A damaged one counts as missing.
    fn stored(&self, digest: &Digest) -> Option<Vec<u8>> {
        let cached = self.store.document_cache.get(&self.familiar_name, digest);
        cached.or_else(|| self.store.read_blob(digest).ok())
    }

    fn cache(&self, digest: Digest, bytes: &[u8]) {
        self.store.document_cache.insert(Instant::now(), &self.familiar_name, digest, bytes);
    }

    /// Resolves `name` with a HEAD request, and returns the document if the store has it.
    fn stored_manifest(
        &self,
        endpoint: &Endpoint<'_>,
        name: &str,
        expected: Option<Digest>,
    ) -> Result<Option<FetchedManifest>> {
        if expected.is_some_and(|digest| self.stored(&digest).is_none()) {
            return Ok(None);
        }
        let url = endpoint.url("manifests", name)?;
        let response = match endpoint.send(&Request { is_head: true, ..Request::manifest(&url) }) {
            Ok(response) => response,
            // Only the response to a GET has an error message, and HEAD may be unsupported.
            Err(ImageError::Status { .. } | ImageError::Forbidden { .. }) => return Ok(None),
            Err(error) => return Err(error),
        };
        let media_type = media_type(&response);
        let digest = expected.or_else(|| declared_digest(&response));
        Ok(digest.and_then(|digest| {
            Some(FetchedManifest { bytes: self.stored(&digest)?, digest, media_type })
        }))
    }

    fn get_manifest(
        &self,
        endpoint: &Endpoint<'_>,
        name: &str,
        expected: Option<Digest>,
    ) -> Result<FetchedManifest> {
        let url = endpoint.url("manifests", name)?;
        let request = Request::manifest(&url);
        let response = endpoint.send(&request)?;
        let (media_type, declared) = (media_type(&response), declared_digest(&response));
        let limits = &self.config.limits;
        let bytes = read_body(self.config, &request, response, limits.document_bytes_max)?;
        let actual = digest_of(&bytes);
        let what = format!("manifest {}:{name}", self.familiar_name);
        if let Some(expected) = expected.or(declared).filter(|expected| *expected != actual) {
            return Err(ImageError::DigestMismatch { what, expected, actual });
        }
        if endpoint.is_mirror() {
            // A wrong mirror URL may serve a web page with status 200.
            manifest::read_document(&bytes, &what, limits)?;
        }
        self.cache(actual, &bytes);
        Ok(FetchedManifest { bytes, digest: actual, media_type })
    }
}

fn media_type(response: &Response<Body>) -> String {
    let value = header(response, "content-type").unwrap_or_default();
    value.split(';').next().unwrap_or_default().trim().to_owned()
}

fn declared_digest(response: &Response<Body>) -> Option<Digest> {
    header(response, "docker-content-digest")?.parse().ok()
}
