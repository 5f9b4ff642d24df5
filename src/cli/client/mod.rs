//! A small blocking HTTP/1.1 client over the daemon's unix socket: one connection per request.
//!
//! Not a general client: no redirects, keep-alive or TLS. Buffered responses are bounded by
//! [`BODY_BYTES_MAX`] and [`RESPONSE_TIMEOUT_SECS`]; streams have no timeout.

pub mod body;
pub mod query;

use std::fmt;
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use self::body::Body;
use super::error::CliError;
use crate::model::engine::ErrorBody;

/// The Engine API version that the client requests.
pub const API_VERSION: &str = "1.51";

/// Maximum size of a buffered response body.
const BODY_BYTES_MAX: u64 = 64 << 20;

/// Maximum size of a response head.
const HEAD_BYTES_MAX: usize = 64 << 10;

const HEADERS_MAX: usize = 64;

/// Read timeout for buffered responses, in seconds.
const RESPONSE_TIMEOUT_SECS: u64 = 300;

/// A client for one daemon socket.
#[derive(Clone)]
pub struct Client {
    host: String,
    path: PathBuf,
    /// The value of the `X-Registry-Auth` header.
    registry_auth: Option<String>,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("host", &self.host).finish_non_exhaustive()
    }
}

/// A request body.
pub enum Payload<'a> {
    None,
    /// JSON text.
    Json(Vec<u8>),
    /// A tar archive of unknown length, in chunks.
    Tar {
        reader: &'a mut dyn Read,
        /// The source's name, for error messages.
        source_name: &'a str,
    },
}

/// A response whose body has not been read yet.
#[derive(Debug)]
pub struct Response {
    pub status: u16,
    pub body: Body<UnixStream>,
    request: String,
}

impl fmt::Debug for Payload<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::None => "None",
            Self::Json(_) => "Json",
            Self::Tar { .. } => "Tar",
        })
    }
}

impl Client {
    /// For a host in Docker's form, `unix:///run/skep/skep.sock`.
    pub fn new(host: &str) -> Result<Self, CliError> {
        match host.strip_prefix("unix://") {
            Some(path) if path.starts_with('/') => {
                Ok(Self { host: host.to_owned(), path: PathBuf::from(path), registry_auth: None })
            }
            _ => Err(CliError::BadHost(host.to_owned())),
        }
    }

    /// A client that sends `header`, a result of [`super::credentials::registry_auth::header`], with each request.
    #[must_use]
    pub fn with_registry_auth(&self, header: Option<&str>) -> Self {
        Self { registry_auth: header.map(str::to_owned), ..self.clone() }
    }

    /// The host as it was given.
    #[must_use]
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Checks that the daemon responds.
    pub fn ping(&self) -> Result<(), CliError> {
        self.send("GET", "/_ping", Payload::None, Some(RESPONSE_TIMEOUT_SECS))?.text().map(drop)
    }

    /// Gets and decodes the JSON at `path`, which has no version prefix.
    pub fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, CliError> {
        let text = self.get_text(path)?;
        serde_json::from_str(&text).map_err(CliError::BadJson)
    }

    /// The JSON text at a path, as the daemon sent it.
    pub fn get_text(&self, path: &str) -> Result<String, CliError> {
        self.send("GET", &versioned(path), Payload::None, Some(RESPONSE_TIMEOUT_SECS))?.text()
    }

    /// Posts JSON and returns the response text.
    pub fn post(&self, path: &str, body: &impl Serialize) -> Result<String, CliError> {
        let json = serde_json::to_vec(body).map_err(CliError::BadJson)?;
        let payload = Payload::Json(json);
        self.send("POST", &versioned(path), payload, Some(RESPONSE_TIMEOUT_SECS))?.text()
    }

    /// Posts JSON and decodes the response.
    pub fn post_json<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> Result<T, CliError> {
        serde_json::from_str(&self.post(path, body)?).map_err(CliError::BadJson)
    }

    /// Posts an empty body and returns the response text.
    pub fn post_empty(&self, path: &str) -> Result<String, CliError> {
        self.send("POST", &versioned(path), Payload::None, Some(RESPONSE_TIMEOUT_SECS))?.text()
    }

    /// Sends a `DELETE` and returns the response text.
    pub fn delete(&self, path: &str) -> Result<String, CliError> {
        self.send("DELETE", &versioned(path), Payload::None, Some(RESPONSE_TIMEOUT_SECS))?.text()
    }

    /// Sends a request and returns the response for streaming.
    pub fn stream(
        &self,
        method: &str,
        path: &str,
        payload: Payload<'_>,
    ) -> Result<Response, CliError> {
        self.send(method, &versioned(path), payload, None)?.error_for_status()
    }

    /// Posts JSON and hijacks the connection. Returns its write and read sides.
    pub fn upgrade(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> Result<(UnixStream, Body<UnixStream>), CliError> {
        let json = serde_json::to_vec(body).map_err(CliError::BadJson)?;
        let target = versioned(path);
        let request = format!("POST {target}");
        let mut socket = self.connect()?;
        let connection_error = |source| CliError::Connection { request: request.clone(), source };
        let mut text = format!(
            "{request} HTTP/1.1\r\nHost: skep\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\
             Content-Type: application/json\r\nContent-Length: {}\r\n\r\n",
            json.len()
        )
        .into_bytes();
        text.extend(json);
        socket.write_all(&text).map_err(connection_error)?;
        let writer = socket.try_clone().map_err(connection_error)?;
        Ok((writer, read_response(socket, &request)?.error_for_status()?.body))
    }

    fn send(
        &self,
        method: &str,
        target: &str,
        payload: Payload<'_>,
        timeout_secs: Option<u64>,
    ) -> Result<Response, CliError> {
        let request = format!("{method} {target}");
        let mut socket = self.connect()?;
        let connection_error = |source| CliError::Connection { request: request.clone(), source };
        socket.set_read_timeout(timeout_secs.map(Duration::from_secs)).map_err(connection_error)?;
        let auth = self.registry_auth.as_deref();
        let sent = match write_request(&mut socket, method, target, auth, payload) {
            // The daemon is still waiting for the rest of the body, so no response would arrive.
            Err(SendError::Source(error)) => return Err(error),
            Err(SendError::Socket(source)) => Err(source),
            Ok(()) => Ok(()),
        };
        // The daemon may reject a request before it has read the whole body.
        let response = read_response(socket, &request);
        match (sent, response) {
            (_, Ok(response)) => Ok(response),
            (Err(source), Err(_)) => Err(connection_error(source)),
            (Ok(()), Err(error)) => Err(error),
        }
    }

    fn connect(&self) -> Result<UnixStream, CliError> {
        UnixStream::connect(&self.path).map_err(|source| match source.kind() {
            io::ErrorKind::PermissionDenied => CliError::Permission { host: self.host.clone() },
            io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused => {
                CliError::NotRunning { host: self.host.clone() }
            }
            _ => CliError::Connection { request: format!("connect to {}", self.host), source },
        })
    }
}

fn versioned(path: &str) -> String {
    format!("/v{API_VERSION}{path}")
}

/// Why a request was not sent completely.
enum SendError {
    /// Reading the body's source failed.
    Source(CliError),
    /// Writing to the daemon failed.
    Socket(io::Error),
}

impl From<io::Error> for SendError {
    fn from(source: io::Error) -> Self {
        Self::Socket(source)
    }
}

fn write_request(
    socket: &mut UnixStream,
    method: &str,
    target: &str,
    registry_auth: Option<&str>,
    payload: Payload<'_>,
) -> Result<(), SendError> {
    let agent = env!("CARGO_PKG_VERSION");
    let mut head = format!(
        "{method} {target} HTTP/1.1\r\nHost: skep\r\nUser-Agent: skep/{agent}\r\n\
         Connection: close\r\n"
    );
    if let Some(value) = registry_auth {
        head.push_str(&format!("X-Registry-Auth: {value}\r\n"));
    }
    match payload {
        Payload::None if method == "GET" => {
            head.push_str("\r\n");
            Ok(socket.write_all(head.as_bytes())?)
        }
        Payload::None => {
            head.push_str("Content-Length: 0\r\n\r\n");
            Ok(socket.write_all(head.as_bytes())?)
        }
        Payload::Json(json) => {
            let length = json.len();
            head.push_str(&format!(
                "Content-Type: application/json\r\nContent-Length: {length}\r\n\r\n"
            ));
            let mut all = head.into_bytes();
            all.extend(json);
            Ok(socket.write_all(&all)?)
        }
        Payload::Tar { reader, source_name } => {
            head.push_str("Content-Type: application/x-tar\r\nTransfer-Encoding: chunked\r\n\r\n");
            socket.write_all(head.as_bytes())?;
            write_chunks(socket, reader, source_name)
        }
    }
}

fn write_chunks(
    socket: &mut UnixStream,
    reader: &mut dyn Read,
    source_name: &str,
) -> Result<(), SendError> {
    let mut buffer = vec![0; 64 << 10];
    loop {
        let read = match reader.read(&mut buffer) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            read => read.map_err(|source| {
                SendError::Source(CliError::Source { source_name: source_name.to_owned(), source })
            })?,
        };
        if read == 0 {
            return Ok(socket.write_all(b"0\r\n\r\n")?);
        }
        socket.write_all(format!("{read:x}\r\n").as_bytes())?;
        socket.write_all(&buffer[..read])?;
        socket.write_all(b"\r\n")?;
    }
}

/// Reads the response head and determines the body's framing.
fn read_response(mut socket: UnixStream, request: &str) -> Result<Response, CliError> {
    let bad_response = |reason: &str| CliError::BadResponse {
        request: request.to_owned(),
        reason: reason.to_owned(),
    };
    let mut head = Vec::new();
    loop {
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut parsed = httparse::Response::new(&mut headers);
        match parsed.parse(&head) {
            Ok(httparse::Status::Complete(length)) => {
                let status = parsed.code.unwrap_or(0);
                let header = |name: &str| {
                    let found = parsed.headers.iter().find(|h| h.name.eq_ignore_ascii_case(name));
                    found.map(|h| String::from_utf8_lossy(h.value).to_lowercase())
                };
                if status == 100 {
                    head.drain(..length);
                    continue;
                }
                let chunked = header("transfer-encoding").is_some_and(|v| v.contains("chunked"));
                let content_length = header("content-length").and_then(|v| v.trim().parse().ok());
                let empty = status == 204 || status == 304;
                let rest = head.split_off(length);
                let content_length = if empty { Some(0) } else { content_length };
                let body = Body::new(socket, rest, chunked, content_length);
                return Ok(Response { status, body, request: request.to_owned() });
            }
            Ok(httparse::Status::Partial) if head.len() > HEAD_BYTES_MAX => {
                return Err(bad_response("the headers are too large"));
            }
            Ok(httparse::Status::Partial) => {}
            Err(error) => return Err(bad_response(&error.to_string())),
        }
        let mut buffer = [0; 4096];
        let read = socket
            .read(&mut buffer)
            .map_err(|source| CliError::Connection { request: request.to_owned(), source })?;
        if read == 0 {
            return Err(bad_response("the connection was closed; see the daemon's log"));
        }
        head.extend_from_slice(&buffer[..read]);
    }
}

impl Response {
    /// Turns an error status into an error.
    pub fn error_for_status(mut self) -> Result<Self, CliError> {
        if self.status < 400 {
            return Ok(self);
        }
        let text = self.read_text()?;
        let message = serde_json::from_str::<ErrorBody>(&text).map(|body| body.message);
        let message = message.unwrap_or(text).trim().to_owned();
        Err(CliError::Daemon { status: self.status, message })
    }

    fn text(self) -> Result<String, CliError> {
        self.error_for_status()?.read_text()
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

/// Percent-encodes text for a path or query.
#[must_use]
pub fn encode(text: &str) -> String {
    let mut out = String::new();
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            out.push(char::from(byte));
        } else {
            out.push_str(&format!("%{byte:02X}"));
        }
    }
    out
}
/// Maximum attempts at an update that keeps hitting version conflicts.
const ATTEMPTS_MAX: u32 = 5;

/// Retries a read-modify-write on a version conflict. Managers write concurrently, for example
/// update progress and node addresses.
pub fn retry_on_conflict<T>(
    mut change: impl FnMut() -> Result<T, CliError>,
) -> Result<T, CliError> {
    let mut attempts = 1;
    loop {
        match change() {
            Err(CliError::Daemon { message, .. })
                if message.contains("update out of sequence") && attempts < ATTEMPTS_MAX =>
            {
                attempts += 1;
            }
            result => return result,
        }
    }
}
