//! Serves `POST /exec/{id}/start`: sends one response head, then streams in both directions until
//! the process exits. A client that does not read blocks only its own process.

use std::io;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use async_channel::{Receiver, Sender};
use async_io::Async;
use skep_daemon::executor::execs::ExecClient;
use skep_model::engine::exec::ExecStart;
use skep_model::engine::stream::{MULTIPLEXED_STREAM, RAW_STREAM, StdStream};
use skep_model::protocol::peer::{EXEC_BYTES_MAX, ExecFailure, ExecMessage};
use smol::future::or;

use super::Shared;
use super::body::BodyDecoder;
use super::connection::{
    COPY_BYTES, NextAction, read_more, timeout_at, wait_for_disconnect, write,
};
use super::head::RequestHead;
use crate::access::Access;
use crate::detach_keys::DetachKeys;
use crate::errors::ApiError;
use crate::execs::{StartedExec, Streams};
use crate::respond::stream_head;
use crate::version::split;

/// Maximum size of the request body.
const BODY_BYTES_MAX: usize = 64 << 10;

/// Effectively no write timeout: a connected client may read as slowly as it likes.
const UNLIMITED_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3_600);

/// First API version with a separate `Content-Type` for multiplexed streams.
const MULTIPLEXED_SINCE: u16 = 42;

/// The exec ID, if the request is `POST /exec/{id}/start`.
pub(super) fn exec_start_id(head: &RequestHead) -> Option<&str> {
    let id = head.unversioned_path().strip_circumfix("/exec/", "/start")?;
    (head.method == "POST").then_some(id)
}

/// Starts an exec and relays its streams.
pub(super) async fn serve_exec(
    stream: &Async<UnixStream>,
    buffer: &mut Vec<u8>,
    head: &RequestHead,
    id: &str,
    shared: &Shared,
) -> Result<NextAction, ApiError> {
    let start = body(stream, buffer, head, shared).await?;
    let _permit = shared.acquire_stream(Access::Full)?;
    let (version, _) = split(&head.target)?;
    let api = &shared.api;
    let StartedExec { channels, tty, stdin, streams, keys } =
        api.execs.start_exec(id, api.engine.as_ref(), &start)?;
    if start.detach {
        return start_detached(stream, id, channels, shared).await;
    }
    let multiplexed = head.upgrade && !tty && version.0 >= MULTIPLEXED_SINCE;
    let content_type = if multiplexed { MULTIPLEXED_STREAM } else { RAW_STREAM };
    let response = if head.upgrade {
        format!(
            "HTTP/1.1 101 UPGRADED\r\nContent-Type: {content_type}\r\nConnection: Upgrade\r\n\
             Upgrade: tcp\r\n\r\n"
        )
    } else {
        format!("{}\r\n", stream_head(200, content_type))
    };
    write(stream, response.as_bytes(), shared.limits.write_timeout).await?;
    let ExecClient { input, control, output } = channels;
    let client = Client { stream, tty, streams };
    let keys = tty.then_some(keys);
    let input_done = forward_input(stream, buffer, stdin.then_some(input), keys);
    let outcome = or(async { client.forward_output(&output).await }, async {
        match input_done.await {
            InputEnd::Detached => SessionEnd::Detached,
            InputEnd::Eof => {
                wait_for_disconnect(stream).await;
                SessionEnd::Disconnected
            }
        }
    });
    match outcome.await {
        SessionEnd::Disconnected if tty && stdin && handles_detach_keys(head) => {
            detach(id, control, output, shared).await;
        }
        SessionEnd::Detached => detach(id, control, output, shared).await,
        SessionEnd::Exited(status) => api.execs.set_exited(id, status),
        // Dropping the channels hangs up the process.
        SessionEnd::Disconnected => api.execs.set_exited(id, None),
    }
    Ok(NextAction::Linger)
}

/// Whether the client detects the detach keys itself. Such a client does not forward them but
/// closes the connection, exactly as if it had been killed.
fn handles_detach_keys(head: &RequestHead) -> bool {
    let agent = |(name, value): &(String, String)| {
        name.eq_ignore_ascii_case("User-Agent") && value.starts_with("Docker-Client/")
    };
    head.headers.iter().any(agent)
}

/// Detaches, leaving the process running.
async fn detach(
    id: &str,
    control: Sender<ExecMessage>,
    output: Receiver<ExecMessage>,
    shared: &Shared,
) {
    // If the process has exited, its exit status is already queued.
    if control.send(ExecMessage::Detach).await.is_err() {
        log::trace!("exec {id} exited before the client detached");
    }
    shared.api.execs.set_detached(id, control, output);
}

/// Why the attached session ended.
enum SessionEnd {
    /// The process exited, with its exit code if known.
    Exited(Option<i32>),
    /// The client disconnected.
    Disconnected,
    /// The client sent the detach keys.
    Detached,
}

enum InputEnd {
    /// The client sent the detach keys.
    Detached,
    /// End of input.
    Eof,
}

/// Reads the request body, which must be small and arrive within the head timeout.
async fn body(
    stream: &Async<UnixStream>,
    buffer: &mut Vec<u8>,
    head: &RequestHead,
    shared: &Shared,
) -> Result<ExecStart, ApiError> {
    let deadline = Instant::now() + shared.limits.head_timeout;
    let (mut decoder, mut body) = (BodyDecoder::new(head.framing), Vec::new());
    loop {
        let done = decoder.decode(buffer, &mut body);
        let done = done.map_err(|bad| ApiError::new(400, bad.to_string()))?;
        if body.len() > BODY_BYTES_MAX {
            let text = format!("the request's body is too large: at most {BODY_BYTES_MAX} bytes");
            return Err(ApiError::new(413, text));
        }
        if done {
            break;
        }
        match timeout_at(deadline, read_more(stream, buffer, COPY_BYTES)).await {
            Some(Ok(1..)) => {}
            Some(Ok(0) | Err(_)) => return Err(ApiError::new(499, "the client disconnected")),
            None => {
                return Err(ApiError::new(408, "the request's body did not arrive in time"));
            }
        }
    }
    if body.iter().all(u8::is_ascii_whitespace) {
        return Ok(ExecStart::default());
    }
    serde_json::from_slice(&body).map_err(|bad| ApiError::new(400, format!("invalid JSON: {bad}")))
}

/// Detached start: responds once the process is running.
async fn start_detached(
    stream: &Async<UnixStream>,
    id: &str,
    channels: ExecClient,
    shared: &Shared,
) -> Result<NextAction, ApiError> {
    let execs = &shared.api.execs;
    match channels.output.recv().await {
        Ok(ExecMessage::Failed(reason)) => {
            execs.set_exited(id, Some(reason.exit_code()));
            let status = match reason {
                ExecFailure::NotRunning(_) => 409,
                ExecFailure::Invalid(_) | ExecFailure::Runtime(_) => 400,
                ExecFailure::Node(_) => 503,
            };
            Err(ApiError::new(status, reason.to_string()))
        }
        Ok(_) => {
            execs.set_detached(id, channels.control, channels.output);
            let response = format!("{}Content-Length: 0\r\n\r\n", stream_head(200, RAW_STREAM));
            write(stream, response.as_bytes(), shared.limits.write_timeout).await?;
            Ok(NextAction::Linger)
        }
        Err(async_channel::RecvError) => {
            execs.set_exited(id, None);
            Err(ApiError::new(503, CHANNEL_CLOSED_MESSAGE))
        }
    }
}

/// Error message for an exec channel that closed without an exit status.
const CHANNEL_CLOSED_MESSAGE: &str =
    "the daemon is busy, or lost its connection to the node: try again";

/// Forwards client input until EOF or the detach keys.
async fn forward_input(
    stream: &Async<UnixStream>,
    buffer: &mut Vec<u8>,
    input: Option<Sender<ExecMessage>>,
    mut keys: Option<DetachKeys>,
) -> InputEnd {
    loop {
        if !buffer.is_empty() {
            let bytes = std::mem::take(buffer);
            let (bytes, detached) = match &mut keys {
                Some(keys) => keys.scan(&bytes),
                None => (bytes, false),
            };
            for chunk in bytes.chunks(EXEC_BYTES_MAX) {
                let Some(input) = &input else { continue };
                let sent = async { Some(input.send(ExecMessage::Data(chunk.to_vec())).await) };
                // The process may never read its input, so also watch for a client disconnect.
                let disconnected = async {
                    wait_for_disconnect(stream).await;
                    None
                };
                match or(sent, disconnected).await {
                    Some(Ok(())) => {}
                    // The process has exited; the output channel reports that.
                    Some(Err(_)) => log::trace!("exec input dropped: the process has exited"),
                    None => return InputEnd::Eof,
                }
            }
            if detached {
                return InputEnd::Detached;
            }
        }
        match read_more(stream, buffer, COPY_BYTES).await {
            Ok(1..) => {}
            Ok(0) | Err(_) => return InputEnd::Eof,
        }
    }
}

struct Client<'a> {
    stream: &'a Async<UnixStream>,
    tty: bool,
    streams: Streams,
}

impl Client<'_> {
    /// Forwards process output to the client until the process exits.
    async fn forward_output(&self, output: &Receiver<ExecMessage>) -> SessionEnd {
        loop {
            let (stream, bytes) = match output.recv().await {
                Ok(ExecMessage::Data(bytes)) if self.streams.stdout => (StdStream::Stdout, bytes),
                Ok(ExecMessage::Stderr(bytes)) if self.streams.stderr => (StdStream::Stderr, bytes),
                Ok(ExecMessage::Exited(status)) => return SessionEnd::Exited(Some(status)),
                Ok(ExecMessage::Failed(reason)) => {
                    return self.report_error(&reason.to_string(), Some(reason.exit_code())).await;
                }
                Ok(_) => continue,
                Err(async_channel::RecvError) => {
                    return self.report_error(CHANNEL_CLOSED_MESSAGE, None).await;
                }
            };
            if self.send(stream, &bytes).await.is_err() {
                return SessionEnd::Disconnected;
            }
        }
    }

    /// Reports an error on stdout, as Docker does once the streams are open.
    async fn report_error(&self, reason: &str, status: Option<i32>) -> SessionEnd {
        match self.send(StdStream::Stdout, format!("{reason}\r\n").as_bytes()).await {
            Ok(()) => SessionEnd::Exited(status),
            Err(_) => SessionEnd::Disconnected,
        }
    }

    async fn send(&self, from: StdStream, bytes: &[u8]) -> io::Result<()> {
        let mut frame = Vec::with_capacity(bytes.len() + 8);
        if !self.tty {
            frame.extend(from.header(u32::try_from(bytes.len()).unwrap_or(u32::MAX)));
        }
        frame.extend_from_slice(bytes);
        let sent = write(self.stream, &frame, UNLIMITED_TIMEOUT).await;
        sent.map_err(|_gone| io::ErrorKind::BrokenPipe.into())
    }
}
