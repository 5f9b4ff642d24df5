//! Secrets, configs and registry credentials on their way from the leader to a container.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::sys::statfs::{TMPFS_MAGIC, statfs};

use crate::cluster::{Cluster, address};
use crate::daemon::crash_recovery::power_cut;
use crate::networking::discovery::PacketCapture;
use crate::node::{Node, SKEP, run_checked};
use crate::test_registry::Registry;

const SECRET: &str = "correct-horse-battery";
const PASSWORD: &str = "swordfish-staple";
/// `user:PASSWORD` in base64.
const LOGIN: &str = "dXNlcjpzd29yZGZpc2gtc3RhcGxl";
const IMAGE: &str = "127.0.0.1:5000/private:1";

const CREATE: &str = "service create -q -d --stop-grace-period 0s --no-resolve-image";

/// Runs `skep` with the words of `line`.
fn run(node: &Node, line: &str) -> String {
    node.ok(&line.split_whitespace().collect::<Vec<_>>())
}

/// Runs `secret create` or `config create` with `data`.
fn create(node: &Node, line: &str, data: &str) {
    let file = node.dir.join("input");
    fs::write(&file, data).unwrap();
    node.ok(&[&line.split(' ').collect::<Vec<_>>()[..], &[file.to_str().unwrap()]].concat());
}

/// A registry on the node's loopback with a private image in which `/var/run` is a symlink.
fn private_registry(node: &Node) -> Registry {
    let users = node.dir.join("users").display().to_string();
    run_checked(Command::new("htpasswd").args(["-Bbc", &users, "user", PASSWORD]));
    let auth = format!("auth:\n  htpasswd:\n    realm: own\n    path: {users}");
    let registry = Registry::start_with(node, &auth);
    let (root, tarball) = (node.dir.join("busybox-root"), node.dir.join("private.tar"));
    fs::create_dir_all(root.join("var")).unwrap();
    symlink("/run", root.join("var/run")).unwrap();
    crate::busybox::busybox_archive(&tarball, IMAGE, &node.dir);
    let mut copy = node.command("skopeo");
    copy.args([
        "copy",
        "-q",
        "--dest-tls-verify=false",
        "--dest-creds",
        &format!("user:{PASSWORD}"),
    ]);
    run_checked(
        copy.arg(format!("docker-archive:{}", tarball.display())).arg(format!("docker://{IMAGE}")),
    );
    registry
}

/// Starts `app` on the worker and `local` on the manager.
fn deploy(manager: &Node) {
    create(manager, "secret create password", SECRET);
    create(manager, "secret create other", "for the manager only");
    let template = "{{.Service.Name}}.{{.Task.Slot}} {{env \"DB\"}} {{secret \"password\"}}";
    create(manager, "config create --template-driver golang dsn", template);
    // Too large for one response together with the others.
    create(manager, "config create large", &"x".repeat(1_000_000));
    create(manager, "secret create key", &"k".repeat(100_000));
    let config = format!(r#"{{"auths":{{"127.0.0.1:5000":{{"auth":"{LOGIN}"}}}}}}"#);
    fs::write(manager.dir.join("config.json"), config).unwrap();
    let app = format!(
        "{CREATE} --name app --constraint node.role==worker --with-registry-auth --read-only \
         --user app --env DB=pg --secret source=password,uid=1000,gid=44,mode=0400 \
         --secret source=key,target=/var/run/tls/key,mode=0666 --config large \
         --config source=dsn,target=/etc/app/dsn {IMAGE} sleep 600"
    );
    run_checked(
        manager.command(SKEP).env("DOCKER_CONFIG", &manager.dir).args(app.split_whitespace()),
    );
    run(
        manager,
        &format!("{CREATE} --name local --constraint node.role==manager --secret other skep/hello"),
    );
    manager.wait_running("app", 1);
    manager.wait_running("local", 1);
}

/// Waits until `app` runs on the worker, and checks its files.
fn check_files(worker: &Node) {
    let script = "cd /run; busybox stat -c '%n %u:%g %a %s' secrets/password tls/key /large; \
        cat secrets/password; echo; cat /etc/app/dsn; echo; (echo > tls/key) 2>&1 | busybox grep -o Read-only";
    let output = worker.wait("app runs", || {
        let result = worker.skep(&["exec", "app.1", "sh", "-c", script]);
        result.out.starts_with("secrets").then_some(result.out)
    });
    let expected = format!(
        "secrets/password 1000:44 400 21\ntls/key 0:0 666 100000\n/large 0:0 444 1000000\n\
         {SECRET}\napp.1 pg {SECRET}\nRead-only\n"
    );
    assert_eq!(output, expected);
}

/// The kinds of the node's sealed copies.
fn sealed_kinds(node: &Node) -> Vec<String> {
    let entries = fs::read_dir(node.data_root().join("sealed")).into_iter().flatten().flatten();
    let kind = |name: String| name.split('-').next().unwrap().to_owned();
    let mut kinds: Vec<_> = entries.map(|it| kind(it.file_name().into_string().unwrap())).collect();
    kinds.sort();
    kinds
}

fn wait_sealed(node: &Node, kinds: &[&str]) {
    node.wait(&format!("the sealed copies are {kinds:?}"), || {
        (sealed_kinds(node) == kinds).then_some(())
    });
}

/// The files in the node's roots and its log that contain the secret or the credentials.
fn plaintext_files(node: &Node) -> Vec<PathBuf> {
    let mut grep = Command::new("grep");
    grep.args(["-rlsF", "-D", "skip", "-e", SECRET, "-e", PASSWORD, "-e", LOGIN]);
    grep.args([node.data_root(), node.exec_root(), node.dir.join("daemon.log")]);
    String::from_utf8(grep.output().unwrap().stdout).unwrap().lines().map(Into::into).collect()
}

fn assert_plain_only_on_tmpfs(cluster: &Cluster) {
    let [manager, worker] = &cluster.nodes[..] else { panic!("two nodes") };
    let planted = manager.data_root().join("raft/planted");
    fs::write(&planted, format!("\0{SECRET}\0")).unwrap();
    assert_eq!(plaintext_files(manager), [planted.as_path()]);
    fs::remove_file(planted).unwrap();
    let copies = plaintext_files(worker);
    assert_eq!(copies.len(), 2, "the secret and the template that includes it: {copies:?}");
    for path in copies {
        assert!(path.parent().is_some_and(is_mount_point), "{path:?}");
        assert_eq!(statfs(&path).unwrap().filesystem_type(), TMPFS_MAGIC, "{path:?}");
    }
}

fn is_mount_point(path: &Path) -> bool {
    fs::read_to_string("/proc/mounts").unwrap().contains(&format!(" {} ", path.display()))
}

fn assert_traffic_is_encrypted(cluster: &Cluster, capture: PacketCapture) {
    let (bytes, found) = capture.finish();
    assert!(bytes > 1_100_000 && found.is_empty(), "{found:?} in {bytes} bytes");
    let capture = PacketCapture::start(cluster, &[SECRET]);
    let send = format!("echo {SECRET} > /dev/udp/{}/9", address(1));
    run_checked(cluster.nodes[0].command("bash").args(["-c", &send]));
    assert_eq!(capture.finish().1, [SECRET].into(), "the capture finds a planted copy");
}

#[test]
fn secrets_reach_only_their_tasks_and_survive_a_reboot_unless_autolock_is_on() {
    const APP_PAYLOAD_KINDS: [&str; 5] = ["config", "config", "registry", "secret", "secret"];
    let mut cluster = Cluster::swarm(&["worker"]);
    let registry = private_registry(&cluster.nodes[1]);
    let capture = PacketCapture::start(&cluster, &[SECRET, PASSWORD, LOGIN]);
    deploy(&cluster.nodes[0]);
    drop(registry);
    check_files(&cluster.nodes[1]);
    assert_eq!(sealed_kinds(&cluster.nodes[0]), ["secret"]);
    assert_eq!(sealed_kinds(&cluster.nodes[1]), APP_PAYLOAD_KINDS);
    assert_traffic_is_encrypted(&cluster, capture);
    assert_plain_only_on_tmpfs(&cluster);

    // Without a manager: a daemon restart, then a reboot.
    cluster.nodes[0].stop_daemon();
    cluster.nodes[1].kill_daemon();
    cluster.nodes[1].start_daemon();
    check_files(&cluster.nodes[1]);
    power_cut(&mut cluster.nodes[1]);
    cluster.reattach_interface(1);
    cluster.nodes[1].start_daemon();
    check_files(&cluster.nodes[1]);

    cluster.nodes[0].start_daemon();
    run(&cluster.nodes[0], "update --autolock=true");
    let key = run(&cluster.nodes[0], "unlock-key -q");
    cluster.nodes.iter().for_each(|node| wait_sealed(node, &[]));
    let vault = cluster.nodes[0].data_root().join("node/vault");
    cluster.nodes[0].wait("the manager's vault exists", || vault.exists().then_some(()));
    cluster.nodes.iter_mut().for_each(power_cut);
    for n in 0..2 {
        cluster.reattach_interface(n);
        cluster.nodes[n].start_daemon();
    }
    let [manager, worker] = &cluster.nodes[..] else { panic!("two nodes") };
    for (node, name) in [(manager, "other"), (worker, "password")] {
        let reason = format!("waiting for a manager to send secret {name}");
        node.wait(&reason, || {
            run(node, "node ps --local --no-trunc").contains(&reason).then_some(())
        });
        node.wait_for_log(&reason);
    }
    crate::security::autolock::unlock_and_wait(manager, &key);
    check_files(worker);
    assert_plain_only_on_tmpfs(&cluster);
    assert!(
        !worker.data_root().join("node/sealed.key").exists() && sealed_kinds(worker).is_empty()
    );
    run(manager, "update --autolock=false");
    wait_sealed(worker, &APP_PAYLOAD_KINDS);

    run(manager, "service rm app");
    wait_sealed(worker, &[]);
    worker.wait("the files are gone", || plaintext_files(worker).is_empty().then_some(()));
    wait_sealed(manager, &["secret"]);
    run(manager, "leave --force");
    assert!(!manager.data_root().join("sealed").exists());
}
