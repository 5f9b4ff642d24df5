//! Commands warn before data goes to a node that runs the images of another architecture.

use std::fs;
use std::process::Command;

use crate::cluster::Cluster;
use crate::daemon::crash_recovery::power_cut;
use crate::node::{Node, quoted_skep, run_checked};
use crate::volumes::moves::run;

const WARNING: &str = "cannot use the files of another architecture";

/// A node whose kernel reports a 32-bit machine.
fn node_with_32_bits() -> Node {
    let mut node = Node::start();
    let text = node.dir.join("wrapper.txt");
    fs::write(&text, format!("#!/bin/sh\nexec linux32 {} \"$@\"\n", quoted_skep())).unwrap();
    node.stop_daemon();
    node.program = node.dir.join("wrapper");
    // Another process writes the program, so that no thread of this one has it open.
    run_checked(Command::new("install").arg(&text).arg(&node.program));
    node.start_daemon();
    node
}

#[test]
fn commands_that_take_data_to_another_architecture_warn() {
    let nodes = vec![Node::start(), node_with_32_bits(), Node::start()];
    let mut cluster = Cluster::from_nodes(nodes).into_swarm(&["manager", "worker"]);
    let [first, other, alike] = [0, 1, 2].map(|n| cluster.id(n));
    let manager = &cluster.nodes[0];
    let file = manager.dir.join("compose.yaml");
    let service = "{image: skep/hello, volumes: ['data:/data']}";
    fs::write(&file, format!("name: app\nvolumes: {{data: }}\nservices: {{db: {service}}}"))
        .unwrap();
    let compose = format!("compose -f {}", file.display());
    run(manager, &format!("{compose} up -d"));
    for (line, warnings) in [
        (format!("volume move app_data {alike}"), 0),
        (format!("volume move app_data {other}"), 1),
        (format!("{compose} move -f {first}"), 1),
        (format!("{compose} standby add --node {other}"), 1),
        ("volume promote -f app_data".to_owned(), 1),
        (format!("node update --availability drain --move-volumes {other}"), 1),
        (format!("node update --availability active {other}"), 0),
    ] {
        let output = run(manager, &line);
        assert_eq!(output.err.matches(WARNING).count(), warnings, "{line}: {output:?}");
    }

    power_cut(&mut cluster.nodes[0]);
    let asked = cluster.nodes[1].skep_with_input(&["takeover"], b"n\n");
    assert!(asked.code == 1 && asked.out.contains(WARNING), "{asked:?}");
}
