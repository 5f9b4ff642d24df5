//! Restores a cluster on another machine, from a backup that is older than its workers' state.

use std::collections::BTreeMap;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::cluster_file::{path_in, with_passphrase};
use crate::cluster::{Cluster, address};
use crate::node::Node;
use crate::security::trust::gossip_keys;

/// The process ids of the tasks that a node runs, by task id. Asks the node itself.
fn local_pids(node: &Node) -> BTreeMap<String, i64> {
    let tasks = node.api("/skep/tasks")["Tasks"].as_array().cloned().expect("tasks");
    let running = tasks.iter().filter(|it| it["Status"]["State"] == "running");
    let pid = |task: &serde_json::Value| task["Status"]["ContainerStatus"]["PID"].as_i64().unwrap();
    running.map(|task| (task["ID"].to_string(), pid(task))).collect()
}

fn create(manager: &Node, name: &str, node: &str, options: &[&str]) {
    let constraint = format!("node.id=={node}");
    let command = ["service", "create", "-d", "--name", name, "--constraint", &constraint];
    manager.ok(&[&command[..], &["--restart-delay", "0s"], options, &["skep/hello"]].concat());
}

/// Creates the service `db`, which writes to the volume `data`.
fn create_database(manager: &Node, constraint: &str) {
    let command = ["service", "create", "-d", "--name", "db", "--constraint", constraint];
    manager.ok(&[&command[..], &["--mount", "src=data,dst=/data", "skep/hello"]].concat());
}

fn running_id(manager: &Node, service: &str) -> String {
    manager.wait_running(service, 1)[0]["ID"].to_string()
}

fn wait_for_successor(manager: &Node, service: &str, old: &str) {
    manager.wait("a successor runs", || (running_id(manager, service) != old).then_some(()));
}

fn wait_for_same_gossip_keys(manager: &Node, workers: [&Node; 2]) {
    manager.wait("all nodes have the same gossip keys", || {
        let keys = gossip_keys(manager)?;
        workers.iter().all(|it| gossip_keys(it).as_ref() == Some(&keys)).then_some(())
    });
}

/// Changes the services on `worker`, and joins `late`, after the backup.
fn change_cluster(cluster: &Cluster, token: &str) {
    let [old, worker, late, new] = &cluster.nodes[..] else { panic!("four nodes") };
    // The removal of a node rotates the gossip key.
    let key = |node| gossip_keys(node).map(|(_, key)| key);
    let first_key = worker.wait("the worker has a gossip key", || key(worker));
    new.ok(&["join", "--token", token, &address(0)]);
    old.ok(&["node", "rm", "--force", &cluster.id(3)]);
    new.ok(&["leave", "--force"]);
    worker.wait("the gossip key is rotated", || key(worker).filter(|it| *it != first_key));
    let (crashed, updated) = (running_id(old, "crashed"), running_id(old, "updated"));
    let pid = i32::try_from(local_pids(worker)[&crashed]).unwrap();
    kill(Pid::from_raw(pid), Signal::SIGKILL).unwrap();
    old.ok(&["service", "update", "-d", "--env-add", "VERSION=2", "updated"]);
    late.ok(&["join", "--token", token, &address(0)]);
    old.ok(&["network", "create", "--driver", "overlay", "newnet"]);
    create(old, "created", &cluster.id(2), &["--network", "newnet", "--publish", "8080:80"]);
    old.wait_running("created", 1);
    wait_for_successor(old, "crashed", &crashed);
    wait_for_successor(old, "updated", &updated);
    // The workers' epoch is now higher than any that follows from the backup's.
    for _ in 0..2 {
        old.ok(&["init", "--force-new-cluster"]);
    }
}

#[test]
fn workers_keep_their_containers_when_an_older_backup_is_restored_elsewhere() {
    let mut cluster = Cluster::new(4);
    let [old, worker, late, new] = &cluster.nodes[..] else { panic!("four nodes") };
    old.ok(&["init", "--advertise-addr", &address(0)]);
    let token = old.ok(&["join-token", "-q", "worker"]);
    worker.ok(&["join", "--token", &token, &address(0)]);
    let (old_id, worker_id) = (cluster.id(0), cluster.id(1));
    create_database(old, "node.role==manager");
    for name in ["same", "crashed", "updated"] {
        create(old, name, &worker_id, &[]);
    }
    for name in ["db", "same", "crashed", "updated"] {
        old.wait_running(name, 1);
    }
    let file = path_in(old, "backup");
    old.ok(&with_passphrase(old, &["backup", &file]).each_ref().map(String::as_str));
    let refused = worker.fails(&["backup", &path_in(worker, "backup")]);
    assert!(refused.err.contains("not a swarm manager"), "{refused:?}");
    change_cluster(&cluster, &token);
    let before = [local_pids(worker), local_pids(late)];
    assert_eq!(before.each_ref().map(BTreeMap::len), [3, 1]);

    let restore = with_passphrase(new, &["restore", &file]);
    let restore = restore.each_ref().map(String::as_str);
    let refused = new.fails(&restore);
    assert!(refused.err.contains("still runs at 10.9.0.1:2377"), "{refused:?}");
    cluster.nodes[0].kill_daemon();

    // The second round restores the same backup again, after the workers have followed the first.
    let [_old, worker, late, new] = &cluster.nodes[..] else { panic!("four nodes") };
    for round in 0..2 {
        if round > 0 {
            new.ok(&["leave", "--force"]);
        }
        new.ok(&[&restore[..], &["--detach"]].concat());
        new.wait("the workers are back", || {
            (new.api("/skep/restore")["Settled"] == true).then_some(())
        });
        let status = new.ok(&["restore", "--status"]);
        for text in [
            format!("{old_id} ("),
            "with the volumes: data".to_owned(),
            "updated: its tasks are newer than the definition".to_owned(),
            "created: the managers have lost its definition".to_owned(),
        ] {
            assert!(status.contains(&text), "{status}");
        }
        assert_eq!(new.api("/skep/restore")["Held"].as_array().unwrap().len(), 2, "{status}");
        new.wait("the published port works on the new node", || new.get("127.0.0.1:8080"));
        wait_for_same_gossip_keys(new, [worker, late]);
        assert_eq!([local_pids(worker), local_pids(late)], before, "round {round}");
    }
    assert_eq!(new.skep(&["info"]).err.matches(": it is held").count(), 2);

    // Repeating the lost update restarts nothing. Going back to the backup's definition does.
    let updated = running_id(new, "updated");
    new.ok(&["service", "update", "--env-add", "VERSION=2", "updated"]);
    assert_eq!([local_pids(worker), local_pids(late)], before);
    new.ok(&["service", "update", "-d", "--env-rm", "VERSION", "updated"]);
    wait_for_successor(new, "updated", &updated);
    assert!(local_pids(new).is_empty(), "db must not start on an empty volume");

    // The old manager returns, and gives up its own cluster.
    cluster.nodes[0].start_daemon();
    let old = &cluster.nodes[0];
    old.wait("the old manager is a worker", || {
        (old.info()["Swarm"]["ControlAvailable"] == false).then_some(())
    });
    cluster.wait_state(3, 0, "ready");
}

#[test]
fn a_forced_restore_of_a_followers_backup_does_not_replace_a_missing_volume() {
    let mut cluster = Cluster::new(4);
    let [leader, follower, promoted, _new] = &cluster.nodes[..] else { panic!("four nodes") };
    leader.ok(&["init", "--advertise-addr", &address(0)]);
    for (node, role) in [(follower, "manager"), (promoted, "worker")] {
        node.ok(&["join", "--token", &leader.ok(&["join-token", "-q", role]), &address(0)]);
    }
    create_database(leader, &format!("node.id=={}", cluster.id(2)));
    leader.wait_running("db", 1);
    let file = path_in(follower, "backup");
    let backup = |node: &Node, file: &str| {
        node.skep(&with_passphrase(node, &["backup", file]).each_ref().map(String::as_str))
    };
    let output = backup(follower, &file);
    assert!(output.code == 0 && output.err.is_empty(), "{output:?}");

    leader.ok(&["service", "rm", "db"]);
    let succeeds = |args: &[&str]| (promoted.skep(args).code == 0).then_some(());
    promoted.wait("the volume is removed", || succeeds(&["volume", "rm", "data"]));
    leader.ok(&["node", "promote", &cluster.id(2)]);
    promoted.wait("the node is a manager", || succeeds(&["service", "ls"]));
    cluster.nodes[..2].iter_mut().for_each(Node::kill_daemon);
    let [_, _, promoted, new] = &cluster.nodes[..] else { panic!("four nodes") };
    let output = backup(promoted, &path_in(promoted, "backup"));
    assert!(output.code == 0 && output.err.contains("has no quorum"), "{output:?}");

    let restore = with_passphrase(new, &["restore", &file]);
    let restore = restore.each_ref().map(String::as_str);
    let refused = new.fails(&restore);
    assert!(refused.err.contains("still runs at 10.9.0.3:2377"), "{refused:?}");
    let output = new.ok(&[&restore[..], &["--force"]].concat());
    assert!(output.contains("volume \"data\" is no longer on"), "{output}");

    // The update ends the hold, but the task waits until the claim is released.
    new.ok(&["service", "update", "-d", "--force", "db"]);
    new.wait("the task waits for its volume", || {
        let waits =
            |task: &serde_json::Value| task["Status"]["Err"].to_string().contains("release");
        new.tasks("db", "pending").iter().any(waits).then_some(())
    });
    assert!(local_pids(promoted).is_empty());
    new.ok(&["volume", "release", "--force", "data"]);
    new.wait_running("db", 1);
}

#[test]
fn an_old_manager_that_returns_after_its_removal_stops_its_tasks() {
    let mut cluster = Cluster::new(2);
    let (old, new) = (&cluster.nodes[0], &cluster.nodes[1]);
    old.ok(&["init", "--advertise-addr", &address(0)]);
    create_database(old, "node.role==manager");
    old.wait_running("db", 1);
    let (id, file) = (cluster.id(0), path_in(old, "backup"));
    old.ok(&with_passphrase(old, &["backup", &file]).each_ref().map(String::as_str));
    cluster.set_link(0, "down");
    new.ok(&with_passphrase(new, &["restore", &file]).each_ref().map(String::as_str));
    new.ok(&["node", "rm", "--force", &id]);
    // The next leader must remember the old manager too.
    cluster.nodes[1].stop_daemon();
    cluster.nodes[1].start_daemon();
    cluster.set_link(0, "up");
    let old = &mut cluster.nodes[0];
    let wait_for_removal = |old: &Node| {
        let is_removed = || old.skep(&["info"]).err.contains("this node was removed");
        old.wait("the old manager knows of its removal", || is_removed().then_some(()));
        old.wait("its task has stopped", || old.ok(&["ps", "-q"]).is_empty().then_some(()));
    };
    wait_for_removal(old);
    old.stop_daemon();
    // With the link down, only the stored removal keeps the old manager from leading.
    cluster.set_link(0, "down");
    let old = &mut cluster.nodes[0];
    old.start_daemon();
    wait_for_removal(old);
    assert_eq!(old.daemon_log().matches("this node leads the swarm").count(), 1);
    assert_eq!(old.ok(&["volume", "ls", "-q"]), "data");
    old.ok(&["leave"]);
    old.ok(&["init", "--advertise-addr", "127.0.0.1"]);
    old.stop_daemon();
    old.start_daemon();
    assert_eq!(old.ok(&["info", "-f", "{{.Swarm.ControlAvailable}}"]), "true");
}
