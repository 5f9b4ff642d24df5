//! Tests Debian's Docker CLI against a real node, with real containers, ports and logs.

use std::io::{BufRead, BufReader};

use serde_json::{Value, json};

use crate::client::{Docker, cells, row};
use crate::node::Node;

const HOSTNAME_FORMAT: &str = "{{.Description.Hostname}}";

/// Starts a single-node swarm and returns it with a client.
fn start() -> (Node, Docker) {
    let node = Node::swarm();
    let docker = Docker::on(&node);
    (node, docker)
}

/// Creates a service from the bundled image and waits for it to converge.
fn create(docker: &Docker, arguments: &[&str]) -> String {
    let common = ["service", "create", "--no-resolve-image", "--update-monitor", "300ms"];
    docker.ok(&[&common[..], arguments, &["skep/hello"]].concat())
}

/// What `inspect` prints of one object.
fn inspect_one(docker: &Docker, arguments: &[&str]) -> Value {
    let text = docker.ok(arguments);
    let all: Vec<Value> = serde_json::from_str(&text).unwrap_or_else(|err| panic!("{err}: {text}"));
    let [one] = <[Value; 1]>::try_from(all).expect("one object");
    one
}

#[test]
fn version_and_info_of_a_real_node() {
    let (node, docker) = start();
    let version = docker.ok(&["version"]);
    for expected in ["Server: skep", " Engine:", "(minimum version 1.24)", " runc:\n  Version: "] {
        assert!(version.contains(expected), "{expected} is missing in\n{version}");
    }
    let server_version = docker.ok(&["version", "--format", "{{.Server.Version}} {{.Server.Os}}"]);
    assert_eq!(server_version, format!("{} linux\n", env!("CARGO_PKG_VERSION")));

    create(&docker, &["-q", "--name", "web"]);
    let info = docker.run(&["info"]);
    assert_eq!((info.code, &*info.err), (0, ""), "unexpected warnings");
    for expected in [
        " Containers: 1\n  Running: 1\n",
        " Images: 1\n",
        " Swarm: active\n",
        "  Is Manager: true\n",
        "  Managers: 1\n  Nodes: 1\n",
        "  Node Address: 127.0.0.1\n",
        "  Manager Addresses:\n   127.0.0.1:2377\n",
        "  Volume: local\n",
        " Default Runtime: runc\n",
    ] {
        assert!(info.out.contains(expected), "{expected:?} is missing in\n{}", info.out);
    }
    assert!(!info.out.contains("(expected:"), "runc version mismatch:\n{}", info.out);
    let root = docker.ok(&["info", "--format", "{{.DockerRootDir}} {{.Swarm.LocalNodeState}}"]);
    assert_eq!(root, format!("{} active\n", node.data_root().display()));
}

#[test]
fn a_real_node_is_listed_and_inspected() {
    let (_node, docker) = start();
    let name =
        docker.ok(&["node", "inspect", "self", "--format", HOSTNAME_FORMAT]).trim().to_owned();
    let id = docker.ok(&["node", "ls", "-q"]).trim().to_owned();
    assert_eq!(id.len(), 25, "{id}");

    let table = docker.ok(&["node", "ls"]);
    let mut lines = table.lines().map(cells);
    let heading = ["ID", "HOSTNAME", "STATUS", "AVAILABILITY", "MANAGER STATUS", "ENGINE VERSION"];
    assert_eq!(lines.next().expect("a heading"), heading);
    let self_id = format!("{id} *");
    let version = env!("CARGO_PKG_VERSION");
    let line = [&self_id, &name, "Ready", "Active", "Leader", version];
    assert_eq!(lines.next().expect("a node"), line);
    assert_eq!(lines.next(), None);

    let pretty = docker.ok(&["node", "inspect", "--pretty", "self"]);
    for expected in [
        format!("ID:\t\t\t{id}\n"),
        format!("Hostname:              \t{name}\n"),
        "Status:\n State:\t\t\tReady\n Availability:         \tActive\n".to_owned(),
        "Manager Status:\n Address:\t\t127.0.0.1:2377\n Raft Status:\t\tReachable\n".to_owned(),
        " Leader:\t\tYes\n".to_owned(),
        "Platform:\n Operating System:\tlinux\n".to_owned(),
        format!("Engine Version:\t\t{version}\n"),
    ] {
        assert!(pretty.contains(&expected), "{expected:?} is missing in\n{pretty}");
    }
    // `info` and `node inspect` list the same drivers.
    let networks = docker.ok(&["network", "ls", "--format", "{{.Name}} {{.Driver}} {{.Scope}}"]);
    let names = [
        "bridge bridge local",
        "docker_gwbridge bridge local",
        "host host local",
        "ingress overlay swarm",
        "none null local",
    ];
    assert_eq!(networks.lines().collect::<Vec<_>>(), names);
    for kind in ["Log", "Network", "Volume"] {
        let template = format!("{{{{range .Plugins.{kind}}}}}{{{{.}}}} {{{{end}}}}");
        let names = docker.ok(&["info", "--format", &template]);
        let names: Vec<&str> = names.split_whitespace().collect();
        let line = format!(" {kind}:\t\t{}\n", names.join(", "));
        assert!(!names.is_empty() && pretty.contains(&line), "{line:?} is missing in\n{pretty}");
    }
}

#[test]
fn attached_create_converges_and_serves_requests() {
    let (node, docker) = start();
    let out = create(
        &docker,
        &["--name", "web", "--replicas", "2", "-p", "8080:80", "-e", "A=1", "-e", "B=two words"],
    );
    let mut lines = out.lines();
    let id = lines.next().expect("an id");
    assert_eq!(id.len(), 25, "{out}");
    assert!(out.contains("overall progress: 2 out of 2 tasks\n"), "{out}");
    let last = lines.next_back().expect("a final line");
    assert!(last.starts_with("verify: Service ") && last.ends_with("converged"), "{out}");
    assert!(node.get("127.0.0.1:8080").is_some_and(|body| body.starts_with("Hello from ")));

    let table = docker.ok(&["service", "ls"]);
    let mut lines = table.lines().map(cells);
    let heading = ["ID", "NAME", "MODE", "REPLICAS", "IMAGE", "PORTS"];
    assert_eq!(lines.next().expect("a heading"), heading);
    let line = [&id[..12], "web", "replicated", "2/2", "skep/hello:latest", "*:8080->80/tcp"];
    assert_eq!(lines.next().expect("a service"), line);
    assert_eq!(lines.next(), None);

    let hostname =
        docker.ok(&["node", "inspect", "self", "--format", HOSTNAME_FORMAT]).trim().to_owned();
    let table = docker.ok(&["service", "ps", "web"]);
    let heading = cells(table.lines().next().expect("a heading"));
    let columns =
        ["ID", "NAME", "IMAGE", "NODE", "DESIRED STATE", "CURRENT STATE", "ERROR", "PORTS"];
    assert_eq!(heading, columns);
    assert_eq!(table.lines().count(), 3, "{table}");
    for name in ["web.1", "web.2"] {
        let cells = row(&table, 1, name);
        assert_eq!(cells[2..5], ["skep/hello:latest", &hostname, "Running"], "{table}");
        assert!(cells[5].starts_with("Running ") && cells[5].ends_with(" ago"), "{table}");
        assert_eq!(cells.len(), 6, "expected no error and no port:\n{table}");
    }

    let service = inspect_one(&docker, &["service", "inspect", "web"]);
    assert_eq!(service["ID"], id);
    assert_eq!(service["Spec"]["Mode"], json!({"Replicated": {"Replicas": 2}}));
    let container = &service["Spec"]["TaskTemplate"]["ContainerSpec"];
    assert_eq!(container["Image"], "skep/hello:latest");
    assert_eq!(container["Env"], json!(["A=1", "B=two words"]));
    let port = json!([{"Protocol": "tcp", "TargetPort": 80, "PublishedPort": 8080,
        "PublishMode": "ingress"}]);
    assert_eq!(service["Endpoint"]["Ports"], port);
    let pretty = docker.ok(&["service", "inspect", "--pretty", "web"]);
    for expected in [
        &*format!("\nID:\t\t{id}\nName:\t\tweb\n"),
        "Service Mode:\tReplicated\n Replicas:\t2\n",
        "UpdateConfig:\n Parallelism:\t1\n On failure:\tpause\n Monitoring Period: 300ms\n",
        "ContainerSpec:\n Image:\t\tskep/hello:latest\n",
        " Env:\t\tA=1 B=two words \n",
        "Endpoint Mode:\tvip\nPorts:\n PublishedPort = 8080\n  Protocol = tcp\n",
    ] {
        assert!(pretty.contains(expected), "{expected:?} is missing in\n{pretty}");
    }
}

#[test]
fn a_service_is_scaled_updated_and_removed() {
    let (node, docker) = start();
    create(&docker, &["-q", "--name", "web", "-p", "8080:80", "-e", "A=1"]);
    let out = docker.ok(&["service", "scale", "web=3"]);
    assert!(out.starts_with("web scaled to 3\n"), "{out}");
    assert!(out.contains("overall progress: 3 out of 3 tasks\n"), "{out}");
    assert_eq!(row(&docker.ok(&["service", "ls"]), 1, "web")[3], "3/3");
    assert_eq!(docker.ok(&["service", "scale", "-d", "web=1"]), "web scaled to 1\n");
    let before = node.wait_running("web", 1);

    let out = docker.ok(&["service", "update", "--env-add", "B=2", "web"]);
    assert!(out.starts_with("web\n") && out.contains("1 out of 1 tasks"), "{out}");
    // The client and the manager monitor the new task on independent timers.
    let env = "{{.Spec.TaskTemplate.ContainerSpec.Env}} {{.UpdateStatus.State}}";
    node.wait("the update is completed", || {
        let now = docker.ok(&["service", "inspect", "-f", env, "web"]);
        // Docker's client puts the two in any order.
        matches!(now.as_str(), "[A=1 B=2] completed\n" | "[B=2 A=1] completed\n").then_some(())
    });
    assert_ne!(node.wait_running("web", 1)[0]["ID"], before[0]["ID"], "the task was replaced");
    let pretty = docker.ok(&["service", "inspect", "--pretty", "web"]);
    for expected in
        ["UpdateStatus:\n State:\t\tcompleted\n Started:\t", " Message:\tupdate completed\n"]
    {
        assert!(pretty.contains(expected), "{expected:?} is missing in\n{pretty}");
    }
    let table = docker.ok(&["service", "ps", "-f", "desired-state=shutdown", "web"]);
    let old = row(&table, 4, "Shutdown");
    assert!(old[5].starts_with("Shutdown "), "{table}");
    let table = docker.ok(&["service", "ps", "web"]);
    assert!(table.contains("  \\_ web.1  "), "old tasks must be nested:\n{table}");

    let out = docker.ok(&["service", "rollback", "-d", "web"]);
    assert_eq!(out, "web\n");
    let env = "{{.Spec.TaskTemplate.ContainerSpec.Env}}";
    assert_eq!(docker.ok(&["service", "inspect", "-f", env, "web"]), "[A=1]\n");
    assert_eq!(docker.ok(&["service", "rm", "web"]), "web\n");
    assert_eq!(docker.ok(&["service", "ls", "-q"]), "");
    node.wait("no task is left", || {
        node.api("/tasks").as_array().is_some_and(Vec::is_empty).then_some(())
    });
}

#[test]
fn the_logs_of_real_containers() {
    let (node, docker) = start();
    node.load_busybox("busybox:test");
    let script = "i=0; while :; do i=$((i+1)); echo line $i; sleep 0.2; done";
    docker.ok(&[
        "service",
        "create",
        "-d",
        "--no-resolve-image",
        "--name",
        "talk",
        "busybox:test",
        "sh",
        "-c",
        script,
    ]);
    let task = node.wait_running("talk", 1);
    let task = task[0]["ID"].as_str().expect("an id");
    let hostname =
        docker.ok(&["node", "inspect", "self", "--format", HOSTNAME_FORMAT]).trim().to_owned();
    let prefix = format!("talk.1.{}@{hostname}    | ", &task[..12]);
    let logs = node.wait("three lines", || {
        let logs = docker.ok(&["service", "logs", "talk"]);
        (logs.lines().count() >= 3).then_some(logs)
    });
    for (line, number) in logs.lines().zip(1..) {
        assert_eq!(line, format!("{prefix}line {number}"));
    }
    let tail = docker.ok(&["service", "logs", "--tail", "2", "talk"]);
    assert_eq!(tail.lines().count(), 2, "{tail}");
    assert!(tail.lines().all(|line| line.starts_with(&prefix)), "{tail}");
    assert_eq!(
        docker.ok(&["service", "logs", "--raw", "-t", task]).split(' ').nth(1),
        Some("line")
    );

    // With `-f`, new lines arrive until the client is killed.
    let mut follow = docker.spawn(&["service", "logs", "-f", "--tail", "1", "talk"]);
    let mut lines = BufReader::new(follow.stdout.take().expect("a pipe")).lines();
    let mut number = || {
        let line = lines.next().expect("more lines").expect("text");
        let number = line.strip_prefix(&prefix).and_then(|line| line.strip_prefix("line "));
        number.and_then(|text| text.parse::<u64>().ok()).unwrap_or_else(|| panic!("{line}"))
    };
    let first = number();
    assert!(first > 1, "only the tail is shown: {first}");
    for next in first + 1..first + 4 {
        assert_eq!(number(), next);
    }
    follow.kill().expect("kill");
    follow.wait().expect("wait");
    assert_eq!(docker.ok(&["service", "rm", "talk"]), "talk\n");
}

#[test]
fn real_node_rejects_invalid_requests() {
    let (_node, docker) = start();
    create(&docker, &["-q", "--name", "web", "-p", "8080:80"]);
    let before = docker.ok(&["service", "inspect", "web"]);
    let rpc_error = "Error response from daemon: rpc error: code = ";
    for (arguments, expected) in [
        (&["service", "ps", "missing"][..], "no such service: missing\n".to_owned()),
        (
            &["service", "create", "--no-resolve-image", "--name", "web", "skep/hello"],
            format!(
                "{rpc_error}AlreadyExists desc = name conflicts with an existing object: service \
                 web already exists\n"
            ),
        ),
        (
            &["service", "create", "--no-resolve-image", "--name", "a b", "skep/hello"],
            format!(
                "{rpc_error}InvalidArgument desc = name must be valid as a DNS name component\n"
            ),
        ),
        (&["service", "logs", "missing"], "no such task or service: missing\n".to_owned()),
        (
            &["service", "ls", "-f", "bogus=1"],
            "Error response from daemon: invalid filter 'bogus'\n".to_owned(),
        ),
        (
            &["swarm", "init"],
            "Error response from daemon: This node is already part of a swarm. Use \"skep leave\" \
             to leave this swarm and join another one.\n"
                .to_owned(),
        ),
    ] {
        assert_eq!(docker.fails(arguments), expected, "{arguments:?}");
    }
    // The wording of these errors depends on the client version.
    for arguments in [
        &["service", "rm", "missing"][..],
        &["service", "scale", "missing=1"],
        &["service", "update", "missing"],
        &["service", "inspect", "missing"],
        &["service", "rollback", "missing"],
        &["node", "inspect", "missing"],
    ] {
        let error = docker.fails(arguments);
        let is_plain_error = error.contains("missing") && !error.contains("rpc error");
        assert!(is_plain_error, "{arguments:?}: {error}");
    }
    let table = docker.run(&["service", "ps", "web", "missing"]);
    assert_eq!((table.code, &*table.err), (1, "no such service: missing\n"));
    assert_eq!(row(&table.out, 1, "web.1")[4], "Running", "existing tasks are still listed");
    assert_eq!(docker.ok(&["service", "inspect", "web"]), before, "the service changed");
}
