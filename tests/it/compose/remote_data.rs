//! `skep compose` with data on another node, which loses power.

use std::io::Read;
use std::process::Stdio;

use super::projects::Project;
use crate::cluster::{Cluster, address};
use crate::daemon::crash_recovery::power_cut;
use crate::node::{Node, SKEP};
use crate::services::standalone::words;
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
    assert!(project.exits(1, "down -v").err.contains("cannot reach volume data"));
    cluster.set_link(1, "up");
    cluster.wait_state(0, 1, "ready");
    project.ok("down -v");
    assert_eq!(cluster.nodes[1].ok(&["volume", "ls", "-q"]), "");
}

#[test]
fn no_listing_shows_a_running_task_on_a_node_that_is_down() {
    let cluster = Cluster::swarm(&["worker"]);
    let (manager, worker) = (&cluster.nodes[0], cluster.id(1));
    let file = "\n  db: {<<: *box, deploy: {placement: {constraints: [node.role==worker]}}}";
    let project = Project::new(manager, file);
    project.ok("up -d");
    cluster.set_link(1, "down");
    cluster.wait_state(0, 1, "down");
    let run = |line: &str| manager.ok(&line.split(' ').collect::<Vec<_>>());
    for line in ["service ps app_db", "stack ps --no-resolve app", &format!("node ps {worker}")] {
        let states = run(&format!("{line} --format {{{{.CurrentState}}}}"));
        assert!(states.contains("Lost (node is down)") && !states.contains("Running"), "{states}");
    }
    assert_eq!(project.states(), "db=created");
    assert_eq!(run("ps -q"), "");
    assert_eq!(run("service ls --format {{.Replicas}}"), "0/1");
    cluster.set_link(1, "up");
    cluster.wait_state(0, 1, "ready");
    assert!(!run("service ps app_db").contains("Lost"));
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
        // Otherwise the next deploy would take the image from the record of the project.
        project.ok("down -v");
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
    project.ok("run -v ./dump:/dump web $ cat /data/file >/dump/file");

    let empty = cluster.nodes.iter().find(|it| it.ok(&["volume", "ls", "-q"]).is_empty());
    let target = empty.expect("a node without a copy").info()["Swarm"]["NodeID"].take();
    let moved = project.node.skep(&["volume", "move", "app_data", target.as_str().unwrap()]);
    assert!(moved.code == 0 && !moved.err.contains("dump"), "an exited run joined it: {moved:?}");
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
        project
            .node
            .wait("the job", || project.states().starts_with("migrate=running").then_some(()));
        set(other, "active");
        set(node, "drain");
        project.node.wait("the end of the command", || up.try_wait().unwrap());
        assert_eq!(up.wait().unwrap().code(), Some(1));
        assert_eq!(project.states(), "migrate=exited web=created");
    }
}

#[test]
fn a_container_keeps_its_id_files_and_log_until_it_is_recreated() {
    let mut cluster = Cluster::swarm(&["worker"]);
    let file = "
  app:
    <<: *box
    command: sh -c 'echo >>/runs; wc -l </runs; sleep 999'
    restart: unless-stopped
    deploy: {placement: {constraints: [node.role==worker]}}
  pool: {<<: *box, scale: 2, restart: always}";
    let project = Project::new(&cluster.nodes[0], file);
    project.node.ok(&words("update --task-history-limit 0"));
    project.ok("up -d");
    let (id, pool) = (project.ok("ps -q app"), project.ok("ps -q pool"));
    let await_run = |node: &Node, count: u32| {
        let log = (1..=count).map(|it| it.to_string()).collect::<Vec<_>>().join("\n");
        node.wait(&log, || (node.skep(&["logs", &id[..12]]).out.trim() == log).then_some(()));
        node.wait_running("app_app", 1);
        assert_eq!(node.ok(&words("ps -aq --no-trunc --filter name=app-app")), id);
    };
    await_run(project.node, 1);
    for (actions, count) in [(&["kill", "start"][..], 2), (&["restart"], 3)] {
        actions.iter().for_each(|action| _ = project.node.ok(&[action, &id]));
        await_run(project.node, count);
    }
    project.node.ok(&["stop", &id, "app-pool-2"]);
    cluster.nodes[1].ok(&words("system prune -af"));
    assert_eq!(project.states(), "app=exited pool=running pool=exited");
    let filter = "%7B%22label%22:%5B%22com.docker.compose.config-hash%22%5D%7D";
    let seen = project.node.api(&format!("/containers/json?all=1&filters={filter}"));
    assert_eq!(seen.as_array().unwrap().len(), 3);
    project.node.ok(&["start", &id, "app-pool-2"]);
    assert_eq!(project.ok("ps -q pool"), pool);
    await_run(project.node, 4);

    project.ok("stop");
    power_cut(&mut cluster.nodes[1]);
    cluster.reattach_interface(1);
    cluster.nodes[1].start_daemon();
    cluster.wait_state(0, 1, "ready");
    let project = Project { node: &cluster.nodes[0] };
    project.ok("start app");
    await_run(project.node, 5);
    project.ok("up -d --force-recreate app");
    project.node.wait("a new log", || (project.ok("logs app") == "app-1  | 1").then_some(()));
    assert!(project.exits(0, "up -d app").err.contains("is up to date"));
}

#[test]
fn run_never_gets_an_empty_copy_of_a_volume() {
    let cluster = Cluster::swarm(&["worker"]);
    let [manager, worker] = &cluster.nodes[..] else { panic!("two nodes") };
    manager.load_busybox("box:1");
    worker.ok(&words("volume create --name data"));
    manager.wait("the volume", || manager.ok(&words("volume ls --cluster")).find("data"));
    manager.ok(&words("run --name writer -v data:/data box:1 touch /data/row"));
    assert_eq!(manager.ok(&words("run --rm --volumes-from writer box:1 ls /data")), "row");
    assert!(manager.ok(&words("cp writer:/data -")).contains("data/row"));
    assert!(worker.fails(&words("volume rm data")).err.contains("in use by container writer"));
    manager.ok(&words("rm writer"));
    let folder = manager.dir.join("backup");
    std::fs::create_dir(&folder).unwrap();
    let backup = format!(
        "run --rm -v data:/data -v {}:/to box:1 busybox cp /data/row /to",
        folder.display()
    );
    let error = manager.skep(&words(&backup)).err;
    assert!(error.contains("skep volume export data -o data.tar"), "{error}");
    manager.fails(&words(&backup.replace("--rm ", "").replace(":/to ", "/new:/to ")));
    manager.ok(&["volume", "move", "data", &cluster.id(0)]);
    manager.ok(&words(&backup));
    assert!(folder.join("row").exists());
}

#[test]
fn a_drop_out_ends_neither_a_container_nor_a_wait_for_it() {
    let cluster = Cluster::swarm(&["worker"]);
    let [manager, worker] = &cluster.nodes[..] else { panic!("two nodes") };
    manager.load_busybox("box:1");
    worker.ok(&words("volume create data"));
    manager.wait("the volume", || manager.ok(&words("volume ls --cluster")).find("data"));
    let spawn =
        |line| manager.command(SKEP).args(words(line)).stdout(Stdio::piped()).spawn().unwrap();
    let mut run = spawn(
        "run --rm --name job -v data:/data box:1 $ echo; until [ -e /end ]; do sleep 0.1; done; sleep 1; exit 7",
    );
    run.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    let wait = spawn("wait job");
    cluster.set_link(1, "down");
    assert_eq!(run.wait().unwrap().code(), Some(125));
    cluster.set_link(1, "up");
    cluster.wait_state(0, 1, "ready");
    manager.ok(&words("exec job touch /end"));
    assert_eq!(wait.wait_with_output().unwrap().stdout, b"7\n");
}

#[test]
fn up_never_returns_to_the_image_that_pull_always_has_replaced() {
    let node = Node::swarm();
    let (_registry, image) = (Registry::start(&node), "127.0.0.1:5000/web:1");
    let project = Project::new(&node, &format!("\n  web: {{<<: *box, image: '{image}'}}"));
    let up = |line| {
        project.ok(line);
        project.ok("exec web busybox md5sum /noise")
    };
    let [old, new] = [1, 2].map(|seed| {
        push_archive(&node, &noise_archive(&node, "web:1", seed, 8), image);
        (up("up -d --pull always"), project.ok("images -q"))
    });
    assert_ne!(old, new);
    project.ok("down");
    assert_eq!(up("up -d"), new.0);
    node.ok(&["tag", &old.1, image]);
    assert_eq!([up("up -d"), up("up -d")], [&*old.0; 2]);
    assert_eq!([up("up -d --pull always"), up("up -d")], [&*new.0; 2]);
}

#[test]
fn an_exited_run_follows_its_data_and_starts_only_with_its_client() {
    let cluster = Cluster::swarm(&["worker"]);
    let file = "\n  db: {<<: *box, volumes: ['data:/data']}\nvolumes: {data: }";
    let (manager, project) = (&cluster.nodes[0], Project::new(&cluster.nodes[0], file));
    project.ok("up -d");
    project.ok("run --name job db $ echo >>/data/runs; wc -l </data/runs");
    manager.ok(&["volume", "move", "app_data", &cluster.id(1)]);
    assert_eq!([manager.ok(&["start", "-a", "job"]), manager.ok(&["logs", "job"])], ["2", "2"]);

    cluster.set_link(1, "down");
    cluster.wait_state(0, 1, "down");
    assert_eq!(manager.skep(&["start", "-a", "job"]).code, 125);
    cluster.set_link(1, "up");
    cluster.wait_state(0, 1, "ready");
    assert_eq!(project.ok("run --rm db $ wc -l </data/runs"), "2");
    assert_eq!(manager.ok(&["start", "-a", "job"]), "3");
}
