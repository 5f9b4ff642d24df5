//! The part of HTTP/1.1 that the page needs: one `GET` per connection, without a request body.
//!
//! tiny_http is not used here because it limits neither connections nor request heads.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::{Duration, Instant};

use skep_base::http_request::{Head, HeadError};

/// Maximum size of a request head; a larger one gets status 431. Browsers send the cookies of all
/// other servers on the same host.
const HEAD_BYTES_MAX: usize = 16 << 10;

/// Time for a client to send its whole request head.
const HEAD_TIMEOUT: Duration = Duration::from_secs(5);

/// Time for a client to close the connection after the response.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(200);

/// The headers of every response. Trusted Types make browsers refuse `innerHTML` and the like.
const COMMON_HEADERS: &str = "Content-Security-Policy: default-src 'none'; script-src 'self'; \
    style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; \
    frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'\r\n\
    Cross-Origin-Opener-Policy: same-origin\r\n\
    Cross-Origin-Resource-Policy: same-origin\r\n\
    Referrer-Policy: no-referrer\r\n\
    X-Content-Type-Options: nosniff\r\n\
    Cache-Control: no-store\r\n\
    Allow: GET\r\n\
    Connection: close\r\n";

const MALFORMED: Refusal = Refusal {
    status: "400 Bad Request",
    message: "Expected an HTTP request with one Host header.",
};
const NOT_GET: Refusal =
    Refusal { status: "405 Method Not Allowed", message: "The dashboard is read-only." };
const TOO_LARGE: Refusal = Refusal {
    status: "431 Request Header Fields Too Large",
    message: "The request headers exceed 16 KiB or 64 fields. Clear this host's cookies.",
};

#[derive(Debug)]
pub(super) struct Request {
    /// Without the query.
    pub(super) path: String,
    pub(super) host: String,
}

/// An error response. It never contains text from the request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Refusal {
    pub(super) status: &'static str,
    pub(super) message: &'static str,
}

/// Reads a request head. Fails if the client disconnects or is too slow.
pub(super) fn read_request(socket: &TcpStream) -> io::Result<Result<Request, Refusal>> {
    let deadline = Instant::now() + HEAD_TIMEOUT;
    let (mut head, mut length) = (vec![0; HEAD_BYTES_MAX], 0);
    loop {
        length += read_before(socket, &mut head[length..], deadline)?;
        match Head::parse(&head[..length], HEAD_BYTES_MAX) {
            Ok(None) => {}
            Ok(Some(head)) => return Ok(validate(&head)),
            Err(HeadError::TooLarge) => return Ok(Err(TOO_LARGE)),
            Err(HeadError::Malformed) => return Ok(Err(MALFORMED)),
        }
    }
}

fn validate(head: &Head<'_>) -> Result<Request, Refusal> {
    if head.method != "GET" {
        return Err(NOT_GET);
    }
    let mut hosts = head.values("host");
    let (Some(host), None) = (hosts.next(), hosts.next()) else { return Err(MALFORMED) };
    Ok(Request { path: head.path.to_owned(), host: String::from_utf8_lossy(host).into_owned() })
}

/// Reads at least one byte.
fn read_before(mut socket: &TcpStream, buffer: &mut [u8], deadline: Instant) -> io::Result<usize> {
    // A timeout of zero is an error, so this fails after the deadline.
    socket.set_read_timeout(Some(deadline.saturating_duration_since(Instant::now())))?;
    match socket.read(buffer)? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        length => Ok(length),
    }
}

pub(super) fn send(socket: &TcpStream, content_type: &str, body: &str) -> io::Result<()> {
    respond(socket, "200 OK", &body_headers(content_type, body), body)
}

pub(super) fn refuse(socket: &TcpStream, refusal: Refusal) -> io::Result<()> {
    let body = format!("{}\n", refusal.message);
    respond(socket, refusal.status, &body_headers("text/plain", &body), &body)
}

pub(super) fn redirect(socket: &TcpStream, location: &str) -> io::Result<()> {
    respond(socket, "302 Found", &format!("Location: {location}\r\nContent-Length: 0\r\n"), "")
}

/// Starts a response that ends with the connection, and asks reverse proxies not to buffer it.
pub(super) fn start_stream(socket: &TcpStream) -> io::Result<()> {
    respond(socket, "200 OK", "Content-Type: application/x-ndjson\r\nX-Accel-Buffering: no\r\n", "")
}

fn body_headers(content_type: &str, body: &str) -> String {
    format!("Content-Type: {content_type}; charset=utf-8\r\nContent-Length: {}\r\n", body.len())
}

fn respond(mut socket: &TcpStream, status: &str, headers: &str, body: &str) -> io::Result<()> {
    socket.write_all(format!("HTTP/1.1 {status}\r\n{COMMON_HEADERS}{headers}\r\n{body}").as_bytes())
}

/// Discards unread input, which would make the kernel reset the connection and lose the response.
pub(super) fn close(socket: &TcpStream) -> io::Result<()> {
    socket.shutdown(Shutdown::Write)?;
    let deadline = Instant::now() + CLOSE_TIMEOUT;
    while read_before(socket, &mut [0; 4096], deadline).is_ok() {}
    Ok(())
}
