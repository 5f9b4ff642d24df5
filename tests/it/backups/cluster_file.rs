//! The backup file and its restore on a single node. `cluster_restore.rs` has surviving workers.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::Path;

use nix::sys::signal::{Signal, kill};
use nix::sys::socket::{getsockopt, sockopt};
use nix::unistd::Pid;

use crate::node::{Node, SKEP, run_checked};

/// A backup of a throwaway cluster with autolock. It has the secret `password`, the config
/// `settings`, the network `backend` and the service `web`, which publishes port 8080.
const RELEASED: &str = "tests/data/released/backup-0.5.0.skep";

/// The passphrase of all backups in the tests.
const PASSPHRASE: &str = "correct horse";

pub(crate) fn path_in(node: &Node, name: &str) -> String {
    node.dir.join(name).to_str().unwrap().to_owned()
}

/// A command with its file, followed by the option for the passphrase.
pub(crate) fn with_passphrase(node: &Node, [command, file]: &[&str; 2]) -> [String; 4] {
    let path = path_in(node, "passphrase");
    fs::write(&path, format!("{PASSPHRASE}\r\n")).unwrap();
    [command, file, "--passphrase-file", &path].map(str::to_owned)
}

fn assert_blank(node: &Node) {
    assert_eq!(node.info()["Swarm"]["LocalNodeState"], "inactive");
    for dir in ["node", "raft"] {
        let files = fs::read_dir(node.data_root().join(dir)).into_iter().flatten();
        let mut names: Vec<_> = files.map(|file| file.unwrap().file_name()).collect();
        // Every daemon records its release, also outside a swarm.
        names.retain(|name| name != "daemon-level");
        assert!(names.is_empty(), "{dir}: {names:?}");
    }
}

#[test]
fn bad_input_changes_nothing_and_a_good_backup_restores_secrets_and_tokens() {
    let (old, new) = (Node::swarm(), Node::start());
    assert_eq!(old.skep_with_input(&["secret", "create", "password", "-"], b"hunter2").code, 0);
    let (file, notes) = (path_in(&old, "backup"), path_in(&old, "notes"));
    let backup = with_passphrase(&old, &["backup", &file]);
    let backup = backup.each_ref().map(String::as_str);
    old.ok(&backup);
    let good = fs::read(&file).unwrap();
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    assert!(!good.windows(7).any(|it| it == b"hunter2"));

    // A failed backup leaves the previous one alone, and no other file is ever replaced.
    fs::write(&notes, " \n").unwrap();
    assert!(new.fails(&backup).err.contains("not a swarm manager"));
    let empty = old.fails(&["backup", &file, "--passphrase-file", &notes]);
    assert!(empty.err.contains("the passphrase is empty"), "{empty:?}");
    assert_eq!(fs::read(&file).unwrap(), good);
    assert!(old.fails(&["backup", &notes, backup[2], backup[3]]).err.contains("not a skep backup"));

    fs::write(&notes, "wrong").unwrap();
    let wrong = new.fails(&["restore", &file, "--passphrase-file", &notes]);
    assert!(wrong.err.contains("wrong passphrase"), "{wrong:?}");
    let restore = ["restore", "-", backup[2], backup[3], "--advertise-addr", "127.0.0.1"];
    let mut flipped = good.clone();
    flipped[good.len() / 2] ^= 1;
    for (bytes, cause) in [
        (&flipped[..], "is damaged"),
        (&good[..good.len() - 1], "is truncated"),
        (&good[1..], "not a skep backup"),
    ] {
        let output = new.skep_with_input(&restore, bytes);
        assert!(output.code == 1 && output.err.contains(cause), "{output:?}");
    }
    assert!(new.ok(&["restore", "--check", &file, backup[2], backup[3]]).contains("intact"));
    assert_blank(&new);
    assert!(old.skep_with_input(&restore, &good).err.contains("already part of a swarm"));

    let output = new.skep_with_input(&restore, &good);
    assert!(output.code == 0 && output.out.contains("is now its only manager"), "{output:?}");
    assert_eq!(new.api("/swarm")["JoinTokens"], old.api("/swarm")["JoinTokens"]);
    new.load_busybox("busybox:test");
    let create = ["service", "create", "--name", "reader", "--secret", "password"];
    new.ok(
        &[&create[..], &["--stop-signal", "KILL", "-d", "busybox:test", "sleep", "600"]].concat()
    );
    new.wait_running("reader", 1);
    assert_eq!(new.ok(&["exec", "reader.1", "cat", "/run/secrets/password"]), "hunter2");
}

#[test]
fn a_released_backup_restores_after_an_interrupted_attempt() {
    let mut node = Node::start();
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join(RELEASED);
    let restore = with_passphrase(&node, &["restore", file.to_str().unwrap()]);
    let restore = restore.each_ref().map(String::as_str);
    let restore = [&restore[..], &["--advertise-addr", "127.0.0.1"]].concat();
    node.stop_daemon();
    node.spawn_daemon(&[("SKEP_FAILPOINT", "snapshot.after_rename")]);
    node.wait_ready();
    node.fails(&restore);
    node.kill_daemon();
    node.start_daemon();
    assert_blank(&node);

    let output = node.ok(&restore);
    let key = output.split_whitespace().find(|it| it.starts_with("SWMKEY-1-")).expect("the key");
    node.stop_daemon();
    node.start_daemon();
    // A user who missed the key, because the host crashed, can leave and restore again.
    node.fails(&restore);
    node.ok(&["leave", "--force"]);
    assert!(node.ok(&restore).contains(key));
    node.stop_daemon();
    node.start_daemon();
    assert!(node.fails(&["service", "ls"]).err.contains("needs to be unlocked"));
    assert_eq!(node.skep_with_input(&["unlock"], key.as_bytes()).code, 0);
    assert_eq!(node.api("/secrets/password")["Spec"]["Name"], "password");
    assert_eq!(node.api("/configs/settings")["Spec"]["Data"], "Y29sb3I9Ymx1ZQo=");
    assert_eq!(node.api("/networks/backend")["Name"], "backend");
    let former = node.api("/skep/restore")["Missing"][0]["ID"].as_str().unwrap().to_owned();
    node.ok(&["node", "rm", &former]);
    node.wait("web runs on this node", || node.get("127.0.0.1:8080"));
}

#[test]
fn a_daemon_that_restore_starts_does_not_inherit_the_passphrase() {
    let mut node = Node::start();
    node.stop_daemon();
    let mut restore = node.command(SKEP);
    restore.arg("restore").arg(Path::new(env!("CARGO_MANIFEST_DIR")).join(RELEASED));
    restore.args(["--advertise-addr", "127.0.0.1", "--data-root"]).arg(node.data_root());
    restore.arg("--exec-root").arg(node.exec_root());
    run_checked(restore.env("SKEP_PASSPHRASE", PASSPHRASE));
    let socket = UnixStream::connect(node.socket()).unwrap();
    let pid = getsockopt(&socket, sockopt::PeerCredentials).unwrap().pid();
    drop(socket);
    let environment = fs::read_to_string(format!("/proc/{pid}/environ")).unwrap();
    node.ok(&["leave", "--force"]);
    kill(Pid::from_raw(pid), Signal::SIGTERM).unwrap();
    node.wait("the daemon has exited", || {
        fs::read_link(format!("/proc/{pid}/exe")).is_err().then_some(())
    });
    assert!(environment.contains("NOTIFY_SOCKET="));
    assert!(!environment.contains(PASSPHRASE));
}
