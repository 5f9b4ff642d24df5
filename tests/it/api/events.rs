//! Tests the event stream with slow clients and clients that disconnect.

use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use skep_api::front::Limits;
use skep_api::server::WORKERS_MAX;
use skep_daemon::engine::node::LocalNode;
use skep_model::event::{Event, Kind, Scope};

use super::Server;
use super::fake_engine::FakeEngine;

const TIMEOUT: Duration = Duration::from_secs(30);

const LAST_CHUNK: &str = "0\r\n\r\n";

/// Subscribes and reads the response head. Returns `None` if the server is at its stream limit.
fn subscribe(server: &Server, query: &str) -> Option<BufReader<UnixStream>> {
    let mut stream = UnixStream::connect(&server.socket).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let request = format!("GET /events?{query} HTTP/1.1\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).ok()?;
    let mut stream = BufReader::new(stream);
    let lines = (&mut stream).lines().map(Result::unwrap);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    assert!(head[0].contains(" 200 ") || head[0].contains(" 503 "), "{head:?}");
    head[0].contains(" 200 ").then_some(stream)
}

#[test]
fn subscriber_that_does_not_read_is_disconnected_and_delays_no_other() {
    let mut log = None;
    let server = Server::with_engine(Limits::default(), |dir| {
        let engine = FakeEngine::new(dir);
        log = Some(Arc::clone(engine.events()));
        engine
    });
    let (log, slow) = (log.unwrap(), subscribe(&server, "").unwrap());
    let fast = subscribe(&server, "").unwrap().lines().map(Result::unwrap);
    let mut fast = fast.filter(|line| line.starts_with('{'));
    // 8 MB exceed the socket buffers and the ring.
    let (count, label) = (400, "x".repeat(20_000));
    for id in 0..count {
        log.publish([Event::new(Kind::Volume, Scope::Local, "create", &id).with("label", &label)]);
        assert!(fast.next().unwrap().contains(&format!(r#""ID":"{id}""#)));
    }
    let received = io::read_to_string(slow).unwrap();
    assert!(!received.ends_with(LAST_CHUNK), "the client must notice the loss");
    let events: Vec<&str> = received.lines().filter(|line| line.starts_with('{')).collect();
    assert!((1..count).contains(&events.len()));
    for (id, event) in events.iter().enumerate() {
        assert!(event.contains(&format!(r#""ID":"{id}""#)), "gap at event {id}");
    }
}

#[test]
fn idle_streams_end_at_until_and_when_their_clients_disconnect() {
    let server = Server::new();
    let until = SystemTime::now() + Duration::from_millis(300);
    let query = format!("until={:.9}", until.duration_since(UNIX_EPOCH).unwrap().as_secs_f64());
    assert_eq!(io::read_to_string(subscribe(&server, &query).unwrap()).unwrap(), LAST_CHUNK);
    assert!(SystemTime::now() >= until);
    // If the handlers of closed connections kept waiting, the last clients would get no response.
    let deadline = Instant::now() + TIMEOUT;
    for _ in 0..WORKERS_MAX + 2 {
        while subscribe(&server, "").is_none() {
            assert!(Instant::now() < deadline, "closed streams still count towards the limit");
            crate::node::pause();
        }
    }
}
