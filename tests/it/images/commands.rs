//! `image save`, `tag` and `history` on a node, with skep's and Docker's CLI.

use std::fs;
use std::path::Path;

use super::layouts::{Layout, MultiPlatform, digest, named, path};
use super::store::flip_bit;
use crate::client::{Docker, docker_clients};
use crate::node::Node;
use crate::terminal::Terminal;

#[test]
fn save_tag_and_history() {
    let (node, app) = (Node::start(), MultiPlatform::new("arm64"));
    assert_eq!(node.skep_with_input(&["load"], &app.archive).out, "Loaded image: app:1\n");
    assert_eq!(node.ok(&["tag", "app:1", "localhost:5000/a/b"]), "");
    check_history(&node);

    let file = node.dir.join("saved.tar");
    let output = file.to_str().unwrap();
    node.ok(&["save", "-o", output, "app", "localhost:5000/a/b"]);
    let saved = fs::read(&file).unwrap();
    let args = ["image", "save", "app:1", "localhost:5000/a/b:latest"];
    assert!(node.command(&node.program).args(args).output().unwrap().stdout == saved);
    for client in docker_clients() {
        let docker = Docker::new(client, &node.socket(), &node.dir);
        assert!(docker.command(&args).output().unwrap().stdout == saved);
        docker.ok(&["tag", "app:1", "other:2"]);
        assert_eq!(node.ok(&["rmi", "other:2"]), "Untagged: other:2");
        let args = ["history", "--format", "{{.ID}} {{.Size}} {{.Comment}}", "localhost:5000/a/b"];
        assert_eq!(docker.ok(&args).trim(), node.ok(&args));
    }
    check_errors(&node, output);

    flip_bit(&node.data_root().join("images").join(path(&app.arm64.layer)));
    let error = node.fails(&["save", "-o", output, "app:1"]).err;
    assert!(error.contains("the archive is incomplete"), "{error}");
    assert!(!Docker::on(&node).command(&args).output().unwrap().status.success());
    assert!(fs::read(&file).unwrap() == saved, "a failed save must keep the previous file");
    assert!(node.daemon_log().contains(&format!("{} is damaged", digest(&app.arm64.layer).hex())));
    let loaded = node.ok(&["load", "-i", output]);
    assert_eq!(loaded, "Loaded image: app:1\nLoaded image: localhost:5000/a/b:latest");
    node.ok(&["save", "-o", "/dev/null", "app:1"]);

    let mut layout = Layout::default();
    let foreign = named(&layout.image("s390x", "x").manifest, "foreign:1");
    let loaded = node.skep_with_input(&["load", "-q"], &layout.archive(&[foreign].into(), &[]));
    assert_eq!(loaded.out, "Loaded image: foreign:1\n");
    assert!(loaded.err.starts_with("WARNING: foreign:1 is only for linux/s390x"), "{loaded:?}");
}

fn check_history(node: &Node) {
    let id = node.ok(&["images", "-q", "app:1"]);
    let table = node.ok(&["history", "app:1"]);
    let cells = |line: &str| {
        let cells = line.split("  ").map(str::trim).filter(|cell| !cell.is_empty());
        cells.collect::<Vec<_>>().join("|")
    };
    let lines: Vec<_> = table.lines().map(cells).collect();
    assert_eq!(lines[0], "IMAGE|CREATED|CREATED BY|SIZE|COMMENT");
    assert!(lines[1].starts_with(&id) && lines[1].ends_with("xx…|0B"), "{table}");
    assert_eq!(lines[2..], ["<missing>|N/A|COPY f /|5B|first"]);
    assert!(!table.contains('\x1b'), "{table:?}");
    assert_eq!(node.ok(&["image", "history", "-q", "app:1"]), format!("{id}\n<missing>"));
    let mut raw = node.command(&node.program);
    raw.args(["history", "-H=false", "--format", "{{.CreatedAt}} {{.Size}}", "app:1"]);
    let raw = String::from_utf8(raw.env("TZ", "CET-1").output().unwrap().stdout).unwrap();
    assert_eq!(raw, "2024-01-02T04:04:05+01:00 0\n1970-01-01T01:00:00+01:00 5\n");
    let ids = |platform| node.ok(&["history", "-q", "--no-trunc", "--platform", platform, "app:1"]);
    assert_ne!(ids("linux/amd64"), ids("linux/arm64/v8"));
}

fn check_errors(node: &Node, output: &str) {
    for (args, expected) in [
        (&["save", "-o", output, "app:1", "nothing"][..], "No such image: nothing:latest"),
        (&["save", "-o", output, "skep/hello"], "every node builds it"),
        (&["save", "-o", output, "--platform", "linux/", "app:1"], "invalid platform"),
        (&["save", "-o", "/nonexistent/a.tar", "app:1"], "no such file or directory"),
        (&["save", "-o", "/dev/full", "app:1"], "No space left"),
        (&["tag", "nothing", "a"], "No such image: nothing:latest"),
        (&["tag", "app:1", "Upper"], "must be lowercase"),
        (&["tag", "app:1", &format!("a@sha256:{}", "0".repeat(64))], "with a digest"),
        (&["tag", "app:1", "skep/hello"], "is reserved"),
        (&["history", "--platform", "s390x", "app:1"], "does not match the specified platform"),
    ] {
        let error = node.fails(args).err;
        assert!(error.contains(expected), "{args:?}: {error}");
    }
    let mut terminal = Terminal::new(node, Path::new(&node.program), &["save", "app:1"]);
    terminal.wait_for("refusing to write an archive to a terminal");
    assert_eq!(terminal.wait_exit_code(), 1);
}
