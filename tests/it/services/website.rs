//! End-to-end test of a website served by a real nginx, from registry pull to HTTP response.

use std::collections::BTreeSet;

use crate::nginx;
use crate::node::Node;
use crate::test_registry::{Registry, push};

/// Pushes Debian's nginx as an image that responds with `greeting`.
fn push_nginx(node: &Node, name: &str, greeting: &str) {
    let root = nginx::build_rootfs(&node.dir, greeting);
    let command = r#"["nginx", "-g", "daemon off;"]"#;
    let path = "PATH=/usr/sbin:/usr/bin:/sbin:/bin";
    push(
        node,
        name,
        &root,
        &["--cmd", command, "--env", path, "--port", "80", "--stop-signal", "SIGQUIT"],
    );
}

/// Returns the host names of the tasks that respond over several connections.
fn hosts(node: &Node) -> BTreeSet<String> {
    (0..12).filter_map(|_| node.get("127.0.0.1:8080/host")).collect()
}

#[test]
fn nginx_service_runs_scales_updates_and_is_removed() {
    let node = Node::swarm();
    let _registry = Registry::start(&node);
    push_nginx(&node, "nginx:alpine", "Welcome to nginx!\n");
    let image = "127.0.0.1:5000/nginx:alpine";
    let create = ["service", "create", "--name", "website", "--publish", "8080:80"];
    let output = node.ok(&[&create[..], &["--replicas", "2", image]].concat());
    assert!(output.contains("overall progress: 2 out of 2 tasks"), "{output}");
    assert!(output.contains("converged"), "{output}");
    for address in ["127.0.0.1:8080", "[::1]:8080"] {
        assert_eq!(node.get(address).as_deref(), Some("Welcome to nginx!\n"), "{address}");
    }
    assert_eq!(hosts(&node).len(), 2, "both tasks must respond");

    let output = node.ok(&["service", "scale", "website=3"]);
    assert!(output.contains("website scaled to 3"), "{output}");
    node.wait("all three respond", || (hosts(&node).len() == 3).then_some(()));
    let ps = node.ok(&["service", "ps", "website"]);
    let running = ps.lines().filter(|line| line.contains(image) && line.contains(" Running "));
    assert_eq!(running.count(), 3, "{ps}");
    assert!((1..=3).all(|n| ps.contains(&format!("website.{n}"))), "{ps}");
    let ls = node.ok(&["service", "ls"]);
    assert!(ls.contains("3/3") && ls.contains("*:8080->80/tcp"), "{ls}");

    // nginx writes its access log to /dev/stdout.
    node.get("127.0.0.1:8080/missing");
    let line = node.wait("the request is in the log", || {
        let logs = node.ok(&["service", "logs", "website"]);
        logs.lines().find(|line| line.contains("\"GET /missing/ HTTP/1.1\" 404")).map(str::to_owned)
    });
    assert!(line.starts_with("website.") && line.contains("    | "), "{line}");
    let tail = node.skep(&["service", "logs", "--tail", "1", "website"]);
    // One task logged an error to stderr, which the CLI also prints to stderr.
    let lines = tail.out.lines().count() + tail.err.lines().count();
    assert_eq!(lines, 3, "the last line of each task: {tail:?}");

    push_nginx(&node, "nginx:alpine-2", "Welcome to nginx 2!\n");
    let update = ["service", "update", "--image", "127.0.0.1:5000/nginx:alpine-2"];
    let output = node.ok(&[&update[..], &["--update-monitor", "1s", "website"]].concat());
    assert!(output.contains("converged"), "{output}");
    for address in ["127.0.0.1:8080", "[::1]:8080"] {
        assert_eq!(node.get(address).as_deref(), Some("Welcome to nginx 2!\n"), "{address}");
    }
    let ps = node.ok(&["service", "ps", "website"]);
    assert_eq!(ps.lines().filter(|line| line.contains("\\_ website.")).count(), 3, "{ps}");
    // The image's stop signal, SIGQUIT, makes nginx exit cleanly. SIGKILL would give 137.
    let tasks = node.api("/tasks");
    let exit_codes: Vec<_> = (tasks.as_array().unwrap().iter())
        .filter(|task| task["Status"]["State"] == "shutdown")
        .map(|task| &task["Status"]["ContainerStatus"]["ExitCode"])
        .collect();
    assert_eq!(exit_codes, [0, 0, 0], "{ps}");

    assert_eq!(node.ok(&["service", "rm", "website"]), "website");
    node.wait("no task is left", || {
        node.api("/tasks").as_array().is_some_and(Vec::is_empty).then_some(())
    });
    assert_eq!(node.get("127.0.0.1:8080"), None);
}
