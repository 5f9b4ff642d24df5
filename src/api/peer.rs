//! Sends a manager's own requests to the API of another node.

use std::io;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use async_io::{Async, Timer};
use smol::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};

use super::engine::Engine;
use crate::base::id::NodeId;
use crate::model::engine::ErrorBody;

/// A longer line of a response is an error.
const LINE_BYTES_MAX: u64 = 1 << 20;

/// A response with more headers is an error.
const HEADERS_MAX: usize = 64;

/// The body of a successful response.
pub(super) struct Body(BufReader<Async<UnixStream>>);

impl Body {
    /// The next line. The end of the body is an error.
    pub(super) async fn line(&mut self) -> io::Result<String> {
        let mut line = String::new();
        (&mut self.0).take(LINE_BYTES_MAX).read_line(&mut line).await?;
        if line.ends_with('\n') { Ok(line) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
    }
}

/// Sends `request`, a method and a target, and reads the head of the response.
pub(super) async fn open(engine: &dyn Engine, node: NodeId, request: &str) -> io::Result<Body> {
    let connected = engine.connect(node).recv().await.map_err(io::Error::other)?;
    let mut socket = Async::new(connected.map_err(io::Error::other)?)?;
    // With HTTP/1.0, the response is not chunked and ends with the connection.
    socket.write_all(format!("{request} HTTP/1.0\r\nHost: skep\r\n\r\n").as_bytes()).await?;
    let mut body = Body(BufReader::new(socket));
    let is_success = matches!(body.line().await?.split(' ').nth(1), Some("200" | "204" | "304"));
    for _ in 0..HEADERS_MAX {
        if body.line().await? != "\r\n" {
            continue;
        }
        if is_success {
            return Ok(body);
        }
        let error: ErrorBody = serde_json::from_slice(body.line().await?.as_bytes())?;
        return Err(io::Error::other(error.message));
    }
    Err(io::ErrorKind::InvalidData.into())
}

/// Sends `request` and returns the response's body, truncated to `bytes_max`.
pub(super) async fn fetch(
    engine: &dyn Engine,
    node: NodeId,
    request: &str,
    bytes_max: u64,
    timeout: Duration,
) -> io::Result<Vec<u8>> {
    let response = async {
        let mut bytes = Vec::new();
        open(engine, node, request).await?.0.take(bytes_max).read_to_end(&mut bytes).await?;
        Ok(bytes)
    };
    let expiry = async {
        Timer::after(timeout).await;
        Err(io::ErrorKind::TimedOut.into())
    };
    smol::future::or(response, expiry).await
}

/// Percent-encodes the value of a query parameter.
pub(super) fn encode(value: &str) -> String {
    value.bytes().map(|byte| format!("%{byte:02X}")).collect::<Vec<_>>().concat()
}
