//! Tests the container commands of skep and of Docker's CLI, on a manager and on a worker.

use std::io::Read;
use std::process::Stdio;
use std::time::Duration;

use serde_json::{Value, json};

use crate::client::Docker;
use crate::cluster::Cluster;
use crate::node::{Node, SKEP};

/// Prints to both streams, reports SIGUSR1, and exits with 3 at SIGTERM.
const SCRIPT: &str = "trap 'exit 3' TERM; trap 'echo usr1' USR1; echo out; echo err >&2; while :; do sleep 0.1; done";

/// A manager and a worker, with one task of the service `web` on the worker. Returns its ID.
fn start() -> (Cluster, String) {
    let cluster = Cluster::swarm(&["worker"]);
    cluster.nodes.iter().for_each(|node| node.load_busybox("busybox:test"));
    let manager = &cluster.nodes[0];
    manager.ok(&["network", "create", "-d", "overlay", "front"]);
    let flags = format!(
        "service create -d --name web --network front --constraint node.id=={} --restart-delay 10ms \
         --container-label tier=a -e SLOT={{{{.Task.Slot}}}} --mount src=data,dst=/data \
         -p mode=host,target=80,published=8080 --limit-memory 64m --health-cmd true \
         --health-interval 200ms busybox:test sh -c",
        cluster.id(1)
    );
    manager.ok(&flags.split(' ').chain([SCRIPT]).collect::<Vec<_>>());
    let id = running_task(manager, "");
    (cluster, id)
}

/// Waits for a running task of `web` other than `previous`.
fn running_task(manager: &Node, previous: &str) -> String {
    manager.wait("a new task runs", || {
        let tasks = manager.tasks("web", "running");
        tasks
            .iter()
            .filter_map(|task| task["ID"].as_str())
            .find(|id| *id != previous)
            .map(str::to_owned)
    })
}

fn check_inspection(container: &Value, id: &str) {
    for (pointer, expected) in [
        ("/Id", json!(id)),
        ("/Name", json!(format!("/web.1.{id}"))),
        ("/Path", json!("sh")),
        ("/State/Status", json!("running")),
        ("/State/Health/Status", json!("healthy")),
        ("/State/Health/Log/0/ExitCode", json!(0)),
        ("/Config/Hostname", json!(id[..12])),
        ("/Config/Env/2", json!("SLOT=1")),
        ("/Config/Labels/tier", json!("a")),
        ("/Config/Labels/com.docker.swarm.service.name", json!("web")),
        ("/HostConfig/Memory", json!(64 << 20)),
        ("/Mounts/0/Name", json!("data")),
        ("/NetworkSettings/Ports/80~1tcp/0/HostPort", json!("8080")),
    ] {
        assert_eq!(container.pointer(pointer), Some(&expected), "{pointer} of {container}");
    }
    let text = |pointer| container.pointer(pointer).and_then(Value::as_str).unwrap();
    assert!(text("/State/StartedAt") > text("/Created"), "{container}");
    assert!(text("/Image").starts_with("sha256:"), "{container}");
    assert!(text("/Mounts/0/Source").ends_with("/volumes/data/_data"), "{container}");
    text("/NetworkSettings/Networks/front/IPAddress").parse::<std::net::Ipv4Addr>().unwrap();
    assert!(container["State"]["Pid"].as_i64().unwrap() > 0, "{container}");
}

fn check_filters(manager: &Node, node_id: &str, id: &str) {
    for (matching, other) in [
        ("name=^/web.1", "name=^/db"),
        ("label=tier=a", "label=tier=b"),
        ("health=healthy", "health=none"),
        ("status=running", "status=exited"),
        ("ancestor=busybox:test", "ancestor=nginx"),
        ("network=front", "network=back"),
        ("volume=/data", "volume=other"),
        ("publish=8000-8080", "publish=8080/udp"),
        ("expose=80", "expose=8080"),
        (&format!("node={node_id}"), "node=self"),
    ] {
        assert_eq!(manager.ok(&["ps", "-q", "-f", matching]), id[..12], "{matching}");
        assert_eq!(manager.ok(&["ps", "-q", "-f", other]), "", "{other}");
    }
    assert!(manager.fails(&["ps", "-f", "status=up"]).err.contains("invalid filter 'status=up'"));
}

#[test]
fn containers_are_listed_and_inspected_on_every_node() {
    let (mut cluster, id) = start();
    let (name, node_id) = (format!("web.1.{id}"), cluster.id(1));
    let [manager, worker] = &cluster.nodes[..] else { panic!("two nodes") };
    for node in [manager, worker] {
        let docker = Docker::on(node);
        for key in [&id, &id[..12], &name, "web.1"] {
            let json: Value = serde_json::from_str(&docker.ok(&["inspect", key])).unwrap();
            check_inspection(&json[0], &id);
        }
        let template = "{{.Status.State}} {{.NodeID}} [{{.Status.Err}}]";
        assert_eq!(
            docker.ok(&["inspect", "-f", template, &id]).trim(),
            format!("running {node_id} []")
        );
        assert_eq!(node.ok(&["inspect", "-f", "{{.State.Health.Status}}", &name]), "healthy");
        assert_eq!(node.ok(&["inspect", "-f", "{{.Driver}}", "front"]), "overlay");
        assert_eq!(docker.ok(&["exec", &id[..12], "hostname"]).trim(), &id[..12]);
        for logs in [docker.run(&["logs", &name]), node.skep(&["logs", &id[..12]])] {
            assert_eq!((logs.out.as_str(), logs.err.as_str()), ("out\n", "err\n"));
        }
        let listed = node.ok(&["ps", "--format", "{{.Names}} {{.Ports}} {{.Networks}} {{.State}}"]);
        assert_eq!(listed, format!("{name} 0.0.0.0:8080->80/tcp front running"));
        assert!(docker.fails(&["inspect", "nothing"]).to_lowercase().contains("no such object"));
        assert!(node.fails(&["inspect", "nothing"]).err.contains("No such object: nothing"));
    }
    let docker = Docker::on(worker);
    assert!(docker.ok(&["ps"]).contains("(healthy)"));
    assert_eq!(
        Docker::on(manager).ok(&["ps", "-q"]).trim(),
        "",
        "Docker's list is that of one node"
    );
    check_filters(manager, &node_id, &id);
    // More concurrent requests than a shim accepts clients.
    std::thread::scope(|scope| {
        for _ in 0..24 {
            scope.spawn(|| {
                for _ in 0..20 {
                    check_inspection(&worker.api(&format!("/containers/{name}/json")), &id);
                }
            });
        }
    });
    // A service's name is not an ID prefix.
    let prefix = &id[..3];
    manager.ok(&[
        "service",
        "create",
        "-d",
        "--name",
        prefix,
        "--constraint",
        "node.id==x",
        "skep/hello",
    ]);
    manager.wait("the service has a task", || manager.tasks(prefix, "pending").pop());
    assert!(manager.fails(&["stop", prefix]).err.contains("No such container"));
    assert!(docker.run(&["run", "busybox:test"]).err.contains("use `skep run`"));

    // Without the worker's daemon, a manager still knows the task's state.
    cluster.nodes[1].stop_daemon();
    let manager = &cluster.nodes[0];
    assert_eq!(manager.ok(&["inspect", "-f", "{{.State.Status}}", &name]), "running");
    assert!(manager.fails(&["logs", &name]).err.contains("is not available"));
}

#[test]
fn a_stopped_container_is_replaced_and_keeps_its_exit_code() {
    let (cluster, first) = start();
    let manager = &cluster.nodes[0];
    let docker = Docker::on(manager);
    let state =
        |id: &str| manager.ok(&["inspect", "-f", "{{.State.Status}} {{.State.ExitCode}}", id]);
    docker.ok(&["kill", "-s", "USR1", &first]);
    manager.wait("the signal arrives", || {
        manager.ok(&["logs", &first]).contains("usr1").then_some(())
    });
    assert!(manager.fails(&["kill", "-s", "NOPE", &first]).err.contains("invalid signal: NOPE"));
    docker.ok(&["stop", &first]);
    assert_eq!(state(&first), "exited 3");
    assert!(docker.fails(&["kill", &first]).contains("is not running"));
    let refusal = Docker::on(&cluster.nodes[1]).fails(&["start", &first]);
    assert!(refusal.contains("service update --force web"), "{refusal}");

    let second = running_task(manager, &first);
    let counts = "{{.Containers}} {{.ContainersRunning}} {{.ContainersStopped}}";
    assert_eq!(cluster.nodes[1].ok(&["info", "-f", counts]), "2 1 1");
    assert_eq!(manager.ok(&["restart", "-s", "USR1", "-t", "0", "web.1"]), "web.1");
    assert_eq!(state(&second), "exited 137");
    let third = running_task(manager, &second);
    assert_eq!(manager.ok(&["ps", "-aq", "-f", "exited=3"]), first[..12]);

    manager.ok(&["service", "update", "-d", "--restart-condition", "none", "web"]);
    let fourth = running_task(manager, &third);
    assert!(cluster.nodes[1].fails(&["restart", &fourth]).err.contains("might not replace"));
    assert_eq!(state(&fourth), "running 0");
}

#[test]
fn a_slow_reader_gets_all_output_from_another_node() {
    let (cluster, id) = start();
    // More than the local buffers hold, but little enough that the worker finishes and disconnects.
    let children = [300_000, 400_000, 500_000, 600_000].map(|bytes| {
        let mut exec = cluster.nodes[0].command(SKEP);
        exec.args(["exec", &id, "head", "-c", &bytes.to_string(), "/dev/zero"]);
        (exec.stdout(Stdio::piped()).spawn().unwrap(), bytes)
    });
    // The reader pauses until two keepalives have met the closed connection.
    std::thread::sleep(Duration::from_secs(7));
    for (mut child, bytes) in children {
        let mut output = Vec::new();
        child.stdout.take().unwrap().read_to_end(&mut output).unwrap();
        assert_eq!((output.len(), child.wait().unwrap().code()), (bytes, Some(0)));
    }
}
