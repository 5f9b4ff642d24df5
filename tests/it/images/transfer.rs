//! Nodes fetch images from each other.

use std::path::PathBuf;
use std::time::Duration;

use serde_json::json;
use skep_host::peers::{self, Endpoint, ExpectedPeer};
use skep_host::pki::{Credentials, Trust};
use skep_model::image::digest::Digest;
use skep_model::protocol::peer::{
    BlobRequest, Call, ExecMessage, ImageRequest, ImageResponse, Message,
};

use crate::budgets::rounds;
use crate::busybox::archive;
use crate::cluster::{Cluster, address};
use crate::node::{CommandOutput, Node, run_checked};
use crate::test_registry::Registry;

/// The nodes have no route to a registry.
const APP: &str = "app:latest";

/// An archive whose container prints `version`, with `padding` incompressible bytes.
fn app_archive(node: &Node, name: &str, version: &str, padding: usize) -> PathBuf {
    let root = node.dir.join("app-root");
    std::fs::create_dir_all(&root).unwrap();
    std::fs::copy("/bin/busybox", root.join("busybox")).unwrap();
    let mut bytes = vec![0; padding];
    getrandom::fill(&mut bytes).unwrap();
    std::fs::write(root.join("padding"), bytes).unwrap();
    let script = format!("echo {version}; exec /busybox sleep 1000");
    let tarball = node.dir.join("app.tar");
    archive(&tarball, name, &root, &json!({ "Cmd": ["/busybox", "sh", "-c", script] }));
    tarball
}

fn load(node: &Node, version: &str) {
    node.ok(&["image", "load", "-q", "-i", app_archive(node, APP, version, 0).to_str().unwrap()]);
}

fn run(node: &Node, line: &str) -> CommandOutput {
    let output = node.skep(&line.split(' ').collect::<Vec<_>>());
    assert_eq!(output.code, 0, "{output:?}");
    output
}

fn create(manager: &Node, flags: &str) -> CommandOutput {
    let fast =
        "--stop-grace-period 0s --restart-delay 0s --update-parallelism 0 --update-monitor 1ms";
    run(manager, &format!("service create -d --name app {fast} {flags}"))
}

/// Waits until `count` tasks run, and all of them have printed `version`.
fn wait_for_version(manager: &Node, count: usize, version: &str) {
    manager.wait(&format!("{count} tasks run {version}"), || {
        let tasks = manager.tasks("app", "running");
        let tasks: Vec<_> = tasks.iter().filter(|it| it["DesiredState"] == "running").collect();
        let printed = |task: &&serde_json::Value| {
            manager.skep(&["service", "logs", "--raw", task["ID"].as_str().unwrap()]).out.trim()
                == version
        };
        (tasks.len() == count && tasks.iter().all(printed)).then_some(())
    });
}

fn image_of(manager: &Node) -> String {
    let service = manager.api("/services/app");
    service["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"].as_str().unwrap().to_owned()
}

fn has_image(node: &Node) -> bool {
    !node.ok(&["image", "ls", "-q"]).is_empty()
}

#[test]
fn an_image_that_one_node_has_loaded_runs_on_all_and_only_a_manager_changes_it() {
    let cluster = Cluster::swarm(&["worker", "worker"]);
    let (manager, worker) = (&cluster.nodes[0], &cluster.nodes[1]);
    load(manager, "v1");
    let created = create(manager, &format!("--replicas 3 {APP}"));
    assert!(created.err.contains("which was loaded on"), "{created:?}");
    assert!(!created.err.contains("could not be accessed"), "{created:?}");
    wait_for_version(manager, 3, "v1");
    assert!(cluster.nodes.iter().all(has_image));
    let first = image_of(manager);

    load(manager, "v2");
    run(manager, &format!("service update -d --image {APP} app"));
    wait_for_version(manager, 3, "v2");
    let second = image_of(manager);
    assert!(first.contains("@sha256:") && second != first, "{first} {second}");

    load(worker, "forged");
    run(manager, &format!("service update -d --force --image {APP} app"));
    assert_eq!(image_of(manager), second);
    run(manager, "service scale -d app=6");
    wait_for_version(manager, 6, "v2");
}

#[test]
fn a_tag_from_a_worker_is_resolved_once() {
    let cluster = Cluster::swarm(&["worker", "worker", "worker"]);
    let (manager, source) = (&cluster.nodes[0], &cluster.nodes[1]);
    let on = |n: usize| format!("node.id=={}", cluster.id(n));
    load(source, "v1");
    create(manager, &format!("--no-resolve-image --constraint {} {APP}", on(2)));
    wait_for_version(manager, 1, "v1");

    load(source, "forged");
    let (old, new) = (on(2), on(3));
    run(manager, &format!("service update -d --constraint-rm {old} --constraint-add {new} app"));
    manager.wait("the task has moved", || {
        (manager.wait_running("app", 1)[0]["NodeID"] == cluster.id(3).as_str()).then_some(())
    });
    wait_for_version(manager, 1, "v1");
    let refused = manager.fails(&["service", "create", "-d", APP]);
    assert!(refused.err.contains("have different images"), "{refused:?}");
}

#[test]
fn a_service_fails_over_when_the_only_node_that_loaded_its_image_is_lost() {
    let cluster = Cluster::swarm(&["worker", "worker", "worker"]);
    let manager = &cluster.nodes[0];
    let set = |n, availability| {
        run(manager, &format!("node update --availability {availability} {}", cluster.id(n)))
    };
    load(&cluster.nodes[1], "v1");
    for n in [2, 3] {
        set(n, "pause");
    }
    create(manager, &format!("--constraint node.role==worker {APP}"));
    wait_for_version(manager, 1, "v1");
    for n in [2, 3] {
        set(n, "active");
    }
    let copies = || cluster.nodes.iter().map(has_image).collect::<Vec<_>>();
    manager.wait("a second worker has the image", || (copies()[2] != copies()[3]).then_some(()));
    assert!(!has_image(manager));
    let before = copies();
    for node in &cluster.nodes {
        run(node, "image prune -f");
    }
    assert_eq!(copies(), before);

    cluster.set_link(1, "down");
    manager.wait("another worker runs the task", || {
        let is_elsewhere = |task: &serde_json::Value| task["NodeID"] != cluster.id(1).as_str();
        manager.tasks("app", "running").iter().any(is_elsewhere).then_some(())
    });
    manager.wait("two live workers have the image", || (copies()[2..] == [true; 2]).then_some(()));
}

/// Sends a request to node `to` with the credentials of node `from`, and returns the response.
fn call_as(cluster: &Cluster, (from, to): (usize, usize), call: Call, request: Message) -> Message {
    let caller = &cluster.nodes[from];
    let credentials = Credentials::read(&caller.data_root(), None).unwrap().unwrap();
    let namespace = std::fs::File::open(format!("/run/netns/{}", caller.netns)).unwrap();
    let target = format!("{}:2377", address(to)).parse().unwrap();
    let expected = ExpectedPeer::Member(cluster.id(to).parse().unwrap());
    let trust = Trust::new(credentials.roots().to_vec()).unwrap();
    let endpoint = Endpoint::new(&credentials, trust, peers::Clocks::default()).unwrap();
    let exchange = move || {
        nix::sched::setns(namespace, nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
        let mut dialled = smol::block_on(endpoint.dial(target, expected, call)).unwrap();
        smol::block_on(dialled.connection.request(&request, Duration::from_secs(20))).unwrap()
    };
    std::thread::spawn(exchange).join().unwrap()
}

#[test]
fn a_worker_can_fetch_only_the_images_of_its_tasks() {
    let cluster = Cluster::swarm(&["worker", "worker"]);
    let manager = &cluster.nodes[0];
    load(manager, "v1");
    create(manager, &format!("--constraint node.id=={} {APP}", cluster.id(1)));
    wait_for_version(manager, 1, "v1");
    let name = image_of(manager);
    let digest: Digest = name.split('@').nth(1).unwrap().parse().unwrap();
    let other = manager.dir.join("busybox.tar");
    manager.load_busybox("private:1");
    let layer = run_checked(manager.command("tar").arg("-xOf").arg(other).arg("config.json"));
    let private = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, &layer.stdout);
    let private = Digest(private.as_ref().try_into().unwrap());

    let is_served = |from, blob| {
        let request = Message::BlobRequest(BlobRequest { image: digest, blob, offset: 0 });
        match call_as(&cluster, (from, 0), Call::Blob, request) {
            Message::Exec(ExecMessage::Data(_)) => true,
            Message::Exec(ExecMessage::Failed(_)) => false,
            other => panic!("{other:?}"),
        }
    };
    let fetch = Message::ImageRequest(ImageRequest::Fetch { name, digest });
    let refused = ImageResponse::Unavailable("the image is not assigned to this node".to_owned());
    assert_eq!(call_as(&cluster, (2, 0), Call::Locate, fetch), Message::ImageResponse(refused));
    assert_eq!(
        [is_served(1, digest), is_served(2, digest), is_served(1, private)],
        [true, false, false]
    );
}

/// The bytes that a host has sent on its link to the bridge.
fn sent_bytes(node: &Node) -> u64 {
    let links = run_checked(node.command("ip").args(["-j", "-s", "link", "show", "eth0"]));
    let links: serde_json::Value = serde_json::from_slice(&links.stdout).unwrap();
    links[0]["stats64"]["tx"]["bytes"].as_u64().unwrap()
}

#[test]
fn a_worker_gets_a_rebuilt_file_as_a_patch() {
    const PADDING: usize = 4 << 20;
    let cluster = Cluster::swarm(&["worker"]);
    let (manager, worker) = (&cluster.nodes[0], &cluster.nodes[1]);
    let tarball = app_archive(manager, APP, "v1", PADDING);
    run(manager, &format!("image load -q -i {}", tarball.display()));
    create(manager, &format!("--constraint node.role==worker {APP}"));
    wait_for_version(manager, 1, "v1");

    let root = manager.dir.join("app-root");
    let padding = [b"a new line\n".to_vec(), std::fs::read(root.join("padding")).unwrap()].concat();
    std::fs::write(root.join("padding"), padding).unwrap();
    let command = json!({ "Cmd": ["/busybox", "sh", "-c", "echo v2; exec /busybox sleep 1000"] });
    archive(&tarball, APP, &root, &command);
    run(manager, &format!("image load -q -i {}", tarball.display()));
    let before = sent_bytes(manager);
    run(manager, &format!("service update -d --image {APP} app"));
    wait_for_version(manager, 1, "v2");
    let sent = sent_bytes(manager) - before;
    assert!(sent < PADDING as u64 / 4, "the manager has sent {sent} bytes");
    assert!(worker.data_root().join("images/without-blobs").exists());
}

#[test]
fn all_nodes_pull_an_image_from_the_registry_once() {
    const PADDING: usize = 8 << 20;
    let count = rounds(3, 10);
    let registry = format!("{}:5000", address(count));
    let node = |_| Node::start_with(&["--insecure-registry", &registry]);
    let cluster = Cluster::from_nodes((0..=count).map(node).collect());
    let (manager, uplink) = (&cluster.nodes[0], &cluster.nodes[count]);
    manager.ok(&["init", "--advertise-addr", &address(0)]);
    let token = manager.ok(&["join-token", "-q", "worker"]);
    for node in &cluster.nodes[1..count] {
        node.ok(&["join", "--token", &token, &address(0)]);
    }
    let _registry = Registry::start(uplink);
    // A pinned service, and one whose nodes resolve the tag.
    for (version, command) in [("v1", "create"), ("v2", "update")] {
        let image = format!("{registry}/app:{version}");
        let tarball = app_archive(uplink, "app:1", version, PADDING);
        let mut skopeo = uplink.command("skopeo");
        skopeo.args(["copy", "-q", "--insecure-policy", "--dest-tls-verify=false"]);
        run_checked(
            skopeo
                .arg(format!("docker-archive:{}", tarball.display()))
                .arg(format!("docker://{image}")),
        );
        let mut inspect = uplink.command("skopeo");
        let manifest = run_checked(inspect.args([
            "inspect",
            "--raw",
            "--tls-verify=false",
            &format!("docker://{image}"),
        ]));
        let manifest: serde_json::Value = serde_json::from_slice(&manifest.stdout).unwrap();
        let (size, before) = (manifest["layers"][0]["size"].as_u64().unwrap(), sent_bytes(uplink));
        match command {
            "create" => create(manager, &format!("--mode global {image}")),
            _ => run(manager, &format!("service update -d --no-resolve-image --image {image} app")),
        };
        wait_for_version(manager, count, version);
        let sent = sent_bytes(uplink) - before;
        println!("{version}: the registry sent {sent} bytes for a layer of {size}");
        assert!((size..size * 11 / 10).contains(&sent), "{version}: {sent} bytes for {size}");
    }
}
