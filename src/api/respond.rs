//! HTTP responses: common headers, JSON bodies and streams.

use std::io::{self, Write};

use serde::Serialize;
use skep_base::encoding::FEATURE_LEVEL;
use skep_model::engine::system::FEATURE_LEVEL_HEADER;
use skep_model::engine::{ErrorBody, Warnings};
use skep_model::problem::Problem;
use skep_model::{error_code, migration};

use super::errors::ApiError;
use super::version::API_VERSION;

/// A handler's response.
pub(crate) enum Reply {
    /// A fully buffered response.
    Buffered {
        status: u16,
        /// `Content-Type`; empty when there is no body.
        content_type: &'static str,
        /// Headers besides the common ones.
        headers: Vec<(&'static str, String)>,
        body: Vec<u8>,
    },
    /// A 200 response whose body is streamed by `write`. Each write is flushed.
    Stream {
        /// `Content-Type`.
        content_type: &'static str,
        /// Headers besides the common ones.
        headers: Vec<(&'static str, String)>,
        /// Writes the body. After an error, the client sees it as truncated.
        write: WriteBody,
    },
}

/// Writes the body of a stream.
pub(crate) type WriteBody = Box<dyn FnOnce(&mut StreamWriter) -> io::Result<()> + Send>;

impl Reply {
    /// 200 with JSON.
    #[must_use]
    pub(crate) fn json<T: Serialize>(value: &T) -> Self {
        Self::json_with(200, value)
    }

    /// JSON with another status.
    #[must_use]
    pub(crate) fn json_with<T: Serialize>(status: u16, value: &T) -> Self {
        match serde_json::to_vec(value) {
            Ok(mut body) => {
                body.push(b'\n');
                Self::Buffered { status, content_type: JSON, headers: Vec::new(), body }
            }
            Err(error) => {
                Self::error(&ApiError::new(500, format!("encoding the response: {error}")))
            }
        }
    }

    /// An error in Docker's form.
    #[must_use]
    pub(crate) fn error(error: &ApiError) -> Self {
        let body = error_body(error).into_bytes();
        let headers = vec![(error_code::HEADER, error.code.as_str().to_owned())];
        Self::Buffered { status: error.status, content_type: JSON, headers, body }
    }

    /// A response without a body.
    #[must_use]
    pub(crate) const fn empty(status: u16) -> Self {
        Self::Buffered { status, content_type: "", headers: Vec::new(), body: Vec::new() }
    }

    /// 200 with the warnings, or without a body if there are none.
    #[must_use]
    pub(crate) fn warnings(warnings: Vec<Problem>) -> Self {
        if warnings.is_empty() {
            return Self::empty(200);
        }
        Self::json(&Warnings::new(warnings))
    }

    /// The reply as the CLI of release 0.10.0 reads it.
    #[must_use]
    pub(crate) fn for_level_13(mut self) -> Self {
        if let Self::Buffered { content_type: JSON, body, .. } = &mut self
            && let Some(converted) = migration::downgrade_json(body)
        {
            *body = converted;
        }
        self
    }

    /// A stream of JSON values, one per line.
    #[must_use]
    pub(crate) fn json_lines(
        write: impl FnOnce(&mut StreamWriter) -> io::Result<()> + Send + 'static,
    ) -> Self {
        Self::Stream { content_type: JSON, headers: Vec::new(), write: Box::new(write) }
    }
}

const JSON: &str = "application/json";

/// Headers sent with every response.
#[must_use]
pub(crate) fn common_headers() -> [(&'static str, String); 5] {
    [
        ("Api-Version", API_VERSION.to_string()),
        ("Docker-Experimental", "false".to_owned()),
        ("Ostype", "linux".to_owned()),
        (FEATURE_LEVEL_HEADER, FEATURE_LEVEL.to_string()),
        ("Server", concat!("Docker/", env!("CARGO_PKG_VERSION"), " (linux)").to_owned()),
    ]
}

fn error_body(error: &ApiError) -> String {
    let body = ErrorBody { message: error.problem.clone(), ..ErrorBody::default() };
    // Serializing strings cannot fail.
    let mut text = serde_json::to_string(&body).unwrap_or_default();
    text.push('\n');
    text
}

/// A complete, serialized error response with `Connection: close`.
#[must_use]
pub(crate) fn plain_error(error: &ApiError) -> String {
    let body = error_body(error);
    let mut text = stream_head(error.status, JSON);
    text.extend([error_code::HEADER, ": ", error.code.as_str(), "\r\n"]);
    text.push_str(&format!("Content-Length: {}\r\nConnection: close\r\n\r\n{body}", body.len()));
    text
}

/// Status line and headers, without the blank line.
#[must_use]
pub(crate) fn stream_head(status: u16, content_type: &str) -> String {
    let mut text = format!("HTTP/1.1 {status} {}\r\n", reason(status));
    for (name, value) in common_headers() {
        text.extend([name, ": ", &value, "\r\n"]);
    }
    text.extend(["Content-Type: ", content_type, "\r\n"]);
    text
}

const fn reason(status: u16) -> &'static str {
    match status {
        200 => "OK",
        400 => "Bad Request",
        404 => "Not Found",
        408 => "Request Timeout",
        413 => "Payload Too Large",
        417 => "Expectation Failed",
        431 => "Request Header Fields Too Large",
        500 => "Internal Server Error",
        501 => "Not Implemented",
        503 => "Service Unavailable",
        _ => "",
    }
}

/// The body of a stream: every `write` is one chunk and is flushed.
pub(crate) struct StreamWriter {
    inner: Box<dyn Write + Send>,
    chunked: bool,
    /// Is reused, because musl maps and unmaps a large allocation each time.
    buffer: Vec<u8>,
}

impl StreamWriter {
    /// Sends the head; `chunked` is false for a client of HTTP/1.0, whose body ends with the
    /// connection.
    ///
    /// # Errors
    /// If the client disconnected.
    pub(crate) fn start(
        mut inner: Box<dyn Write + Send>,
        content_type: &str,
        headers: &[(&str, String)],
        chunked: bool,
    ) -> io::Result<Self> {
        let mut head = stream_head(200, content_type);
        for (name, value) in headers {
            head.extend([name, ": ", value.as_str(), "\r\n"]);
        }
        if chunked {
            head.push_str("Transfer-Encoding: chunked\r\n");
        }
        head.push_str("\r\n");
        inner.write_all(head.as_bytes())?;
        inner.flush()?;
        Ok(Self { inner, chunked, buffer: Vec::new() })
    }

    /// Sends the terminating chunk. Without it, the client treats the body as truncated.
    ///
    /// # Errors
    /// If the client disconnected.
    pub(crate) fn finish(mut self) -> io::Result<()> {
        if self.chunked {
            self.inner.write_all(b"0\r\n\r\n")?;
        }
        self.inner.flush()
    }

    /// Sends one JSON value and a line end.
    ///
    /// # Errors
    /// If the client disconnected.
    pub(crate) fn line<T: Serialize>(&mut self, value: &T) -> io::Result<()> {
        let mut text = serde_json::to_vec(value)?;
        text.extend(b"\r\n");
        self.write_all(&text)
    }

    /// Sends the parts as one chunk.
    ///
    /// # Errors
    /// If the client disconnected.
    pub(crate) fn write_parts(&mut self, parts: &[&[u8]]) -> io::Result<()> {
        let length: usize = parts.iter().map(|part| part.len()).sum();
        // An empty chunk would terminate the body.
        let is_chunk = self.chunked && length > 0;
        self.buffer.clear();
        if is_chunk {
            write!(self.buffer, "{length:x}\r\n")?;
        }
        parts.iter().for_each(|part| self.buffer.extend_from_slice(part));
        if is_chunk {
            self.buffer.extend(b"\r\n");
        }
        self.inner.write_all(&self.buffer)?;
        self.inner.flush()
    }
}

impl Write for StreamWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_parts(&[bytes]).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

impl_debug!(StreamWriter { chunked, .. });

impl std::fmt::Debug for Reply {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Buffered { status, body, .. } => {
                write!(f, "Buffered({status}, {:?})", String::from_utf8_lossy(body))
            }
            Self::Stream { content_type, .. } => write!(f, "Stream({content_type})"),
        }
    }
}
