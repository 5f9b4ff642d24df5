//! Serves `POST /exec/{id}/start`: sends one response head, then streams in both directions until
//! the process exits. A client that does not read blocks only its own process.

use std::io;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use async_channel::{Receiver, Sender};
use async_io::Async;
use smol::future::or;

use super::Shared;
use super::body::Body;
use super::connection::{
    After, COPY_BYTES, Refusal, before, gone, read_more, too_many_streams, write,
};
use super::head::RequestHead;
use crate::api::detach_keys::DetachKeys;
use crate::api::errors::ApiError;
use crate::api::execs::{Begun, Streams};
use crate::api::respond::stream_head;
use crate::api::version::split;
use crate::daemon::executor::execs::ExecLine;
use crate::model::engine::exec::ExecStart;
use crate::model::engine::stream::{MULTIPLEXED_STREAM, RAW_STREAM, StdStream};
use crate::model::peer::{EXEC_BYTES_MAX, ExecFailure, ExecWord};

/// Maximum size of the request body.
const BODY_BYTES_MAX: usize = 64 << 10;

/// Effectively no write timeout: a connected client may read as slowly as it likes.
const FOR_EVER: Duration = Duration::from_secs(365 * 24 * 3_600);

/// First API version with a separate `Content-Type` for multiplexed streams.
const MULTIPLEXED_SINCE: u16 = 42;

/// The exec ID, if the request is `POST /exec/{id}/start`.
pub(super) fn started(head: &RequestHead) -> Option<&str> {
    let id = head.plain_path().strip_prefix("/exec/")?.strip_suffix("/start")?;
    (head.method == "POST").then_some(id)
}

/// Starts an exec and relays its streams.
pub(super) async fn exec(
    stream: &Async<UnixStream>,
    buffer: &mut Vec<u8>,
    head: &RequestHead,
    id: &str,
    shared: &Shared,
) -> Result<After, Refusal> {
    let start = body(stream, buffer, head, shared).await?;
    let place = shared.place();
    if place.is_none() {
        return Err(Refusal::new(503, too_many_streams(shared.limits.streams)));
    }
    let (version, _) = split(&head.target).map_err(refusal)?;
    let api = &shared.api;
    let Begun { line, tty, stdin, streams, keys } =
        api.execs.begin(id, api.engine.as_ref(), &start).map_err(refusal)?;
    if start.detach {
        return alone(stream, id, line, shared).await;
    }
    let multiplexed = head.upgrade && !tty && version.0 >= MULTIPLEXED_SINCE;
    let content_type = if multiplexed { MULTIPLEXED_STREAM } else { RAW_STREAM };
    let answer = if head.upgrade {
        format!(
            "HTTP/1.1 101 UPGRADED\r\nContent-Type: {content_type}\r\nConnection: Upgrade\r\n\
             Upgrade: tcp\r\n\r\n"
        )
    } else {
        format!("{}\r\n", stream_head(200, content_type))
    };
    write(stream, answer.as_bytes(), shared.limits.write_time).await?;
    let ExecLine { input, control, said } = line;
    let client = Client { stream, tty, streams };
    let keys = tty.then_some(keys);
    let typed = type_in(stream, buffer, stdin.then_some(input), keys);
    let ended = or(async { client.hear(&said).await }, async {
        match typed.await {
            Typed::Left => Ended::Left,
            Typed::Over => {
                gone(stream).await;
                Ended::Gone
            }
        }
    });
    match ended.await {
        Ended::Gone if tty && stdin && finds_keys_itself(head) => {
            leave(id, control, said, shared).await;
        }
        Ended::Left => leave(id, control, said, shared).await,
        Ended::With(status) => api.execs.ended(id, status),
        // Dropping the channels hangs up the process.
        Ended::Gone => api.execs.ended(id, None),
    }
    Ok(After::Linger)
}

/// Whether the client detects the detach keys itself. Such a client does not forward them but
/// closes the connection, exactly as if it had been killed.
fn finds_keys_itself(head: &RequestHead) -> bool {
    let agent = |(name, value): &(String, String)| {
        name.eq_ignore_ascii_case("User-Agent") && value.starts_with("Docker-Client/")
    };
    head.headers.iter().any(agent)
}

/// Detaches, leaving the process running.
async fn leave(id: &str, control: Sender<ExecWord>, said: Receiver<ExecWord>, shared: &Shared) {
    // If the process has exited, its exit status is already queued.
    if control.send(ExecWord::Detach).await.is_err() {
        log::trace!("exec {id} exited before the client detached");
    }
    shared.api.execs.kept(id, control, said);
}

/// Why the attached session ended.
enum Ended {
    /// The process exited, with its exit code if known.
    With(Option<i32>),
    /// The client disconnected.
    Gone,
    /// The client sent the detach keys.
    Left,
}

enum Typed {
    /// The client sent the detach keys.
    Left,
    /// End of input.
    Over,
}

fn refusal(error: ApiError) -> Refusal {
    Refusal::new(error.status, error.message)
}

/// Reads the request body, which must be small and arrive within the head timeout.
async fn body(
    stream: &Async<UnixStream>,
    buffer: &mut Vec<u8>,
    head: &RequestHead,
    shared: &Shared,
) -> Result<ExecStart, Refusal> {
    let deadline = Instant::now() + shared.limits.head_time;
    let (mut framed, mut body) = (Body::new(head.framing), Vec::new());
    loop {
        let done = framed.take(buffer, &mut body);
        let done = done.map_err(|bad| Refusal::new(400, bad.to_string()))?;
        if body.len() > BODY_BYTES_MAX {
            let text = format!("the request's body is too large: at most {BODY_BYTES_MAX} bytes");
            return Err(Refusal::new(413, text));
        }
        if done {
            break;
        }
        match before(deadline, read_more(stream, buffer, COPY_BYTES)).await {
            Some(Ok(1..)) => {}
            Some(Ok(0) | Err(_)) => return Err(Refusal::new(499, "the client disconnected")),
            None => return Err(Refusal::new(408, "the request's body did not arrive in time")),
        }
    }
    if body.iter().all(u8::is_ascii_whitespace) {
        return Ok(ExecStart::default());
    }
    serde_json::from_slice(&body).map_err(|bad| Refusal::new(400, format!("invalid JSON: {bad}")))
}

/// Detached start: responds once the process is running.
async fn alone(
    stream: &Async<UnixStream>,
    id: &str,
    line: ExecLine,
    shared: &Shared,
) -> Result<After, Refusal> {
    let execs = &shared.api.execs;
    match line.said.recv().await {
        Ok(ExecWord::Failed(why)) => {
            execs.ended(id, Some(why.exit_code()));
            let status = match why {
                ExecFailure::NotRunning(_) => 409,
                ExecFailure::Invalid(_) | ExecFailure::Runtime(_) => 400,
                ExecFailure::Node(_) => 503,
            };
            Err(Refusal::new(status, why.to_string()))
        }
        Ok(_) => {
            execs.kept(id, line.control, line.said);
            let answer = format!("{}Content-Length: 0\r\n\r\n", stream_head(200, RAW_STREAM));
            write(stream, answer.as_bytes(), shared.limits.write_time).await?;
            Ok(After::Linger)
        }
        Err(async_channel::RecvError) => {
            execs.ended(id, None);
            Err(Refusal::new(503, BUSY))
        }
    }
}

/// Error message for an exec channel that closed without an exit status.
const BUSY: &str = "the daemon is busy, or lost its connection to the node: try again";

/// Forwards client input until EOF or the detach keys.
async fn type_in(
    stream: &Async<UnixStream>,
    buffer: &mut Vec<u8>,
    input: Option<Sender<ExecWord>>,
    mut keys: Option<DetachKeys>,
) -> Typed {
    loop {
        if !buffer.is_empty() {
            let typed = std::mem::take(buffer);
            let (typed, left) = match &mut keys {
                Some(keys) => keys.look(&typed),
                None => (typed, false),
            };
            for piece in typed.chunks(EXEC_BYTES_MAX) {
                let Some(input) = &input else { continue };
                let sent = async { Some(input.send(ExecWord::Bytes(piece.to_vec())).await) };
                // The process may never read its input, so also watch for a client disconnect.
                let vanished = async {
                    gone(stream).await;
                    None
                };
                match or(sent, vanished).await {
                    Some(Ok(())) => {}
                    // The process has exited; the output channel reports that.
                    Some(Err(_)) => log::trace!("exec input dropped: the process has exited"),
                    None => return Typed::Over,
                }
            }
            if left {
                return Typed::Left;
            }
        }
        match read_more(stream, buffer, COPY_BYTES).await {
            Ok(1..) => {}
            Ok(0) | Err(_) => return Typed::Over,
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
    async fn hear(&self, said: &Receiver<ExecWord>) -> Ended {
        loop {
            let (stream, bytes) = match said.recv().await {
                Ok(ExecWord::Bytes(bytes)) if self.streams.stdout => (StdStream::Stdout, bytes),
                Ok(ExecWord::Errors(bytes)) if self.streams.stderr => (StdStream::Stderr, bytes),
                Ok(ExecWord::Exited(status)) => return Ended::With(Some(status)),
                Ok(ExecWord::Failed(why)) => {
                    return self.complain(&why.to_string(), Some(why.exit_code())).await;
                }
                Ok(_) => continue,
                Err(async_channel::RecvError) => return self.complain(BUSY, None).await,
            };
            if self.send(stream, &bytes).await.is_err() {
                return Ended::Gone;
            }
        }
    }

    /// Reports an error on stdout, as Docker does once the streams are open.
    async fn complain(&self, why: &str, status: Option<i32>) -> Ended {
        match self.send(StdStream::Stdout, format!("{why}\r\n").as_bytes()).await {
            Ok(()) => Ended::With(status),
            Err(_) => Ended::Gone,
        }
    }

    async fn send(&self, from: StdStream, bytes: &[u8]) -> io::Result<()> {
        let mut frame = Vec::with_capacity(bytes.len() + 8);
        if !self.tty {
            frame.extend(from.header(u32::try_from(bytes.len()).unwrap_or(u32::MAX)));
        }
        frame.extend_from_slice(bytes);
        let sent = write(self.stream, &frame, FOR_EVER).await;
        sent.map_err(|_gone| io::ErrorKind::BrokenPipe.into())
    }
}
