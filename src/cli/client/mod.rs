//! A small blocking HTTP/1.1 client over the daemon's unix socket or ssh: one connection per
//! request.
//!
//! Not a general client: no redirects, keep-alive or TLS. Buffered responses are bounded by
//! [`BODY_BYTES_MAX`] and [`RESPONSE_TIMEOUT_SECS`]; streams have no timeout.

pub(crate) mod data;
mod leader_wait;
pub(crate) mod nodes;
pub(crate) mod project;
pub(crate) mod query;
pub(crate) mod services;
mod ssh;
mod ssh_session;
mod ssh_target;
pub(crate) mod standbys;
pub(crate) mod swarm;

use std::io::{self, Read};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use serde::Serialize;
use skep_base::encoding::{FEATURE_LEVEL, OLDEST_RELEASE, is_unsupported_release};
pub(crate) use skep_base::percent::encode;
use skep_model::engine::ErrorBody;
use skep_model::engine::reflect::Reflect;
use skep_model::engine::system::FEATURE_LEVEL_HEADER;
use skep_model::engine::system::Info;
use skep_model::engine::task::LOCAL_VIEW_HEADER;
use skep_model::error_code::{self, ErrorCode};
use skep_model::migration;
use skep_model::problem::Problem;
pub(crate) use skep_os::http_client::Body;
use skep_os::http_client::{self, SendError};
use ureq_proto::http::request::Builder;
use ureq_proto::http::{HeaderMap, Request};

use self::leader_wait::LeaderWait;
use self::ssh::Ssh;
use self::ssh_target::SshTarget;
use super::error::{CliError, plain};
use crate::json;

/// The Engine API version that the client requests.
pub(crate) const API_VERSION: &str = "1.51";

/// The prefix of a host on another machine.
pub(crate) const SSH_SCHEME: &str = "ssh://";

/// Maximum size of a buffered response body.
const BODY_BYTES_MAX: u64 = 64 << 20;

/// Read timeout for buffered responses, in seconds.
const RESPONSE_TIMEOUT_SECS: u64 = 300;

/// The paths that work with a daemon of any release. The systemd unit runs the installed binary to
/// shut down a daemon that may be older.
const PATHS_OF_ALL_RELEASES: [&str; 2] = ["/version", "/skep/shutdown"];

/// How the paths begin that a daemon never forwards. A forwarded response has another node's headers.
const PATHS_OF_OWN_DAEMON: [&str; 4] = ["/_ping", "/info", "/nodes", "/services"];

/// A client for one daemon socket.
#[derive(Clone)]
pub(crate) struct Client {
    host: String,
    transport: Transport,
    /// The value of the `X-Registry-Auth` header.
    registry_auth: Option<String>,
    /// The path prefix that forwards requests to another node; empty for the daemon's own node.
    node_prefix: String,
    /// Sends [`LOCAL_VIEW_HEADER`].
    has_local_view: bool,
    leader_wait: Arc<LeaderWait>,
    /// Whether the daemon has feature level 13, once one of its own responses has shown that.
    is_level_13: Arc<OnceLock<bool>>,
}

/// How a client reaches its daemon.
#[derive(Clone)]
enum Transport {
    Unix(PathBuf),
    Ssh(Arc<Ssh>),
    /// The client-only build has no default daemon.
    None,
}

impl Transport {
    fn parse(host: &str) -> Result<Self, CliError> {
        match (host.strip_prefix("unix://"), host.strip_prefix(SSH_SCHEME)) {
            (Some(path), _) if path.starts_with('/') => Ok(Self::Unix(PathBuf::from(path))),
            (_, Some(text)) => {
                let target = SshTarget::parse(text).map_err(CliError::BadSshHost)?;
                Ok(Self::Ssh(Arc::new(Ssh::new(host, target))))
            }
            _ => Err(CliError::BadHost(host.to_owned())),
        }
    }
}

impl_debug!(Client { host, .. });

/// A request body.
pub(crate) enum Payload<'a> {
    None,
    /// JSON text.
    Json(Vec<u8>),
    /// A tar archive or another file of unknown length, in chunks.
    Tar {
        reader: &'a mut dyn Read,
        /// The source's name, for error messages.
        source_name: &'a str,
    },
}

/// A response whose body has not been read yet.
#[derive(Debug)]
pub(crate) struct Response {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: Body<UnixStream>,
    request: String,
}

impl_debug!(Payload<'_> { .. });

impl Client {
    /// For a host in Docker's form, `unix:///run/skep/skep.sock` or `ssh://pi@node`.
    pub(crate) fn new(host: &str) -> Result<Self, CliError> {
        Ok(Self::with_transport(host, Transport::parse(host)?))
    }

    /// A client whose requests fail, and say how to name a node.
    pub(crate) fn without_host() -> Self {
        Self::with_transport("", Transport::None)
    }

    fn with_transport(host: &str, transport: Transport) -> Self {
        Self {
            host: host.to_owned(),
            transport,
            registry_auth: None,
            node_prefix: String::new(),
            has_local_view: false,
            leader_wait: Arc::default(),
            is_level_13: Arc::default(),
        }
    }

    /// Whether the daemon runs on another machine, with other files than this one.
    pub(crate) const fn is_remote(&self) -> bool {
        matches!(self.transport, Transport::Ssh(_))
    }

    /// Closes the ssh connections that this client and its clones share.
    pub(crate) fn close(&self) {
        if let Transport::Ssh(ssh) = &self.transport {
            ssh.close();
        }
    }

    /// A client that sends `header`, a result of [`super::credentials::registry_auth::header`], with each request.
    #[must_use]
    pub(crate) fn with_registry_auth(&self, header: Option<&str>) -> Self {
        Self { registry_auth: header.map(str::to_owned), ..self.clone() }
    }

    /// A client whose requests the daemon, a manager, forwards to the node with this ID.
    #[must_use]
    pub(crate) fn on_node(&self, id: &str) -> Self {
        Self { node_prefix: format!("/skep/nodes/{}", encode(id)), ..self.clone() }
    }

    /// A client that sees only what the daemon's own node runs, and so needs no manager.
    #[must_use]
    pub(crate) fn with_local_view(&self) -> Self {
        Self { has_local_view: true, ..self.clone() }
    }

    pub(crate) const fn has_local_view(&self) -> bool {
        self.has_local_view
    }

    /// Checks that the daemon responds.
    pub(crate) fn ping(&self) -> Result<(), CliError> {
        self.send("GET", "/_ping", Payload::None, Some(RESPONSE_TIMEOUT_SECS))?.text().map(drop)
    }

    /// Gets and decodes the JSON at `path`, which has no version prefix.
    pub(crate) fn get<T: Reflect + Default>(&self, path: &str) -> Result<T, CliError> {
        let text = self.get_text(path)?;
        json::decode(&text)
    }

    /// The daemon's address, as in `-H`.
    pub(crate) fn host(&self) -> &str {
        &self.host
    }

    /// The daemon's host name and swarm membership. Omits the node's warnings, which are slow to collect.
    pub(crate) fn brief_info(&self) -> Result<Info, CliError> {
        self.get("/info?skipNodeWarnings=1")
    }

    /// The JSON text at a path, as the daemon sent it.
    pub(crate) fn get_text(&self, path: &str) -> Result<String, CliError> {
        self.request("GET", path, None)
    }

    /// Like [`Self::get`], but fails once the daemon has been silent for `timeout_secs`.
    pub(crate) fn get_within<T: Reflect + Default>(
        &self,
        path: &str,
        timeout_secs: u64,
    ) -> Result<T, CliError> {
        let text =
            self.send("GET", &self.target(path), Payload::None, Some(timeout_secs))?.text()?;
        json::decode(&text)
    }

    /// Gets an endless response. A read of it fails with `WouldBlock` after `idle` without data,
    /// and may then be repeated.
    pub(crate) fn follow(
        &self,
        path: &str,
        head_timeout_secs: u64,
        idle: Duration,
    ) -> Result<impl Read + use<>, CliError> {
        let response =
            self.send("GET", &self.target(path), Payload::None, Some(head_timeout_secs))?;
        let Response { body, request, .. } = response.error_for_status()?;
        let result = body.get_ref().set_read_timeout(Some(idle));
        result.map(|()| body).map_err(|source| CliError::Connection { request, source })
    }

    /// Posts JSON and returns the response text.
    pub(crate) fn post(&self, path: &str, body: &impl Serialize) -> Result<String, CliError> {
        let json = serde_json::to_vec(body).map_err(CliError::BadJson)?;
        self.request("POST", path, Some(&json))
    }

    /// Posts JSON and decodes the response.
    pub(crate) fn post_json<T: Reflect + Default>(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> Result<T, CliError> {
        json::decode(&self.post(path, body)?)
    }

    /// Posts an empty body and returns the response text.
    pub(crate) fn post_empty(&self, path: &str) -> Result<String, CliError> {
        self.request("POST", path, None)
    }

    /// Posts an empty body and decodes the response, with the timeout of [`Self::get_within`].
    pub(crate) fn post_within<T: Reflect + Default>(
        &self,
        path: &str,
        timeout_secs: u64,
    ) -> Result<T, CliError> {
        let response = self.send("POST", &self.target(path), Payload::None, Some(timeout_secs))?;
        json::decode(&response.text()?)
    }

    /// Sends a `DELETE` and returns the response text.
    pub(crate) fn delete(&self, path: &str) -> Result<String, CliError> {
        self.request("DELETE", path, None)
    }

    /// Sends a request and returns the response for streaming.
    pub(crate) fn stream(
        &self,
        method: &str,
        path: &str,
        payload: Payload<'_>,
    ) -> Result<Response, CliError> {
        self.send(method, &self.target(path), payload, None)?.error_for_status()
    }

    /// Posts JSON and hijacks the connection. Returns its write and read sides.
    pub(crate) fn upgrade(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> Result<(UnixStream, Body<UnixStream>), CliError> {
        let json = serde_json::to_vec(body).map_err(CliError::BadJson)?;
        let target = self.target(path);
        let socket = self.connect()?;
        let writer = socket
            .try_clone()
            .map_err(|source| CliError::Connection { request: format!("POST {target}"), source })?;
        let head = Request::builder().header("connection", "Upgrade").header("upgrade", "tcp");
        let response = exchange(socket, "POST", &target, head, Payload::Json(json))?;
        Ok((writer, response.error_for_status()?.body))
    }

    /// Returns the response text. Waits for a leader that was lost during this command.
    fn request(&self, method: &str, path: &str, json: Option<&[u8]>) -> Result<String, CliError> {
        self.leader_wait.retry(path, &|| {
            let payload = json.map_or(Payload::None, |json| Payload::Json(json.to_vec()));
            self.send(method, &self.target(path), payload, Some(RESPONSE_TIMEOUT_SECS))?.text()
        })
    }

    /// Sends a request to a daemon of a supported release.
    fn send(
        &self,
        method: &str,
        target: &str,
        payload: Payload<'_>,
        timeout_secs: Option<u64>,
    ) -> Result<Response, CliError> {
        if PATHS_OF_ALL_RELEASES.iter().any(|path| target == self.target(path)) {
            return self.send_to_any_release(method, target, payload, timeout_secs);
        }
        // An old daemon would perform a write without the settings that it does not know.
        if method != "GET" && self.is_level_13.get().is_none() {
            self.send("GET", "/_ping", Payload::None, timeout_secs)?;
        }
        let payload = match payload {
            Payload::Json(json) if self.is_level_13.get() == Some(&true) => {
                Payload::Json(migration::downgrade_json(&json).unwrap_or(json))
            }
            payload => payload,
        };
        let response = self.send_to_any_release(method, target, payload, timeout_secs)?;
        response.check_release()?;
        let path = target.trim_prefix(&format!("/v{API_VERSION}"));
        if PATHS_OF_OWN_DAEMON.iter().any(|start| path.starts_with(start)) {
            self.is_level_13.get_or_init(|| response.is_level_13());
        }
        Ok(response)
    }

    fn send_to_any_release(
        &self,
        method: &str,
        target: &str,
        payload: Payload<'_>,
        timeout_secs: Option<u64>,
    ) -> Result<Response, CliError> {
        let socket = self.connect()?;
        socket.set_read_timeout(timeout_secs.map(Duration::from_secs)).map_err(|source| {
            CliError::Connection { request: format!("{method} {target}"), source }
        })?;
        let mut head = Request::builder().header("connection", "close");
        if let Some(value) = &self.registry_auth {
            head = head.header("x-registry-auth", value);
        }
        if self.has_local_view {
            head = head.header(LOCAL_VIEW_HEADER, "1");
        }
        exchange(socket, method, target, head, payload)
    }

    fn target(&self, path: &str) -> String {
        format!("/v{API_VERSION}{}{path}", self.node_prefix)
    }

    /// Opens a raw connection to the daemon.
    pub(crate) fn connect(&self) -> Result<UnixStream, CliError> {
        let path = match &self.transport {
            Transport::Unix(path) => path,
            Transport::Ssh(ssh) => return ssh.connect(),
            Transport::None => return Err(CliError::NoHost),
        };
        UnixStream::connect(path).map_err(|source| match source.kind() {
            io::ErrorKind::PermissionDenied => CliError::Permission { host: self.host.clone() },
            io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused => {
                CliError::NotRunning { host: self.host.clone() }
            }
            _ => CliError::Connection { request: format!("connect to {}", self.host), source },
        })
    }
}

impl Response {
    /// Fails if the response is from a release before [`OLDEST_RELEASE`].
    fn check_release(&self) -> Result<(), CliError> {
        let server = self.headers.get("server").and_then(|value| value.to_str().ok());
        // Every release sends `Docker/VERSION (linux)`.
        match server.and_then(|text| text.strip_circumfix("Docker/", " (linux)")) {
            Some(version) if is_unsupported_release(version) => Err(plain(
                Problem::new(format!(
                    "the daemon runs skep {version}, but this command needs {OLDEST_RELEASE} or later"
                ))
                .run("use that node's own skep, or see", "skep help upgrading"),
            )),
            _ => Ok(()),
        }
    }

    fn is_level_13(&self) -> bool {
        !self.headers.contains_key(FEATURE_LEVEL_HEADER)
    }

    /// Turns an error status into an error.
    pub(crate) fn error_for_status(mut self) -> Result<Self, CliError> {
        if self.status < 400 {
            return Ok(self);
        }
        let text = self.read_text()?;
        let body = serde_json::from_slice::<ErrorBody>(text.as_bytes());
        let problem = body.map_or_else(|_not_json| Problem::new(text), |body| body.message.clone());
        let problem =
            if problem.has_fields() { problem } else { Problem::new(problem.cause.trim()) };
        let name = self.headers.get(error_code::HEADER).and_then(|it| it.to_str().ok());
        let code = name.and_then(ErrorCode::from_name).unwrap_or_default();
        Err(CliError::Daemon { status: self.status, code, problem })
    }

    pub(crate) fn text(self) -> Result<String, CliError> {
        let mut response = self.error_for_status()?;
        let text = response.read_text()?;
        if response.is_level_13()
            && let Some(converted) = migration::upgrade_json(text.as_bytes())
        {
            return Ok(String::from_utf8_lossy_owned(converted));
        }
        Ok(text)
    }

    fn read_text(&mut self) -> Result<String, CliError> {
        let mut text = String::new();
        let mut limited = (&mut self.body).take(BODY_BYTES_MAX + 1);
        let read = limited
            .read_to_string(&mut text)
            .map_err(|source| CliError::Connection { request: self.request.clone(), source })?;
        if read as u64 > BODY_BYTES_MAX {
            let reason = format!("the body exceeds {BODY_BYTES_MAX} bytes");
            return Err(CliError::BadResponse { request: self.request.clone(), reason });
        }
        Ok(text)
    }
}

/// Sends a request with the headers in `head`, and receives the head of the response.
fn exchange(
    mut socket: UnixStream,
    method: &str,
    target: &str,
    head: Builder,
    payload: Payload<'_>,
) -> Result<Response, CliError> {
    let request = format!("{method} {target}");
    let agent = format!("skep/{} level/{FEATURE_LEVEL}", env!("CARGO_PKG_VERSION"));
    let head = head.method(method).uri(target).header("user-agent", agent);
    let mut send = |head, body: &mut dyn Read, name: &str| {
        http_client::send(&mut socket, head, body).map_err(|error| match error {
            SendError::Invalid(text) => plain(format!("cannot send {request}: {text}")),
            SendError::Source(source) => CliError::Source { source_name: name.to_owned(), source },
        })
    };
    let (call, written) = match payload {
        Payload::None => {
            let head = if method == "POST" { head.header("content-length", 0) } else { head };
            send(head, &mut io::empty(), "")
        }
        Payload::Json(json) => {
            let head = head.header("content-type", "application/json");
            send(head.header("content-length", json.len()), &mut &*json, "")
        }
        Payload::Tar { reader, source_name } => {
            let head = head.header("content-type", "application/x-tar");
            send(head, reader, source_name)
        }
    }?;
    let mut body = Body::new(socket, call);
    // The daemon may reject a request before it has read the whole body.
    match (body.read_head(), written) {
        (Ok(head), _) => {
            Ok(Response { status: head.status.as_u16(), headers: head.headers, body, request })
        }
        (Err(error), Ok(())) if error.kind() == io::ErrorKind::InvalidData => {
            Err(CliError::BadResponse { request, reason: error.to_string() })
        }
        (Err(_), Err(source)) | (Err(source), Ok(())) => {
            Err(CliError::Connection { request, source })
        }
    }
}

/// Maximum attempts at an update that keeps hitting version conflicts.
const ATTEMPTS_MAX: u32 = 5;

/// Retries a read-modify-write on a version conflict. Managers write concurrently, for example
/// update progress and node addresses.
pub(crate) fn retry_on_conflict<T>(
    mut change: impl FnMut() -> Result<T, CliError>,
) -> Result<T, CliError> {
    let mut attempts = 1;
    loop {
        match change() {
            Err(error) if error.code() == ErrorCode::OutOfSequence && attempts < ATTEMPTS_MAX => {
                attempts += 1;
            }
            result => return result,
        }
    }
}

/// The API path of a container's `action`.
pub(crate) fn container_path(container: &str, action: &str) -> String {
    format!("/containers/{}/{action}", encode(container))
}
