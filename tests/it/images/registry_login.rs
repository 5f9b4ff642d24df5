//! A deploy stores the user's registry login in the cluster only if the pull needs it.

use crate::compose::projects::Project;
use crate::node::Node;
use crate::test_registry::{Registry, noise_archive, push_archive};

const REGISTRY: &str = "127.0.0.1:5000";
const IMAGE: &str = "127.0.0.1:5000/app:1";

/// Removes the cluster's credentials, and returns whether there were any. The user stays logged in.
fn take_stored_login(node: &Node) -> bool {
    let output = node.ok(&["logout", "--cluster", REGISTRY]);
    log_in(node);
    output.contains("1 stored credential")
}

fn log_in(node: &Node) {
    let args = ["login", "-u", "ann", "--password-stdin", REGISTRY];
    let output = node.skep_with_input(&args, b"swordfish\n");
    assert_eq!(output.code, 0, "{output:?}");
}

#[test]
fn a_login_is_stored_only_on_request_or_once_the_image_is_private() {
    let node = Node::swarm();
    let public = Registry::start(&node);
    push_archive(&node, &noise_archive(&node, "app:1", 1, 8), IMAGE);
    log_in(&node);
    let project = Project::new(&node, &format!("\n  web: {{<<: *box, image: '{IMAGE}'}}"));
    project.ok("up -d");
    project.ok("up -d");
    project.ok("run --rm web true");
    node.ok(&["run", "--rm", IMAGE, "true"]);
    assert!(!take_stored_login(&node));

    node.ok(&["service", "update", "-d", "--with-registry-auth", "app_web"]);
    assert!(take_stored_login(&node));

    drop(public);
    let _private = Registry::start_private(&node, "ann", "swordfish");
    project.ok("up -d");
    assert!(take_stored_login(&node));
}
