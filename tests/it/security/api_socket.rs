//! End-to-end tests of the API socket in tasks.
//!
//! The daemon runs in a mount namespace with an empty `/run` and `/etc/systemd`, where a test can
//! imitate a Docker engine. The client in the containers is the static skep binary.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use crate::node::{CommandOutput, Node, SKEP, WAIT_TIMEOUT, quoted_skep};

const DOCKER_SOCKET: &str = "/var/run/docker.sock";

/// A single-node swarm whose daemon has a private `/run`.
struct PrivateNode {
    node: Node,
    /// Keeps the mount namespace alive until its standard input closes.
    holder: Child,
}

impl PrivateNode {
    fn start() -> Self {
        let mut node = Node::start();
        node.stop_daemon();
        let script = "for dir in /run /var/run /etc/systemd /etc/runlevels; do
                test ! -d $dir || mount -t tmpfs tmpfs $dir || exit
            done; echo ready; exec cat";
        let mut holder = Command::new("unshare");
        holder.args(["--mount", "--propagation", "slave", "sh", "-c", script]);
        let mut holder = holder.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut line = String::new();
        BufReader::new(holder.stdout.take().unwrap()).read_line(&mut line).unwrap();
        assert_eq!(line, "ready\n");
        node.program = node.dir.join("enter");
        let enter =
            format!("exec nsenter -t {} --mount {} \"$@\" $FLAGS", holder.id(), quoted_skep());
        fs::write(&node.program, format!("#!/bin/sh\n{enter}\n")).unwrap();
        fs::set_permissions(&node.program, fs::Permissions::from_mode(0o755)).unwrap();
        node.start_daemon();
        node.ok(&["init", "--advertise-addr", "127.0.0.1"]);
        node.load_busybox("busybox:test");
        Self { node, holder }
    }

    /// The test's path to `path` in the namespace. `path` must not contain an absolute link.
    fn path(&self, path: &str) -> PathBuf {
        format!("/proc/{}/root{path}", self.holder.id()).into()
    }

    /// Creates a service that runs as a non-root user, with these `--mount` options.
    fn create(&self, name: &str, mounts: &[&str]) {
        let mut args = vec!["service", "create", "-qd", "--name", name, "--user", "app"];
        args.extend(["--restart-condition", "none", "--stop-signal", "KILL"]);
        args.extend(["--env", "SKEP_HOST=unix:///var/run/docker.sock"]);
        let binary = format!("type=bind,src={SKEP},dst=/bin/skep,ro");
        args.extend(["--mount", &binary]);
        args.extend(mounts.iter().flat_map(|mount| ["--mount", mount]));
        self.node.ok(&[&args[..], &["busybox:test", "sleep", "1000"]].concat());
    }

    /// The running task of the service `name`.
    fn task(&self, name: &str) -> String {
        self.node.wait_running(name, 1)[0]["ID"].as_str().unwrap().to_owned()
    }

    /// The test's path to `path` in the container of the service `name`.
    fn container_path(&self, name: &str, path: &str) -> PathBuf {
        let task = &self.node.wait_running(name, 1)[0];
        format!("/proc/{}/root{path}", task["Status"]["ContainerStatus"]["PID"]).into()
    }

    /// Runs `skep ARGS` in the container of the service `name`.
    fn skep_in(&self, name: &str, args: &[&str]) -> CommandOutput {
        self.node.skep(&[&["exec", &self.task(name), "skep"], args].concat())
    }

    fn assert_reaches_skep(&self, name: &str, args: &[&str]) {
        let output = self.skep_in(name, &[args, &["service", "ls"]].concat());
        assert!(output.code == 0 && output.out.contains(name), "{output:?}");
    }
}

impl Drop for PrivateNode {
    fn drop(&mut self) {
        drop(self.holder.stdin.take());
        self.holder.wait().unwrap();
    }
}

fn bind(source: &str, target: &str) -> String {
    format!("type=bind,src={source},dst={target}")
}

fn send_ping(socket: impl AsRef<Path>) -> UnixStream {
    let mut stream = UnixStream::connect(socket).unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    stream.write_all(b"GET /_ping HTTP/1.0\r\nHost: localhost\r\n\r\n").unwrap();
    stream
}

fn assert_pong(mut stream: UnixStream) {
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    assert!(response.ends_with("\r\n\r\nOK"), "{response}");
}

#[test]
fn mounted_sockets_outlive_the_daemon() {
    let mut host = PrivateNode::start();
    let docker = format!("{},ro,bind-create-src", bind(DOCKER_SOCKET, DOCKER_SOCKET));
    let own = bind(host.node.socket().to_str().unwrap(), "/own.sock");
    let read_only = bind("/var/run/docker-readonly.sock", "/ro.sock");
    host.create("client", &[&docker, &own, &read_only]);
    let task = host.task("client");
    host.assert_reaches_skep("client", &[]);
    assert!(!host.path("/run/docker.sock").exists(), "the source is never created");

    host.assert_reaches_skep("client", &["-H", "unix:///ro.sock"]);
    let refused = host.skep_in("client", &["-H", "unix:///ro.sock", "service", "rm", "client"]);
    assert!(refused.code == 1 && refused.err.contains("read-only socket"), "{refused:?}");

    // `cat` exits only if the half-close reaches it, and its output exceeds the socket buffers.
    let input = "0123456789abcde\n".repeat(1 << 16);
    let nested = ["exec", "-i", &task, "skep", "exec", "-i", &task, "cat"];
    let output = host.node.skep_with_input(&nested, input.as_bytes());
    assert!(output.out == input, "{} bytes, {}", output.out.len(), output.err);

    let sockets =
        [DOCKER_SOCKET, "/own.sock", "/ro.sock"].map(|path| host.container_path("client", path));
    for stop in [Node::kill_daemon, |node: &mut Node| _ = node.stop_daemon()] {
        stop(&mut host.node);
        let waiting = sockets.each_ref().map(send_ping);
        host.node.start_daemon();
        waiting.into_iter().for_each(assert_pong);
    }
    host.node.kill_daemon();
    let flags = format!("--host unix://{}/moved.sock", host.node.dir.display());
    host.node.spawn_daemon(&[("FLAGS", &flags)]);
    assert_pong(send_ping(&sockets[0]));
    host.node.kill_daemon();
    host.node.start_daemon();

    let held: Vec<_> = (0..200).map(|_| UnixStream::connect(&sockets[0]).unwrap()).collect();
    let response = std::io::read_to_string(UnixStream::connect(&sockets[0]).unwrap()).unwrap();
    assert!(response.starts_with("HTTP/1.1 503") && response.contains("200 open"), "{response}");
    drop(held);
    assert_eq!(host.task("client"), task);
    host.assert_reaches_skep("client", &["-H", "unix:///own.sock"]);
}

#[test]
fn docker_keeps_its_socket_only_while_it_is_in_use() {
    let host = PrivateNode::start();
    let (path, mount) = (host.path("/run/docker.sock"), bind("/run/docker.sock", DOCKER_SOCKET));
    let engine = UnixListener::bind(&path).unwrap();
    host.create("engine", &[&mount]);
    let identity = |path: &PathBuf| fs::metadata(path).map(|it| (it.dev(), it.ino())).unwrap();
    assert_eq!(identity(&host.container_path("engine", DOCKER_SOCKET)), identity(&path));

    drop(engine);
    host.create("stale", &[&mount]);
    host.assert_reaches_skep("stale", &[]);

    fs::remove_file(&path).unwrap();
    fs::create_dir(&path).unwrap();
    host.create("directory", &[&mount]);
    host.assert_reaches_skep("directory", &[]);

    let wants = host.path("/etc/systemd/system/multi-user.target.wants");
    assert!(host.path("/etc/systemd").is_dir(), "this test needs the directory /etc/systemd");
    fs::create_dir_all(&wants).unwrap();
    fs::write(wants.join("docker.service"), "").unwrap();
    host.create("booting", &[&mount]);
    let task = host.node.wait("a rejection", || host.node.tasks("booting", "rejected").pop());
    let error = task["Status"]["Err"].as_str().unwrap();
    assert!(error.contains("Docker is enabled on this node"), "{error}");

    // A link to skep's socket is relayed too, so it does not go stale.
    fs::remove_dir(&path).unwrap();
    std::os::unix::fs::symlink(host.node.socket(), &path).unwrap();
    host.create("link", &[&mount]);
    host.assert_reaches_skep("link", &[]);
    let mounted = identity(&host.container_path("link", DOCKER_SOCKET));
    assert_ne!(mounted, identity(&host.node.socket()));
}
