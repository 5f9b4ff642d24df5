//! Tests that slow, broken or abusive HTTP clients get a response or are disconnected, and do not
//! stall other clients.

use std::io::{ErrorKind, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use skep_api::front::Limits;

use super::fake_engine::FakeEngine;
use super::{Server, short_timeouts};
use crate::budgets::time_budget;

/// Timeout for every operation in these tests.
const TIMEOUT: Duration = Duration::from_secs(20);

impl Server {
    fn connect(&self) -> UnixStream {
        let stream = UnixStream::connect(&self.socket).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.set_write_timeout(Some(TIMEOUT)).unwrap();
        stream
    }

    /// Sends bytes as they are and reads until the server closes.
    pub(super) fn send_raw(&self, bytes: &[u8]) -> String {
        let mut stream = self.connect();
        stream.write_all(bytes).unwrap();
        read_until_closed(&mut stream)
    }

    fn assert_ping_succeeds(&self) {
        let start = Instant::now();
        let ping = b"GET /_ping HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";
        let mut response = self.send_raw(ping);
        // Clients that left may still be counted for a moment.
        while status(&response) == "503" && start.elapsed() < TIMEOUT {
            response = self.send_raw(ping);
        }
        assert!(response.starts_with("HTTP/1.1 200 OK\r\n"), "{response}");
        assert!(response.ends_with("\r\n\r\nOK"), "{response}");
        time_budget(start.elapsed(), Duration::from_secs(5));
    }
}

fn read_until_closed(stream: &mut UnixStream) -> String {
    let mut bytes = Vec::new();
    match stream.read_to_end(&mut bytes) {
        Ok(_) => {}
        Err(error) if error.kind() == ErrorKind::ConnectionReset => {}
        Err(error) => panic!("after {:?}: {error}", String::from_utf8_lossy(&bytes)),
    }
    String::from_utf8(bytes).unwrap()
}

/// Reads exactly one response with a `Content-Length`.
fn read_response(stream: &mut UnixStream) -> String {
    let mut text = Vec::new();
    let mut byte = [0];
    while !text.ends_with(b"\r\n\r\n") {
        assert_eq!(stream.read(&mut byte).unwrap(), 1, "{:?}", String::from_utf8_lossy(&text));
        text.push(byte[0]);
    }
    let head = String::from_utf8(text).unwrap();
    let length = head.lines().find_map(|line| line.strip_prefix("Content-Length: "));
    let mut body = vec![0; length.unwrap().parse().unwrap()];
    stream.read_exact(&mut body).unwrap();
    head + &String::from_utf8(body).unwrap()
}

pub(super) fn status(response: &str) -> &str {
    response.split(' ').nth(1).unwrap_or("none")
}

#[test]
fn ping_returns_server_headers() {
    let server = Server::new();
    let response = server.send_raw(b"HEAD /_ping HTTP/1.1\r\nConnection: close\r\n\r\n");
    for header in [
        "Api-Version: 1.51",
        "Ostype: linux",
        "Docker-Experimental: false",
        "Builder-Version: 1",
        "Swarm: active/manager",
        "Cache-Control: no-cache, no-store, must-revalidate",
        "Connection: close",
    ] {
        assert!(response.contains(&format!("{header}\r\n")), "{header} is missing in {response}");
    }
    assert!(response.contains("Server: Docker/"), "{response}");
    assert!(response.ends_with("\r\n\r\n"), "HEAD has no body: {response}");
    let inactive = Server::with_engine(Limits::default(), FakeEngine::inactive);
    let response = inactive.send_raw(b"GET /v1.24/_ping HTTP/1.0\r\n\r\n");
    assert!(
        response.contains("Swarm: inactive\r\n") && response.ends_with("\r\n\r\nOK"),
        "{response}"
    );
}

#[test]
fn versions_outside_the_range_are_refused() {
    let server = Server::new();
    let get = |path: &str| {
        server.send_raw(format!("GET {path} HTTP/1.1\r\nConnection: close\r\n\r\n").as_bytes())
    };
    let response = get("/v1.23/services");
    assert_eq!(status(&response), "400");
    assert!(
        response.ends_with(
            "\r\n\r\n{\"message\":\"client version 1.23 is too old. Minimum supported API version \
             is 1.24, please upgrade your client to a newer version\"}\n"
        ),
        "{response}"
    );
    assert!(get("/v1.99/info").contains("client version 1.99 is too new."));
    assert_eq!(status(&get("/v1.24/services")), "200");
    assert_eq!(status(&get("/services")), "200");
    assert!(get("/nope").ends_with("{\"message\":\"page not found\"}\n"));
    assert_eq!(status(&get("/services/%zz")), "400");
}

#[test]
fn keep_alive_and_pipelining() {
    let server = Server::new();
    let mut stream = server.connect();
    for _ in 0..5 {
        stream.write_all(b"GET /_ping HTTP/1.1\r\n\r\n").unwrap();
        let response = read_response(&mut stream);
        assert!(response.contains("Connection: keep-alive\r\n") && response.ends_with("OK"));
    }
    // Pipelined, the last with a body of its own; responses arrive in order.
    let text = b"GET /_ping HTTP/1.1\r\n\r\nGET /nope HTTP/1.1\r\n\r\n\
        POST /volumes/create HTTP/1.1\r\nContent-Type: application/json\r\nContent-Length: 16\r\n\r\n\
        {\"Name\":\"media\"}GET /_ping HTTP/1.1\r\nConnection: close\r\n\r\n";
    stream.write_all(text).unwrap();
    let responses = [(); 4].map(|()| read_response(&mut stream));
    assert_eq!(responses.each_ref().map(|it| status(it)), ["200", "404", "201", "200"]);
    assert_eq!(read_until_closed(&mut stream), "");
}

#[test]
fn chunked_bodies_and_expect_continue() {
    let server = Server::new();
    let chunked = b"POST /volumes/create HTTP/1.1\r\nContent-Type: application/json\r\n\
        Transfer-Encoding: chunked\r\n\r\n6\r\n{\"Name\r\n5;a=b\r\n\":\"me\r\n5\r\ndia\"}\r\n0\r\n\
        Trailer: y\r\n\r\nGET /_ping HTTP/1.1\r\nConnection: close\r\n\r\n";
    let response = server.send_raw(chunked);
    assert!(
        response.contains("\"Name\":\"media\"") && response.ends_with("\r\n\r\nOK"),
        "{response}"
    );

    let mut stream = server.connect();
    let head = b"POST /volumes/create HTTP/1.1\r\nContent-Type: application/json\r\nContent-Length: 16\r\n\
        Expect: 100-continue\r\n\r\n";
    stream.write_all(head).unwrap();
    let mut interim = [0; 25];
    stream.read_exact(&mut interim).unwrap();
    assert_eq!(&interim, b"HTTP/1.1 100 Continue\r\n\r\n");
    stream.write_all(b"{\"Name\":\"media\"}").unwrap();
    assert!(read_response(&mut stream).contains("\"Name\":\"media\""));

    // The server sends no `100 Continue` if it does not need the body.
    let response = server.send_raw(
        b"POST /nope HTTP/1.1\r\nContent-Length: 99\r\nExpect: 100-continue\r\n\
          Connection: close\r\n\r\n",
    );
    assert_eq!(status(&response), "404", "{response}");
}

#[test]
fn malformed_request_gets_an_error_and_is_closed() {
    let server = Server::new();
    for (bytes, expected) in [
        (&b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03"[..], "400"),
        (b"hello\r\n\r\n", "400"),
        (b"GET nope HTTP/1.1\r\n\r\n", "400"),
        (b"GET / HTTP/2.0\r\n\r\n", "400"),
        (b"GET /\xff HTTP/1.1\r\n\r\n", "400"),
        (b"GET / HTTP/1.1\r\nX: \xff\xfe\r\n\r\n", "400"),
        (b"GET / HTTP/1.1\r\nX y: z\r\n\r\n", "400"),
        (b"POST / HTTP/1.1\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n", "400"),
        (b"POST / HTTP/1.1\r\nTransfer-Encoding: gzip\r\n\r\n", "501"),
        (b"POST / HTTP/1.1\r\nExpect: the-unexpected\r\n\r\n", "417"),
        (b"POST /volumes/create HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\nnope\r\n", "400"),
        (
            b"POST /containers/x/attach HTTP/1.1\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n",
            "501",
        ),
    ] {
        let response = server.send_raw(bytes);
        assert_eq!(status(&response), expected, "{:?}: {response}", String::from_utf8_lossy(bytes));
        assert!(response.contains("{\"message\":\""), "{response}");
        assert!(response.contains("Connection: close\r\n"), "{response}");
    }
    server.assert_ping_succeeds();
}

#[test]
fn header_and_body_sizes_are_limited() {
    let server = Server::new();
    let mut head = b"GET /_ping HTTP/1.1\r\n".to_vec();
    head.extend(format!("X: {}\r\n\r\n", "y".repeat(100_000)).bytes());
    assert_eq!(status(&server.send_raw(&head)), "431");

    let mut many = b"GET /_ping HTTP/1.1\r\n".to_vec();
    many.extend("A: b\r\n".repeat(500).bytes());
    assert_eq!(status(&server.send_raw(&[&many[..], b"\r\n"].concat())), "431");

    let announced = b"POST /services/create HTTP/1.1\r\nContent-Length: 99999999999\r\n\r\n";
    let response = server.send_raw(announced);
    assert_eq!(status(&response), "413", "{response}");

    // The limit also applies to a body without a `Content-Length`.
    let mut stream = server.connect();
    let head = "POST /services/create HTTP/1.1\r\nContent-Type: application/json\r\n\
        Transfer-Encoding: chunked\r\n\r\n";
    stream.write_all(head.as_bytes()).unwrap();
    let chunk = format!("10000\r\n{}\r\n", " ".repeat(0x10000));
    for _ in 0..70 {
        if stream.write_all(chunk.as_bytes()).is_err() {
            break;
        }
    }
    assert_eq!(status(&read_until_closed(&mut stream)), "413");
    server.assert_ping_succeeds();
}

#[test]
fn invalid_json_errors_match_docker() {
    let server = Server::new();
    let post = |kind: &str, body: &str| {
        server.send_raw(
            format!(
                "POST /v1.41/services/create HTTP/1.1\r\nContent-Type: {kind}\r\n\
                 Content-Length: {}\r\nConnection: close\r\n\r\n{body}",
                body.len()
            )
            .as_bytes(),
        )
    };
    for (body, expected) in [
        ("{", "invalid JSON: "),
        (" ", "invalid JSON: got EOF while reading request body"),
        ("{} x", "unexpected content after JSON"),
        ("{\"TaskTemplate\": 7}", "invalid JSON: "),
        ("{\"Name\":\"x\",\"Mode\":{\"Replicated\":{\"Replicas\":-1}}}", "invalid JSON: "),
    ] {
        let response = post("application/json", body);
        assert_eq!(status(&response), "400", "{body}: {response}");
        assert!(response.contains(&format!("{{\"message\":\"{expected}")), "{body}: {response}");
    }
    let response = post("text/plain", "{}");
    assert!(response.contains("unsupported Content-Type header (text/plain)"), "{response}");
}

#[test]
fn slow_clients_time_out_without_blocking_others() {
    let server = Server::with_engine(short_timeouts(), FakeEngine::new);
    let mut slow_head = server.connect();
    let mut slow_body = server.connect();
    let mut idle = server.connect();
    slow_head.write_all(b"GET /_ping HT").unwrap();
    let head =
        b"POST /volumes/create HTTP/1.1\r\nContent-Type: application/json\r\nContent-Length: 9\r\n\r\n";
    slow_body.write_all(head).unwrap();
    server.assert_ping_succeeds();
    assert_eq!(status(&read_until_closed(&mut slow_head)), "408");
    assert_eq!(status(&read_until_closed(&mut slow_body)), "408");
    assert_eq!(read_until_closed(&mut idle), "");
    server.assert_ping_succeeds();
}

#[test]
fn trickled_headers_do_not_extend_the_timeout() {
    let server = Server::with_engine(short_timeouts(), FakeEngine::new);
    let mut stream = server.connect();
    let start = Instant::now();
    let text =
        b"GET /_ping HTTP/1.1\r\nX: yyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyy";
    for byte in text.iter().cycle() {
        // A read that times out is the pause between two bytes.
        stream.set_read_timeout(Some(Duration::from_millis(20))).unwrap();
        let mut first = [0; 12];
        match stream.read(&mut first) {
            Ok(n) => {
                assert_eq!(&first[..n], b"HTTP/1.1 408");
                break;
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => panic!("{error}"),
        }
        assert!(start.elapsed() < TIMEOUT, "the server did not time out");
        stream.write_all(&[*byte]).unwrap();
    }
}

#[test]
fn half_closed_clients_are_served_and_closed_ones_released() {
    let server = Server::new();
    let mut stream = server.connect();
    stream.write_all(b"GET /v1.41/info HTTP/1.1\r\n\r\n").unwrap();
    stream.shutdown(Shutdown::Write).unwrap();
    assert!(read_until_closed(&mut stream).contains("\"OperatingSystem\":\"Twin Linux\""));
    for text in [
        "GET /info HTTP/1.1\r\n\r\n",
        "GET /inf",
        "POST /volumes/create HTTP/1.1\r\nContent-Length: 9\r\n\r\n{",
    ] {
        for _ in 0..50 {
            let mut stream = server.connect();
            stream.write_all(text.as_bytes()).unwrap();
        }
        server.assert_ping_succeeds();
    }
    server.assert_ping_succeeds();
}

#[test]
fn excess_connections_are_rejected_until_idle_ones_are_evicted() {
    // Long enough that all clients connect before the first can be evicted.
    let limits =
        Limits { connections: 64, evict_after: Duration::from_secs(5), ..Limits::default() };
    let server = Server::with_engine(limits, FakeEngine::new);
    let mut streams: Vec<_> = (0..200).map(|_| server.connect()).collect();
    let mut refused = 0;
    for stream in streams.drain(64..) {
        let mut stream = stream;
        let response = read_until_closed(&mut stream);
        assert_eq!(status(&response), "503", "{response}");
        assert!(response.contains("too many API connections"), "{response}");
        refused += 1;
    }
    assert_eq!((streams.len(), refused), (64, 136));
    // Idle connections are evicted.
    let start = Instant::now();
    loop {
        let mut stream = server.connect();
        // A rejected connection may be closed before this write.
        let written = stream.write_all(b"GET /_ping HTTP/1.1\r\nConnection: close\r\n\r\n");
        if status(&read_until_closed(&mut stream)) == "200" && written.is_ok() {
            break;
        }
        assert!(start.elapsed() < TIMEOUT, "no idle connection was evicted");
        std::thread::sleep(Duration::from_millis(20));
    }
    // The others still work.
    let last = streams.last_mut().unwrap();
    last.write_all(b"GET /_ping HTTP/1.1\r\nConnection: close\r\n\r\n").unwrap();
    assert_eq!(status(&read_until_closed(last)), "200");
}

#[test]
fn many_clients_at_once_are_all_served() {
    let server = Server::new();
    std::thread::scope(|scope| {
        for _ in 0..40 {
            scope.spawn(|| {
                let mut stream = server.connect();
                for _ in 0..10 {
                    stream.write_all(b"GET /v1.41/services HTTP/1.1\r\n\r\n").unwrap();
                    let response = read_response(&mut stream);
                    assert_eq!(status(&response), "200", "{response}");
                }
            });
        }
    });
}

#[test]
fn followed_log_streams_until_the_client_disconnects() {
    let log = [Some((false, "one\n")), None, Some((false, "two\n"))];
    let server = Server::with_engine(Limits::default(), |dir| FakeEngine::new(dir).with_log(&log));
    let body = "{\"Name\":\"web\",\"TaskTemplate\":{\"ContainerSpec\":{\"Image\":\"x\"}}}";
    let response = server.send_raw(
        format!(
            "POST /services/create HTTP/1.1\r\nContent-Type: application/json\r\n\
             Content-Length: {}\r\nConnection: close\r\n\r\n{body}",
            body.len()
        )
        .as_bytes(),
    );
    assert_eq!(status(&response), "201", "{response}");
    // Open more followers than the connection limit. Each disconnect must free a slot.
    let start = Instant::now();
    let mut served = 0;
    while served < 100 {
        let followers: Vec<_> = (0..30).filter_map(|_| follow_logs(&server)).collect();
        served += followers.len();
        server.assert_ping_succeeds();
        drop(followers);
        assert!(start.elapsed() < TIMEOUT, "disconnected followers were not released");
    }
}

#[test]
fn volume_subpath_cannot_escape_the_volume() {
    let server = Server::new();
    for (subpath, expected) in [("a/../..", "400"), ("/etc", "400"), ("a/..b", "201")] {
        let body = format!(
            "{{\"Name\":\"web\",\"TaskTemplate\":{{\"ContainerSpec\":{{\"Image\":\"x\",\"Mounts\":[{{\
             \"Type\":\"volume\",\"Source\":\"v\",\"Target\":\"/x\",\"VolumeOptions\":{{\"Subpath\":\
             \"{subpath}\"}}}}]}}}}}}"
        );
        let head = "POST /services/create HTTP/1.1\r\nContent-Type: application/json\r\n";
        let length = body.len();
        let create = format!("{head}Connection: close\r\nContent-Length: {length}\r\n\r\n{body}");
        let response = server.send_raw(create.as_bytes());
        assert_eq!(status(&response), expected, "{subpath}: {response}");
        assert_eq!(
            expected == "400",
            response.contains("subpath must be a relative path"),
            "{response}"
        );
    }
}

#[test]
fn stream_limit_leaves_capacity_for_other_requests() {
    let log = [Some((false, "one\n")), None, Some((false, "two\n"))];
    let limits = Limits { streams: 32, ..Limits::default() };
    let server = Server::with_engine(limits, |dir| FakeEngine::new(dir).with_log(&log));
    let body = "{\"Name\":\"web\",\"TaskTemplate\":{\"ContainerSpec\":{\"Image\":\"x\"}}}";
    let head = "POST /services/create HTTP/1.1\r\nContent-Type: application/json\r\n";
    let length = body.len();
    let create = format!("{head}Connection: close\r\nContent-Length: {length}\r\n\r\n{body}");
    assert_eq!(status(&server.send_raw(create.as_bytes())), "201");
    let followers: Vec<_> = (0..80).filter_map(|_| follow_logs(&server)).collect();
    assert_eq!(followers.len(), 32);
    let response = server.send_raw(b"GET /services/web/logs?stdout=1&follow=1 HTTP/1.1\r\n\r\n");
    assert_eq!(status(&response), "503");
    assert!(response.contains("too many streams: 32 followed logs, pulls and loads"), "{response}");
    for path in ["/_ping", "/services", "/services/web/logs?stdout=1&tail=0"] {
        let response =
            server.send_raw(format!("GET {path} HTTP/1.1\r\nConnection: close\r\n\r\n").as_bytes());
        assert_eq!(status(&response), "200", "{path}: {response}");
    }
    drop(followers);
}

/// Follows the log and reads the existing lines. Returns `None` if the server is at capacity.
fn follow_logs(server: &Server) -> Option<UnixStream> {
    let mut stream = server.connect();
    // A rejected connection may be closed before this write.
    stream.write_all(b"GET /services/web/logs?stdout=1&follow=1 HTTP/1.1\r\n\r\n").ok()?;
    let mut text = Vec::new();
    let mut chunk = [0; 1024];
    while !text.ends_with(b"two\n\r\n") {
        let n = stream.read(&mut chunk).unwrap();
        text.extend_from_slice(&chunk[..n]);
        if n == 0 {
            assert_eq!(status(&String::from_utf8(text).unwrap()), "503");
            return None;
        }
    }
    let text = String::from_utf8(text).unwrap();
    assert!(text.contains("application/vnd.docker.multiplexed-stream"), "{text}");
    assert!(text.contains("\r\n\r\nc\r\n\u{1}\0\0\0\0\0\0\u{4}one\n\r\n"), "{text:?}");
    Some(stream)
}
