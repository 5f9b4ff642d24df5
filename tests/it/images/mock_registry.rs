//! A scriptable mock registry that can truncate responses, reject requests, require tokens and
//! return bad data.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

/// A received request.
#[derive(Clone, Debug)]
pub(super) struct Request {
    pub(super) line: String,
    pub(super) path: String,
    pub(super) headers: BTreeMap<String, String>,
}

/// A response. `send_limit` truncates the body, while `Content-Length` gives the full length.
#[derive(Clone, Debug)]
pub(super) struct MockResponse {
    pub(super) status: u16,
    pub(super) headers: Vec<(String, String)>,
    pub(super) body: Vec<u8>,
    pub(super) send_limit: usize,
    /// Throttles the body.
    pub(super) throttle: Option<Throttle>,
}

/// Throttling settings for a response body.
#[derive(Clone, Debug)]
pub(super) struct Throttle {
    pub(super) bytes: usize,
    pub(super) pause: Duration,
    /// Throttling stops once this is set.
    pub(super) until: Arc<AtomicBool>,
}

impl MockResponse {
    pub(super) fn new(status: u16, body: &[u8]) -> Self {
        Self {
            status,
            headers: Vec::new(),
            body: body.to_vec(),
            send_limit: usize::MAX,
            throttle: None,
        }
    }

    pub(super) fn header(mut self, name: &str, value: &str) -> Self {
        self.headers.push((name.to_owned(), value.to_owned()));
        self
    }
}

impl Request {
    /// Returns the start offset of the `Range` header.
    pub(super) fn range_start(&self) -> usize {
        let range = self.headers.get("range");
        range.map_or(0, |it| it.trim_start_matches("bytes=").trim_end_matches('-').parse().unwrap())
    }
}

impl MockResponse {
    /// The bytes from `start` on.
    pub(super) fn range(bytes: &[u8], start: usize) -> Self {
        if start == 0 {
            return Self::new(200, bytes);
        }
        let range = format!("bytes {start}-{}/{}", bytes.len() - 1, bytes.len());
        Self::new(206, &bytes[start..]).header("Content-Range", &range)
    }

    pub(super) fn throttle(self, throttle: &Throttle) -> Self {
        Self { throttle: Some(throttle.clone()), ..self }
    }
}

type Handler = dyn Fn(&Request, usize) -> MockResponse + Send + Sync;

/// Serves with one thread per connection, until the process exits.
pub(super) struct MockRegistry {
    pub(super) address: SocketAddr,
    log: Arc<Mutex<Vec<Request>>>,
}

impl MockRegistry {
    /// `handler` receives the request and the number of earlier requests with the same request
    /// line.
    pub(super) fn start(
        handler: impl Fn(&Request, usize) -> MockResponse + Send + Sync + 'static,
    ) -> Self {
        Self::start_at("127.0.0.1:0", handler)
    }

    pub(super) fn start_at(
        address: &str,
        handler: impl Fn(&Request, usize) -> MockResponse + Send + Sync + 'static,
    ) -> Self {
        let listener = TcpListener::bind(address).unwrap();
        let address = listener.local_addr().unwrap();
        let log = Arc::new(Mutex::new(Vec::new()));
        let (handler, shared): (Arc<Handler>, _) = (Arc::new(handler), log.clone());
        thread::spawn(move || {
            for stream in listener.incoming() {
                let (handler, log) = (handler.clone(), shared.clone());
                thread::spawn(move || serve_request(stream.unwrap(), &*handler, &log));
            }
        });
        Self { address, log }
    }

    /// Like `start`, but serves one request at a time. After each truncated response, stops
    /// listening for `downtime` to simulate a registry restart.
    pub(super) fn start_restarting(
        downtime: Duration,
        handler: impl Fn(&Request, usize) -> MockResponse + Send + Sync + 'static,
    ) -> Self {
        let mut listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let log = Arc::new(Mutex::new(Vec::new()));
        let shared = log.clone();
        thread::spawn(move || {
            loop {
                let (stream, _) = listener.accept().unwrap();
                if serve_request(stream, &handler, &shared) == Some(Sent::Truncated) {
                    drop(listener);
                    thread::sleep(downtime);
                    listener = TcpListener::bind(address).unwrap();
                }
            }
        });
        Self { address, log }
    }

    pub(super) fn requests(&self) -> Vec<Request> {
        self.log.lock().unwrap().clone()
    }
}

/// Whether a response was sent in full.
#[derive(PartialEq, Eq)]
enum Sent {
    Complete,
    Truncated,
}

/// Serves one request. Closes the connection on non-HTTP input, such as a TLS hello.
fn serve_request(
    mut stream: TcpStream,
    handler: &Handler,
    log: &Mutex<Vec<Request>>,
) -> Option<Sent> {
    let mut reader = BufReader::new(stream.try_clone().ok()?);
    let mut line = String::new();
    reader.read_line(&mut line).ok()?;
    let path = line.split(' ').nth(1)?.to_owned();
    let mut headers = BTreeMap::new();
    loop {
        let mut header = String::new();
        reader.read_line(&mut header).ok()?;
        let Some((name, value)) = header.trim().split_once(':') else { break };
        headers.insert(name.to_ascii_lowercase(), value.trim().to_owned());
    }
    let request = Request { line: line.trim().to_owned(), path, headers };
    let attempt = {
        let mut log = log.lock().unwrap();
        let attempt = log.iter().filter(|other| other.line == request.line).count();
        log.push(request.clone());
        attempt
    };
    let response = handler(&request, attempt);
    let mut head = format!("HTTP/1.1 {} X\r\nConnection: close\r\n", response.status);
    head += &format!("Content-Length: {}\r\n", response.body.len());
    for (name, value) in &response.headers {
        head += &format!("{name}: {value}\r\n");
    }
    stream.write_all(format!("{head}\r\n").as_bytes()).ok()?;
    let mut body = &response.body[..response.send_limit.min(response.body.len())];
    if let Some(throttle) = &response.throttle {
        stream.set_nodelay(true).ok()?;
        while !body.is_empty() && !throttle.until.load(Ordering::SeqCst) {
            let (chunk, rest) = body.split_at(throttle.bytes.min(body.len()));
            stream.write_all(chunk).ok()?;
            thread::sleep(throttle.pause);
            body = rest;
        }
    }
    stream.write_all(body).ok()?;
    Some(if response.send_limit < response.body.len() { Sent::Truncated } else { Sent::Complete })
}
