//! Serves one client connection, proxying each request to the upstream API server.

use std::cell::Cell;
use std::future::Future;
use std::io::{self, Read as _, Write as _};
use std::net::Shutdown;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::pin::pin;
use std::time::{Duration, Instant};

use async_io::{Async, Timer};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use skep_base::api_access::ApiView;
use smol::future::or;
use smol::io::AsyncWriteExt;

use super::body::BodyDecoder;
use super::head::{self, Framing, RequestHead, ResponseHead};
use super::upstream::{self, Destination};
use super::{
    CLUSTER_VIEW_HEADER, FORWARDED_HEADER, Shared, SocketKind, duplex, masked_response, transfer,
};
use crate::access::Access;
use crate::errors::ApiError;
use crate::router::Route;
use crate::{handlers, respond};

/// Size of the copy buffer.
pub(super) const COPY_BYTES: usize = 16 << 10;

/// Maximum size of a response head.
const RESPONSE_HEAD_BYTES_MAX: usize = 64 << 10;

/// How often to check whether a waiting client has disconnected.
const DISCONNECT_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long to discard client input after an early response, so that the client can read that
/// response.
const LINGER_TIMEOUT: Duration = Duration::from_secs(2);

/// What to do with the connection after a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NextAction {
    KeepAlive,
    Close,
    /// The client may still be sending.
    Linger,
}

/// Sends a 503 to a connection over the limit. Does not block: if the socket buffer is full, the
/// client gets no response.
pub(super) fn send_too_many_connections(stream: &Async<UnixStream>, limit: usize) -> bool {
    let message = format!("too many API connections: {limit} are open; try again later");
    let text = respond::plain_error(&ApiError::new(503, message));
    match stream.get_ref().write_all(text.as_bytes()) {
        Ok(()) => true,
        Err(error) => {
            log::debug!("cannot send 503 to a rejected API client: {error}");
            false
        }
    }
}

/// Serves one client until either side closes.
pub(super) async fn serve(
    stream: Async<UnixStream>,
    id: u64,
    SocketKind { access, view }: SocketKind,
    idle_since: &Cell<Option<Instant>>,
    shared: &Shared,
) {
    let mut buffer = Vec::new();
    loop {
        idle_since.set(Some(Instant::now()));
        let head = read_head(&stream, &mut buffer, shared).await;
        idle_since.set(None);
        let action = match head {
            Ok(None) => NextAction::Close,
            Ok(Some(mut head)) => {
                if view == ApiView::Cluster && !head.unversioned_path().starts_with("/skep/") {
                    head.headers.push((CLUSTER_VIEW_HEADER.to_owned(), "1".to_owned()));
                }
                if access == Access::Peer {
                    head.headers.push((FORWARDED_HEADER.to_owned(), "1".to_owned()));
                }
                shared.api.clients.register(id);
                let result =
                    handle_request(&stream, &mut buffer, &mut head, id, access, shared).await;
                shared.api.clients.unregister(id);
                if head.unversioned_path() == "/events" {
                    shared.api.engine.events().wake();
                }
                match result {
                    Ok(action) => action,
                    Err(error) => send_error(&stream, &error, shared).await,
                }
            }
            Err(error) => send_error(&stream, &error, shared).await,
        };
        match action {
            NextAction::KeepAlive => {}
            NextAction::Close => return,
            NextAction::Linger => return linger(&stream).await,
        }
    }
}

/// Reads a request head. `None` if the client disconnects or the idle timeout expires first.
async fn read_head(
    stream: &Async<UnixStream>,
    buffer: &mut Vec<u8>,
    shared: &Shared,
) -> Result<Option<RequestHead>, ApiError> {
    let limits = &shared.limits;
    let mut deadline = Instant::now() + limits.idle_timeout;
    let (mut started, mut scanned) = (false, 0);
    loop {
        if !buffer.is_empty() && !started {
            started = true;
            deadline = Instant::now() + limits.head_timeout;
        }
        // Parse only on the first bytes (to reject garbage early) and at a blank line, not after
        // every read.
        if started && (scanned == 0 || has_blank_line(buffer, scanned)) {
            match head::parse_request(buffer) {
                Ok(Some((head, len))) => {
                    buffer.drain(..len);
                    return Ok(Some(head));
                }
                Ok(None) => {}
                Err(error) => return Err(ApiError::new(error.status(), error.to_string())),
            }
        }
        scanned = buffer.len();
        if scanned >= limits.head_bytes {
            let text = format!("the request's head is larger than {} bytes", limits.head_bytes);
            return Err(ApiError::new(431, text));
        }
        let capacity = (limits.head_bytes - scanned).min(COPY_BYTES);
        match timeout_at(deadline, read_more(stream, buffer, capacity)).await {
            Some(Ok(1..)) => {}
            Some(Ok(0) | Err(_)) => return Ok(None),
            None if started => {
                return Err(ApiError::new(408, "the request's head did not arrive in time"));
            }
            None => return Ok(None),
        }
    }
}

/// Whether a blank line ends at or after `from`.
fn has_blank_line(buffer: &[u8], from: usize) -> bool {
    let tail = &buffer[from.saturating_sub(3)..];
    tail.windows(2).any(|two| two == b"\n\n") || tail.windows(4).any(|four| four == b"\r\n\r\n")
}

/// Checks one request against the client's rights and the limits, and serves it.
async fn handle_request(
    stream: &Async<UnixStream>,
    buffer: &mut Vec<u8>,
    head: &mut RequestHead,
    id: u64,
    access: Access,
    shared: &Shared,
) -> Result<NextAction, ApiError> {
    let destination = upstream::authorize(head, access, shared)?;
    let path = head.unversioned_path();
    if let (Destination::Local, Some(exec)) = (&destination, duplex::exec_start_id(head)) {
        access.check(&head.method, path, &Route::Exec(exec))?;
        return duplex::serve_exec(stream, buffer, head, exec, shared).await;
    }
    if matches!(destination, Destination::Local) && transfer::is_transfer(head) {
        return transfer::serve(stream, access, shared).await;
    }
    if head.upgrade && needs_duplex(path) {
        return Err(handlers::unimplemented(&head.method, path));
    }
    let _permit = head.is_long_running().then(|| shared.acquire_stream(access)).transpose()?;
    let limit = match head.is_upload() {
        // Only the disk limits the size of a volume.
        true if path.starts_with("/skep/volumes/") => u64::MAX,
        true => shared.limits.load_bytes,
        false => shared.limits.body_bytes,
    };
    if let Framing::Length(length) = head.framing
        && length > limit
    {
        return Err(too_large(limit));
    }
    let is_masked = masked_response::is_required(head, access);
    let upstream = upstream::connect(head, destination, shared).await?;
    let body = BodyForwarder {
        stream,
        buffer,
        upstream: &upstream,
        shared,
        limit,
        is_upload: head.is_upload(),
    };
    proxy_request(body, head, id, is_masked).await
}

/// Proxies one request and its response.
async fn proxy_request(
    mut body: BodyForwarder<'_>,
    head: &RequestHead,
    id: u64,
    is_masked: bool,
) -> Result<NextAction, ApiError> {
    let BodyForwarder { stream, mut upstream, shared, .. } = body;
    // Send archives upstream chunked. Given a `Content-Length`, the upstream server would allocate
    // a buffer of that size to drain what the handler leaves unread.
    let framing = match head.framing {
        Framing::Length(_) if body.is_upload => Framing::Chunked,
        other => other,
    };
    let text = head.to_upstream(id, framing);
    if let Err(error) = upstream.write_all(text.as_bytes()).await {
        return Err(ApiError::new(500, format!("cannot forward the request: {error}")));
    }

    let progress = Progress::default();
    let write_timeout = shared.limits.write_timeout;
    let mut response =
        pin!(forward_response(upstream, stream, head, &progress, write_timeout, is_masked));
    let body = async {
        let result = body.forward(head.framing, framing).await;
        progress.body_done.set(result.is_ok());
        FirstCompleted::Body(result)
    };
    // Poll the body first: the connection is only reusable once the body is consumed.
    let first = or(body, async { FirstCompleted::Response((&mut response).await) }).await;
    match first {
        // The response arrived before the end of the request body.
        FirstCompleted::Response(Ok(_)) => Ok(NextAction::Linger),
        FirstCompleted::Response(Err(_)) => Ok(NextAction::Close),
        FirstCompleted::Body(Ok(())) => {
            let watched = or(async { Some(response.await) }, async {
                wait_for_disconnect(stream).await;
                None
            });
            match watched.await {
                Some(Ok(true)) if head.keep_alive => Ok(NextAction::KeepAlive),
                Some(Err(error)) if !progress.response_started.get() => Err(error),
                Some(Ok(_) | Err(_)) | None => Ok(NextAction::Close),
            }
        }
        FirstCompleted::Body(Err(Some(error))) if !progress.response_started.get() => Err(error),
        FirstCompleted::Body(Err(_)) => Ok(NextAction::Close),
    }
}

enum FirstCompleted {
    Response(Result<bool, ApiError>),
    Body(Result<(), Option<ApiError>>),
}

#[derive(Default)]
struct Progress {
    /// The whole request body was forwarded.
    body_done: Cell<bool>,
    /// Part of the response was sent.
    response_started: Cell<bool>,
}

/// Whether the endpoint needs a bidirectional stream.
fn needs_duplex(path: &str) -> bool {
    path.ends_with("/attach") || path == "/session" || path == "/grpc"
}

pub(super) fn too_large(limit: u64) -> ApiError {
    ApiError::new(413, format!("the request's body is too large: the limit is {limit} bytes"))
}

/// Forwards a request body upstream.
struct BodyForwarder<'a> {
    stream: &'a Async<UnixStream>,
    buffer: &'a mut Vec<u8>,
    upstream: &'a Async<UnixStream>,
    shared: &'a Shared,
    limit: u64,
    is_upload: bool,
}

impl BodyForwarder<'_> {
    /// Forwards the whole body. `Err(None)` means that the client disconnected.
    async fn forward(&mut self, from: Framing, to: Framing) -> Result<(), Option<ApiError>> {
        let mut deadline = Instant::now() + self.shared.limits.body_timeout;
        let (mut body, mut payload) = (BodyDecoder::new(from), Vec::new());
        loop {
            payload.clear();
            let done = body
                .decode(self.buffer, &mut payload)
                .map_err(|bad| Some(ApiError::new(400, bad.to_string())))?;
            if body.decoded_bytes() > self.limit {
                return Err(Some(too_large(self.limit)));
            }
            if !self.send(&payload, to, done).await || done {
                // If the upstream server stopped reading, its response gives the reason.
                return if done { Ok(()) } else { std::future::pending().await };
            }
            if self.is_upload {
                deadline = Instant::now() + self.shared.limits.body_timeout;
            }
            match timeout_at(deadline, read_more(self.stream, self.buffer, COPY_BYTES)).await {
                Some(Ok(1..)) => {}
                Some(Ok(0) | Err(_)) => return Err(None),
                None => {
                    let text = "the request's body did not arrive in time";
                    return Err(Some(ApiError::new(408, text)));
                }
            }
        }
    }

    /// Sends one chunk. Returns false if the upstream server stopped reading.
    async fn send(&self, payload: &[u8], to: Framing, last: bool) -> bool {
        let mut chunk = Vec::with_capacity(payload.len() + 32);
        match to {
            Framing::None => {}
            Framing::Length(_) => chunk.extend_from_slice(payload),
            Framing::Chunked => {
                if !payload.is_empty() {
                    chunk.extend(format!("{:x}\r\n", payload.len()).bytes());
                    chunk.extend_from_slice(payload);
                    chunk.extend(b"\r\n");
                }
                if last {
                    chunk.extend(b"0\r\n\r\n");
                }
            }
        }
        let mut upstream = self.upstream;
        upstream.write_all(&chunk).await.is_ok()
    }
}

/// Forwards the response to the client. Returns true if it was complete and delimited, so the
/// connection can be reused.
async fn forward_response(
    upstream: &Async<UnixStream>,
    stream: &Async<UnixStream>,
    request: &RequestHead,
    progress: &Progress,
    write_timeout: Duration,
    is_masked: bool,
) -> Result<bool, ApiError> {
    let broken = || ApiError::new(500, "the API server sent no valid response");
    let mut buffer = Vec::new();
    let mut head: ResponseHead = loop {
        match head::parse_response(&buffer, &request.method) {
            Ok(Some((head, len))) => {
                buffer.drain(..len);
                if head.status >= 200 {
                    break head;
                }
                let text = head.to_client(true);
                write(stream, text.as_bytes(), write_timeout).await?;
                continue;
            }
            Ok(None) if buffer.len() < RESPONSE_HEAD_BYTES_MAX => {}
            Ok(None) | Err(_) => return Err(broken()),
        }
        match read_more(upstream, &mut buffer, COPY_BYTES).await {
            Ok(1..) => {}
            Ok(0) | Err(_) => return Err(broken()),
        }
    };
    if is_masked && head.has_json_body() {
        buffer = masked_response::read_body(upstream, buffer, head.framing).await?;
        head.set_content_length(buffer.len());
    }
    progress.response_started.set(true);
    let keep_alive = request.keep_alive && head.framing.is_some() && progress.body_done.get();
    write(stream, head.to_client(keep_alive).as_bytes(), write_timeout).await?;
    // From here on the body is forwarded unchanged, and decoded only to find its end.
    let (mut decoder, mut payload) = (head.framing.map(BodyDecoder::new), Vec::new());
    loop {
        write(stream, &buffer, write_timeout).await?;
        let decoded = decoder.as_mut().map(|decoder| decoder.decode(&mut buffer, &mut payload));
        if decoded.transpose().map_err(|_malformed| broken())? == Some(true) {
            return Ok(true);
        }
        buffer.clear();
        payload.clear();
        if !matches!(read_more(upstream, &mut buffer, COPY_BYTES).await, Ok(1..)) {
            return Ok(false);
        }
    }
}

/// Sends an error of the front end itself. The connection closes after it.
async fn send_error(stream: &Async<UnixStream>, error: &ApiError, shared: &Shared) -> NextAction {
    let text = respond::plain_error(error);
    match write(stream, text.as_bytes(), shared.limits.write_timeout).await {
        Ok(()) => NextAction::Linger,
        Err(_) => NextAction::Close,
    }
}

/// Writes all bytes. Fails if the client accepts nothing for `limit`.
pub(super) async fn write(
    stream: &Async<UnixStream>,
    bytes: &[u8],
    limit: Duration,
) -> Result<(), ApiError> {
    let disconnected = || ApiError::new(499, "the client disconnected");
    let (mut rest, mut writer) = (bytes, stream);
    while !rest.is_empty() {
        let deadline = Instant::now() + limit;
        match timeout_at(deadline, writer.write(rest)).await {
            Some(Ok(n @ 1..)) => rest = &rest[n..],
            Some(Ok(0) | Err(_)) | None => return Err(disconnected()),
        }
    }
    Ok(())
}

/// Appends at most `capacity` bytes to `buffer`; returns 0 at EOF. Cancellation-safe.
pub(super) async fn read_more(
    stream: &Async<UnixStream>,
    buffer: &mut Vec<u8>,
    capacity: usize,
) -> io::Result<usize> {
    loop {
        match try_read(stream.get_ref(), buffer, capacity) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => stream.readable().await?,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}

fn try_read(mut stream: &UnixStream, buffer: &mut Vec<u8>, capacity: usize) -> io::Result<usize> {
    let mut chunk = [0; COPY_BYTES];
    let capacity = capacity.min(COPY_BYTES);
    let n = stream.read(&mut chunk[..capacity])?;
    buffer.extend_from_slice(&chunk[..n]);
    Ok(n)
}

/// Returns when the client has fully closed the connection. A half-closed client is still waiting
/// for its response.
pub(super) async fn wait_for_disconnect(stream: &Async<UnixStream>) {
    // A closed connection is readable, so an idle one needs no timer.
    while stream.readable().await.is_ok() {
        Timer::after(DISCONNECT_POLL_INTERVAL).await;
        let mut fds = [PollFd::new(stream.as_fd(), PollFlags::empty())];
        match poll(&mut fds, PollTimeout::ZERO) {
            Ok(0) | Err(_) => {}
            Ok(_) => return,
        }
    }
}

/// Shuts down the write side and discards input for up to `LINGER_TIMEOUT`.
pub(super) async fn linger(stream: &Async<UnixStream>) {
    if stream.get_ref().shutdown(Shutdown::Write).is_err() {
        return;
    }
    let deadline = Instant::now() + LINGER_TIMEOUT;
    let mut buffer = Vec::new();
    while let Some(Ok(1..)) = timeout_at(deadline, read_more(stream, &mut buffer, COPY_BYTES)).await
    {
        buffer.clear();
    }
}

/// `None` when the deadline passes first.
pub(crate) async fn timeout_at<T>(deadline: Instant, work: impl Future<Output = T>) -> Option<T> {
    or(async { Some(work.await) }, async {
        Timer::at(deadline).await;
        None
    })
    .await
}
