//! `skep compose` with data on another node, which loses power.

use std::io::Read;
use std::process::Stdio;

use super::{Cluster, address};
use crate::compose::Project;
use crate::crash_recovery::power_cut;
use crate::node::Node;
use crate::test_registry::{Registry, noise_archive, push_archive};

#[test]
fn stop_run_and_down_follow_the_data_through_a_power_cut() {
    let mut cluster = Cluster::swarm(&["worker"]);
    let file = "\n  db: {<<: *box, restart: always, volumes: ['data:/data']}\nvolumes: {data: }";
    cluster.nodes[1].ok(&["volume", "create", "app_data"]);
    let project = Project::new(&cluster.nodes[0], file);
    let volumes = || project.node.ok(&["volume", "ls", "--cluster"]);
    project.node.wait("the volume", || volumes().contains("app_data").then_some(()));
    project.ok("up -d");
    project.ok("exec db $ echo row >/data/file");
    assert_eq!(project.ok("run db cat /data/file"), "row");
    project.ok("stop");
    project.ok("run -d db $ echo ran >>/data/file; sleep 999");
    let read = || project.ok("run db cat /data/file");
    project.node.wait("the one-off task", || (read() == "row ran").then_some(()));

    let mut command = project.command("run db $ echo; cat");
    let mut run = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let _input = run.stdin.take();
    run.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    cluster.nodes[1].stop_daemon();
    cluster.nodes[1].start_daemon();
    assert_eq!(run.wait().unwrap().code(), Some(1), "the program has lost its input");

    power_cut(&mut cluster.nodes[1]);
    cluster.reattach_interface(1);
    cluster.nodes[1].start_daemon();
    cluster.wait_state(0, 1, "ready");
    let project = Project { node: &cluster.nodes[0] };
    assert_eq!(project.ok("run db cat /data/file"), "row ran");
    assert_eq!(project.ok("ps -q"), "");
    project.ok("start");

    cluster.set_link(1, "down");
    cluster.wait_state(0, 1, "down");
    assert!(project.exits(1, "up -d").err.contains("is down"));
    assert!(project.exits(1, "down -v").err.contains("cannot reach volume app_data"));
    cluster.set_link(1, "up");
    cluster.wait_state(0, 1, "ready");
    project.ok("down -v");
    assert_eq!(cluster.nodes[1].ok(&["volume", "ls", "-q"]), "");
}

#[test]
fn up_uses_a_workers_image_only_if_the_registry_knows_its_digest() {
    let host = format!("{}:5000", address(0));
    let start = |_| Node::start_with(&["--insecure-registry", &host]);
    let cluster = Cluster::from_nodes((0..2).map(start).collect());
    let [manager, worker] = &cluster.nodes[..] else { panic!("two nodes") };
    manager.ok(&["init", "--advertise-addr", &address(0)]);
    worker.ok(&["join", "--token", &manager.ok(&["join-token", "-q", "worker"]), &address(0)]);
    cluster.wait_state(0, 1, "ready");
    let (_registry, image) = (Registry::start(manager), format!("{host}/web:1"));
    let push = |seed| push_archive(manager, &noise_archive(manager, "web:1", seed, 8), &image);
    let project = Project::new(manager, &format!("\n  web: {{image: '{image}', scale: 0}}"));
    let deploy = || {
        project.ok("up -d");
        let spec = manager.api("/services/app_web")["Spec"].take();
        project.ok("down");
        let pinned = spec["TaskTemplate"]["ContainerSpec"]["Image"].as_str().unwrap();
        pinned.split_once('@').expect("a digest").1.to_owned()
    };
    push(1);
    let pulled = worker.ok(&["pull", &image]);
    push(2);
    assert!(pulled.contains(&deploy()), "the image is not missing");
    std::fs::remove_dir_all(manager.dir.join("registry")).unwrap();
    push(2);
    assert!(!pulled.contains(&deploy()), "only the worker knows that image");
}

#[test]
fn replicas_share_their_volume_and_move_with_it() {
    let cluster = Cluster::swarm(&["worker"]);
    let file = "\n  web: {<<: *box, scale: 2, volumes: ['data:/data', /own]}\nvolumes: {data: }";
    let project = Project::new(&cluster.nodes[0], file);
    let read = |index| project.ok(&format!("exec --index {index} web cat /data/file"));
    project.ok("up -d");
    project.ok("exec --index 1 web $ echo row >/data/file");
    assert_eq!(read(2), "row");
    project.ok("exec --index 2 web touch /own/file");

    let empty = cluster.nodes.iter().find(|it| it.ok(&["volume", "ls", "-q"]).is_empty());
    let target = empty.expect("a node without a copy").info()["Swarm"]["NodeID"].take();
    project.node.ok(&["volume", "move", "app_data", target.as_str().unwrap()]);
    project.ok("run web $ echo moved >>/data/file");
    project.ok("down");
    project.ok("up -d --scale web=3");
    assert_eq!([1, 2, 3].map(read), ["row moved"; 3]);
    assert_eq!(project.ok("exec --index 2 web ls /own"), "file");
}

#[test]
fn a_migration_is_repeated_only_by_the_next_up() {
    let cluster = Cluster::swarm(&["worker"]);
    let [manager, worker] = [0, 1].map(|it| cluster.nodes[it].info()["Swarm"]["NodeID"].take());
    let project = Project::new(
        &cluster.nodes[0],
        "
  migrate: *box
  web: {<<: *box, depends_on: {migrate: {condition: service_completed_successfully}}}",
    );
    let set = |id: &serde_json::Value, state| {
        project.node.ok(&["node", "update", "--availability", state, id.as_str().unwrap()])
    };
    for (node, other) in [(&worker, &manager), (&manager, &worker)] {
        set(other, "pause");
        let mut up = project.command("up -d").stderr(Stdio::null()).spawn().unwrap();
        project.node.wait("the job", || (project.states() == "migrate=running").then_some(()));
        set(other, "active");
        set(node, "drain");
        project.node.wait("the end of the command", || up.try_wait().unwrap());
        assert_eq!(up.wait().unwrap().code(), Some(1));
        assert_eq!(project.states(), "migrate=exited");
    }
}
