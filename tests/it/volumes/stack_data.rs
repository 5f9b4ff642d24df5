//! A deploy keeps services with their data, on nodes that each have their own host paths.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use crate::cluster::{Cluster, address};
use crate::compose::stack::Project;
use crate::node::{CommandOutput, Node, run_checked};

/// A manager `pi1` and workers `pi2`, …. Each daemon sees its own `app` directory at the path of
/// the manager's.
fn swarm(count: usize) -> Cluster {
    let mut cluster = Cluster::new(count);
    let shared = cluster.nodes[0].dir.join("app");
    for (n, node) in cluster.nodes.iter_mut().enumerate() {
        let (own, text) = (node.dir.join("app"), node.dir.join("wrapper.txt"));
        fs::create_dir(&own).unwrap();
        let script = format!(
            "#!/bin/sh\nexec unshare --mount --uts sh -ec 'echo pi{} >/proc/sys/kernel/hostname; \
             mount --bind {} {}; exec \"$0\" \"$@\"' '{}' \"$@\"\n",
            n + 1,
            own.display(),
            shared.display(),
            node.program.display()
        );
        fs::write(&text, script).unwrap();
        node.stop_daemon();
        node.program = node.dir.join("wrapper");
        // Another process writes the program, so that no thread of this one has it open.
        run_checked(Command::new("install").arg(&text).arg(&node.program));
        node.start_daemon();
    }
    let manager = &cluster.nodes[0];
    manager.ok(&["init", "--advertise-addr", &address(0)]);
    let token = manager.ok(&["join-token", "-q", "worker"]);
    for worker in &cluster.nodes[1..] {
        worker.ok(&["join", "--token", &token, &address(0)]);
    }
    cluster.nodes.iter().enumerate().for_each(|(n, _)| _ = cluster.wait_state(0, n, "ready"));
    cluster
}

/// The path of `name` in the project, on the disk of a node.
fn on_disk(node: &Node, name: &str) -> PathBuf {
    node.dir.join("app").join(name)
}

fn put_file(node: &Node, directory: &str) {
    fs::create_dir_all(on_disk(node, directory)).unwrap();
    fs::write(on_disk(node, directory).join("file"), "data").unwrap();
}

/// Runs a command line that must succeed. Its arguments contain no spaces.
fn run(node: &Node, line: &str) -> CommandOutput {
    let output = node.skep(&line.split(' ').collect::<Vec<_>>());
    assert_eq!(output.code, 0, "{line}: {output:?}");
    output
}

fn fails(node: &Node, line: &str) -> String {
    node.fails(&line.split(' ').collect::<Vec<_>>()).err
}

/// Deploys services that are given as `NAME: KEYS`, with the volumes `a`, `b` and `memory`.
fn deploy(manager: &Node, services: &[&str], flags: &[&str]) -> CommandOutput {
    let project = Project::new(manager);
    let line = |it: &&str| format!("  {}}}\n", it.replacen(": ", ": {image: skep/hello, ", 1));
    let volumes = "volumes: {a: , b: , memory: {driver_opts: {type: tmpfs, device: tmpfs}}}";
    let services: String = services.iter().map(line).collect();
    project.write("compose.yaml", &format!("services:\n{services}{volumes}"));
    project.deploy(flags)
}

fn deployed(manager: &Node, services: &[&str], flags: &[&str]) -> CommandOutput {
    let output = deploy(manager, services, flags);
    assert_eq!(output.code, 0, "{output:?}");
    output
}

fn assert_refused(manager: &Node, services: &[&str], flags: &[&str], message: &str) {
    let before = manager.ok(&["service", "ls", "-q"]);
    let output = deploy(manager, services, flags);
    assert!(
        output.code == 1 && output.err.contains(message) && output.out.is_empty(),
        "{output:?}"
    );
    assert_eq!(manager.ok(&["service", "ls", "-q"]), before);
}

fn only(host: &str) -> String {
    format!("deploy: {{placement: {{constraints: [node.hostname=={host}]}}}}")
}

/// Waits until the service's only task runs on node `n`, and returns the task's ID.
fn wait_on(cluster: &Cluster, service: &str, n: usize) -> String {
    let (manager, id) = (&cluster.nodes[0], cluster.id(n));
    manager.wait(&format!("{service} on pi{}", n + 1), || {
        match &manager.tasks(service, "running")[..] {
            [task] if task["NodeID"] == id => task["ID"].as_str().map(str::to_owned),
            _ => None,
        }
    })
}

fn wait_listed(manager: &Node, expected: &str) {
    let line = "volume ls --cluster --format {{.Name}}@{{.Node}}";
    manager.wait(expected, || {
        (run(manager, line).out.split_whitespace().eq(expected.split(' '))).then_some(())
    });
}

#[test]
fn a_rename_neither_adds_a_writer_nor_leaves_the_volume_behind() {
    let cluster = swarm(2);
    let manager = &cluster.nodes[0];
    deployed(manager, &[&format!("db: volumes: ['a:/data'], {}", only("pi2"))], &[]);
    wait_on(&cluster, "app_db", 1);
    wait_listed(manager, "app_a@pi2");
    let renamed = "postgres: volumes: ['a:/data']";
    assert_refused(
        manager,
        &[renamed],
        &[],
        "app_db is not in the file, but still writes to volume",
    );
    let constrained = format!("{renamed}, {}", only("pi1"));
    assert_refused(manager, &[&constrained], &["--prune"], "Run 'skep volume move app_a pi1'");

    let output = deployed(manager, &[renamed], &["--prune"]);
    assert!(!output.out.contains("keeps"), "the placement is not new: {output:?}");
    wait_on(&cluster, "app_postgres", 1);
    run(manager, "volume move app_a pi1");
    deployed(manager, &[&constrained], &[]);
    wait_on(&cluster, "app_postgres", 0);
}

#[test]
fn a_bind_starts_on_the_node_with_its_content_and_stays_there() {
    let cluster = swarm(2);
    let [manager, worker] = &cluster.nodes[..] else { panic!("two nodes") };
    let path = on_disk(manager, "redis").display().to_string();
    let file = format!("db: volumes: ['{path}:/data']");
    fs::create_dir(&path).unwrap();
    put_file(worker, "redis");
    let output = deployed(manager, &[&file], &[]);
    assert!(
        output.out.contains(&format!("keeps {path} on pi2")) && !output.err.contains(&path),
        "{output:?}"
    );
    wait_on(&cluster, "app_db", 1);
    assert!(deployed(manager, &[&file], &[]).out.contains("Service app_db is up to date"));
    assert_eq!(run(manager, "volume ls --cluster -q").out, "");
    assert_eq!(
        run(manager, "volume ls --binds --format {{.Name}}@{{.Node}}").out,
        format!("{path}@pi2\n")
    );

    fs::rename(on_disk(worker, "redis"), on_disk(worker, "away")).unwrap();
    run(manager, "service update -d --force app_db");
    let problem = format!("service app_db: bind source {path:?} is no longer on");
    manager.wait("the warning", || {
        run(manager, "service ps app_db").err.contains(&problem).then_some(())
    });
    assert!(run(manager, "info").err.contains(&problem));
    assert!(manager.skep(&["check", "--cluster"]).out.contains(&problem));
    fs::rename(on_disk(worker, "away"), on_disk(worker, "redis")).unwrap();

    let drain = run(manager, "node update --availability drain pi2").err;
    assert!(drain.contains("app_db will wait") && drain.contains("--move-volumes pi2"), "{drain}");
    put_file(manager, "redis");
    assert!(fails(manager, &format!("volume release -f {path}")).contains("--to NODE"));
    run(manager, &format!("volume release -f --to pi1 {path}/"));
    wait_on(&cluster, "app_db", 0);

    // Without its stack and its files, the service starts empty with a warning.
    manager
        .wait("the bind is in use", || manager.api("/skep/volumes")["Binds"][0]["Used"].as_bool());
    run(manager, "stack rm --detach=false app");
    fs::remove_dir_all(&path).unwrap();
    worker.wait("the old copy is set aside", || (!on_disk(worker, "redis").exists()).then_some(()));
    assert!(deployed(manager, &[&file], &[]).err.contains("no longer exists, so it starts empty"));
    wait_on(&cluster, "app_db", 0);
}

#[test]
fn a_pin_becomes_a_claim_without_a_restart() {
    let cluster = swarm(2);
    let (manager, id) = (&cluster.nodes[0], cluster.id(1));
    let plain = "db: restart: always, volumes: ['./data:/data']";
    let pin = format!("{{placement: {{constraints: [node.id=={id}]}}}}");
    deployed(manager, &[&format!("{plain}, x-skep: {{shared_binds: true}}, deploy: {pin}")], &[]);
    manager.edit_service("app_db", |spec| spec["Deployment"]["PinnedNode"] = id.as_str().into());
    let task = wait_on(&cluster, "app_db", 1);
    deployed(manager, &[plain], &["--detach=false"]);
    assert!(!manager.api("/services/app_db")["Spec"].to_string().contains(&id));
    assert_eq!(run(manager, "volume ls --binds --format {{.Node}}").out, "pi2\n");
    assert_eq!(wait_on(&cluster, "app_db", 1), task);
}

#[test]
fn services_that_share_volumes_or_a_tmpfs_run_and_move_together() {
    let cluster = swarm(2);
    let manager = &cluster.nodes[0];
    let services = [
        "a: volumes: ['a:/data']",
        "b: volumes: ['b:/data']",
        "backup: volumes: ['a:/a:ro', 'b:/b:ro']",
        "php: volumes: ['memory:/sock']",
        &format!("web: volumes: ['memory:/sock'], {}", only("pi2")),
    ];
    deployed(manager, &services, &[]);
    for service in ["app_php", "app_web"] {
        wait_on(&cluster, service, 1);
    }
    let first = usize::from(manager.wait_running("app_a", 1)[0]["NodeID"] == cluster.id(1));
    for n in [first, 1 - first] {
        if n != first {
            run(manager, &format!("volume move app_a pi{}", n + 1));
        }
        for service in ["app_a", "app_b", "app_backup"] {
            wait_on(&cluster, service, n);
        }
    }
    assert!(!deployed(manager, &services, &[]).out.contains("Updating"));
}

#[test]
fn a_release_needs_a_choice_between_copies_and_an_old_copy_can_be_removed() {
    let cluster = swarm(3);
    let manager = &cluster.nodes[0];
    deployed(manager, &[&format!("db: volumes: ['a:/data'], {}", only("pi2"))], &[]);
    wait_on(&cluster, "app_db", 1);
    deployed(manager, &["db: volumes: ['a:/data'], deploy: {replicas: 1}"], &[]);
    for n in [0, 2] {
        run(&cluster.nodes[n], "volume create app_a");
    }
    fs::write(cluster.nodes[2].data_root().join("volumes/app_a/_data/file"), [0; 2_000]).unwrap();
    wait_listed(manager, "app_a@pi1 app_a@pi2 app_a@pi3");
    run(manager, "node update --availability drain pi2");
    manager.wait_running("app_db", 0);

    let refused = fails(manager, "volume release --force app_a");
    let row = refused.lines().find(|line| line.starts_with("pi3")).unwrap_or_default();
    assert!(row.contains("2kB") && row.ends_with(" ago"), "{refused}");
    assert!(refused.contains("'skep volume release --to NODE app_a'"), "{refused}");
    run(manager, "volume release --force --to pi3 app_a");
    wait_on(&cluster, "app_db", 2);

    // pi2 still has the exited container.
    run(manager, "volume rm --node pi2 app_a");
    run(manager, "volume rm --node self app_a");
    wait_listed(manager, "app_a@pi3");
    assert!(fails(manager, "volume rm app_a").contains("in use by service app_db on pi3"));
}

#[test]
fn a_file_asks_for_a_standby_of_a_bind_source_and_its_group() {
    let cluster = swarm(2);
    let [manager, worker] = &cluster.nodes[..] else { panic!("two nodes") };
    let db = |standby: &str| {
        format!(
            "db: volumes: [a:/a, {{type: bind, source: ./db, target: /db, x-skep: {{standby: {standby}}}}}]"
        )
    };
    put_file(manager, "db");
    for (standby, error) in [
        ("{intervall: 1m}", "did you mean \"interval\""),
        ("{node: pi9}", "\"pi9\" not found"),
        ("{interval: 1ms}", "between 1s"),
    ] {
        assert_refused(manager, &[&db(standby)], &[], error);
    }
    assert!(deployed(manager, &[&db("true")], &[]).out.contains("Creating standby of /"));
    assert!(!deployed(manager, &[&db("{node: pi2}")], &[]).out.contains("standby"));
    manager.wait("the first copy", || {
        run(manager, "volume standby ls").out.contains("Current").then_some(())
    });
    let path = run(manager, "volume standby ls -q").out;
    let refused = manager.fails(&["volume", "release", "-f", "--to", "pi2", path.trim()]);
    assert!(refused.err.contains("but a standby has"), "{refused:?}");
    fs::write(on_disk(manager, "db/file"), "newer").unwrap();
    put_file(worker, "db");
    run(
        manager,
        "service create -q --name agent --constraint node.role==worker --mount type=bind,src=/,dst=/host skep/hello",
    );
    run(manager, "volume promote -f app_a");
    let task = wait_on(&cluster, "app_db", 1);
    let read = |it: std::io::Result<fs::DirEntry>| {
        fs::read_to_string(it.unwrap().path().join("file")).unwrap()
    };
    assert_eq!(fs::read_to_string(on_disk(worker, "db/file")).unwrap(), "newer");
    assert!(
        fs::read_dir(on_disk(worker, "")).unwrap().map(read).any(|it| it == "data"),
        "the files that were in the way"
    );
    assert!(
        deployed(manager, &[&db("{node: pi2, interval: 5m}")], &[])
            .out
            .contains("Updating standby")
    );
    assert_eq!(wait_on(&cluster, "app_db", 1), task);
    let notice = deployed(manager, &[&db("{node: pi2, failover_after: 2m}")], &[]).err;
    assert!(notice.contains("two nodes never fail over"), "{notice}");
}
