//! Commands whose result depends on other nodes: reloaded images, node names and manager counts.

use crate::busybox::{archive, busybox_archive};
use crate::client::Docker;
use crate::cluster::{Cluster, address};
use crate::node::Node;

/// Loads `app:latest` with `version` in its environment.
fn load(node: &Node, version: u32) {
    let tarball = node.dir.join("app.tar");
    busybox_archive(&tarball, "app:latest", &node.dir);
    let config = serde_json::json!({"Env": ["PATH=/bin", format!("V={version}")]});
    archive(&tarball, "app:latest", &node.dir.join("busybox-root"), &config);
    node.ok(&["image", "load", "-q", "-i", tarball.to_str().unwrap()]);
}

#[test]
fn tag_reloaded_on_a_worker_is_rolled_out() {
    let cluster = Cluster::swarm(&["worker"]);
    let [manager, worker] = &cluster.nodes[..] else { panic!("two nodes") };
    load(worker, 1);
    let create = "service create -d --name app --no-resolve-image --stop-grace-period 0s \
                  --update-monitor 1ms --constraint node.role==worker app:latest sleep 1000";
    manager.ok(&create.split_whitespace().collect::<Vec<_>>());
    let wait_for = |version: &str| {
        manager.wait(version, || {
            let output = manager.skep(&["exec", "app.1", "env"]);
            output.out.lines().any(|line| line == version).then_some(())
        });
    };
    let forced = || manager.api("/services/app")["Spec"]["TaskTemplate"]["ForceUpdate"].clone();
    let update = ["service", "update", "-d", "--no-resolve-image", "--image", "app:latest", "app"];
    wait_for("V=1");

    load(manager, 9);
    assert_eq!(manager.skep(&update).err, "");
    assert_eq!(forced(), 0, "only the image of the task's own node counts");
    load(worker, 2);
    manager.ok(&["service", "update", "-d", "--label-add", "a=b", "app"]);
    assert_eq!(forced(), 0, "only --image rolls the tag out");
    manager.ok(&update);
    wait_for("V=2");
    manager.ok(&update);
    assert_eq!(forced(), 1, "an unchanged image restarts nothing");

    // The manager's own task, with Docker's client. Nothing listens at the registry's address.
    let image = "127.0.0.1:5000/app:latest";
    manager.load_busybox(image);
    let create = "service create -d --name own --stop-grace-period 0s --constraint \
                  node.role==manager 127.0.0.1:5000/app:latest sleep 1000";
    manager.ok(&create.split_whitespace().collect::<Vec<_>>());
    let first = manager.wait_running("own", 1)[0]["ID"].clone();
    let tarball = manager.dir.join("own.tar");
    let config = serde_json::json!({"Env": ["PATH=/bin", "V=2"]});
    archive(&tarball, image, &manager.dir.join("busybox-root"), &config);
    manager.ok(&["image", "load", "-q", "-i", tarball.to_str().unwrap()]);
    Docker::on(manager).ok(&["service", "update", "-d", "--image", image, "own"]);
    manager.wait("the task is replaced", || {
        manager.tasks("own", "running").iter().any(|task| task["ID"] != first).then_some(())
    });
}

#[test]
fn ambiguous_hostname_resolves_to_the_live_node() {
    // Both nodes have this machine's host name.
    let cluster = Cluster::swarm(&["worker"]);
    let [manager, worker] = &cluster.nodes[..] else { panic!("two nodes") };
    let name = manager.info()["Name"].as_str().unwrap().to_owned();
    let inspect = ["node", "inspect", "-f", "{{.ID}}", &name];
    let worker_id = cluster.id(1);
    let output = manager.fails(&inspect).err;
    assert!(output.contains(&format!("{worker_id} ({name}, Ready, {})", address(1))), "{output}");
    worker.ok(&["leave"]);
    cluster.wait_state(0, 1, "down");
    assert_eq!(manager.ok(&inspect), cluster.id(0));
    let output = manager.fails(&["node", "rm", "--force", &name]).err;
    assert!(output.contains(&format!("{worker_id} ({name}, Down, {})", address(1))), "{output}");

    let token = manager.ok(&["join-token", "-q", "manager"]);
    let output = worker.skep(&["join", "--token", &token, &address(0)]);
    assert!(output.code == 0 && output.err.contains("now has two managers"), "{output:?}");
}
