//! The TCP listener of `--metrics-addr`. It serves `/metrics` and has no route to the API.
//!
//! Clients are not authenticated, so everything is bounded. One thread serves all connections
//! without blocking on any of them, and collects the metrics for one request at a time. Each
//! connection carries one request.

use std::collections::VecDeque;
use std::io;
use std::net::{Shutdown, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use async_io::{Async, Timer};
use skep_base::http_request::{Head, HeadError};
use skep_daemon::engine::Engine;
use smol::future;
use smol::io::{AsyncReadExt, AsyncWriteExt};
use smol::{LocalExecutor, Task};

use super::{CONTENT_TYPE, collect};
use crate::front::timeout_at;

/// At this limit, a new connection closes the oldest one.
const CONNECTIONS_MAX: usize = 32;

/// A longer request head gets a 431.
const HEAD_BYTES_MAX: usize = 8 << 10;

/// Timeout for receiving the request, and another for sending the response.
const IO_TIMEOUT: Duration = Duration::from_secs(10);

/// Pause after `accept` failed, usually because descriptors ran out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

const HEAD_TOO_LARGE: Verdict =
    Verdict::Refuse("431 Request Header Fields Too Large", "The request head is too large.\n");

/// What to do with a request.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Serve {
        with_body: bool,
    },
    /// The status line and the body of an error.
    Refuse(&'static str, &'static str),
}

/// Serves metrics on a new thread until the process exits.
///
/// # Errors
/// If the listener cannot be registered with the reactor, or the thread cannot be spawned.
pub fn start(listener: TcpListener, engine: Box<dyn Engine>) -> io::Result<()> {
    let listener = Async::new(listener)?;
    std::thread::Builder::new().name("metrics".to_owned()).spawn(move || {
        let executor = LocalExecutor::new();
        future::block_on(executor.run(accept(&listener, engine.as_ref(), &executor)));
    })?;
    Ok(())
}

async fn accept<'a>(
    listener: &Async<TcpListener>,
    engine: &'a dyn Engine,
    executor: &LocalExecutor<'a>,
) {
    let mut connections: VecDeque<Task<()>> = VecDeque::new();
    loop {
        match listener.accept().await {
            Ok((stream, peer)) => {
                connections.retain(|task| !task.is_finished());
                if connections.len() >= CONNECTIONS_MAX {
                    // Dropping the task closes its connection.
                    connections.pop_front();
                }
                connections.push_back(executor.spawn(async move {
                    log_err!(debug, serve(stream, engine).await, "metrics client {peer}");
                }));
                // Serve a request that has already arrived before a burst can evict it.
                executor.try_tick();
            }
            Err(error) => {
                log::warn!("accepting a metrics connection: {error}");
                Timer::after(ACCEPT_PAUSE).await;
            }
        }
    }
}

async fn serve(mut stream: Async<TcpStream>, engine: &dyn Engine) -> io::Result<()> {
    let response = match with_timeout(read_request(&mut stream)).await? {
        Verdict::Serve { with_body } => {
            let body = collect(engine);
            response_head("200 OK", body.len()) + if with_body { &body } else { "" }
        }
        Verdict::Refuse(status, body) => response_head(status, body.len()) + body,
    };
    with_timeout(async {
        stream.write_all(response.as_bytes()).await?;
        stream.get_ref().shutdown(Shutdown::Write)?;
        // Closing with unread input would reset the connection and could discard the response.
        let unread = (&stream).take(HEAD_BYTES_MAX as u64);
        smol::io::copy(unread, smol::io::sink()).await.map(drop)
    })
    .await
}

async fn read_request(stream: &mut Async<TcpStream>) -> io::Result<Verdict> {
    let (mut head, mut length) = (vec![0; HEAD_BYTES_MAX], 0);
    loop {
        match stream.read(&mut head[length..]).await? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            count => length += count,
        }
        if let Some(verdict) = route(&head[..length]) {
            return Ok(verdict);
        }
    }
}

/// `None` if the head is incomplete.
fn route(head: &[u8]) -> Option<Verdict> {
    let head = match Head::parse(head, HEAD_BYTES_MAX) {
        Ok(head) => head?,
        Err(HeadError::TooLarge) => return Some(HEAD_TOO_LARGE),
        Err(_) => return Some(Verdict::Refuse("400 Bad Request", "Send a plain HTTP request.\n")),
    };
    Some(match (head.method, head.path) {
        ("GET" | "HEAD", "/metrics") => Verdict::Serve { with_body: head.method == "GET" },
        (_, "/metrics") => Verdict::Refuse("405 Method Not Allowed", "Use GET.\n"),
        _ => Verdict::Refuse("404 Not Found", "This port serves only /metrics.\n"),
    })
}

fn response_head(status: &str, length: usize) -> String {
    format!(
        "HTTP/1.1 {status}\r\nContent-Type: {CONTENT_TYPE}\r\nContent-Length: {length}\r\n\
         Allow: GET, HEAD\r\nConnection: close\r\n\r\n"
    )
}

async fn with_timeout<T>(work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout_at(Instant::now() + IO_TIMEOUT, work).await.ok_or(io::ErrorKind::TimedOut)?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_get_and_head_of_metrics_are_served() {
        let many_headers = format!("GET /metrics HTTP/1.1\r\n{}\r\n", "A: b\r\n".repeat(65));
        for (head, expected) in [
            ("GET /metrics?x=1 HTTP/1.1\r\nHost: a\r\n\r\n", "body"),
            ("HEAD /metrics HTTP/1.0\r\n\r\n", "head"),
            ("GET /metrics HTTP/1.1\r\nHost", "incomplete"),
            ("POST /metrics HTTP/1.1\r\n\r\n", "405"),
            ("GET /metrics/../info HTTP/1.1\r\n\r\n", "404"),
            ("GET /v1.51/services HTTP/1.1\r\n\r\n", "404"),
            ("\x16\x03\x01", "400"),
            (&many_headers, "431"),
        ] {
            let found = match route(head.as_bytes()) {
                Some(Verdict::Serve { with_body: true }) => "body",
                Some(Verdict::Serve { with_body: false }) => "head",
                Some(Verdict::Refuse(status, _)) => &status[..3],
                None => "incomplete",
            };
            assert_eq!(found, expected, "{head:?}");
        }
    }
}
