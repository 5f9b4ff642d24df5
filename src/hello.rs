//! A tiny web server that responds with its hostname. It runs inside the `skep/hello` image.
//!
//! One thread, one poll loop, a bounded number of connections with small buffers. Supports HTTP/1.0
//! and 1.1 with keep-alive and pipelining; every path gets the same response. Exits on SIGTERM and
//! SIGINT, also as PID 1, where unhandled signals are not delivered. Connected clients first get
//! one last response with `Connection: close`.

use std::env;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, Ipv6Addr, TcpListener, TcpStream};
use std::os::fd::{AsFd, BorrowedFd};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::unistd::gethostname;
use skep_base::http_request::{Head, HeadError};

/// The port used when `PORT` is unset.
const DEFAULT_PORT: u16 = 80;

/// Connection limit; a new connection evicts the one idle longest.
const CONNECTIONS_MAX: usize = 256;

/// Maximum size of a request head.
const HEAD_BYTES_MAX: usize = 8 * 1024;

/// Maximum buffered output per client; beyond it, the server stops reading that client's requests.
const PENDING_BYTES_MAX: usize = 16 * 1024;

/// Idle timeout.
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);

/// Drain timeout and idle timeout during shutdown. A client with a request under way may be briefly
/// starved of CPU.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
const DRAIN_IDLE_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) fn run() -> ExitCode {
    match start() {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            // If stderr fails too, only the exit code is left.
            if writeln!(io::stderr(), "skep hello: {e}").is_err() {
                return ExitCode::from(2);
            }
            ExitCode::FAILURE
        }
    }
}

fn start() -> io::Result<()> {
    let mut signals = SigSet::empty();
    signals.add(Signal::SIGTERM);
    signals.add(Signal::SIGINT);
    signals.thread_block()?;
    let stop = SignalFd::with_flags(&signals, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?;
    let port = match env::var("PORT") {
        Ok(text) => text.parse().map_err(|_bad| {
            io::Error::new(ErrorKind::InvalidInput, format!("PORT={text} is not a port"))
        })?,
        Err(_not_set) => DEFAULT_PORT,
    };
    // [::] accepts IPv4 and IPv6, unless the host has no IPv6.
    let listener = TcpListener::bind((Ipv6Addr::UNSPECIFIED, port))
        .or_else(|_no_ipv6| TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)))
        .map_err(|e| io::Error::new(e.kind(), format!("cannot listen on port {port}: {e}")))?;
    let name = gethostname()?.to_string_lossy().into_owned();
    writeln!(io::stderr(), "skep hello: {name} listens on port {port}")?;
    serve(&listener, &name, stop.as_fd())
}

/// Serves `Hello from NAME` until `stop` becomes readable and the open connections have drained.
///
/// # Errors
/// Fails only if the poll loop does; a connection error closes just that connection.
pub(crate) fn serve(listener: &TcpListener, name: &str, stop: BorrowedFd<'_>) -> io::Result<()> {
    listener.set_nonblocking(true)?;
    let body = format!("Hello from {name}\n");
    let mut connections: Vec<Connection> = Vec::new();
    let mut drain_deadline: Option<Instant> = None;
    loop {
        let mut fds = Vec::with_capacity(connections.len() + 2);
        let stop_interest =
            if drain_deadline.is_none() { PollFlags::POLLIN } else { PollFlags::empty() };
        fds.push(PollFd::new(stop, stop_interest));
        fds.push(PollFd::new(listener.as_fd(), PollFlags::POLLIN));
        fds.extend(connections.iter().map(|c| PollFd::new(c.stream.as_fd(), c.interest())));
        let oldest = connections.iter().map(|c| c.last_use).min();
        let idle_timeout = if drain_deadline.is_none() { IDLE_TIMEOUT } else { DRAIN_IDLE_TIMEOUT };
        let wait = oldest.map(|at| (at + idle_timeout).saturating_duration_since(Instant::now()));
        let timeout = wait.map_or(PollTimeout::NONE, |wait| {
            PollTimeout::try_from(wait + Duration::from_millis(1)).unwrap_or(PollTimeout::MAX)
        });
        match poll(&mut fds, timeout) {
            Ok(_) | Err(nix::errno::Errno::EINTR) => {}
            Err(e) => return Err(e.into()),
        }
        let ready: Vec<bool> = fds.iter().map(|fd| fd.any().unwrap_or(false)).collect();
        drop(fds);
        let now = Instant::now();
        if ready[0] && drain_deadline.is_none() {
            drain_deadline = Some(now + DRAIN_TIMEOUT);
            for connection in &mut connections {
                // Idle connections get a grace period too.
                (connection.is_draining, connection.last_use) = (true, now);
            }
        }
        let mut index = 0;
        connections.retain_mut(|connection| {
            index += 1;
            let is_alive = !ready[index + 1] || connection.process_io(&body, now);
            is_alive && now.saturating_duration_since(connection.last_use) < idle_timeout
        });
        if ready[1] {
            accept(listener, &mut connections, &body, now, drain_deadline.is_some());
        }
        if drain_deadline
            .is_some_and(|drain_deadline| connections.is_empty() || now >= drain_deadline)
        {
            return Ok(());
        }
    }
}

/// Accepts pending connections. Errors here affect one connection or are transient.
fn accept(
    listener: &TcpListener,
    connections: &mut Vec<Connection>,
    body: &str,
    now: Instant,
    is_draining: bool,
) {
    for _ in 0..CONNECTIONS_MAX {
        let Ok((stream, _)) = listener.accept() else { return };
        if stream.set_nonblocking(true).is_err() {
            continue;
        }
        if connections.len() >= CONNECTIONS_MAX
            && let Some((oldest, _)) = connections.iter().enumerate().min_by_key(|c| c.1.last_use)
        {
            connections.swap_remove(oldest);
        }
        let mut connection = Connection {
            stream,
            input: Vec::new(),
            output: Vec::new(),
            body_remaining: 0,
            close_after_write: false,
            is_draining,
            last_use: now,
        };
        if connection.process_io(body, now) {
            connections.push(connection);
        }
    }
}

/// One client.
struct Connection {
    stream: TcpStream,
    input: Vec<u8>,
    output: Vec<u8>,
    /// Bytes of a request's body that are still to be skipped.
    body_remaining: u64,
    /// Nothing more is read; closed once everything is written.
    close_after_write: bool,
    /// The next response is the last one.
    is_draining: bool,
    last_use: Instant,
}

impl Connection {
    fn interest(&self) -> PollFlags {
        let mut interest = PollFlags::empty();
        interest.set(PollFlags::POLLIN, self.wants_input());
        interest.set(PollFlags::POLLOUT, !self.output.is_empty());
        interest
    }

    fn wants_input(&self) -> bool {
        !self.close_after_write && self.output.len() < PENDING_BYTES_MAX
    }

    /// Does all I/O possible without blocking. Returns false when the connection is finished.
    fn process_io(&mut self, body: &str, now: Instant) -> bool {
        let mut buffer = [0u8; 4096];
        while self.wants_input() {
            match self.stream.read(&mut buffer) {
                // The client has half-closed, but may still read.
                Ok(0) => self.close_after_write = true,
                Ok(count) => {
                    self.last_use = now;
                    self.input.extend_from_slice(&buffer[..count]);
                    self.respond(body);
                }
                Err(e) if e.kind() == ErrorKind::WouldBlock => break,
                Err(e) if e.kind() == ErrorKind::Interrupted => {}
                Err(_gone) => return false,
            }
        }
        while !self.output.is_empty() {
            match self.stream.write(&self.output) {
                Ok(count) => {
                    self.last_use = now;
                    self.output.drain(..count);
                }
                Err(e) if e.kind() == ErrorKind::WouldBlock => return true,
                Err(e) if e.kind() == ErrorKind::Interrupted => {}
                Err(_gone) => return false,
            }
        }
        !self.close_after_write
    }

    /// Responds to every complete request in the input.
    fn respond(&mut self, body: &str) {
        while !self.close_after_write {
            let skipped =
                self.input.len().min(usize::try_from(self.body_remaining).unwrap_or(usize::MAX));
            self.input.drain(..skipped);
            self.body_remaining -= skipped as u64;
            let head = match Head::parse(&self.input, HEAD_BYTES_MAX + 1) {
                Ok(Some(head)) => head,
                Ok(None) => return,
                Err(HeadError::Malformed) => return self.reject("400 Bad Request"),
                Err(_) => return self.reject("431 Request Header Fields Too Large"),
            };
            let length = head.values("content-length").last().unwrap_or(b"0");
            let Ok(length) = String::from_utf8_lossy(length).parse() else {
                return self.reject("400 Bad Request");
            };
            self.body_remaining = length;
            self.close_after_write = self.is_draining || !is_keep_alive(&head);
            let connection = if self.close_after_write { "close" } else { "keep-alive" };
            let content = if head.method == "HEAD" { "" } else { body };
            let end = head.length;
            self.input.drain(..end);
            self.output.extend_from_slice(
                format!(
                    "HTTP/1.1 200 OK\r\nContent-Type: text/plain; charset=utf-8\r\n\
                     Content-Length: {}\r\nConnection: {connection}\r\n\r\n{content}",
                    body.len()
                )
                .as_bytes(),
            );
        }
    }

    fn reject(&mut self, status: &str) {
        let text = format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
        self.output.extend_from_slice(text.as_bytes());
        self.close_after_write = true;
    }
}

fn is_keep_alive(head: &Head<'_>) -> bool {
    let asks_for = |option: &[u8]| head.values("connection").any(|it| contains(it, option));
    // Chunked bodies are not read, so the connection closes after the response.
    let is_chunked = head.values("transfer-encoding").next().is_some();
    !is_chunked && !asks_for(b"close") && (!head.is_http_1_0 || asks_for(b"keep-alive"))
}

fn contains(text: &[u8], part: &[u8]) -> bool {
    text.windows(part.len()).any(|window| window.eq_ignore_ascii_case(part))
}

#[cfg(test)]
mod tests {
    use std::net::{Shutdown, SocketAddr};
    use std::thread;

    use super::*;

    /// Starts a server on a free port. It stops when the pipe is dropped or written to.
    fn server() -> (SocketAddr, io::PipeWriter, thread::JoinHandle<io::Result<()>>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let (reader, writer) = io::pipe().unwrap();
        let handle = thread::spawn(move || serve(&listener, "pi-1", reader.as_fd()));
        (address, writer, handle)
    }

    fn send_request(address: SocketAddr, text: &str) -> String {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        stream.write_all(text.as_bytes()).unwrap();
        stream.shutdown(Shutdown::Write).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        response
    }

    #[test]
    fn serves_all_request_kinds_and_stops() {
        let (address, stop, handle) = server();
        let full = send_request(address, "GET / HTTP/1.1\r\nHost: x\r\n\r\n");
        assert!(full.starts_with("HTTP/1.1 200 OK\r\n"), "{full}");
        assert!(
            full.ends_with("Content-Length: 16\r\nConnection: keep-alive\r\n\r\nHello from pi-1\n")
        );
        let head = send_request(address, "HEAD / HTTP/1.1\r\nConnection: close\r\n\r\n");
        assert!(head.contains("Content-Length: 16") && head.ends_with("\r\n\r\n"), "{head}");
        let two = send_request(
            address,
            "POST /a HTTP/1.1\r\nContent-Length: 5\r\n\r\nhelloGET /b HTTP/1.0\r\n\r\nGET /c HTTP/1.0\r\n\r\n",
        );
        assert_eq!(two.matches("Hello from pi-1").count(), 2, "the 1.0 request is the last: {two}");
        let keep_alive = send_request(address, "GET / HTTP/1.0\r\nConnection: Keep-Alive\r\n\r\n");
        assert!(keep_alive.contains("Connection: keep-alive"), "{keep_alive}");
        assert!(send_request(address, "nonsense\r\n\r\n").starts_with("HTTP/1.1 400"));
        assert!(send_request(address, &"x".repeat(HEAD_BYTES_MAX + 1)).starts_with("HTTP/1.1 431"));
        drop(stop);
        handle.join().unwrap().unwrap();
    }

    #[test]
    fn shutdown_drains_open_connections() {
        let (address, stop, handle) = server();
        let mut keep_alive = TcpStream::connect(address).unwrap();
        keep_alive.write_all(b"GET / HTTP/1.1\r\n\r\n").unwrap();
        let mut buffer = [0; 512];
        let length = keep_alive.read(&mut buffer).unwrap();
        assert!(contains(&buffer[..length], b"Connection: keep-alive"));
        let quiet = TcpStream::connect(address).unwrap();
        drop(stop);
        keep_alive.write_all(b"GET / HTTP/1.1\r\n\r\n").unwrap();
        let mut last = String::new();
        keep_alive.read_to_string(&mut last).unwrap();
        assert!(
            last.contains("Connection: close") && last.ends_with("Hello from pi-1\n"),
            "{last}"
        );
        handle.join().unwrap().unwrap();
        drop(quiet);
    }

    #[test]
    fn slow_and_idle_clients_do_not_block_others() {
        let (address, stop, handle) = server();
        let mut slow = TcpStream::connect(address).unwrap();
        slow.write_all(b"GET / HT").unwrap();
        let idle: Vec<_> =
            (0..CONNECTIONS_MAX * 2).map(|_| TcpStream::connect(address).unwrap()).collect();
        assert!(send_request(address, "GET / HTTP/1.1\r\n\r\n").contains("Hello from pi-1"));
        drop(idle);
        let mut greedy = TcpStream::connect(address).unwrap();
        greedy.set_nonblocking(true).unwrap();
        let request = b"GET / HTTP/1.1\r\n\r\n".repeat(1_000);
        let mut sent = 0;
        // Sends and never reads, until both ends' buffers are full or a bound is hit.
        while sent < 8 << 20 {
            match greedy.write(&request) {
                Ok(count) => sent += count,
                Err(_full) => break,
            }
        }
        assert!(send_request(address, "GET / HTTP/1.1\r\n\r\n").contains("Hello from pi-1"));
        drop(stop);
        handle.join().unwrap().unwrap();
    }
}
