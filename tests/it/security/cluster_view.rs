//! Tests what a service of `compose up` sees through a mounted API socket.
//!
//! The services mount the read-only socket, which never leads to an engine of the test machine.

use std::io::{BufRead, BufReader, Lines, Write};
use std::os::unix::net::UnixStream;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use crate::node::{Node, WAIT_TIMEOUT};
use crate::services::container_names::{DEPLOY, UP, run, start};

const MOUNT: &str = "/var/run/docker-readonly.sock:/api.sock";

type Body = Lines<BufReader<UnixStream>>;

/// The test's path to the socket in a container.
struct Socket(String);

impl Socket {
    fn of(node: &Node, container: &str) -> Self {
        let pid = &node.api(&format!("/containers/{container}/json"))["State"]["Pid"];
        Self(format!("/proc/{pid}/root/api.sock"))
    }

    fn request(&self, request: &str, status: &str) -> Body {
        let mut stream = UnixStream::connect(&self.0).unwrap();
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        stream.write_all(format!("{request} HTTP/1.0\r\nHost: skep\r\n\r\n").as_bytes()).unwrap();
        let mut lines = BufReader::new(stream).lines();
        assert_eq!(lines.next().unwrap().unwrap().split(' ').nth(1), Some(status), "{request}");
        while !lines.next().unwrap().unwrap().is_empty() {}
        lines
    }

    fn get(&self, path: &str) -> Value {
        next(&mut self.request(&format!("GET {path}"), "200"))
    }

    fn names(&self, query: &str) -> String {
        let list = self.get(&format!("/containers/json?{query}"));
        let names =
            list.as_array().unwrap().iter().map(|it| &it["Names"][0].as_str().unwrap()[1..]);
        let mut names: Vec<_> = names.collect();
        names.sort_unstable();
        names.join(" ")
    }
}

fn next(body: &mut Body) -> Value {
    serde_json::from_str(&body.next().unwrap().unwrap()).unwrap()
}

fn keys(object: &Value) -> Vec<&String> {
    object.as_object().unwrap().keys().collect()
}

/// The proxy can reach the address and knows the ports that the socket reports.
fn assert_web_is_reachable(manager: &Node, socket: &Socket) {
    let web = socket.get("/containers/app-web-1/json");
    assert_eq!(keys(&web["Config"]["ExposedPorts"]), ["53/udp", "80/tcp", "81/tcp", "82/tcp"]);
    let networks = &web["NetworkSettings"]["Networks"];
    assert_eq!(keys(networks), ["app_default"]);
    let url = format!("http://{}/", networks["app_default"]["IPAddress"].as_str().unwrap());
    manager.wait("the address is reachable", || {
        let output = manager.skep(&["exec", "app_proxy", "busybox", "wget", "-qO-", &url]);
        (output.out == "hello\n").then_some(())
    });
}

#[test]
fn a_replicated_service_sees_the_containers_and_events_of_all_nodes() {
    let cluster = start(&["worker", "worker"]);
    let manager = &cluster.nodes[0];
    let mut services = format!(
        "
  proxy: {{<<: *base, volumes: ['{MOUNT}']}}
  web:
    <<: *base
    command: [sh, -c, 'echo hello >/tmp/index.html; exec busybox httpd -f -h /tmp']
    ports: ['8080:80']
    expose: [81-82, 53/udp]
    ON_1"
    );
    let up = run(&cluster, UP, &services);
    assert!(
        format!("{up:?}")
            .contains("app_proxy runs on a manager, where its Docker socket grants read"),
        "{up:?}"
    );
    let socket = Socket::of(manager, "app_proxy");
    assert_eq!(socket.names(""), "app-proxy-1 app-web-1");
    let filters =
        r#"{"container":["db"],"event":["start","die","health_status"],"label":["role=db"]}"#;
    let mut events = socket.request(&format!("GET /events?filters={filters}"), "200");
    let mut expect_event = |action: &str| {
        let event = next(&mut events);
        assert_eq!(
            [&event["Action"], &event["scope"], &event["Actor"]["Attributes"]["name"]],
            [action, "local", "db"]
        );
    };
    socket.request("POST /containers/app-web-1/stop", "403");
    assert_web_is_reachable(manager, &socket);

    services.push_str(
        "
  db:
    <<: *base
    container_name: db
    labels: [role=db]
    volumes: [data:/data]
    healthcheck: {test: 'test ! -e /tmp/broken', interval: 200ms, retries: 1}
    ON_2
volumes: {data: {}}",
    );
    run(&cluster, UP, &services);
    expect_event("start");
    expect_event("health_status: healthy");
    for query in [
        "limit=1",
        r#"filters={"health":["healthy"]}"#,
        r#"filters={"since":["app_web"],"name":["db"]}"#,
    ] {
        assert_eq!(socket.names(query), "db", "{query}");
    }
    manager.wait_running("app_db", 1);

    let daemon = Pid::from_raw(cluster.nodes[2].daemon_pid());
    kill(daemon, Signal::SIGSTOP).unwrap();
    assert!(socket.names("").starts_with("app-proxy-1 app-web-1"));
    expect_event("die");
    assert_eq!(socket.names(""), "app-proxy-1 app-web-1");
    kill(daemon, Signal::SIGCONT).unwrap();
    expect_event("start");
    assert_eq!(socket.names(""), "app-proxy-1 app-web-1 db");
    manager.ok(&["exec", "db", "sh", "-c", ": >/tmp/broken"]);
    expect_event("health_status: unhealthy");

    drop(events);
    manager.wait("the subscription ends", || {
        let threads = std::fs::read_dir(format!("/proc/{}/task", manager.daemon_pid())).unwrap();
        let mut names = threads.filter_map(|it| std::fs::read(it.ok()?.path().join("comm")).ok());
        names.all(|name| name != b"api-events\n").then_some(())
    });
}

#[test]
fn the_view_survives_the_loss_of_the_quorum() {
    let mut cluster = start(&["manager", "worker"]);
    let services = format!(
        "\n  proxy: {{<<: *base, volumes: ['{MOUNT}'], ON_0}}\n  web: {{<<: *base, ON_2}}\n  lost: {{<<: *base, ON_1}}"
    );
    run(&cluster, UP, &services);
    let socket = Socket::of(&cluster.nodes[0], "app_proxy");
    let (names, web) = (socket.names(""), socket.get("/containers/app_web/json"));
    assert_eq!(names, "app-lost-1 app-proxy-1 app-web-1");
    cluster.nodes[1].kill_daemon();
    let manager = &cluster.nodes[0];
    manager
        .wait("the quorum is lost", || (manager.skep(&["secret", "ls"]).code != 0).then_some(()));
    assert_eq!(socket.names(""), names);
    let path = format!("/containers/{}/json", web["Id"].as_str().unwrap());
    assert_eq!(socket.get(&path)["Config"], web["Config"]);

    // A manager that starts without a quorum knows no other node until the election.
    cluster.nodes[0].kill_daemon();
    cluster.nodes[0].start_daemon();
    assert_eq!(socket.names(""), "app-proxy-1");
    let filters = r#"{"container":["app-web-1"],"event":["start"]}"#;
    let mut events = socket.request(&format!("GET /events?filters={filters}"), "200");
    cluster.nodes[1].start_daemon();
    assert_eq!(next(&mut events)["Action"], "start");
    assert!(socket.names("").contains("app-web-1"));
}

#[test]
fn other_services_keep_the_view_of_their_node() {
    let cluster = start(&["worker"]);
    let manager = &cluster.nodes[0];
    run(&cluster, UP, "\n  kept: {<<: *base, volumes: [data:/data], ON_1}\nvolumes: {data: {}}");
    let services = format!(
        "
  kept: {{<<: *base, volumes: [data:/data, '{MOUNT}']}}
  placed: {{<<: *base, volumes: ['{MOUNT}'], ON_1}}
  free: {{<<: *base, volumes: ['{MOUNT}']}}
  agent: {{<<: *base, volumes: ['{MOUNT}'], deploy: {{mode: global}}}}
volumes: {{data: {{}}}}"
    );
    let warnings = run(&cluster, UP, &services).err;
    for reason in ["data keeps it on a worker", "constraints exclude all managers"] {
        assert_eq!(warnings.matches(reason).count(), 1, "{warnings}");
    }
    let placement = &manager.api("/services/app_free")["Spec"]["TaskTemplate"]["Placement"];
    assert_eq!(placement["Constraints"], json!(["node.role==manager"]));
    let again = run(&cluster, UP, &services);
    assert!(!format!("{again:?}").contains("Updating"), "{again:?}");

    let services = format!(
        "\n  proxy: {{<<: *base, volumes: ['{MOUNT}'], labels: [traefik.enable=true], ON_0}}"
    );
    let warnings = run(&cluster, DEPLOY, &services).err;
    assert!(warnings.contains("Traefik sees these labels only on its own node"), "{warnings}");
    manager.wait_running("old_proxy", 1);
    let agent = format!("app_agent.{}", cluster.id(0));
    let query = r#"filters={"name":["free","placed"]}"#;
    for (container, expected) in [
        ("app_free", "app-free-1 app-placed-1"),
        ("app_kept", "app-placed-1"),
        ("app_placed", "app-placed-1"),
        (&agent, "app-free-1"),
        ("old_proxy", "app-free-1"),
    ] {
        assert_eq!(Socket::of(manager, container).names(query), expected, "{container}");
    }
}
