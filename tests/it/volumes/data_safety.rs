//! No task starts on missing or outdated data: lost volumes, old disk images, managers that lag, and
//! the paths that images declare as `VOLUME`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::busybox::{archive, busybox_archive};
use crate::cluster::{Cluster, task_nodes};
use crate::daemon::crash_recovery::power_cut;
use crate::node::{Node, run_checked};

fn run(node: &Node, line: &str) -> String {
    node.ok(&line.split(' ').collect::<Vec<_>>())
}

fn data(node: &Node, volume: &str) -> PathBuf {
    node.data_root().join("volumes").join(volume).join("_data")
}

pub(crate) fn copy_tree(from: &Path, to: &Path) {
    run_checked(Command::new("rm").arg("-rf").arg(to));
    run_checked(Command::new("cp").arg("-a").arg(from).arg(to));
}

fn wait_for_error(manager: &Node, service: &str, text: &str) {
    manager.wait(text, || {
        let errors =
            run(manager, &format!("service ps --no-trunc --format {{{{.Error}}}} {service}"));
        errors.contains(text).then_some(())
    });
}

impl Cluster {
    /// Cuts a host's power, calls `while_off` and boots the host again.
    pub(crate) fn power_cycle(&mut self, n: usize, while_off: impl FnOnce(&Node)) {
        run_checked(self.nodes[n].command("ip").args(["link", "del", "eth0"]));
        power_cut(&mut self.nodes[n]);
        while_off(&self.nodes[n]);
        self.reattach_interface(n);
        for node in &self.nodes {
            run_checked(node.command("ip").args(["neigh", "flush", "all"]));
        }
        self.nodes[n].start_daemon();
    }

    fn wait_on(&self, service: &str, n: usize) {
        let (manager, expected) = (&self.nodes[0], [self.id(n)]);
        manager
            .wait("the task's node", || (task_nodes(manager, service) == expected).then_some(()));
    }

    /// Runs `db` with the volume `data` on host `n`, and waits until that host has its claim.
    fn create_database(&self, n: usize) {
        let (manager, node) = (&self.nodes[0], &self.nodes[n]);
        run(node, "volume create data");
        fs::write(data(node, "data").join("rows"), "1").unwrap();
        manager
            .wait("the report", || run(manager, "volume ls --cluster -q").eq("data").then_some(()));
        run(manager, "service create -d --name db --mount src=data,dst=/data skep/hello");
        self.wait_on("db", n);
        node.wait("the claim", || node.data_root().join("node/claims").exists().then_some(()));
    }
}

#[test]
fn a_lost_volume_is_not_replaced_even_without_a_manager() {
    let mut cluster = Cluster::swarm(&["worker"]);
    cluster.create_database(1);
    cluster.nodes[0].stop_daemon();
    cluster.power_cycle(1, |node| fs::remove_dir_all(node.data_root().join("volumes")).unwrap());
    let worker = &cluster.nodes[1];
    worker.wait("the task waits", || {
        worker.api("/skep/tasks").to_string().contains("is no longer on").then_some(())
    });
    assert_eq!(run(worker, "volume ls -q"), "");

    cluster.nodes[0].start_daemon();
    let [manager, worker] = &cluster.nodes[..] else { panic!("two nodes") };
    manager.wait("the task is pending", || manager.tasks("db", "pending").pop());
    wait_for_error(manager, "db", "skep volume import data");
    let backup = worker.dir.join("backup.tar");
    fs::write(worker.dir.join("rows"), "2").unwrap();
    run_checked(Command::new("tar").arg("-C").arg(&worker.dir).arg("-cf").arg(&backup).arg("rows"));
    run(manager, &format!("volume import -i {} data", backup.display()));
    cluster.wait_on("db", 1);
    assert_eq!(fs::read_to_string(data(worker, "data").join("rows")).unwrap(), "2");

    // Exited containers do not block the removal, and the service then gets an empty volume.
    run(manager, "service update -d --mount-rm /data db");
    worker.wait("the removal", || (worker.skep(&["volume", "rm", "data"]).code == 0).then_some(()));
    run(manager, "service rollback db");
    cluster.wait_on("db", 1);
    assert_eq!(fs::read_dir(data(worker, "data")).unwrap().count(), 0);
}

#[test]
fn a_worker_with_an_old_disk_image_does_not_serve_its_copy() {
    let mut cluster = Cluster::swarm(&["worker"]);
    cluster.create_database(1);
    cluster.power_cycle(1, |node| copy_tree(&node.data_root(), &node.dir.join("image")));
    // The worker can still be Ready from before the power cut.
    let (manager, target) = (&cluster.nodes[0], cluster.id(0));
    manager.wait("the move", || {
        (manager.skep(&["volume", "move", "data", &target]).code == 0).then_some(())
    });
    run(manager, &format!("volume move data {}", cluster.id(1)));
    cluster.power_cycle(1, |node| copy_tree(&node.dir.join("image"), &node.data_root()));
    let manager = &cluster.nodes[0];
    wait_for_error(manager, "db", "may be older");
    manager.wait_running("db", 0);
    let archive = manager.dir.join("data.tar").display().to_string();
    let export = manager.skep(&["volume", "export", "-o", &archive, "data"]);
    assert!(export.err.contains("may be older"), "{}", export.err);
    run(manager, &format!("volume release --force --to {} data", cluster.id(1)));
    cluster.wait_on("db", 1);
}

#[test]
fn a_manager_with_an_old_disk_image_follows_its_workers() {
    let mut cluster = Cluster::swarm(&["worker"]);
    cluster.create_database(0);
    cluster.power_cycle(0, |node| copy_tree(&node.data_root(), &node.dir.join("image")));
    cluster.wait_state(0, 1, "ready");
    let (manager, worker_id) = (&cluster.nodes[0], cluster.id(1));
    run(manager, &format!("volume move data {worker_id}"));
    run(manager, "service update --env-add VERSION=2 db");
    let task = manager.wait_running("db", 1).remove(0);
    cluster.power_cycle(0, |node| copy_tree(&node.dir.join("image"), &node.data_root()));

    let manager = &cluster.nodes[0];
    manager.wait("the hold", || {
        manager.skep(&["restore", "--status"]).out.contains("db: ").then_some(())
    });
    cluster.wait_on("db", 1);
    assert_eq!(manager.wait_running("db", 1)[0]["ID"], task["ID"]);
    run(
        manager,
        &format!("service create -d --name web --constraint node.id=={worker_id} skep/hello"),
    );
    cluster.wait_on("web", 1);
    run(manager, "service update --env-add VERSION=2 db");
    assert_eq!(manager.wait_running("db", 1)[0]["ID"], task["ID"]);
}

#[test]
fn a_forced_cluster_on_a_lagging_manager_follows_a_moved_volume() {
    let mut cluster = Cluster::swarm(&["manager", "manager", "worker", "worker"]);
    cluster.create_database(3);
    cluster.nodes[0].stop_daemon();
    let (other, target) = (&cluster.nodes[1], cluster.id(4));
    other.wait("the move", || {
        (other.skep(&["volume", "move", "data", &target]).code == 0).then_some(())
    });
    let task = other.wait_running("db", 1).remove(0);
    cluster.nodes[1..3].iter_mut().for_each(Node::kill_daemon);
    cluster.nodes[4].kill_daemon();
    cluster.nodes[0].start_daemon();
    run(&cluster.nodes[0], "init --force-new-cluster");

    cluster.wait_state(0, 3, "ready");
    let status = run(&cluster.nodes[0], "restore --status");
    assert!(status.contains("db: ") && status.contains("is no longer on"), "{status}");
    cluster.nodes[4].start_daemon();
    cluster.wait_on("db", 4);
    assert_eq!(cluster.nodes[0].wait_running("db", 1)[0]["ID"], task["ID"]);
    assert!(!data(&cluster.nodes[3], "data").exists());
}

/// Loads an image that logs its starts in its `VOLUME`, and returns the command that deploys it.
fn prepare_stack(manager: &Node, mounts: &str) -> String {
    let (tarball, file) = (manager.dir.join("db.tar"), manager.dir.join("compose.yaml"));
    busybox_archive(&tarball, "db:1", &manager.dir);
    let config = serde_json::json!({
        "Cmd": ["/bin/sh", "-c", "echo started >>/db/data/starts; exec sleep 1000"],
        "Env": ["PATH=/bin"], "StopSignal": "SIGKILL", "Volumes": {"/db/data": {}},
    });
    archive(&tarball, "db:1", &manager.dir.join("busybox-root"), &config);
    run(manager, &format!("image load -i {}", tarball.display()));
    let service = format!("image: 'db:1', restart: always, volumes: [{mounts}]");
    fs::write(&file, format!("services: {{db: {{{service}}}}}\nvolumes: {{top: }}")).unwrap();
    format!("stack deploy --resolve-image never -c {} app", file.display())
}

#[test]
fn a_deploy_right_after_an_import_uses_and_claims_the_images_volume() {
    let cluster = Cluster::swarm(&["worker"]);
    let [manager, worker] = &cluster.nodes[..] else { panic!("two nodes") };
    let deploy = prepare_stack(manager, "");
    // Without its data, the task would go to the manager, which has fewer tasks.
    run(manager, "service create --name load --constraint node.role==worker skep/hello");
    let backup = worker.dir.join("backup.tar");
    fs::write(worker.dir.join("starts"), "restored\n").unwrap();
    let mut tar = Command::new("tar");
    run_checked(tar.arg("-C").arg(&worker.dir).arg("-cf").arg(&backup).arg("starts"));
    for volume in ["earlier", "app_db_db-data_1"] {
        run(worker, &format!("volume import -i {} {volume}", backup.display()));
    }
    run(manager, &deploy);
    manager.wait("the claim", || {
        run(manager, "volume ls --cluster -f claimed=true -q").eq("app_db_db-data_1").then_some(())
    });
    manager.wait("a start on the imported data", || {
        let starts = fs::read_to_string(data(worker, "app_db_db-data_1").join("starts"));
        starts.ok()?.eq("restored\nstarted\n").then_some(())
    });
}

#[test]
fn an_import_warns_if_the_leader_does_not_learn_of_the_volume() {
    let mut cluster = Cluster::swarm(&[]);
    // A node reports only its first 512 volumes.
    cluster.nodes[0].stop_daemon();
    (0..512).for_each(|n| fs::create_dir_all(data(&cluster.nodes[0], &format!("m{n}"))).unwrap());
    cluster.nodes[0].start_daemon();
    let manager = &cluster.nodes[0];
    manager.wait("the report", || {
        manager.skep(&["volume", "ls", "--cluster"]).out.contains("m511").then_some(())
    });
    let archive = manager.dir.join("data.tar").display().to_string();
    run(manager, &format!("volume export -o {archive} m0"));
    for (name, warns) in [("aa", false), ("zz", true)] {
        let output = manager.skep(&["volume", "import", "-i", &archive, name]);
        assert_eq!((output.code, output.err.contains("WARNING")), (0, warns), "{output:?}");
    }
}

#[test]
fn a_stack_keeps_the_path_that_its_image_declares() {
    let mut cluster = Cluster::swarm(&["worker"]);
    let manager = &cluster.nodes[0];
    let deploy = prepare_stack(manager, "'top:/db'");
    let volume = "app_db_db-data_1";
    let wait_for_starts = |cluster: &Cluster, n: usize, count: usize| {
        cluster.nodes[0].wait(&format!("{count} starts"), || {
            let starts = fs::read_to_string(data(&cluster.nodes[n], volume).join("starts"));
            (starts.ok()?.lines().count() == count).then_some(())
        });
        cluster.wait_on("app_db", n);
    };
    run(manager, &deploy);
    let first = usize::from(manager.wait_running("app_db", 1)[0]["NodeID"] != cluster.id(0));
    wait_for_starts(&cluster, first, 1);
    run(manager, "service update -d --force app_db");
    wait_for_starts(&cluster, first, 2);
    run(manager, "stack rm app");
    run(manager, &deploy);
    wait_for_starts(&cluster, first, 3);
    run(manager, &format!("volume move app_top {}", cluster.id(1 - first)));
    wait_for_starts(&cluster, 1 - first, 4);
    cluster.power_cycle(1 - first, |_| {});
    wait_for_starts(&cluster, 1 - first, 5);
}

#[test]
fn the_replica_that_remains_after_a_scale_down_keeps_its_data() {
    let cluster = Cluster::swarm(&[]);
    let manager = &cluster.nodes[0];
    let (deploy, file) = (prepare_stack(manager, ""), manager.dir.join("compose.yaml"));
    let single = fs::read_to_string(&file).unwrap();
    fs::write(&file, single.replace("restart: always", "deploy: {replicas: 2}")).unwrap();
    run(manager, &deploy);
    manager.wait_running("app_db", 2);
    let volume = "app_db_db-data_1";
    assert!(!data(manager, volume).exists());
    for (setting, warns) in [("deploy: {replicas: 1}", false), ("environment: [V=2]", true)] {
        fs::write(&file, single.replace("restart: always", setting)).unwrap();
        let output = manager.skep(&deploy.split(' ').chain(["--dry-run"]).collect::<Vec<_>>());
        assert_eq!(output.err.contains("starts with an empty /db/data"), warns, "{output:?}");
    }
    run(manager, "service scale app_db=1");
    manager.wait("the claim", || {
        run(manager, "volume ls --cluster -f claimed=true -q").eq(volume).then_some(())
    });
    run(manager, "service update --force app_db");
    manager.wait("a second start on the same data", || {
        let starts = fs::read_to_string(data(manager, volume).join("starts"));
        starts.ok()?.eq("started\nstarted\n").then_some(())
    });
}

#[test]
fn a_task_that_lost_its_bind_in_a_reboot_does_not_count_as_running() {
    let mut cluster = Cluster::swarm(&["worker"]);
    let (manager, source) = (&cluster.nodes[0], cluster.nodes[1].dir.join("files"));
    let file = manager.dir.join("compose.yaml");
    let service = format!(
        "image: skep/hello, volumes: ['{}:/data'], deploy: {{placement: {{constraints: [node.role==worker]}}}}",
        source.display()
    );
    fs::write(&file, format!("services: {{db: {{{service}}}}}")).unwrap();
    run(manager, &format!("stack deploy --resolve-image never -c {} app", file.display()));
    cluster.wait_on("app_db", 1);
    let claims = cluster.nodes[1].data_root().join("node/claims");
    manager.wait("the claim", || claims.exists().then_some(()));
    cluster.power_cycle(1, |_| fs::remove_dir(&source).unwrap());
    let manager = &cluster.nodes[0];
    wait_for_error(manager, "app_db", "is no longer on");
    assert_eq!(run(manager, "service ls --format {{.Replicas}}"), "0/1");
}

#[test]
fn a_forced_cluster_creates_no_data_that_an_absent_node_may_have() {
    let mut cluster = Cluster::swarm(&["manager", "worker"]);
    let (deploy, lost) = (prepare_stack(&cluster.nodes[0], ""), cluster.id(1));
    cluster.nodes[1..].iter_mut().for_each(Node::kill_daemon);
    run(&cluster.nodes[0], "init --force-new-cluster");
    cluster.wait_state(0, 1, "down");
    cluster.wait_state(0, 2, "down");
    cluster.nodes[2].start_daemon();
    cluster.nodes[0].wait("only the lost manager is absent", || {
        (cluster.nodes[0].api("/skep/restore")["Missing"].as_array()?.len() == 1).then_some(())
    });
    let (manager, remedy) = (&cluster.nodes[0], format!("node rm {lost}"));
    let refused = manager.fails(&deploy.split(' ').collect::<Vec<_>>());
    assert!(refused.err.contains(&remedy), "{refused:?}");
    run(manager, &remedy);
    run(manager, &deploy);
}

#[test]
fn a_service_that_is_renamed_after_its_removal_is_told_of_its_image_volume() {
    let node = Node::swarm();
    run(&node, &format!("{} --detach=false", prepare_stack(&node, "")));
    run(&node, "stack rm --detach=false app");
    let project =
        crate::compose::projects::Project::new(&node, "\n  renamed: {image: 'db:1'}\n  web: *box");
    let warnings =
        || project.exits(0, "up -d").err.matches("mount 'app_db_db-data_1:/db/data'").count();
    assert_eq!([warnings(), warnings()], [1, 0]);
    project.write(
        "
  renamed: {image: 'db:1', volumes: ['app_db_db-data_1:/db/data']}
  second: {image: 'db:1'}
volumes: {app_db_db-data_1: {external: true}}",
    );
    assert_eq!(warnings(), 0);
    node.wait("a start on the old data", || {
        (project.ok("exec -T renamed cat /db/data/starts") == "started started").then_some(())
    });
}
