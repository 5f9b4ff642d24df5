//! `info`, `check` and errors describe the daemon that the command talks to.

use crate::node::Node;

#[test]
fn info_and_errors_are_accurate() {
    let node = Node::start_with(&[
        "--insecure-registry=hub.lan:5000",
        "--registry-mirror=https://b.lan/hub",
        "--registry-mirror=ghcr.io=https://c.lan",
        "--registry-mirror=http://a.lan:5000",
        "--registry-mirror=https://b.lan/hub/",
    ]);
    node.ok(&["init", "--advertise-addr", "127.0.0.1"]);
    let info = node.ok(&["info"]);
    assert!(info.contains(" Insecure Registries:\n  hub.lan:5000\n"), "{info}");
    let mirrors = "  https://b.lan/hub/\n  http://a.lan:5000/\n  ghcr.io=https://c.lan/\n";
    assert!(info.contains(&format!(" Registry Mirrors:\n{mirrors} Live")), "{info}");
    assert!(info.contains(" Live Restore Enabled: true"), "{info}");

    let file = node.dir.join("large.env");
    let lines: String = (0..100).map(|n| format!("V{n}={}\n", "x".repeat(30_000))).collect();
    std::fs::write(&file, lines).unwrap();
    let file = file.to_str().unwrap();
    let error = node.fails(&["service", "create", "-d", "--env-file", file, "skep/hello"]).err;
    assert!(error.contains("the service spec is too large: it has 300"), "{error}");
}

#[test]
fn check_examines_the_data_root_of_the_running_daemon() {
    let node = Node::start_on_small_disk(64 << 20);
    node.fill_disk(&node.data_root().join("ballast"));
    let disk = |args: &[&str]| {
        let table = node.skep(args).out;
        crate::client::row(&table, 0, "disk").join("|")
    };
    let root = node.data_root();
    let disk_row = disk(&["check"]);
    assert!(!disk_row.starts_with("disk|ok"), "{disk_row}");
    assert_eq!(disk_row, disk(&["check", "--data-root", root.to_str().unwrap()]));
}
