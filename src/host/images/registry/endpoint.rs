//! Sends requests to one registry or mirror, with redirects, authentication and retries.
//!
//! **Invariant:** the user's credentials go only to the registry's own origin and to the token
//! service that this origin names. Any other host that sends a challenge gets an anonymous token.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use log::debug;
use serde::Deserialize;
use skep_base::percent;
use skep_base::sync::Mutex;
use skep_model::image::reference::{DEFAULT_DOMAIN, Reference};
use ureq::Body;
use ureq::http::{Response, Uri};

use super::RegistryConfig;
use super::agent::{Agents, authority, is_insecure, origin, redirect_target};
use super::mirror::Mirror;
use super::response::{Failure, Reply, header, read_body};
use super::tls::{TlsConnector, is_client_rejected};
use crate::images::auth::{self, Challenge, Credentials, parse_challenge};
use crate::images::error::{ImageError, Result, is_timeout};
use crate::images::manifest;

const DOCKER_HUB: &str = "registry-1.docker.io";

/// Maximum size of a token response.
const TOKEN_BYTES_MAX: u64 = 1 << 20;

/// Maximum redirects of one request; the request fails after that.
const REDIRECTS_MAX: usize = 10;

/// Maximum origins that one attempt logs in to; access is denied after that.
const LOGINS_MAX: usize = 3;

/// Maximum delay before a retry. A request fails at once if `Retry-After` would make its delays
/// exceed this in total.
const BACKOFF_MAX: Duration = Duration::from_secs(30);

/// How often the wait before a retry checks whether the session was cancelled.
const CANCEL_CHECK_INTERVAL: Duration = Duration::from_millis(100);

type Attempt<T> = std::result::Result<T, Failure>;

/// One HTTP request.
#[derive(Clone, Copy)]
pub(super) struct Request<'a> {
    /// Completes "cannot …" in errors.
    pub(super) operation: &'static str,
    pub(super) url: &'a str,
    pub(super) accept: &'static str,
    pub(super) is_head: bool,
    /// The offset of a range request, or zero.
    pub(super) start: u64,
    /// The body of a POST.
    pub(super) form: Option<&'a str>,
    /// The request needs a token for no repository. Google's token service refuses a scope that it
    /// does not grant.
    pub(super) is_login: bool,
}

impl<'a> Request<'a> {
    pub(super) fn get(operation: &'static str, url: &'a str) -> Self {
        Self {
            operation,
            url,
            accept: "*/*",
            is_head: false,
            start: 0,
            form: None,
            is_login: false,
        }
    }

    pub(super) fn manifest(url: &'a str) -> Self {
        Self { accept: manifest::ACCEPT, ..Self::get("get manifest", url) }
    }
}

/// One repository at a registry or mirror.
pub(super) struct Endpoint<'a> {
    config: &'a RegistryConfig,
    host: String,
    mirror: Option<&'a Mirror>,
    path: String,
    familiar_name: String,
    credentials: Option<&'a Credentials>,
    client: OnceLock<Client<'a>>,
    /// The `Authorization` header for each origin.
    authorizations: Mutex<BTreeMap<String, String>>,
    /// A timeout made the session skip this mirror, or this registry's HTTPS.
    pub(super) has_timed_out: AtomicBool,
    /// No request is retried once this is set.
    pub(super) cancelled: Option<&'a AtomicBool>,
}

/// The state that the first request creates.
struct Client<'a> {
    agents: Agents<'a>,
    /// The URL of the API, which ends in `/v2/`.
    api_url: String,
    origin: String,
}

impl<'a> Endpoint<'a> {
    pub(super) fn registry(
        config: &'a RegistryConfig,
        reference: &Reference,
        credentials: Option<&'a Credentials>,
    ) -> Self {
        let host = match reference.domain() {
            DEFAULT_DOMAIN => DOCKER_HUB,
            other => other,
        };
        Self {
            config,
            host: host.to_owned(),
            mirror: None,
            path: reference.path().to_owned(),
            familiar_name: reference.familiar_name(),
            credentials,
            client: OnceLock::new(),
            authorizations: Mutex::default(),
            has_timed_out: AtomicBool::new(false),
            cancelled: None,
        }
    }

    pub(super) fn mirror(
        config: &'a RegistryConfig,
        reference: &Reference,
        mirror: &'a Mirror,
    ) -> Self {
        let host = mirror.host().to_owned();
        Self { host, mirror: Some(mirror), ..Self::registry(config, reference, None) }
    }

    pub(super) fn host(&self) -> &str {
        &self.host
    }

    pub(super) fn is_mirror(&self) -> bool {
        self.mirror.is_some()
    }

    pub(super) fn api_url(&self) -> Result<String> {
        Ok(self.client()?.api_url.clone())
    }

    /// The URL of one of the repository's `manifests` or `blobs`.
    pub(super) fn url(&self, kind: &str, name: &str) -> Result<String> {
        Ok(format!("{}{}/{kind}/{name}", self.client()?.api_url, self.path))
    }

    /// Sends a request and returns only a successful response. Retries transient failures, except
    /// at a mirror, where the next source is the retry.
    pub(super) fn send(&self, request: &Request<'_>) -> Result<Response<Body>> {
        let client = self.client()?;
        let (mut attempt, mut waited) = (0, Duration::ZERO);
        loop {
            let failure = match self.attempt(client, request) {
                Ok(response) => return Ok(response),
                Err(failure) => failure,
            };
            // The caller resumes a download, and follows a failed HEAD with a GET.
            let may_retry = match *failure.error {
                ImageError::Transport { .. } => {
                    self.config.retries_transport_errors && request.start == 0
                }
                _ => !request.is_head,
            };
            let backoff = self.config.backoff.saturating_mul(1 << attempt.min(16));
            let delay = failure.retry_after.unwrap_or(backoff.min(BACKOFF_MAX));
            attempt += 1;
            waited = waited.saturating_add(delay);
            let is_last = attempt >= self.config.attempts_max
                || self.config.retry_deadline.is_some_and(|it| Instant::now() + delay > it)
                || (failure.retry_after.is_some() && waited > BACKOFF_MAX);
            if !failure.is_transient || !may_retry || is_last || self.is_mirror() {
                return Err(*failure.error);
            }
            debug!("{}: retrying in {delay:?}", failure.error);
            if !self.sleep_unless_cancelled(delay) {
                return Err(*failure.error);
            }
        }
    }

    /// Returns false as soon as the session is cancelled.
    fn sleep_unless_cancelled(&self, delay: Duration) -> bool {
        let started = Instant::now();
        while !self.cancelled.is_some_and(|it| it.load(Ordering::Relaxed)) {
            let Some(remaining) = delay.checked_sub(started.elapsed()) else { return true };
            thread::sleep(remaining.min(CANCEL_CHECK_INTERVAL));
        }
        false
    }

    /// Whether the endpoint may use plain HTTP, for itself and for its token service.
    fn allows_http(&self) -> bool {
        is_insecure(&self.host, &self.config.insecure)
            || self.mirror.is_some_and(|mirror| mirror.url().starts_with("http://"))
    }

    /// Reads the certificates, and probes an insecure registry for its scheme.
    fn client(&self) -> Result<&Client<'a>> {
        if let Some(client) = self.client.get() {
            return Ok(client);
        }
        let is_insecure = is_insecure(&self.host, &self.config.insecure);
        let names = [self.host.as_str(), DEFAULT_DOMAIN];
        let names = if self.host == DOCKER_HUB { &names[..] } else { &names[..1] };
        let tls = TlsConnector::new(self.config, names, is_insecure)?;
        let proxy = self.config.proxy.as_ref().filter(|_| !self.allows_http());
        let agents = Agents::new(self.config, &tls, proxy);
        let mut api_url = match self.mirror {
            Some(mirror) => format!("{}v2/", mirror.url()),
            None => format!("https://{}/v2/", self.host),
        };
        let parse = |url: &str| url.parse::<Uri>().map_err(|e| ImageError::manifest("URL", e));
        if is_insecure
            && !self.is_mirror()
            && let Err(e) = agents.select(&parse(&api_url)?).get(&api_url).call()
            && !is_client_rejected(&e)
        {
            debug!("{} does not support HTTPS ({e}): using HTTP", self.host);
            self.has_timed_out.store(is_timeout(&e), Ordering::Relaxed);
            api_url = format!("http://{}/v2/", self.host);
        }
        let origin = origin(&parse(&api_url)?);
        if let Some(Credentials::RegistryToken(token)) = self.credentials {
            self.authorizations.lock().insert(origin.clone(), format!("Bearer {token}"));
        }
        Ok(self.client.get_or_init(|| Client { agents, api_url, origin }))
    }

    /// Sends a request, and again after logging in to each origin that sends a challenge. Every
    /// attempt may log in, because a token can expire during the delay before it.
    fn attempt(&self, client: &Client<'_>, request: &Request<'_>) -> Attempt<Response<Body>> {
        let mut logins = Vec::new();
        loop {
            let sent = self.authorizations.lock().clone();
            let reply = follow_redirects(&client.agents, request, &sent)?;
            let origin = origin(&reply.uri);
            let is_own = origin == client.origin;
            match reply.response.status().as_u16() {
                200 | 206 => return Ok(reply.response),
                401 => {
                    let may_log_in = !logins.contains(&origin) && logins.len() < LOGINS_MAX;
                    if !(may_log_in && self.log_in(client, request, &reply, sent.get(&origin))?) {
                        let error = if is_own { self.denied() } else { self.forbidden(reply) };
                        return Err(error.into());
                    }
                    logins.push(origin);
                }
                403 => return Err(self.forbidden(reply).into()),
                _ => return Err(reply.into_failure(request)),
            }
        }
    }

    /// Responds to the challenge in `reply` and caches the header for its origin. Returns false if
    /// the challenge is unsupported or needs a password that this origin does not get.
    fn log_in(
        &self,
        client: &Client<'_>,
        request: &Request<'_>,
        reply: &Reply,
        rejected: Option<&String>,
    ) -> Attempt<bool> {
        let headers = reply.response.headers().get_all("www-authenticate");
        let challenge = headers.iter().find_map(|value| parse_challenge(value.to_str().ok()?));
        let origin = origin(&reply.uri);
        let credentials = self.credentials.filter(|_| origin == client.origin);
        let mut authorizations = self.authorizations.lock();
        if authorizations.get(&origin) != rejected {
            return Ok(true); // Another thread of this session has just logged in.
        }
        let value = match (challenge, credentials) {
            (Some(Challenge::Basic), Some(Credentials::Basic { username, password })) => {
                auth::basic_auth_header(username, password)
            }
            (Some(Challenge::Bearer { realm, service, scope }), _) => {
                let scope = scope.unwrap_or_else(|| format!("repository:{}:pull", self.path));
                let scope = (!request.is_login).then_some(scope);
                let encode = |(key, value): (_, Option<String>)| {
                    Some(format!("{key}={}", percent::encode(&value?)))
                };
                let pairs = [("service", service), ("scope", scope)].into_iter();
                let query = pairs.filter_map(encode).collect::<Vec<_>>().join("&");
                format!("Bearer {}", self.token(client, &realm, &query, credentials)?)
            }
            _ => return Ok(false),
        };
        authorizations.insert(origin, value);
        Ok(true)
    }

    /// Requests a token from the token service at `realm`.
    fn token(
        &self,
        client: &Client<'_>,
        realm: &str,
        query: &str,
        credentials: Option<&Credentials>,
    ) -> Attempt<String> {
        // Never send credentials in plaintext unless the registry is configured as insecure.
        if !(realm.starts_with("https://") || (self.allows_http() && realm.starts_with("http://")))
        {
            let reason = format!("the registry's token service {realm:?} is not an https address");
            return Err(ImageError::manifest(format!("challenge of {}", self.host), reason).into());
        }
        let separator = if realm.contains('?') { '&' } else { '?' };
        let (url, form);
        let mut request = Request::get("get a token from", realm);
        if let Some(Credentials::IdentityToken(token)) = credentials {
            let token = percent::encode(token);
            form = format!("grant_type=refresh_token&{query}&client_id=skep&refresh_token={token}");
            request.form = Some(&form);
        } else {
            url = format!("{realm}{separator}{query}");
            request.url = &url;
        }
        let mut authorizations = BTreeMap::new();
        if let (Some(Credentials::Basic { username, password }), Ok(uri)) =
            (credentials, realm.parse())
        {
            authorizations.insert(origin(&uri), auth::basic_auth_header(username, password));
        }
        let reply = follow_redirects(&client.agents, &request, &authorizations)?;
        let error = match reply.response.status().as_u16() {
            200 => {
                let bytes = read_body(self.config, &request, reply.response, TOKEN_BYTES_MAX)?;
                return Ok(parse_token(&bytes, realm)?);
            }
            401 if credentials.is_some() => {
                let message = reply.into_message().filter(|it| !it.contains("incorrect username"));
                let detail = message.map(|it| format!(" ({it})")).unwrap_or_default();
                ImageError::Unauthorized { host: self.host.clone(), detail }
            }
            401 => self.denied(),
            403 => self.forbidden(reply),
            _ => return Err(reply.into_failure(&request)),
        };
        Err(error.into())
    }

    fn denied(&self) -> ImageError {
        ImageError::Denied { repository: self.familiar_name.clone() }
    }

    fn forbidden(&self, reply: Reply) -> ImageError {
        let (host, status) = (authority(&reply.uri).to_owned(), reply.response.status().as_u16());
        let detail = reply.into_message().map(|it| format!(": {it}")).unwrap_or_default();
        let repository = self.familiar_name.clone();
        ImageError::Forbidden { repository, host, status, detail }
    }
}

/// Sends a request and follows its redirects. Each origin receives only its own entry of
/// `authorizations`, and a form never leaves the first origin.
fn follow_redirects(
    agents: &Agents<'_>,
    request: &Request<'_>,
    authorizations: &BTreeMap<String, String>,
) -> Attempt<Reply> {
    let failed = |location: String, e| Failure::transport(request.operation, location, e);
    let first = request.url.parse::<Uri>();
    let mut uri = first.map_err(|e| ImageError::manifest(format!("URL {:?}", request.url), e))?;
    let first_origin = origin(&uri);
    let mut location = request.url.to_owned();
    for _ in 0..=REDIRECTS_MAX {
        let agent = agents.select(&uri);
        let result = if let Some(form) = request.form {
            agent.post(&uri).header("content-type", "application/x-www-form-urlencoded").send(form)
        } else {
            let mut builder = if request.is_head { agent.head(&uri) } else { agent.get(&uri) };
            builder = builder.header("accept", request.accept);
            if let Some(value) = authorizations.get(&origin(&uri)) {
                builder = builder.header("authorization", value);
            }
            if request.start > 0 {
                builder = builder.header("range", format!("bytes={}-", request.start));
            }
            builder.call()
        };
        let response = result.map_err(|e| failed(location.clone(), e))?;
        let target = header(&response, "location")
            .filter(|_| response.status().is_redirection())
            .and_then(|value| redirect_target(&uri, value))
            .filter(|target| request.form.is_none() || origin(target) == first_origin);
        let Some(target) = target else { return Ok(Reply { response, uri, location }) };
        if origin(&target) != first_origin {
            // Only the host is shown, because a signed URL is a secret.
            location = format!("{} (redirected to {})", request.url, authority(&target));
        }
        uri = target;
    }
    Err(failed(location, ureq::Error::TooManyRedirects))
}

fn parse_token(bytes: &[u8], realm: &str) -> Result<String> {
    #[derive(Deserialize)]
    struct TokenResponse {
        token: Option<String>,
        access_token: Option<String>,
    }
    let what = || format!("response from {realm}");
    let response: TokenResponse =
        serde_json::from_slice(bytes).map_err(|e| ImageError::manifest(what(), e))?;
    let token = response.token.or(response.access_token).filter(|token| !token.is_empty());
    token.ok_or_else(|| ImageError::manifest(what(), "it has no token"))
}
