//! Accepts connections and routes requests, with one thread per connection.

use std::io::{self, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::Duration;

use skep_base::sync::Mutex;

use super::follow::HEARTBEAT_INTERVAL;
use super::guard::Guard;
use super::http::{self, Refusal, Request};
use super::poller::Poller;
use super::{assets, logs};
use crate::client::Client;

/// Maximum number of connections. Further ones get status 503.
const CONNECTIONS_MAX: usize = 64;

/// Maximum number of streams among the connections. Further ones get status 503. Each log stream
/// occupies one of the daemon's handler threads.
const STREAMS_MAX: usize = 16;

/// A client that accepts no data for this long is disconnected.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Minimum time between two messages of the state stream. Changes in between are combined.
const MESSAGE_INTERVAL: Duration = Duration::from_millis(100);

/// Delay after a failed `accept`, for example for lack of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

const BUSY: Refusal = Refusal {
    status: "503 Service Unavailable",
    message: "The dashboard has too many open connections. Close some of its pages.",
};
const NOT_FOUND: Refusal = Refusal { status: "404 Not Found", message: "No such page." };

struct Server {
    guard: Guard,
    client: Client,
    /// Shared by the open state streams, and dropped with the last of them.
    poller: Mutex<Weak<Poller>>,
    connections: AtomicUsize,
    streams: AtomicUsize,
}

pub(super) fn serve(listener: &TcpListener, guard: Guard, client: Client) -> ! {
    let server = &Server {
        guard,
        client,
        poller: Mutex::default(),
        connections: AtomicUsize::new(0),
        streams: AtomicUsize::new(0),
    };
    thread::scope(|scope| {
        loop {
            let accepted = listener.accept().and_then(|(socket, _peer)| {
                socket.set_write_timeout(Some(WRITE_TIMEOUT))?;
                let Some(permit) = Permit::acquire(&server.connections, CONNECTIONS_MAX) else {
                    return http::refuse(&socket, BUSY);
                };
                // An I/O error ends only this connection.
                let handle = move || {
                    let _permit = permit;
                    drop(server.handle(&socket));
                };
                thread::Builder::new().spawn_scoped(scope, handle).map(drop)
            });
            if accepted.is_err() {
                thread::sleep(ACCEPT_RETRY_DELAY);
            }
        }
    })
}

impl Server {
    fn handle(&self, socket: &TcpStream) -> io::Result<()> {
        socket.set_nodelay(true)?;
        match http::read_request(socket)? {
            Ok(request) => self.route(socket, &request),
            Err(refusal) => http::refuse(socket, refusal),
        }?;
        http::close(socket)
    }

    fn route(&self, socket: &TcpStream, request: &Request) -> io::Result<()> {
        let name = match self.guard.admit(request).map(|path| path.strip_prefix('/')) {
            Ok(Some(name)) => name,
            // The page's relative links need the final slash.
            Ok(None) => return http::redirect(socket, &format!("{}/", request.path)),
            Err(refusal) => return http::refuse(socket, refusal),
        };
        if let Some((content_type, body)) = assets::find(name) {
            return http::send(socket, content_type, body);
        }
        let log_path = name.strip_prefix("logs/").and_then(logs::api_path);
        if name != "state" && log_path.is_none() {
            return http::refuse(socket, NOT_FOUND);
        }
        let Some(_permit) = Permit::acquire(&self.streams, STREAMS_MAX) else {
            return http::refuse(socket, BUSY);
        };
        http::start_stream(socket)?;
        match log_path {
            Some(path) => logs::stream(&self.client, &path, socket),
            None => self.stream_state(socket),
        }
    }

    /// Returns when a write fails. A slow client skips states, so nothing queues up.
    fn stream_state(&self, mut socket: &TcpStream) -> io::Result<()> {
        let poller = self.shared_poller()?;
        let mut version = 0;
        loop {
            let line = poller.feed.next_line(&mut version, HEARTBEAT_INTERVAL);
            socket.write_all(line.as_bytes())?;
            thread::sleep(MESSAGE_INTERVAL);
        }
    }

    fn shared_poller(&self) -> io::Result<Arc<Poller>> {
        let mut shared = self.poller.lock();
        if let Some(poller) = shared.upgrade() {
            return Ok(poller);
        }
        let poller = Arc::new(Poller::start(&self.client)?);
        *shared = Arc::downgrade(&poller);
        Ok(poller)
    }
}

/// One unit of a bounded counter, released on drop.
struct Permit<'a>(&'a AtomicUsize);

impl<'a> Permit<'a> {
    fn acquire(count: &'a AtomicUsize, limit: usize) -> Option<Self> {
        let is_available = count.fetch_add(1, Ordering::Relaxed) < limit;
        let permit = Self(count);
        is_available.then_some(permit)
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
