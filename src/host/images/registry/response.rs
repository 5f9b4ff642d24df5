//! Reads HTTP responses: bounded bodies, error messages, and whether a failure is worth a retry.
//!
//! A request is tried five times after a timeout or the status 408, 429, 500, 502, 503 or 504.

use std::io::{ErrorKind, Read};
use std::time::{Duration, Instant};

use jiff::Timestamp;
use jiff::fmt::rfc2822::DateTimeParser;
use serde_json::Value;
use skep_base::duration::format_duration;
use skep_base::escape;
use ureq::Body;
use ureq::http::{Response, Uri};

use super::RegistryConfig;
use super::endpoint::Request;
use crate::images::error::{ImageError, Result};

/// Read buffer size for documents.
const DOCUMENT_CHUNK: usize = 8 * 1024;

/// Maximum bytes of an error response that are read; the rest is ignored.
const ERROR_BYTES_MAX: usize = 16 * 1024;

/// Maximum time to read an error response; the rest is ignored.
const ERROR_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum characters of a server's message that are shown.
const MESSAGE_CHARS_MAX: usize = 300;

/// The last response of a chain of redirects.
pub(super) struct Reply {
    pub(super) response: Response<Body>,
    /// The URL that responded.
    pub(super) uri: Uri,
    /// The requested URL for error messages, with the host of any redirect.
    pub(super) location: String,
}

/// A failed attempt of a request.
pub(super) struct Failure {
    pub(super) error: Box<ImageError>,
    pub(super) is_transient: bool,
    pub(super) retry_after: Option<Duration>,
}

impl From<ImageError> for Failure {
    fn from(error: ImageError) -> Self {
        let is_transient =
            matches!(&error, ImageError::Transport { source, .. } if is_transient(source));
        Self { error: Box::new(error), is_transient, retry_after: None }
    }
}

impl Failure {
    pub(super) fn transport(operation: &'static str, url: String, source: ureq::Error) -> Self {
        ImageError::Transport { operation, url, source: Box::new(source) }.into()
    }
}

impl Reply {
    /// Builds the failure for an unexpected status.
    pub(super) fn into_failure(self, request: &Request<'_>) -> Failure {
        let (status, url) = (self.response.status().as_u16(), self.location.clone());
        let retry_after = header(&self.response, "retry-after")
            .and_then(|value| parse_retry_after(value, header(&self.response, "date")));
        let mut detail = self.into_message().map(|it| format!(": {it}")).unwrap_or_default();
        if let Some(delay) = retry_after.filter(|delay| !delay.is_zero()) {
            let nanos = i64::try_from(delay.as_nanos()).unwrap_or(i64::MAX);
            detail += &format!(" (retry after {})", format_duration(nanos));
        }
        let error = ImageError::Status { operation: request.operation, url, status, detail };
        let is_transient = matches!(status, 408 | 429 | 500 | 502 | 503 | 504);
        Failure { error: Box::new(error), is_transient, retry_after }
    }

    /// The server's explanation of an error, safe for printing.
    pub(super) fn into_message(self) -> Option<String> {
        let started = Instant::now();
        let (mut bytes, mut chunk) = (Vec::new(), [0; DOCUMENT_CHUNK]);
        let mut reader = self.response.into_body().into_reader();
        while bytes.len() < ERROR_BYTES_MAX
            && started.elapsed() < ERROR_TIMEOUT
            && let Ok(count @ 1..) = reader.read(&mut chunk)
        {
            bytes.extend_from_slice(&chunk[..count]);
        }
        error_message(&bytes)
    }
}

pub(super) fn header<'a>(response: &'a Response<Body>, name: &str) -> Option<&'a str> {
    response.headers().get(name)?.to_str().ok()
}

/// Reads a body of at most `max` bytes within the document timeout.
pub(super) fn read_body(
    config: &RegistryConfig,
    request: &Request<'_>,
    response: Response<Body>,
    max: u64,
) -> Result<Vec<u8>> {
    let (operation, url) = (request.operation, request.url.to_owned());
    let limit = config.throughput.document_timeout;
    let started = Instant::now();
    let (mut bytes, mut chunk) = (Vec::new(), [0; DOCUMENT_CHUNK]);
    let mut reader = response.into_body().into_reader();
    loop {
        let count = match reader.read(&mut chunk) {
            Ok(0) => return Ok(bytes),
            Ok(count) => count,
            Err(e) if e.kind() == ErrorKind::Interrupted => continue,
            Err(e) => {
                return Err(ImageError::Transport { operation, url, source: Box::new(e.into()) });
            }
        };
        bytes.extend_from_slice(&chunk[..count]);
        if bytes.len() as u64 > max {
            return Err(ImageError::Limit { what: url, limit: max, unit: "bytes" });
        }
        if started.elapsed() > limit {
            let (received, secs) = (bytes.len(), limit.as_secs());
            return Err(ImageError::Slow { operation, url, received, secs });
        }
    }
}

/// Extracts the message from a registry's or token service's JSON, or the text from the XML or HTML
/// of blob storage and proxies.
fn error_message(body: &[u8]) -> Option<String> {
    let text = match serde_json::from_slice::<Value>(body) {
        Ok(json) => {
            let fields = [
                &json["errors"][0]["message"],
                &json["details"],
                &json["message"],
                &json["error_description"],
            ];
            fields.into_iter().find_map(Value::as_str)?.to_owned()
        }
        Err(_not_json) => {
            let markup = String::from_utf8_lossy(body);
            let parts = markup.split('<').enumerate().filter_map(|(index, part)| match index {
                0 => Some(part),
                _ if part.starts_with("style") || part.starts_with("script") => None,
                _ => Some(part.split_once('>')?.1),
            });
            parts.flat_map(str::split_whitespace).collect::<Vec<_>>().join(" ")
        }
    };
    let text: String = text.trim().chars().take(MESSAGE_CHARS_MAX).collect();
    (!text.is_empty()).then(|| escape::single_line(&text).into_owned())
}

/// Parses seconds or a date. A date is relative to the server's `date`, if it sent one, because
/// this node's clock may be wrong.
fn parse_retry_after(value: &str, date: Option<&str>) -> Option<Duration> {
    if let Ok(seconds) = value.trim().parse() {
        return Some(Duration::from_secs(seconds));
    }
    let parse = |text: &str| DateTimeParser::new().parse_timestamp(text).ok();
    let now = date.and_then(parse).unwrap_or_else(Timestamp::now);
    u64::try_from(parse(value)?.as_second() - now.as_second()).ok().map(Duration::from_secs)
}

/// Whether the error is transient. A refused connection, an unreachable host and a rejected
/// certificate are not, so that they fail fast.
fn is_transient(error: &ureq::Error) -> bool {
    match error {
        ureq::Error::Io(error) => !matches!(
            error.kind(),
            ErrorKind::ConnectionRefused
                | ErrorKind::NetworkUnreachable
                | ErrorKind::HostUnreachable
                | ErrorKind::InvalidData
                | ErrorKind::PermissionDenied
        ),
        ureq::Error::Timeout(_) | ureq::Error::Protocol(_) => true,
        _ => false,
    }
}
