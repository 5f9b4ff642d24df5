//! `compose up` does not start a service empty on a node that has lost its bind by accident.

use std::fs;

use crate::compose::projects::Project;
use crate::node::{Node, quoted_skep, remedies};

const SERVICES: &str = "\n  db: {<<: *box, volumes: ['./data:/data']}";

#[test]
fn up_refuses_a_bind_that_an_old_disk_image_lacks_until_it_is_released() {
    let mut node = Node::swarm();
    let project = Project::new(&node, SERVICES);
    let data = project.path("data");
    project.ok("up -d");
    project.ok("exec db touch /data/row");
    node.wait("the node stores the claim's generation", || {
        let status = node.api(&format!("/skep/data?name={}", data.display()));
        status["Stamp"]["Generation"].as_u64().filter(|generation| *generation > 0)
    });
    project.ok("down");

    // An image from before the first deploy has neither the files nor their stamp.
    node.stop_daemon();
    fs::remove_dir_all(&data).unwrap();
    fs::remove_file(node.data_root().join("node/bind-stamps")).unwrap();
    node.start_daemon();

    let project = Project::new(&node, SERVICES);
    let errors = project.exits(1, "up -d").err;
    assert!(errors.contains("may have started from an old disk image"), "{errors}");
    assert!(!data.exists(), "the refused deploy has created the path");

    let release = remedies(&errors).find(|command| command.starts_with("volume release")).unwrap();
    let output = node
        .command("sh")
        .current_dir(project.path(""))
        .arg("-c")
        .arg(format!("{} {release} --force", quoted_skep()))
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    project.ok("up -d");
    assert_eq!(project.ok("exec db ls /data"), "");
}
