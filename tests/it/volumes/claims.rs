//! A service with a named volume stays with its data, and the volume commands protect that data.

use crate::cluster::{Cluster, task_nodes};
use crate::node::{CommandOutput, Node};
use crate::services::lifecycle::task_pid;

/// Runs a command line that must succeed. Its arguments contain no spaces.
fn run(node: &Node, line: &str) -> CommandOutput {
    let output = node.skep(&line.split(' ').collect::<Vec<_>>());
    assert_eq!(output.code, 0, "{line}: {output:?}");
    output
}

/// A manager and a worker. The unconstrained service `db` has its volume `data` on the worker.
fn database_on_a_worker() -> Cluster {
    let cluster = Cluster::swarm(&["worker"]);
    let (manager, id) = (&cluster.nodes[0], cluster.id(0));
    run(manager, &format!("node update --availability pause {id}"));
    run(manager, "service create -d --name db --mount src=data,dst=/data skep/hello");
    manager.wait_running("db", 1);
    run(manager, &format!("node update --availability active {id}"));
    cluster
}

/// The rows of `volume ls --cluster` for the claimed copies.
fn claims(manager: &Node) -> String {
    let format = "{{.Name}}/{{.NodeID}}/{{.NodeState}}/{{.Services}}";
    run(manager, &format!("volume ls --cluster -f claimed=true --format {format}")).out
}

fn wait_for_reason(manager: &Node, reason: &str) {
    manager.wait(reason, || {
        let tasks = run(manager, "service ps --no-trunc --format {{.Error}} db").out;
        (tasks.contains("data") && tasks.contains(reason)).then_some(())
    });
}

#[test]
fn a_task_waits_for_its_disconnected_node_and_is_not_restarted() {
    let cluster = database_on_a_worker();
    let [manager, worker] = &cluster.nodes[..] else { panic!("two nodes") };
    let pid = task_pid(&manager.wait_running("db", 1)[0]);
    run(worker, "volume create scratch");

    cluster.set_link(1, "down");
    wait_for_reason(manager, "which is down");
    assert_eq!(claims(manager).trim(), format!("data/{}/Down/db", cluster.id(1)));
    let refused = worker.fails(&["volume", "prune", "--all", "--force"]);
    assert!(refused.err.contains("no volume was removed: cannot ask a manager"), "{refused:?}");
    assert_eq!(worker.ok(&["volume", "ls", "-q"]), "data\nscratch");

    cluster.set_link(1, "up");
    manager
        .wait("db on the worker", || (task_nodes(manager, "db") == [cluster.id(1)]).then_some(()));
    assert_eq!(task_pid(&manager.wait_running("db", 1)[0]), pid);
    assert_eq!(manager.ok(&["volume", "ls", "-q"]), "");
}

#[test]
fn a_task_waits_for_its_drained_node_until_the_volume_is_released() {
    let cluster = database_on_a_worker();
    let [manager, worker] = &cluster.nodes[..] else { panic!("two nodes") };
    let in_use = manager.fails(&["volume", "release", "--force", "data"]);
    assert!(in_use.err.contains("daemon: volume \"data\" is in use"), "{in_use:?}");

    let drain = run(manager, &format!("node update --availability drain {}", cluster.id(1)));
    assert!(drain.err.contains("service db will wait"), "{drain:?}");
    wait_for_reason(manager, "which is drained");
    manager.wait_running("db", 0);
    let removal = run(manager, &format!("node rm --force {}", cluster.id(1)));
    assert!(removal.err.contains("skep volume release data"), "{removal:?}");
    assert!(removal.err.contains("import an export"), "{removal:?}");
    assert!(claims(manager).contains("/Removed/db"));

    let unconfirmed = manager.fails(&["volume", "release", "data"]);
    assert!(unconfirmed.out.contains("stays behind"), "{unconfirmed:?}");
    let unknown = manager.fails(&["volume", "release", "--force", "dat"]);
    assert!(unknown.err.contains("no service has claimed"), "{unknown:?}");
    run(manager, "volume release --force data");
    manager
        .wait("db on the manager", || (task_nodes(manager, "db") == [cluster.id(0)]).then_some(()));
    assert_eq!(claims(manager).trim(), format!("data/{}/Ready/db", cluster.id(0)));
    assert_eq!(worker.ok(&["volume", "ls", "-q"]), "data");
}

#[test]
fn a_release_names_the_claim_that_stays() {
    let cluster = database_on_a_worker();
    let manager = &cluster.nodes[0];
    let pin = format!("--constraint node.id=={}", cluster.id(0));
    run(manager, &format!("service create --name other {pin} --mount src=data,dst=/d skep/hello"));

    let release = run(manager, &format!("volume release --force --to {} data", cluster.id(0)));
    assert!(release.err.contains("is still the copy of service db"), "{release:?}");
    assert!(!release.err.contains("copy of service other"), "{release:?}");
    assert!(claims(manager).contains(&format!("data/{}/Ready/db", cluster.id(1))));
}

#[test]
fn prune_keeps_the_volumes_that_services_refer_to() {
    let cluster = Cluster::swarm(&["worker"]);
    let [manager, worker] = &cluster.nodes[..] else { panic!("two nodes") };
    run(manager, "service create -d --name db --replicas 0 --mount src=old,dst=/data skep/hello");
    run(manager, "service update -d --mount-add src=db-{{.Task.Slot}},dst=/data db");
    for node in [manager, worker] {
        for name in ["db-7", "old", "scratch"] {
            node.ok(&["volume", "create", name]);
        }
        assert_eq!(node.ok(&["volume", "ls", "-q", "-f", "dangling=true"]), "scratch");
        run(node, "volume prune --all --force");
        assert_eq!(node.ok(&["volume", "ls", "-q"]), "db-7\nold");
    }
    manager.wait("both nodes to report their volumes", || {
        let rows =
            run(manager, "volume ls --cluster --format {{.Name}}/{{.Claimed}}/{{.Services}}");
        (rows.out.trim() == "db-7/no/db\ndb-7/no/db\nold/no/\nold/no/").then_some(())
    });
    let refused = worker.fails(&["volume", "ls", "--cluster"]);
    assert!(refused.err.contains("run this command on a manager"), "{refused:?}");

    run(manager, "service rm db");
    run(worker, "volume prune --all --force");
    assert_eq!(worker.ok(&["volume", "ls", "-q"]), "");
}

#[test]
fn start_first_warns_and_a_bad_image_leaves_the_old_task_serving() {
    let node = Node::swarm();
    let create = "service create -d --update-order start-first --mount src=data,dst=/data";
    let shareable = run(&node, &format!("{create},volume-shareable --name web skep/hello"));
    assert_eq!(shareable.err, "");
    run(&node, "service rm web");
    let exclusive = run(&node, &format!("{create} --name db -p 8080:80 skep/hello"));
    assert!(exclusive.err.contains("stop-first instead of start-first"), "{exclusive:?}");
    assert!(exclusive.err.contains("volume-shareable"), "{exclusive:?}");
    let pid = task_pid(&node.wait_running("db", 1)[0]);

    let orders = "--update-order stop-first --rollback-order start-first";
    let image = "--no-resolve-image --image 127.0.0.1:1/typo";
    let update = run(&node, &format!("service update -d {orders} {image} db"));
    // On a slow machine, a further line says that the port is not confirmed yet.
    assert_eq!(update.err.lines().next(), exclusive.err.lines().next());
    node.wait("the update to pause", || {
        (node.api("/services/db")["UpdateStatus"]["State"] == "paused").then_some(())
    });
    assert_eq!(node.tasks("db", "running").iter().map(task_pid).collect::<Vec<_>>(), [pid]);
    assert!(node.get("127.0.0.1:8080").is_some());
}
