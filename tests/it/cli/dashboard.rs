//! Tests the server of `skep dashboard` against a mock daemon. `tests/long/dashboard/run.sh` tests
//! the page.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::mock::{Mock, Response};
use super::{error_response, ok};

/// Planted in every field that must not reach the browser.
const SECRET: &str = "hunter2";

struct Dashboard {
    process: Child,
    address: String,
    token: String,
}

impl Dashboard {
    fn start(mock: &Mock, args: &[&str]) -> Self {
        let mut command = mock.command(&[&["dashboard"], args].concat());
        let mut process = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut url = String::new();
        BufReader::new(process.stdout.as_mut().unwrap()).read_line(&mut url).unwrap();
        let parts = url.strip_prefix("http://").and_then(|it| it.strip_suffix("/\n"));
        let (address, token) = parts.and_then(|it| it.split_once('/')).expect(&url);
        Self { address: address.to_owned(), token: token.to_owned(), process }
    }

    /// Sends `request` with `TOKEN` replaced.
    fn send(&self, request: &str) -> BufReader<TcpStream> {
        let mut socket = TcpStream::connect(&self.address).unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        socket.write_all(request.replace("TOKEN", &self.token).as_bytes()).unwrap();
        BufReader::new(socket)
    }

    fn open(&self, path: &str) -> BufReader<TcpStream> {
        self.send(&get(&format!("/TOKEN/{path}"), "localhost"))
    }
}

impl Drop for Dashboard {
    fn drop(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }
}

fn get(path: &str, host: &str) -> String {
    format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n\r\n")
}

fn status(response: &mut impl BufRead) -> u16 {
    let line = response.lines().next().unwrap().unwrap();
    line.split(' ').nth(1).unwrap().parse().unwrap()
}

fn text(response: impl Read) -> String {
    std::io::read_to_string(response).unwrap()
}

/// Merges the messages of a state stream until the state is `done`.
fn read_state(stream: &mut impl BufRead, done: impl Fn(&Value) -> bool) -> Value {
    let (mut state, deadline) = (json!({}), Instant::now() + Duration::from_secs(30));
    for line in stream.lines().map(Result::unwrap) {
        assert!(!line.contains(SECRET), "{line}");
        if line.starts_with('{') {
            let sections: serde_json::Map<_, _> = serde_json::from_str(&line).unwrap();
            state.as_object_mut().unwrap().extend(sections);
        }
        if done(&state) {
            return state;
        }
        assert!(Instant::now() < deadline, "incomplete state: {state}");
    }
    panic!("the stream ended: {state}");
}

#[test]
fn requests_need_the_token_and_a_known_host() {
    let mock = Mock::start(Vec::new());
    let dashboard = Dashboard::start(&mock, &["--allow-host", "proxy.example"]);
    assert!(dashboard.address.starts_with("127.0.0.1:"), "{}", dashboard.address);
    // The second one finds the default port taken.
    let other = Dashboard::start(&mock, &[]);
    assert_eq!((dashboard.token.len(), dashboard.token == other.token), (32, false));
    let local = |path: &str| get(path, "localhost");
    for (request, expected) in [
        (get("/TOKEN/", &dashboard.address), 200),
        (get("/TOKEN/main.js?x", "[::1]:9"), 200),
        (get("/TOKEN/", "Proxy.Example:443"), 200),
        (local("/TOKEN"), 302),
        (local("/"), 403),
        (local("/state"), 403),
        (local("//main.js"), 403),
        (local("/TOKEN0/state"), 403),
        (local(&format!("/{}/state", &dashboard.token[..31])), 403),
        (local(&format!("/{}/logs/services/a", other.token)), 403),
        (get("/TOKEN/state", "other.example"), 421),
        (get("/TOKEN/state", "localhost.other.example:80"), 421),
        (get("/TOKEN/state", "192.0.2.1"), 421),
        (get("/TOKEN/state", ""), 421),
        (get("/TOKEN/state", "localhost\r\nHost: localhost"), 400),
        ("GET /TOKEN/state HTTP/1.0\r\n\r\n".to_owned(), 400),
        ("\u{1}\r\n\r\n".to_owned(), 400),
        (local("/TOKEN/state").replace("GET", "POST"), 405),
        (local("/TOKEN/v1.51/secrets"), 404),
        (local("/TOKEN/../mod.rs"), 404),
        (local("/TOKEN/logs/secrets/a"), 404),
        (local("/TOKEN/logs/services/a%3F"), 404),
        (local("/TOKEN/logs/services/../configs"), 404),
        (local(&"/a".repeat(10_000)), 431),
        (get("/TOKEN/", &format!("localhost{}", "\r\nA: b".repeat(64))), 431),
    ] {
        let mut response = dashboard.send(&request);
        assert_eq!(status(&mut response), expected, "{request:.200}");
        let rest = text(response);
        assert!(rest.contains("Content-Security-Policy: default-src 'none'; "), "{rest}");
        assert!(!rest.contains("unsafe-") && rest.contains("Referrer-Policy: no-referrer"));
    }
    assert_eq!(mock.requests().len(), 0, "no stream was opened");
}

#[test]
fn page_is_small_and_self_contained() {
    let mock = Mock::start(Vec::new());
    let dashboard = Dashboard::start(&mock, &["--listen", "0"]);
    let mut total = 0;
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/src/cli/commands/dashboard/page");
    for entry in std::fs::read_dir(folder).unwrap().map(Result::unwrap) {
        let name = entry.file_name().into_string().unwrap();
        let content = std::fs::read_to_string(entry.path()).unwrap();
        assert!(name == "types.js" || text(dashboard.open(&name)).ends_with(&content), "{name}");
        let rest = content.replace("http://www.w3.org/2000/svg", "");
        assert!(!rest.contains("http://") && !rest.contains("https://"), "{name} has a URL");
        total += content.len();
    }
    assert!((10_000..150_000).contains(&total), "{total} bytes");
}

#[test]
fn connections_and_streams_are_bounded() {
    let mock = Mock::start(Vec::new());
    let dashboard = Dashboard::start(&mock, &["--listen", "127.0.0.1:0"]);
    let mut streams: Vec<_> = (0..16).map(|_| dashboard.open("state")).collect();
    assert!(streams.iter_mut().all(|stream| status(stream) == 200));
    assert_eq!(status(&mut dashboard.open("")), 200);
    assert_eq!(status(&mut dashboard.open("logs/tasks/a")), 503);
    let idle: Vec<_> = (0..64).map(|_| dashboard.send("")).collect();
    let responses: Vec<_> = idle.into_iter().map(text).collect();
    // The others were closed for sending nothing.
    let refused = responses.iter().filter(|it| it.starts_with("HTTP/1.1 503")).count();
    assert!((16..=18).contains(&refused), "{refused} connections were refused");
    assert_eq!(status(&mut dashboard.open("")), 200);
}

#[test]
fn invalid_options_are_refused() {
    let mock = Mock::start(Vec::new());
    let dashboard = Dashboard::start(&mock, &["--listen", "localhost:0"]);
    for (option, value, expected) in [
        ("--listen", "pi:80", "expected IP:PORT, IP or PORT"),
        ("--listen", "70000", "expected IP:PORT, IP or PORT"),
        ("--listen", dashboard.address.as_str(), "Choose another address with --listen."),
        ("--allow-host", "https://pi", "without a scheme or port"),
    ] {
        let output = mock.run(&["dashboard", option, value]);
        assert!(output.contains(expected) && output.ends_with("[rc=1]\n"), "{output}");
    }
}

fn cluster_routes() -> Vec<(&'static str, Response)> {
    let labels = json!({"com.docker.stack.namespace": "shop", "auth": SECRET, "name": "web.1.t1"});
    let template = json!({"ContainerSpec": {
        "Image": "web:1@sha256:ab", "Env": [format!("A={SECRET}")], "Args": [SECRET],
        "Labels": labels, "Secrets": [{"SecretName": SECRET}], "Configs": [{"ConfigName": SECRET}],
        "Mounts": [{"Source": SECRET}], "Healthcheck": {"Test": [SECRET]},
    }});
    let spec = json!({"Name": "web", "Labels": labels, "TaskTemplate": template});
    let task = |id, state, error: &str| {
        json!({"ID": id, "ServiceID": "s1", "Slot": 1, "Spec": template, "Labels": labels,
            "DesiredState": "running", "Status": {"State": state, "Err": error}})
    };
    let event = |kind, action: &str, attributes: &Value| {
        format!(
            "{}\n",
            json!({"Type": kind, "Action": action, "Actor": {"Attributes": attributes}})
        )
    };
    let events = [
        event("secret", "create", &json!({"name": SECRET})),
        event("config", "create", &json!({"name": SECRET})),
        event("container", &format!("exec_start: login {SECRET}"), &labels),
        event("container", "start", &labels),
    ];
    let tasks = [
        task("t1", "running", ""),
        task("t2", "rejected", &format!("expanding env failed: expanding \"A={SECRET}\"")),
        task("t3", "rejected", &format!("failed to expand templated secret a: {SECRET}")),
    ];
    let node = json!({"ID": "n1", "Spec": {"Labels": labels}, "Status": {"State": "ready"}});
    let service = json!({"ID": "s1", "Spec": spec, "PreviousSpec": spec, "UpdateStatus": {"State": "updating"}});
    vec![
        ("/events?", Response::Chunks(events.concat().into_bytes())),
        ("/n1/skep/usage", ok(json!({"Node": {"MemoryTotal": 9, "MemoryAvailable": 2}}))),
        ("/n1/skep/warnings", ok(json!({"Warnings": [{"Kind": "port", "Text": "port 53"}]}))),
        ("/nodes", ok(json!([node]))),
        ("/services?", ok(json!([service]))),
        ("/tasks", ok(json!(tasks))),
    ]
}

#[test]
fn state_has_only_allowed_fields_and_is_polled_once_for_all_pages() {
    let mock = Mock::start(cluster_routes());
    let dashboard = Dashboard::start(&mock, &["--listen", "0"]);
    let started = Instant::now();
    let mut pages: Vec<_> = (0..10).map(|_| dashboard.open("state")).collect();
    for page in &mut pages {
        let state = read_state(page, |state| {
            ["/workload", "/usage/n1", "/events/0"].iter().all(|it| state.pointer(it).is_some())
                && state["usage"]["n1"]["health"]["level"] == "warn"
        });
        let service = &state["workload"]["services"][0];
        assert_eq!([&service["stack"], &service["image"]], ["shop", "web:1"]);
        assert_eq!(service["update"]["updated"], 1);
        assert_eq!(state["workload"]["tasks"].as_array().unwrap().len(), 3);
        assert_eq!(state["usage"]["n1"]["memoryUsed"], 7);
        assert_eq!(state["usage"]["n1"]["health"]["reason"], "Port 53.");
        assert_eq!(state["events"][0]["attributes"], json!({"name": "web.1.t1"}));
    }
    // The mock ends each event stream, which adds one poll per second.
    let polls = mock.requests().iter().filter(|it| it.line.ends_with("/nodes")).count();
    assert!(polls as u64 <= 3 + 2 * started.elapsed().as_secs(), "{polls} polls");

    drop(pages);
    let threads = format!("/proc/{}/task", dashboard.process.id());
    while std::fs::read_dir(&threads).unwrap().count() > 1 {
        assert!(started.elapsed() < Duration::from_secs(60), "polling continues without a page");
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn logs_become_bounded_json_lines() {
    let prefix = format!("1970-01-01T00:00:01.5Z auth={SECRET},com.docker.swarm.task.id=t1 ");
    let frame = |stream: u8, text: &[u8]| {
        [&[stream, 0, 0, 0], &u32::try_from(text.len()).unwrap().to_be_bytes(), text].concat()
    };
    let line = |stream, text: &[u8]| frame(stream, &[prefix.as_bytes(), text].concat());
    let frames = [line(1, b"<b> \"a\"\xff\n"), line(2, &[b'x'; 9_000]), frame(3, b"gone\n")];
    let mock = Mock::start(vec![
        ("/services/s1/logs?", Response::Chunks(frames.concat())),
        ("/tasks/tty/logs?", Response::Chunks(format!("{prefix}a b\r\n").into_bytes())),
        ("/tasks/", error_response(404, "no such task")),
    ]);
    let dashboard = Dashboard::start(&mock, &["--listen", "0"]);
    let entry =
        |stderr, text: &str| json!({"time": 1500, "task": "t1", "stderr": stderr, "text": text});
    let long = format!("{}…", "x".repeat(8_192 - prefix.len()));
    let framed = [entry(false, "<b> \"a\"\u{fffd}"), entry(true, &long), json!({"error": "gone"})];
    for (target, expected) in [
        ("services/s1", &framed[..]),
        ("tasks/tty", &[entry(false, "a b"), json!({"end": true})]),
        ("tasks/none", &[json!({"error": "no such task"})]),
    ] {
        let response = text(dashboard.open(&format!("logs/{target}")));
        let lines = response.lines().filter(|line| line.starts_with('{'));
        let messages: Vec<Value> = lines.map(|line| serde_json::from_str(line).unwrap()).collect();
        assert_eq!(messages, expected);
    }
}
