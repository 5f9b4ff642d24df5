//! Nodes with small disks collect images, and keep those that the cluster needs.

use std::fs::{self, File};
use std::io::Write as _;
use std::time::{Duration, SystemTime};

use crate::cluster::{Cluster, address};
use crate::node::Node;
use crate::test_registry::{Registry, noise_archive, push_archive};

const DISK_BYTES: u64 = 120 << 20;
const RESERVE_BYTES: u64 = 64 << 20;

/// With busybox, an image takes about 10 MB.
const NOISE_BYTES: usize = 7 << 20;

fn run(node: &Node, line: &str) -> String {
    node.ok(&line.split(' ').collect::<Vec<_>>())
}

fn tags(node: &Node) -> String {
    let list = run(node, "image ls --format {{.Tag}}");
    let mut tags: Vec<&str> = list.lines().collect();
    tags.sort_unstable();
    tags.join(" ")
}

/// Fills the disk with a file until only `bytes` are free beyond the reserve.
fn leave_free(node: &Node, bytes: u64) {
    let mut ballast = File::create(node.data_root().join("ballast")).unwrap();
    let stat = nix::sys::statvfs::statvfs(&node.data_root()).unwrap();
    let excess = stat.blocks_available() * stat.fragment_size() - RESERVE_BYTES - bytes;
    ballast.write_all(&vec![0; usize::try_from(excess).unwrap()]).unwrap();
}

#[test]
fn updates_on_a_small_disk_keep_the_current_previous_and_loaded_images() {
    let node = Node::start_on_small_disk(DISK_BYTES);
    run(&node, "init --advertise-addr 127.0.0.1");
    let registry = Registry::start(&node);
    let image = |version: u64| format!("127.0.0.1:5000/app:v{version}");
    let push = |version| {
        push_archive(&node, &noise_archive(&node, "a:b", version, NOISE_BYTES), &image(version))
    };
    let wait_for = |version| {
        node.wait(&format!("v{version} runs"), || {
            let task = node.tasks("app", "running").pop()?;
            task["Spec"]["ContainerSpec"]["Image"].as_str()?.contains(&image(version)).then_some(())
        });
    };
    let update = |version| {
        push(version);
        run(&node, &format!("service update -d --image {} app", image(version)));
    };
    push(1);
    let flags = "--stop-signal KILL --update-monitor 1ms --rollback-monitor 1ms";
    run(&node, &format!("service create -d --name app {flags} {} sleep 600", image(1)));
    wait_for(1);
    for version in 2..=3 {
        update(version);
        wait_for(version);
    }
    assert_eq!(tags(&node), "v1 v2 v3");
    assert!(!node.skep(&["info"]).err.contains("low disk space"));
    run(&node, "image prune -af");
    assert_eq!((tags(&node).as_str(), node.tasks("app", "shutdown").len()), ("v2 v3", 2));

    run(&node, &format!("image load -i {}", noise_archive(&node, "own:a", 20, NOISE_BYTES)));
    for version in 4..=7 {
        update(version);
        wait_for(version);
    }
    assert!(node.daemon_log().contains(&format!("removed the unused image {}", image(2))));

    // A new image stays at the high-water mark, but yields to a load that reaches the reserve.
    leave_free(&node, 1 << 20);
    run(&node, &format!("pull {}", image(7)));
    assert_eq!(tags(&node), "a v6 v7");
    fs::remove_file(node.data_root().join("ballast")).unwrap();
    run(&node, &format!("pull {}", image(1)));
    leave_free(&node, 1 << 20);
    run(&node, &format!("pull {}", image(7)));
    assert_eq!(tags(&node), "a v1 v6 v7");
    // A pull that cannot fit anyway removes nothing.
    push_archive(&node, &noise_archive(&node, "a:b", 9, 10 << 20), &image(9));
    node.fails(&["pull", &image(9)]);
    assert_eq!(tags(&node), "a v1 v6 v7");
    run(&node, &format!("image load -i {}", noise_archive(&node, "own:b", 21, 2 << 20)));
    assert_eq!(tags(&node), "a b v6 v7");

    leave_free(&node, 1 << 20);
    push(8);
    let error = node.fails(&["pull", &image(8)]).err;
    assert!(error.contains("beyond the disk reserve of 67.1MB"), "{error}");
    assert!(node.skep(&["info"]).err.contains("WARNING: low disk space"));
    let kept = "kept: 1 in use, 1 for the current or previous spec of a service, 2 loaded and";
    assert!(node.daemon_log().contains(kept), "{}", node.daemon_log());
    drop(registry);
    run(&node, "service rollback -d app");
    wait_for(6);
}

#[test]
fn only_the_lesser_node_removes_a_loaded_image_that_both_hold() {
    let nodes = (0..2).map(|_| Node::start_on_small_disk(DISK_BYTES));
    let mut cluster = Cluster::from_nodes(nodes.collect());
    let (manager, worker) = (&cluster.nodes[0], &cluster.nodes[1]);
    run(manager, &format!("init --advertise-addr {}", address(0)));
    let token = run(manager, "join-token -q worker");
    run(worker, &format!("join --token {token} {}", address(0)));
    cluster.wait_state(0, 1, "ready");
    let id = |n| cluster.id(n).parse::<skep_base::id::NodeId>().unwrap();
    let (lesser, greater) = if id(0) < id(1) { (manager, worker) } else { (worker, manager) };
    let load = |nodes: &[&Node], name, seed| {
        let archive = noise_archive(manager, name, seed, 0);
        nodes.iter().for_each(|node| drop(run(node, &format!("image load -i {archive}"))));
    };
    load(&[lesser, greater], "app:both", 1);
    load(&[lesser, greater], "app:service", 2);
    load(&[lesser], "app:only", 3);
    run(manager, "service create -d --replicas 0 --no-resolve-image app:service");
    for node in [lesser, greater] {
        for record in fs::read_dir(node.data_root().join("images/records")).unwrap() {
            let yesterday = SystemTime::now() - Duration::from_secs(86_400);
            File::open(record.unwrap().path()).unwrap().set_modified(yesterday).unwrap();
        }
        leave_free(node, 10 << 20);
    }
    load(&[greater, lesser], "app:new", 4);
    assert_eq!([tags(lesser), tags(greater)], ["new only service", "both new service"]);
    assert!(worker.daemon_log().contains("1 for the current or previous spec of a service"));

    let before = tags(worker);
    cluster.nodes[0].kill_daemon();
    let worker = &cluster.nodes[1];
    worker.fails(&["pull", "127.0.0.1:5000/missing"]);
    assert_eq!(tags(worker), before);
    assert!(worker.daemon_log().contains("kept: 3 because no manager responded"));
}
