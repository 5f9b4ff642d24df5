//! Registry client for one repository. Fetches manifests and blobs over HTTPS, or over HTTP for
//! loopback and hosts configured as insecure.
//!
//! The HTTP agent is dropped with its session, so an idle node holds no connections or root
//! certificates.

use std::io::{ErrorKind, Read};
use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use log::debug;
use serde::Deserialize;
use ureq::config::RedirectAuthHeaders;
use ureq::http::{Response, StatusCode, Uri};
use ureq::{Agent, Body, ResponseExt as _};

use super::agent::{build_agent, is_insecure, may_need_bundled};
use super::auth::{self, Challenge, Credentials, parse_challenge};
use super::decode::digest_of;
use super::error::{ImageError, Result};
use super::limits::Limits;
use super::manifest;
use super::throughput::ThroughputLimits;
use crate::model::image::digest::Digest;
use crate::model::image::reference::{DEFAULT_DOMAIN, Reference};

/// Registry client settings.
#[derive(Clone, Debug)]
pub struct RegistryConfig {
    /// Hosts (`pi-1`, `pi-1:5000`) that may use HTTP or an untrusted certificate.
    pub insecure: Vec<String>,
    /// Additional CA certificates, PEM.
    pub ca_files: Vec<PathBuf>,
    /// System CA bundles. The built-in roots are used if none exists.
    pub system_ca_files: Vec<PathBuf>,
    /// Maximum layers fetched and unpacked concurrently across all pulls. Slow downloads do not
    /// count.
    pub parallel_max: usize,
    /// Maximum attempts without progress for one request or download.
    pub attempts_max: u32,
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

impl Default for RegistryConfig {
    fn default() -> Self {
        let system = ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt"];
        Self {
            insecure: Vec::new(),
            ca_files: Vec::new(),
            system_ca_files: system.iter().map(PathBuf::from).collect(),
            parallel_max: 3,
            attempts_max: 5,
            backoff: Duration::from_secs(1),
            connect_timeout: Duration::from_secs(15),
            read_timeout: Duration::from_secs(30),
            throughput: ThroughputLimits::default(),
            limits: Limits::default(),
        }
    }
}

/// Maximum retry delay, regardless of `Retry-After`.
const BACKOFF_MAX: Duration = Duration::from_secs(30);

/// Maximum size of a token response.
const TOKEN_BYTES_MAX: u64 = 1 << 20;

/// Read buffer size for documents.
const DOCUMENT_CHUNK: usize = 8 * 1024;

/// Maximum size of an error response body that is read and shown.
const DETAIL_BYTES_MAX: u64 = 4096;

const DOCKER_HUB: &str = "registry-1.docker.io";

/// A client session for one repository.
pub(super) struct Session<'a> {
    agent: Agent,
    config: &'a RegistryConfig,
    base: String,
    host: String,
    path: String,
    familiar_name: String,
    is_insecure: bool,
    credentials: Option<&'a Credentials>,
    authorization: Mutex<Option<String>>,
}

/// A raw manifest as received.
pub(super) struct FetchedManifest {
    pub(super) bytes: Vec<u8>,
    pub(super) digest: Digest,
    pub(super) media_type: String,
}

impl<'a> Session<'a> {
    /// Opens a session, probing the registry for the scheme and root certificates if necessary.
    pub(super) fn open(
        config: &'a RegistryConfig,
        reference: &Reference,
        credentials: Option<&'a Credentials>,
    ) -> Result<Self> {
        let host = match reference.domain() {
            DEFAULT_DOMAIN => DOCKER_HUB,
            other => other,
        };
        let is_insecure = is_insecure(host, &config.insecure);
        let agent = build_agent(config, is_insecure, false)?;
        let mut session = Self {
            agent,
            config,
            base: format!("https://{host}"),
            host: host.to_owned(),
            path: reference.path().to_owned(),
            familiar_name: reference.familiar_name(),
            is_insecure,
            credentials,
            authorization: Mutex::new(None),
        };
        if let Some(Credentials::RegistryToken(token)) = credentials {
            session.authorization = Mutex::new(Some(format!("Bearer {token}")));
        }
        if !is_insecure && !may_need_bundled(config) {
            return Ok(session);
        }
        if let Err(e) = session.agent.get(format!("{}/v2/", session.base)).call() {
            if is_insecure {
                debug!("{host} does not support HTTPS ({e}): using HTTP");
                session.base = format!("http://{host}");
            } else {
                session.agent = build_agent(config, false, true)?;
            }
        }
        Ok(session)
    }

    /// Only checks that the registry accepts the credentials.
    pub(super) fn check_login(&self) -> Result<()> {
        let url = format!("{}/v2/", self.base);
        self.get("log in to", &url, "*/*", None).map(drop)
    }

    /// Fetches the manifest or index for `reference` and verifies its digest.
    pub(super) fn manifest(&self, reference: &Reference) -> Result<FetchedManifest> {
        let name = match (reference.digest(), reference.tag()) {
            (Some(digest), _) => digest.to_string(),
            (None, tag) => tag.unwrap_or_default().to_owned(),
        };
        match self.fetch_manifest(&name, reference.digest()) {
            Err(ImageError::Status { status: 404, .. }) => {
                Err(ImageError::ManifestUnknown { name: reference.to_string() })
            }
            result => result,
        }
    }

    /// Fetches a manifest by tag or digest. `expected` is the expected digest.
    pub(super) fn fetch_manifest(
        &self,
        name: &str,
        expected: Option<Digest>,
    ) -> Result<FetchedManifest> {
        let url = format!("{}/v2/{}/manifests/{name}", self.base, self.path);
        let response = self.get("get manifest", &url, manifest::ACCEPT, None)?;
        let header = |name: &str| response.headers().get(name).and_then(|v| v.to_str().ok());
        let media_type = header("content-type").unwrap_or_default();
        let media_type = media_type.split(';').next().unwrap_or_default().trim().to_owned();
        let declared = header("docker-content-digest").and_then(|text| text.parse::<Digest>().ok());
        let max = self.config.limits.document_bytes_max;
        let bytes = self.read_body(response, max, "get manifest", &url)?;
        let actual = digest_of(&bytes);
        match expected.or(declared) {
            Some(expected) if expected != actual => {
                let what = format!("manifest {}:{name}", self.familiar_name);
                Err(ImageError::DigestMismatch { what, expected, actual })
            }
            _ => Ok(FetchedManifest { bytes, digest: actual, media_type }),
        }
    }

    /// Fetches and verifies a small blob.
    pub(super) fn document(&self, descriptor: &manifest::Descriptor) -> Result<Vec<u8>> {
        let max = self.config.limits.document_bytes_max;
        let what = format!("blob {}", descriptor.digest);
        if descriptor.size > max {
            return Err(ImageError::Limit { what, limit: max, unit: "bytes" });
        }
        let response = self.blob(&descriptor.digest, 0)?;
        let url = self.blob_url(&descriptor.digest);
        let bytes = self.read_body(response, max, "download", &url)?;
        let actual = digest_of(&bytes);
        super::blobs::verify(
            &what,
            descriptor.digest,
            descriptor.size,
            actual,
            bytes.len() as u64,
        )?;
        Ok(bytes)
    }

    /// Starts a blob download, at offset `start` if the registry supports ranges. Connection
    /// failures are not retried for a range request: the caller counts those attempts.
    pub(super) fn blob(&self, digest: &Digest, start: u64) -> Result<Response<Body>> {
        let range = (start > 0).then(|| format!("bytes={start}-"));
        self.get("download", &self.blob_url(digest), "*/*", range.as_deref())
    }

    /// Sleeps before a retry.
    pub(super) fn backoff_sleep(&self, attempt: u32, retry_after_delay: Option<Duration>) {
        let backoff = self.config.backoff.saturating_mul(1 << attempt.min(16));
        thread::sleep(retry_after_delay.unwrap_or(backoff).min(BACKOFF_MAX));
    }

    fn blob_url(&self, digest: &Digest) -> String {
        format!("{}/v2/{}/blobs/{digest}", self.base, self.path)
    }

    /// Sends a GET with authentication and retries. Returns only successful responses.
    fn get(
        &self,
        operation: &'static str,
        url: &str,
        accept: &str,
        range: Option<&str>,
    ) -> Result<Response<Body>> {
        let mut url = url.to_owned();
        let mut attempt = 0;
        let (mut has_logged_in, mut was_redirected) = (false, false);
        loop {
            let authorization = self.authorization().clone();
            let mut request = self.agent.get(&url).header("accept", accept);
            if let Some(value) = &authorization {
                request = request.header("authorization", value);
            }
            if let Some(range) = range {
                request = request.header("range", range);
            }
            let is_last = attempt + 1 >= self.config.attempts_max;
            let response = match request.call() {
                Ok(response) => response,
                Err(e) if !is_last && range.is_none() && is_transient(&e) => {
                    debug!("cannot {operation} {url}: {e}: trying again");
                    self.backoff_sleep(attempt, None);
                    attempt += 1;
                    continue;
                }
                Err(e) => return Err(transport(operation, &url, e)),
            };
            match response.status() {
                StatusCode::OK | StatusCode::PARTIAL_CONTENT => return Ok(response),
                StatusCode::UNAUTHORIZED => {
                    // Never send credentials to another host after a redirect.
                    let final_url =
                        final_url_on_same_host(&url, &response).ok_or_else(|| self.denied())?;
                    if final_url != url && authorization.is_some() && !was_redirected {
                        // The redirect dropped the `Authorization` header, so resend it to the new
                        // URL.
                        (url, was_redirected) = (final_url, true);
                    } else if !has_logged_in {
                        self.log_in(&response, authorization)?;
                        has_logged_in = true;
                    } else {
                        return Err(self.denied());
                    }
                }
                StatusCode::FORBIDDEN => return Err(self.denied()),
                status if !is_last && is_transient_status(status) => {
                    self.backoff_sleep(attempt, retry_after(&response));
                    attempt += 1;
                }
                status => return Err(self.bad_status(operation, &url, status, response)),
            }
        }
    }

    /// Responds to an authentication challenge and caches the header in the session.
    fn log_in(&self, response: &Response<Body>, rejected: Option<String>) -> Result<()> {
        let headers = response.headers().get_all("www-authenticate");
        let challenge = headers.iter().find_map(|value| parse_challenge(value.to_str().ok()?));
        let mut authorization = self.authorization();
        if *authorization != rejected {
            return Ok(()); // Another thread of this session was first.
        }
        let value = match (challenge, self.credentials) {
            (Some(Challenge::Basic), Some(Credentials::Basic { username, password })) => {
                auth::basic_auth_header(username, password)
            }
            (Some(Challenge::Bearer { realm, service, scope }), _) => {
                format!("Bearer {}", self.token(&realm, service.as_deref(), scope.as_deref())?)
            }
            _ => return Err(self.denied()),
        };
        *authorization = Some(value);
        Ok(())
    }

    /// A token for this repository from the registry's token service.
    fn token(&self, realm: &str, service: Option<&str>, scope: Option<&str>) -> Result<String> {
        #[derive(Deserialize)]
        struct TokenResponse {
            token: Option<String>,
            access_token: Option<String>,
        }
        // Never send credentials in plaintext unless the registry is configured as insecure.
        if !(realm.starts_with("https://") || (self.is_insecure && realm.starts_with("http://"))) {
            let reason = format!("the registry's token service {realm:?} is not an https address");
            return Err(ImageError::manifest(format!("challenge of {}", self.host), reason));
        }
        let default_scope = format!("repository:{}:pull", self.path);
        let scope = auth::percent_encode(scope.unwrap_or(&default_scope));
        let service =
            service.map(|s| format!("service={}&", auth::percent_encode(s))).unwrap_or_default();
        let operation = "get a token from";
        let response = if let Some(Credentials::IdentityToken(token)) = self.credentials {
            let form = format!(
                "grant_type=refresh_token&{service}scope={scope}&client_id=skep&refresh_token={}",
                auth::percent_encode(token)
            );
            let request = self.agent.post(realm);
            request.header("content-type", "application/x-www-form-urlencoded").send(form)
        } else {
            let separator = if realm.contains('?') { '&' } else { '?' };
            let request = self.agent.get(format!("{realm}{separator}{service}scope={scope}"));
            let request = request.config().redirect_auth_headers(RedirectAuthHeaders::SameHost);
            let mut request = request.build();
            if let Some(Credentials::Basic { username, password }) = self.credentials {
                request =
                    request.header("authorization", auth::basic_auth_header(username, password));
            }
            request.call()
        };
        let response = response.map_err(|e| transport(operation, realm, e))?;
        match response.status() {
            StatusCode::OK => {}
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN if self.credentials.is_some() => {
                return Err(ImageError::Unauthorized { host: self.host.clone() });
            }
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => return Err(self.denied()),
            status => return Err(self.bad_status(operation, realm, status, response)),
        }
        let bytes = self.read_body(response, TOKEN_BYTES_MAX, operation, realm)?;
        let what = || format!("response from {realm}");
        let token_response: TokenResponse =
            serde_json::from_slice(&bytes).map_err(|e| ImageError::manifest(what(), e))?;
        let token =
            token_response.token.or(token_response.access_token).filter(|token| !token.is_empty());
        token.ok_or_else(|| ImageError::manifest(what(), "it has no token"))
    }

    /// Reads a body of at most `max` bytes within the document timeout.
    fn read_body(
        &self,
        response: Response<Body>,
        max: u64,
        operation: &'static str,
        url: &str,
    ) -> Result<Vec<u8>> {
        let limit = self.config.throughput.document_timeout;
        let started = Instant::now();
        let (mut bytes, mut chunk) = (Vec::new(), [0; DOCUMENT_CHUNK]);
        let mut reader = response.into_body().into_reader();
        loop {
            let count = match reader.read(&mut chunk) {
                Ok(0) => return Ok(bytes),
                Ok(count) => count,
                Err(e) if e.kind() == ErrorKind::Interrupted => continue,
                Err(e) => return Err(transport(operation, url, e.into())),
            };
            bytes.extend_from_slice(&chunk[..count]);
            if bytes.len() as u64 > max {
                return Err(ImageError::Limit { what: url.to_owned(), limit: max, unit: "bytes" });
            }
            if started.elapsed() > limit {
                let (url, actual) = (url.to_owned(), bytes.len());
                return Err(ImageError::Slow {
                    operation,
                    url,
                    received: actual,
                    secs: limit.as_secs(),
                });
            }
        }
    }

    /// The error message for a stalled download.
    pub(super) fn stall_message(&self, received: u64) -> String {
        let ThroughputLimits { window, window_bytes_min: minimum, .. } = &self.config.throughput;
        format!(
            "{host} sent {received} bytes in {window:?}, below the minimum of {minimum}: check the \
             network between here and {host}, then pull again",
            host = self.host
        )
    }

    /// Builds an error from the status and the registry's message, escaped for printing.
    fn bad_status(
        &self,
        operation: &'static str,
        url: &str,
        status: StatusCode,
        response: Response<Body>,
    ) -> ImageError {
        #[derive(Deserialize)]
        struct Errors {
            errors: Vec<ErrorEntry>,
        }
        #[derive(Deserialize)]
        struct ErrorEntry {
            #[serde(default)]
            message: String,
        }
        let bytes = self.read_body(response, DETAIL_BYTES_MAX, operation, url).ok();
        let errors = bytes.and_then(|bytes| serde_json::from_slice::<Errors>(&bytes).ok());
        let first = errors.and_then(|errors| errors.errors.into_iter().next());
        let detail =
            first.map(|entry| format!(": {}", entry.message.escape_debug())).unwrap_or_default();
        ImageError::Status { operation, url: url.to_owned(), status: status.as_u16(), detail }
    }

    fn denied(&self) -> ImageError {
        ImageError::Denied { repository: self.familiar_name.clone() }
    }

    fn authorization(&self) -> std::sync::MutexGuard<'_, Option<String>> {
        self.authorization.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(super) fn transport(operation: &'static str, url: &str, source: ureq::Error) -> ImageError {
    ImageError::Transport { operation, url: url.to_owned(), source: Box::new(source) }
}

/// The final URL of a response, unless it was redirected to another host or port. (ureq can forward
/// credentials to the same host but ignores the port, and blob storage next to a registry rejects
/// them.)
fn final_url_on_same_host(requested: &str, response: &Response<Body>) -> Option<String> {
    let (requested, final_url) = (requested.parse::<Uri>().ok()?, response.get_uri());
    let is_same =
        requested.scheme() == final_url.scheme() && requested.authority() == final_url.authority();
    is_same.then(|| final_url.to_string())
}

/// Whether the error is transient. A refused connection, an unreachable host and an untrusted
/// certificate are not, so that they fail fast.
fn is_transient(error: &ureq::Error) -> bool {
    match error {
        ureq::Error::Io(error) => !matches!(
            error.kind(),
            ErrorKind::ConnectionRefused
                | ErrorKind::NetworkUnreachable
                | ErrorKind::HostUnreachable
                | ErrorKind::InvalidData
        ),
        ureq::Error::Timeout(_) | ureq::Error::Protocol(_) => true,
        _ => false,
    }
}

fn is_transient_status(status: StatusCode) -> bool {
    matches!(status.as_u16(), 408 | 429 | 500 | 502 | 503 | 504)
}

fn retry_after(response: &Response<Body>) -> Option<Duration> {
    let value = response.headers().get("retry-after")?.to_str().ok()?;
    value.trim().parse().ok().map(Duration::from_secs)
}
