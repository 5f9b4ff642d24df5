//! A mock daemon with canned responses on a real Unix socket, one request per connection.

use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

use skep_base::encoding::FEATURE_LEVEL;
use skep_model::engine::system::FEATURE_LEVEL_HEADER;

/// One request as it arrived.
#[derive(Clone, Debug)]
pub(super) struct Request {
    /// `GET /v1.51/services`, with the query.
    pub(super) line: String,
    /// The whole body, chunks joined.
    pub(super) body: Vec<u8>,
}

/// Responds with the first route whose text occurs in the request line.
pub(super) struct Mock {
    socket: PathBuf,
    requests: Arc<Mutex<Vec<Request>>>,
    thread: Option<JoinHandle<()>>,
}

/// A canned response.
#[derive(Clone, Debug)]
pub(super) enum Response {
    /// A status and a JSON body.
    Json(u16, String),
    /// A chunked body, three bytes per chunk.
    Chunks(Vec<u8>),
    /// Raw bytes, with no HTTP framing added.
    Raw(Vec<u8>),
}

impl Mock {
    pub(super) fn start(routes: Vec<(&'static str, Response)>) -> Self {
        static NUMBER: std::sync::atomic::AtomicU32 = std::sync::atomic::AtomicU32::new(0);
        let number = NUMBER.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let name = format!("skep-cli-{}-{number}.sock", std::process::id());
        let socket = std::env::temp_dir().join(name);
        let listener = UnixListener::bind(&socket).unwrap();
        let requests = Arc::new(Mutex::new(Vec::new()));
        let log = Arc::clone(&requests);
        let thread = std::thread::spawn(move || {
            let routes = Arc::new(routes);
            for connection in listener.incoming() {
                let Ok(connection) = connection else { return };
                let Some(request) = read_request(&connection) else { return };
                let (routes, log) = (Arc::clone(&routes), Arc::clone(&log));
                // Use a thread, because a client may send more requests while it reads a stream.
                std::thread::spawn(move || respond(connection, request, &routes, &log));
            }
        });
        Self { socket, requests, thread: Some(thread) }
    }

    pub(super) fn host(&self) -> String {
        format!("unix://{}", self.socket.display())
    }

    /// A command that talks to this daemon.
    pub(super) fn command(&self, args: &[&str]) -> Command {
        let mut command = skep(args);
        command.env("SKEP_HOST", self.host());
        command
    }

    /// Runs a command and returns its formatted output.
    pub(super) fn run(&self, args: &[&str]) -> String {
        format_output(&self.command(args).stdin(Stdio::null()).output().unwrap())
    }

    /// The requests received so far.
    pub(super) fn requests(&self) -> Vec<Request> {
        self.requests.lock().unwrap().clone()
    }

    /// The body of the only request whose line contains `text`, as JSON.
    pub(super) fn request_body(&self, text: &str) -> serde_json::Value {
        let requests = self.requests();
        let mut found = requests.iter().filter(|request| request.line.contains(text));
        let request = found.next().unwrap_or_else(|| panic!("no {text} in {requests:?}"));
        assert!(found.next().is_none(), "{text} was sent twice");
        serde_json::from_slice(&request.body).unwrap()
    }
}

impl Drop for Mock {
    fn drop(&mut self) {
        let stopped = UnixStream::connect(&self.socket).map(|mut s| s.write_all(b"STOP\r\n\r\n"));
        if stopped.is_ok()
            && let Some(thread) = self.thread.take()
        {
            thread.join().unwrap();
        }
        std::fs::remove_file(&self.socket).unwrap();
    }
}

/// A `skep` command without a daemon.
pub(super) fn skep(args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_skep"));
    command.args(args).env_remove("SKEP_HOST").env_remove("COLUMNS");
    command.env("DOCKER_CONFIG", "/nonexistent");
    command
}

/// Both outputs and the exit code, as the transcripts show them.
pub(super) fn format_output(output: &Output) -> String {
    let mut text = String::from_utf8_lossy(&output.stdout).into_owned();
    for line in String::from_utf8_lossy(&output.stderr).lines() {
        text.push_str(&format!("[stderr] {line}\n"));
    }
    text + &format!("[rc={}]\n", output.status.code().unwrap_or(-1))
}

/// Reads the next request. Returns `None` on the stop request.
fn read_request(connection: &UnixStream) -> Option<Request> {
    let mut reader = BufReader::new(connection.try_clone().unwrap());
    let mut head = String::new();
    loop {
        let mut line = String::new();
        if reader.read_line(&mut line).unwrap_or(0) == 0 || line.trim().is_empty() {
            break;
        }
        head.push_str(&line);
    }
    let line = head.lines().next().unwrap_or("").trim_end_matches(" HTTP/1.1").to_owned();
    if line == "STOP" {
        return None;
    }
    let mut body = Vec::new();
    let headers = head.to_ascii_lowercase();
    if headers.contains("transfer-encoding: chunked") {
        read_chunks(&mut reader, &mut body);
    } else if let Some(length) = headers.lines().find_map(|l| l.strip_prefix("content-length: ")) {
        body.resize(length.trim().parse().unwrap(), 0);
        reader.read_exact(&mut body).unwrap();
    }
    Some(Request { line, body })
}

fn respond(
    mut out: UnixStream,
    request: Request,
    routes: &[(&'static str, Response)],
    log: &Mutex<Vec<Request>>,
) {
    let found = routes.iter().find(|(text, _)| request.line.contains(text));
    let not_found = Response::Json(404, r#"{"message":"page not found"}"#.to_owned());
    let response = found.map_or(not_found, |(_, response)| response.clone());
    // The CLI checks the daemon's release before its first write. Most tests ignore that.
    if found.is_some() || request.line != "GET /_ping" {
        log.lock().unwrap().push(request);
    }
    // Write errors only mean that the client disconnected.
    drop(write_response(&mut out, &response));
}

fn write_response(out: &mut UnixStream, response: &Response) -> std::io::Result<()> {
    match response {
        Response::Json(status, body) => write!(
            out,
            "HTTP/1.1 {status} X\r\n{FEATURE_LEVEL_HEADER}: {FEATURE_LEVEL}\r\n\
             Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        ),
        Response::Chunks(bytes) => {
            write!(out, "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")?;
            for chunk in bytes.chunks(3) {
                write!(out, "{:x}\r\n", chunk.len())?;
                out.write_all(chunk)?;
                write!(out, "\r\n")?;
            }
            write!(out, "0\r\n\r\n")
        }
        Response::Raw(bytes) => out.write_all(bytes),
    }
}

fn read_chunks(reader: &mut impl BufRead, body: &mut Vec<u8>) {
    loop {
        let mut size = String::new();
        if reader.read_line(&mut size).unwrap() == 0 {
            // The client aborted the upload.
            return;
        }
        let size = usize::from_str_radix(size.trim(), 16).unwrap();
        let mut chunk = vec![0; size + 2];
        reader.read_exact(&mut chunk).unwrap();
        if size == 0 {
            return;
        }
        body.extend_from_slice(&chunk[..size]);
    }
}
