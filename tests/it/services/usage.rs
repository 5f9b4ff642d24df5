//! Tests container stats and top with skep's and Docker's CLI.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;

use serde_json::Value;

use crate::client::{Docker, cells};
use crate::cluster::Cluster;
use crate::node::{Node, WAIT_TIMEOUT};

/// Holds 8 MiB in a tmpfs and spins. `$0` has an escape sequence that must never reach a terminal.
const BUSY: [&str; 4] =
    ["sh", "-c", "dd if=/dev/zero of=/dev/shm/x bs=1M count=8; while :; do :; done", "\x1b[2J"];

fn percent(cell: &str) -> f64 {
    cell.strip_suffix('%').and_then(|it| it.parse().ok()).unwrap_or_else(|| panic!("{cell:?}"))
}

/// The containers in a node's `/skep/usage`.
fn containers(node: &Node) -> Vec<Value> {
    node.api("/skep/usage")["Containers"].as_array().expect("a list").clone()
}

/// Checks `{{.CPUPerc}}|{{.MemUsage}}|{{.MemPerc}}|{{.PIDs}}` of the busy container.
fn assert_busy(line: &str) {
    let [cpu, memory, memory_percent, pids] = line.trim().split('|').collect::<Vec<_>>()[..] else {
        panic!("{line:?}")
    };
    // The limit is 10%. A loaded host may grant less, and a sample may span two quota periods.
    assert!((2.0..15.0).contains(&percent(cpu)), "{line}");
    assert!(memory.ends_with("MiB / 32MiB"), "{line}");
    assert!((25.0..40.0).contains(&percent(memory_percent)), "{line}");
    assert_eq!(pids, "1", "{line}");
}

#[test]
fn stats_and_top_reach_containers_on_every_node() {
    let cluster = Cluster::swarm(&["worker"]);
    let [manager, worker] = &cluster.nodes[..] else { panic!("two nodes") };
    worker.load_busybox("busybox:test");
    let create = "service create -d --no-resolve-image --name busy --constraint node.role==worker \
                  --limit-cpu 0.1 --limit-memory 32M --restart-condition none busybox:test";
    manager.ok(&[&create.split_whitespace().collect::<Vec<_>>()[..], &BUSY].concat());
    let create =
        "service create -d --name web --constraint node.role==manager -p 8080:80 skep/hello";
    manager.ok(&create.split(' ').collect::<Vec<_>>());
    let task = manager.wait_running("busy", 1).remove(0);
    let id = task["ID"].as_str().expect("id");
    manager.wait("web responds", || manager.get("127.0.0.1:8080"));
    worker.wait("dd has exited", || {
        let busy = containers(worker).pop()?;
        (busy["Memory"].as_u64() > Some(8 << 20) && busy["PIDs"] == 1).then_some(())
    });

    let web = containers(manager).remove(0);
    assert!(web["NetRx"].as_u64() > Some(0) && web["NetTx"].as_u64() > Some(0), "{web}");
    let usage = manager.api("/skep/usage?containers=0");
    let node = |field: &str| usage["Node"][field].as_u64().expect(field);
    assert_eq!(usage.get("Containers"), None);
    assert_eq!(web["MemoryLimit"], node("MemoryTotal"));
    for (part, whole) in [
        ("CPUBusyNanos", "CPUTotalNanos"),
        ("MemoryAvailable", "MemoryTotal"),
        ("DiskAvailable", "DiskTotal"),
    ] {
        assert!(0 < node(part) && node(part) < node(whole), "{usage}");
    }

    // Each of these commands takes a second or two, so they run concurrently.
    let format = "{{.CPUPerc}}|{{.MemUsage}}|{{.MemPerc}}|{{.PIDs}}";
    let stats = ["stats", "--no-stream", "--format", format, "busy.1"];
    let docker = Docker::on(manager);
    std::thread::scope(|scope| {
        scope.spawn(|| assert_busy(&manager.ok(&stats)));
        scope.spawn(|| assert_busy(&docker.ok(&stats)));
        let table = manager.ok(&["stats", "--no-stream", "--no-trunc"]);
        let rows: Vec<_> = table.lines().map(cells).collect();
        assert_eq!((rows.len(), rows[0][8], rows[1][0]), (3, "NODE", id), "{table}");
        assert!(rows[2][1].starts_with("web.1."), "{table}");
    });
    check_top(manager, &docker, &task);
    check_stream(manager, id);
    assert!(manager.fails(&["stats", id]).err.contains("is not running"));
    assert!(manager.fails(&["top", id]).err.contains("is not running"));
    assert!(manager.fails(&["stats", "nothing"]).err.contains("No such container: nothing"));
}

fn check_top(manager: &Node, docker: &Docker, task: &Value) {
    let pid = task["Status"]["ContainerStatus"]["PID"].to_string();
    for table in [manager.ok(&["top", "busy.1"]), docker.ok(&["top", "busy.1"])] {
        let rows: Vec<_> = table.lines().map(cells).collect();
        assert_eq!((rows.len(), &rows[1][..2]), (2, &["root", &pid][..]), "{table}");
        assert!(rows[1][7].ends_with(r"done \u001b[2J"), "{table}");
    }
    let table = manager.ok(&["top", "busy.1", "-o", "comm,pid"]);
    assert_eq!(table.lines().map(cells).collect::<Vec<_>>(), [["COMMAND", "PID"], ["sh", &pid]]);
    assert!(manager.fails(&["top", "busy.1", "-L"]).err.contains("unsupported ps option \"-L\""));
}

/// Checks that each sample repeats the previous one, and that the stream ends with the container.
fn check_stream(manager: &Node, id: &str) {
    let refused = manager.api(&format!("/containers/{id}/stats?one-shot=1"));
    assert_eq!(refused["message"], "cannot have stream=true and one-shot=true");
    let one_shot = manager.api(&format!("/containers/{id}/stats?stream=0&one-shot=1"));
    assert_eq!(one_shot["precpu_stats"]["cpu_usage"]["total_usage"], 0, "{one_shot}");
    assert!(one_shot["networks"]["eth0"]["rx_bytes"].is_u64(), "{one_shot}");

    let mut socket = UnixStream::connect(manager.socket()).expect("socket");
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).expect("timeout");
    write!(socket, "GET /containers/{id}/stats HTTP/1.0\r\nHost: localhost\r\n\r\n").expect("send");
    let lines = BufReader::new(socket).lines().map(|line| line.expect("a line"));
    let mut samples = lines.filter_map(|line| serde_json::from_str::<Value>(&line).ok());
    let (first, second) = (samples.next().expect("a sample"), samples.next().expect("a sample"));
    assert_eq!(
        (&second["preread"], &second["precpu_stats"]),
        (&first["read"], &first["cpu_stats"])
    );
    manager.ok(&["kill", id]);
    let last = samples.take(30).last().expect("a final sample");
    assert_eq!((&last["id"], &last["memory_stats"]), (&id.into(), &serde_json::json!({})));
    manager.wait("the task has failed", || manager.tasks("busy", "failed").pop());
}
