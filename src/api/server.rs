//! The upstream server behind the HTTP front end: tiny_http and a pool of handler threads.
//!
//! **Threads.** tiny_http has one accept thread and a pool of at least four that read heads. The
//! handler pool here keeps one thread waiting for a request, grows on demand up to [`WORKERS_MAX`]
//! and shrinks when idle. The front end admits no more requests than that, so nothing queues for
//! long.

use std::io::{self, Read};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::SyncSender;
use std::time::Duration;

use tiny_http::{Header, Request, Response, StatusCode};

use super::errors::ApiError;
use super::front::CONNECTION_HEADER;
use super::request::ApiRequest;
use super::respond::{Reply, StreamWriter, common_headers};
use super::{Api, handlers};

/// Maximum number of handler threads.
pub const WORKERS_MAX: usize = 256;

/// Idle threads beyond this number exit.
const SPARE_WORKERS: usize = 2;

/// Pause before the server is set up again after its listener broke.
const RESTART_DELAY: Duration = Duration::from_millis(200);

/// What the threads share.
pub(super) struct Server {
    http: tiny_http::Server,
    api: Arc<Api>,
    waiting: AtomicUsize,
    total: AtomicUsize,
    /// The listener broke, or the API stops.
    stopped: AtomicBool,
}

/// Serves requests at `path` until `stopping` is set and [`Server`] is unblocked. Recreates the
/// server if its listener fails.
pub(super) fn run(path: &Path, api: &Arc<Api>, ready: &SyncSender<io::Result<()>>) {
    let mut first = Some(ready);
    while !api.stopping.load(Ordering::Acquire) {
        let built = listen(path).and_then(|listener| {
            tiny_http::Server::from_listener(listener, None).map_err(io::Error::other)
        });
        let http = match (built, first.take()) {
            (Ok(http), ready) => {
                if ready.is_some_and(|ready| ready.send(Ok(())).is_err()) {
                    return;
                }
                http
            }
            (Err(error), Some(ready)) => {
                log_err!(error, ready.send(Err(error)), "starting the API server");
                return;
            }
            (Err(error), None) => {
                log::error!("restarting the API server: {error}");
                std::thread::sleep(RESTART_DELAY);
                continue;
            }
        };
        let server = Arc::new(Server {
            http,
            api: Arc::clone(api),
            waiting: AtomicUsize::new(0),
            total: AtomicUsize::new(1),
            stopped: AtomicBool::new(false),
        });
        api.set_server(&server);
        run_worker(&server, true);
    }
}

/// Binds the internal socket, which is root-only from the moment it exists.
fn listen(path: &Path) -> io::Result<UnixListener> {
    super::socket::remove(path)?;
    super::socket::bind(path, 0o600)
}

impl Server {
    /// Marks the server as stopped and wakes all waiting threads.
    pub(super) fn stop(&self) {
        self.stopped.store(true, Ordering::Release);
        for _ in 0..self.total.load(Ordering::Acquire) {
            self.http.unblock();
        }
    }
}

/// Handles requests until the server stops or enough other threads are idle. The first thread only
/// exits when the server stops.
fn run_worker(server: &Arc<Server>, first: bool) {
    loop {
        server.waiting.fetch_add(1, Ordering::AcqRel);
        let received = server.http.recv();
        let others = server.waiting.fetch_sub(1, Ordering::AcqRel) - 1;
        let request = match received {
            Ok(request) => request,
            Err(error) => {
                if !server.stopped.load(Ordering::Acquire) {
                    log::error!("the API server's listener: {error}");
                    server.stop();
                }
                break;
            }
        };
        if others == 0 {
            spawn(server);
        }
        serve(&server.api, request);
        if server.stopped.load(Ordering::Acquire) {
            break;
        }
        if !first && server.waiting.load(Ordering::Acquire) >= SPARE_WORKERS {
            break;
        }
    }
    server.total.fetch_sub(1, Ordering::AcqRel);
}

/// Spawns another handler thread unless the pool is full.
fn spawn(server: &Arc<Server>) {
    if server.total.fetch_add(1, Ordering::AcqRel) < WORKERS_MAX {
        let worker_server = Arc::clone(server);
        let thread = std::thread::Builder::new().name("api".to_owned());
        match thread.spawn(move || run_worker(&worker_server, false)) {
            Ok(_detached) => return,
            Err(error) => log::warn!("starting another API thread: {error}"),
        }
    }
    server.total.fetch_sub(1, Ordering::AcqRel);
}

fn serve(api: &Arc<Api>, mut request: Request) {
    let method = request.method().to_string();
    let url = request.url().to_owned();
    let chunked = *request.http_version() >= (1, 1);
    let headers = request.headers().iter();
    let headers =
        headers.map(|header| (header.field.to_string(), header.value.to_string())).collect();
    let reply = {
        // tiny_http sends `100 Continue` when the reader is taken, so defer that until the first
        // read.
        let mut body = LazyBody { request: &mut request };
        let mut api_request = ApiRequest::new(method.clone(), headers, &mut body);
        api_request.connection = api_request.header(CONNECTION_HEADER).parse().unwrap_or(0);
        let result =
            api_request.set_target(&url).and_then(|()| handlers::handle(api, &mut api_request));
        if api_request.needs_level_13() {
            result.map(Reply::for_level_13)
        } else if api_request.is_from_skep() {
            result
        } else {
            result.map_err(ApiError::for_docker)
        }
    };
    let reply = reply.unwrap_or_else(|error| {
        log::debug!("API: {method} {url}: {} {error}", error.status);
        Reply::error(&error)
    });
    log_err!(debug, send(request, reply, chunked), "API: {method} {url}: client disconnected");
}

/// Takes the request's body reader on the first read.
struct LazyBody<'a> {
    request: &'a mut Request,
}

impl Read for LazyBody<'_> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        self.request.as_reader().read(bytes)
    }
}

fn send(request: Request, reply: Reply, chunked: bool) -> io::Result<()> {
    match reply {
        Reply::Buffered { status, content_type, headers, body } => {
            let mut response = Response::from_data(body).with_status_code(StatusCode(status));
            let common = common_headers().into_iter().chain(headers);
            let content_type_header =
                (!content_type.is_empty()).then(|| ("Content-Type", content_type.to_owned()));
            for (name, value) in common.chain(content_type_header) {
                match Header::from_bytes(name, value) {
                    Ok(header) => response.add_header(header),
                    Err(()) => log::warn!("cannot send invalid header {name}"),
                }
            }
            request.respond(response)
        }
        Reply::Stream { content_type, headers, write } => {
            let out = request.into_writer();
            let mut writer = StreamWriter::start(out, content_type, &headers, chunked)?;
            write(&mut writer)?;
            writer.finish()
        }
    }
}
