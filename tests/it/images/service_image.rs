//! Tests that a service pulls a missing image and needs no registry for a local one.

use std::net::TcpListener;
use std::time::{Duration, Instant};

use crate::budgets::time_budget;
use crate::busybox::busybox_archive;
use crate::client::Docker;
use crate::compose::projects::Project;
use crate::node::Node;
use crate::test_registry::{Registry, noise_archive, push, push_archive};

/// Pushes the image of a web server that responds with `greeting`.
fn build_and_push(node: &Node, name: &str, greeting: &str) {
    busybox_archive(&node.dir.join("unused.tar"), "unused", &node.dir);
    let root = node.dir.join("busybox-root");
    std::fs::write(root.join("www/index.html"), greeting).expect("index");
    let command = r#"["httpd", "-f", "-p", "80", "-h", "/www"]"#;
    push(node, name, &root, &["--cmd", command, "--env", "PATH=/bin"]);
}

#[test]
fn missing_image_is_pulled_and_then_needs_no_registry() {
    let mut node = Node::swarm();
    let registry = Registry::start(&node);
    build_and_push(&node, "web:v1", "first\n");
    let output =
        node.ok(&["service", "create", "--name", "web", "-p", "8080:80", "127.0.0.1:5000/web:v1"]);
    assert!(output.contains("converged"), "{output}");
    assert_eq!(node.get("127.0.0.1:8080").as_deref(), Some("first\n"));
    let image = node.api("/services/web")["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"].clone();
    let image = image.as_str().expect("image").to_owned();
    assert!(image.starts_with("127.0.0.1:5000/web:v1@sha256:"), "pinned: {image}");
    assert!(node.ok(&["service", "ls"]).contains(" 127.0.0.1:5000/web:v1 "));

    // Push different content under the same tag.
    build_and_push(&node, "web:v1", "second\n");
    node.ok(&["service", "update", "--image", "127.0.0.1:5000/web:v1", "web"]);
    assert_eq!(node.get("127.0.0.1:8080").as_deref(), Some("second\n"));

    drop(registry);
    node.kill_daemon();
    node.start_daemon();
    node.ok(&["service", "scale", "web=2"]);
    let victim = crate::services::lifecycle::task_pid(&node.wait_running("web", 2)[0]);
    crate::services::lifecycle::kill(victim);
    node.wait("a replacement runs without a registry", || {
        let running = node.tasks("web", "running");
        let fresh = running.iter().all(|task| crate::services::lifecycle::task_pid(task) != victim);
        (running.len() == 2 && fresh).then_some(())
    });
    let output = node.fails(&["image", "rm", &image]);
    assert!(output.err.contains("conflict"), "{output:?}");
}

#[test]
fn pull_failure_is_reported_and_retried() {
    let node = Node::swarm();
    let output = node.skep(&[
        "service",
        "create",
        "-d",
        "--name",
        "web",
        "--restart-delay",
        "1s",
        "-p",
        "8080:80",
        "127.0.0.1:5000/web:v1",
    ]);
    assert_eq!(output.code, 0, "{output:?}");
    assert!(output.err.contains("could not be accessed on a registry to record"), "{output:?}");
    let rejected = node.wait("the task is rejected", || node.tasks("web", "rejected").pop());
    let error = rejected["Status"]["Err"].as_str().unwrap_or_default().to_owned();
    assert!(error.starts_with("No such image: 127.0.0.1:5000/web:v1: "), "{error}");
    assert!(node.ok(&["service", "ps", "--no-trunc", "web"]).contains(&error));

    assert!(node.ok(&["service", "ps", "web"]).contains("\"registry unreachable: "));
    node.wait("the next try is shown", || {
        node.ok(&["service", "ps", "web"]).contains("(next try in ").then_some(())
    });

    let _registry = Registry::start(&node);
    // Reachable, but without the image.
    node.wait("the registry reports the missing image", || {
        let tasks = node.tasks("web", "rejected");
        let is_unknown_manifest = |task: &serde_json::Value| {
            task["Status"]["Err"].as_str().is_some_and(|err| err.contains("manifest unknown"))
        };
        tasks.iter().any(is_unknown_manifest).then_some(())
    });
    build_and_push(&node, "web:v1", "late\n");
    node.wait("the task runs", || node.get("127.0.0.1:8080").filter(|body| body == "late\n"));
}

#[test]
fn a_registry_error_never_moves_a_service_to_an_older_image() {
    const LATEST: &str = "127.0.0.1:5000/web:latest";
    const STABLE: &str = "127.0.0.1:5000/web:stable";
    let node = Node::swarm();
    let registry = Registry::start(&node);
    for (name, image) in [("web:stable", STABLE), ("web:latest", LATEST)] {
        build_and_push(&node, name, "old\n");
        node.ok(&["pull", "-q", image]);
    }
    build_and_push(&node, "web:latest", "new\n");
    node.ok(&["service", "create", "-d", "--name", "web", "--stop-grace-period=0s", LATEST]);
    node.wait_running("web", 1);
    let template =
        |name: &str| node.api(&format!("/services/{name}"))["Spec"]["TaskTemplate"].clone();
    let before = template("web");
    drop(registry);

    let docker = Docker::on(&node);
    for is_docker in [false, true] {
        let update = |image: &str| {
            let args = ["service", "update", "-d", "--image", image, "web"];
            if is_docker { docker.run(&args) } else { node.skep(&args) }
        };
        for (image, code, outcome) in
            [(LATEST, 0, "keeps its current image"), (STABLE, 1, "was not updated")]
        {
            let output = update(image);
            assert_eq!(output.code, code, "{output:?}");
            assert!(output.err.contains("Connection refused"), "{output:?}");
            assert!(output.err.contains(outcome), "{output:?}");
            assert!(!output.err.contains("--no-resolve-image"), "a downgrade: {output:?}");
            let after = template("web");
            assert_eq!(after["ContainerSpec"]["Image"], before["ContainerSpec"]["Image"]);
            assert_eq!(after["Placement"], before["Placement"]);
        }
    }

    // A new service still starts from the pulled image, and the user can ask for a downgrade.
    let output = node.skep(&["service", "create", "-d", "--name", "new", "--replicas=0", STABLE]);
    assert!(output.err.contains("which this node pulled earlier"), "{output:?}");
    let image = template("new")["ContainerSpec"]["Image"].clone();
    assert!(image.as_str().unwrap().starts_with(&format!("{STABLE}@sha256:")), "{image}");
    let refusal = |image| node.fails(&["service", "update", "-d", "--image", image, "web"]).err;
    let typo = refusal("127.0.0.1:5000/web:stabel");
    assert!(typo.trim_end().ends_with("fix the cause above and try again."), "{typo}");
    let older = refusal(STABLE);
    let (_, copy) = older.trim_end().rsplit_once("To use it anyway, name it: ").unwrap();
    node.ok(&["service", "update", "-q", "--update-monitor=1ms", "--image", copy, "web"]);
    assert_eq!(node.wait_running("web", 1)[0]["Spec"]["ContainerSpec"]["Image"], image);
    docker.ok(&["service", "update", "-d", "--no-resolve-image", "--image", LATEST, "web"]);
    assert_eq!(template("web")["ContainerSpec"]["Image"], LATEST);
}

/// Listens in the node's network namespace. Connections queue in the backlog and never get a
/// response.
fn dead_registry(node: &Node) -> TcpListener {
    let netns = format!("/run/netns/{}", node.netns);
    // `setns` affects only the thread that creates the socket.
    let listener = std::thread::spawn(move || {
        let netns = std::fs::File::open(netns).expect("netns");
        nix::sched::setns(netns, nix::sched::CloneFlags::CLONE_NEWNET).expect("setns");
        TcpListener::bind("127.0.0.1:5000").expect("bind")
    });
    listener.join().expect("a listener")
}

#[test]
fn unresponsive_registry_blocks_only_its_own_tasks() {
    let node = Node::swarm();
    node.load_busybox("busybox:test");
    let dead = dead_registry(&node);
    for n in 0..8 {
        let (name, image) = (format!("dead{n}"), format!("127.0.0.1:5000/nothing{n}:1"));
        node.ok(&["service", "create", "-q", "-d", "--no-resolve-image", "--name", &name, &image]);
    }
    node.wait("all of them are being prepared", || {
        (0..8).all(|n| node.tasks(&format!("dead{n}"), "preparing").len() == 1).then_some(())
    });
    let start = Instant::now();
    node.ok(&["service", "create", "-q", "-d", "--name", "live", "busybox:test", "sleep", "1000"]);
    node.wait_running("live", 1);
    time_budget(start.elapsed(), Duration::from_secs(20));
    assert_eq!(node.tasks("dead0", "preparing").len(), 1, "the stalled pull must continue");
    drop(dead);
}

#[test]
fn an_unresponsive_registry_delays_a_deploy_once() {
    let node = Node::swarm();
    let service = |n| {
        node.load_busybox(&format!("127.0.0.1:5000/app{n}:1"));
        format!("\n  app{n}: {{<<: *box, image: '127.0.0.1:5000/app{n}:1'}}")
    };
    let project = Project::new(&node, &(0..4).map(service).collect::<String>());
    let dead = dead_registry(&node);
    dead.set_nonblocking(true).unwrap();
    let connections = || dead.incoming().take_while(Result::is_ok).count();
    project.ok("up -d");
    assert_eq!(connections(), 0);
    node.ok(&["stack", "deploy", "-c", project.path("compose.yaml").to_str().unwrap(), "other"]);
    let count = connections();
    assert!((1..=2).contains(&count), "one lookup tries HTTPS and HTTP, but there were {count}");
}

#[test]
fn both_deploys_roll_out_a_loaded_build_and_print_its_digest() {
    let node = Node::swarm();
    let project = Project::new(&node, "\n  web: {<<: *box, pull_policy: never}");
    let file = project.path("compose.yaml");
    let deploy = || {
        let stack = node.ok(&["stack", "deploy", "-c", file.to_str().unwrap(), "other"]);
        [("other_web", stack), ("app_web", project.exits(0, "up -d").err)]
    };
    deploy();
    node.ok(&["image", "load", "-q", "-i", &noise_archive(&node, "busybox:1", 1, 8)]);
    for (name, output) in deploy() {
        assert!(output.contains(&format!("busybox:1 of service {name} changes from")), "{output}");
        let has_new_file = || node.skep(&["exec", name, "test", "-e", "/noise"]).code == 0;
        node.wait("the new build", || has_new_file().then_some(()));
    }
    assert!(deploy().iter().all(|(_, output)| output.contains("is up to date")));
}

#[test]
fn down_and_up_keep_an_image_that_the_node_had_under_another_tag() {
    let node = Node::swarm();
    let _registry = Registry::start(&node);
    let [numbered, latest] = ["127.0.0.1:5000/db:1", "127.0.0.1:5000/db:latest"];
    let archive = noise_archive(&node, "db:1", 1, 8);
    [numbered, latest].iter().for_each(|image| push_archive(&node, &archive, image));
    node.ok(&["pull", numbered]);
    let project = Project { node: &node };
    project.write(&format!("\n  db: {{<<: *box, image: '{latest}'}}"));
    project.ok("up -d");
    let before = project.ok("exec db $ md5sum /noise");
    push_archive(&node, &noise_archive(&node, "db:1", 2, 8), latest);
    project.ok("down");
    project.ok("up -d");
    assert_eq!(project.ok("exec db $ md5sum /noise"), before);
}
