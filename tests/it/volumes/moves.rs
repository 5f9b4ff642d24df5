//! Volumes move between nodes with their services, and a failed move leaves them where they were.

use std::fs;
use std::path::PathBuf;

use crate::cluster::{Cluster, address, task_nodes};
use crate::node::{CommandOutput, Node};

/// Appends to a log while it runs, and once more when it stops. It exits only once `hold` is gone.
const WRITER: &str = "trap 'while [ -e /data/hold ]; do sleep 0.1; done; echo stop >>/data/log; exit' \
    TERM; echo start >>/data/log; sleep 1000 & wait";

pub(crate) fn try_run(node: &Node, line: &str) -> CommandOutput {
    node.skep(&line.split(' ').collect::<Vec<_>>())
}

pub(crate) fn run(node: &Node, line: &str) -> CommandOutput {
    let output = try_run(node, line);
    assert_eq!(output.code, 0, "{line}: {output:?}");
    output
}

pub(crate) fn assert_fails(node: &Node, line: &str, reason: &str) {
    let output = try_run(node, line);
    assert!(output.code != 0 && output.err.contains(reason), "{line}: {output:?}");
}

pub(crate) fn file(node: &Node, volume: &str, name: &str) -> PathBuf {
    node.data_root().join("volumes").join(volume).join("_data").join(name)
}

/// Waits until `db` runs on node `n`, and its log shows that each of `starts` tasks saw the last
/// write of the previous one.
pub(crate) fn wait_for_writer(cluster: &Cluster, n: usize, starts: usize) {
    let expected = vec!["start\n"; starts].join("stop\n");
    cluster.nodes[0].wait(&format!("start {starts} on node {n}"), || {
        let log = fs::read_to_string(file(&cluster.nodes[n], "data", "log")).ok()?;
        (log == expected && task_nodes(&cluster.nodes[0], "db") == [cluster.id(n)]).then_some(())
    });
}

fn wait_for_phase(manager: &Node, phase: &str) {
    manager.wait(phase, || {
        let moves = manager.api("/skep/volume-moves");
        (moves["Moves"].as_array()?.last()?["Phase"] == phase).then_some(())
    });
}

/// A manager and two workers. The service `db` has the volumes `data` and `wal` on the first worker.
pub(crate) fn writer_on_a_worker() -> Cluster {
    let cluster = Cluster::swarm(&["worker", "worker"]);
    let manager = &cluster.nodes[0];
    cluster.nodes.iter().for_each(|node| node.load_busybox("busybox"));
    let set_others = |availability: &str| {
        for n in [0, 2] {
            run(manager, &format!("node update --availability {availability} {}", cluster.id(n)));
        }
    };
    set_others("pause");
    let create = "service create -d --no-resolve-image --name db --stop-grace-period 5m --mount \
        src=data,dst=/data --mount src=wal,dst=/wal busybox sh -c";
    manager.ok(&create.split(' ').chain([WRITER]).collect::<Vec<_>>());
    wait_for_writer(&cluster, 1, 1);
    assert_fails(manager, &format!("volume move data {}", cluster.id(2)), "accepts no tasks");
    set_others("active");
    cluster
}

#[test]
fn a_volume_moves_with_its_service_and_a_drain_moves_all() {
    let mut cluster = writer_on_a_worker();
    let [_, first, second] = [0, 1, 2].map(|n| cluster.id(n));
    let manager = &cluster.nodes[0];
    assert_fails(manager, &format!("volume move dat {second}"), "no node has a current copy");
    assert_fails(manager, "volume move data nowhere", "node nowhere not found");
    assert_fails(manager, "volume move --cancel data", "is not moving");

    // A refusal by the target does not disturb the task.
    run(&cluster.nodes[2], "volume create wal");
    fs::write(file(&cluster.nodes[2], "wal", "precious"), "x").unwrap();
    assert_fails(manager, &format!("volume move data {second}"), "The data is still on");
    assert!(file(&cluster.nodes[2], "wal", "precious").exists());
    run(&cluster.nodes[2], "volume rm wal");
    wait_for_writer(&cluster, 1, 1);

    // A cancelled move restarts the task on the source.
    let hold = file(&cluster.nodes[1], "data", "hold");
    fs::write(&hold, "").unwrap();
    run(manager, &format!("volume move --detach data {second}"));
    wait_for_phase(manager, "stopping");
    assert!(run(manager, "service ps --no-trunc db").out.contains("is moving from"));
    assert!(run(manager, "volume ls --cluster").out.contains("MOVING TO"));
    run(manager, "volume move --cancel wal");
    fs::remove_file(&hold).unwrap();
    wait_for_writer(&cluster, 1, 2);
    wait_for_phase(manager, "failed");
    assert!(run(manager, "volume move --list").out.contains("it was cancelled"));

    // A restarted leader resumes a move without the CLI.
    fs::write(&hold, "").unwrap();
    run(manager, &format!("volume move --detach data {second}"));
    wait_for_phase(manager, "stopping");
    cluster.nodes[0].kill_daemon();
    fs::remove_file(&hold).unwrap();
    cluster.nodes[0].start_daemon();
    let manager = &cluster.nodes[0];
    wait_for_writer(&cluster, 2, 3);
    wait_for_phase(manager, "completed");
    assert_eq!(cluster.nodes[1].ok(&["volume", "ls", "-q"]), "");

    // A drain also moves a volume without a service, and names the one that it cannot move.
    let device = cluster.nodes[2].data_root().join("volumes");
    run(&cluster.nodes[2], "volume create spare");
    fs::write(file(&cluster.nodes[2], "spare", "kept"), "x").unwrap();
    let bind = format!("volume create -o type=none -o o=bind -o device={} usb", device.display());
    run(&cluster.nodes[2], &bind);
    manager.wait("the volumes", || {
        run(manager, "volume ls --cluster -q").out.contains("spare\nusb").then_some(())
    });
    let drain =
        format!("node update --availability drain --move-volumes --move-to {first} {second}");
    let drained = try_run(manager, &drain);
    let stayed = drained.err.split_once("still has volumes:\n").map(|(_, stayed)| stayed.trim());
    let names_only_usb = stayed.is_some_and(|it| it.contains("usb") && it.lines().count() == 1);
    assert!(drained.code == 1 && names_only_usb, "{drained:?}");
    assert!(!drained.err.contains("will wait"), "{drained:?}");
    wait_for_writer(&cluster, 1, 4);
    assert!(file(&cluster.nodes[1], "spare", "kept").exists());
    assert_eq!(cluster.nodes[2].ok(&["volume", "ls", "-q"]), "usb");
    manager.wait("the coordinator's threads to exit", || {
        let threads = fs::read_dir(format!("/proc/{}/task", manager.daemon_pid())).unwrap();
        let mut names =
            threads.filter_map(|it| fs::read_to_string(it.ok()?.path().join("comm")).ok());
        (!names.any(|name| name.starts_with("volume-move"))).then_some(())
    });
}

#[test]
fn a_move_prepares_the_target_and_leaves_a_full_disk() {
    let mut cluster = Cluster::from_nodes(vec![Node::start(), Node::start_on_small_disk(96 << 20)]);
    let (manager, worker) = (&cluster.nodes[0], &cluster.nodes[1]);
    manager.ok(&["init", "--advertise-addr", &address(0)]);
    worker.ok(&["join", "--token", &manager.ok(&["join-token", "-q", "worker"]), &address(0)]);
    cluster.wait_state(0, 1, "ready");
    let [large, small] = [0, 1].map(|n| cluster.id(n));
    worker.load_busybox("127.0.0.1:1/app");
    run(manager, &format!("node update --availability pause {large}"));
    let bound = manager.data_root().with_file_name("bound");
    fs::create_dir(&bound).unwrap();
    let create = format!(
        "service create --no-resolve-image --name db --stop-grace-period 1s --restart-delay 1s \
         --label skep.shared-binds=true \
         --mount src=data,dst=/data --mount type=bind,src={},dst=/bound 127.0.0.1:1/app sleep 999",
        bound.display()
    );
    run(manager, &create);
    let running = || manager.wait_running("db", 1)[0]["ID"].clone();
    let (first, to_large) = (running(), format!("volume move data {large}"));

    // No node can serve the image, so the move fails while the task still runs.
    let (images, hidden) = (worker.data_root().join("images/blobs"), worker.data_root().join("x"));
    fs::rename(&images, &hidden).unwrap();
    run(manager, &format!("node update --availability active {large}"));
    assert_fails(manager, &to_large, "cannot fetch image 127.0.0.1:1/app");
    assert_eq!(running(), first);
    fs::rename(&hidden, &images).unwrap();

    // The target fetches the image from the source, whose disk is full.
    let ballast = worker.data_root().join("ballast");
    worker.fill_disk(&ballast);
    run(manager, &to_large);
    assert_eq!((task_nodes(manager, "db"), manager.tasks("db", "running").len()), (vec![large], 1));
    fs::remove_file(ballast).unwrap();

    // The target rejects the task.
    fs::remove_dir(&bound).unwrap();
    assert_fails(manager, &format!("volume move data {small}"), "bind source path does not exist");

    // The source receives an abort while the target is down.
    fs::create_dir(&bound).unwrap();
    run(manager, &to_large.replace("move", "move --detach"));
    wait_for_phase(manager, "completed");
    run(manager, "service update --stop-grace-period 5m db");
    run(manager, &format!("volume move --detach data {small}"));
    wait_for_phase(manager, "stopping");
    let state = manager.data_root().join("volumes/_transfers/data/state");
    let before = fs::read(&state).unwrap();
    cluster.nodes[1].kill_daemon();
    let manager = &cluster.nodes[0];
    manager.wait("the loss of the target", || {
        run(manager, "volume move --list").out.contains("is not connected").then_some(())
    });
    run(manager, "volume move --cancel data");
    manager.wait("the abort", || (fs::read(&state).ok()? != before).then_some(()));
}
