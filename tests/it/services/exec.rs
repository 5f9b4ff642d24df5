//! Tests `skep exec` from a manager into containers on any node.

use std::fs::File;
use std::io::Write;
use std::process::Stdio;
use std::time::Instant;

use rustix::termios::{Winsize, tcsetwinsize};

use crate::client::{Docker, docker_clients};
use crate::cluster::{Cluster, address};
use crate::node::{CommandOutput, Node, SKEP, WAIT_TIMEOUT};
use crate::terminal::Terminal;

/// Starts an idle task on each node.
fn start_idle_tasks(cluster: &Cluster) {
    for node in &cluster.nodes {
        node.load_busybox("busybox:test");
    }
    let first = &cluster.nodes[0];
    let create = ["service", "create", "-d", "--name", "idle", "--mode", "global"];
    first.ok(&[&create[..], &["-e", "WHO=me", "busybox:test", "sleep", "1000"]].concat());
    first.wait_running("idle", cluster.nodes.len());
}

/// The id of the task on a node, and its container's name.
fn task_on(cluster: &Cluster, n: usize) -> (String, String) {
    let node_id = cluster.id(n);
    let tasks = cluster.nodes[0].tasks("idle", "running");
    let task = tasks.iter().find(|task| task["NodeID"] == node_id.as_str());
    let id = task.expect("a task there")["ID"].as_str().expect("an id").to_owned();
    let name = format!("idle.{node_id}.{id}");
    (id, name)
}

/// Runs `skep exec -i …` with this input.
fn exec_with_input(node: &Node, args: &[&str], input: Vec<u8>) -> (Vec<u8>, CommandOutput) {
    let mut child = node.command(SKEP);
    child.args(["exec", "-i"]).args(args).stdin(Stdio::piped());
    let mut child = child.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("skep");
    let mut stdin = child.stdin.take().expect("stdin");
    let writer = std::thread::spawn(move || stdin.write_all(&input));
    let output = child.wait_with_output().expect("skep");
    writer.join().expect("writer").expect("write stdin");
    (output.stdout.clone(), CommandOutput::from_output(output))
}

#[test]
fn a_process_runs_in_a_container_of_any_node() {
    let cluster = Cluster::swarm(&["worker", "worker"]);
    start_idle_tasks(&cluster);
    let first = &cluster.nodes[0];
    for n in [0, 2] {
        let (task, name) = task_on(&cluster, n);
        let result = first.skep(&["exec", &task, "sh", "-c", "echo out; echo err >&2; exit 7"]);
        assert_eq!((result.out.as_str(), result.err.as_str(), result.code), ("out\n", "err\n", 7));
        let flags = ["exec", "-e", "A=1", "-w", "/www", "-u", "app", &name, "sh", "-c"];
        let result = first.ok(&[&flags[..], &["echo $A $WHO; pwd; id -u; id -G"]].concat());
        assert_eq!(result, "1 me\n/www\n1000\n1000 44");
        let result = first.skep(&["exec", &task[..8], "nope"]);
        assert_eq!(result.code, 127, "{result:?}");
        assert!(result.out.contains("OCI runtime exec failed: exec failed"), "{result:?}");
        assert!(result.out.contains("executable file not found in $PATH"), "{result:?}");
        let result = first.fails(&["exec", "-u", "nobody", &task, "id"]);
        assert!(result.out.contains("unable to find user nobody"), "{result:?}");

        let result = first.fails(&["exec", "-w", "/proc/self/fd", &task, "pwd"]);
        assert!(result.out.contains("is refused: it leads to /proc"), "{result:?}");

        // Send more than all windows and buffers hold, followed by EOF.
        let sent: Vec<u8> = (0..3_000_000_u32).map(|n| (n / 7).to_le_bytes()[0]).collect();
        let (out, result) = exec_with_input(first, &[&task, "cat"], sent.clone());
        assert_eq!((out.len(), result.code), (sent.len(), 0), "{}", result.err);
        assert!(out == sent, "the output differs from the input");
        // A process that does not read all its input.
        let (out, result) =
            exec_with_input(first, &[&task, "head", "-c", "5"], b"hello world".to_vec());
        assert_eq!((out.as_slice(), result.code), (&b"hello"[..], 0), "{result:?}");
    }
    // On a worker, exec reaches the local tasks.
    let (local, _) = task_on(&cluster, 1);
    let (other, _) = task_on(&cluster, 2);
    assert_eq!(cluster.nodes[1].ok(&["exec", &local, "echo", "here"]), "here");
    let result = cluster.nodes[1].fails(&["exec", &other, "echo", "there"]);
    assert!(result.err.contains("No such container"), "{result:?}");
}

#[test]
fn every_manager_finds_a_worker_that_listens_at_another_port() {
    let cluster = Cluster::new(3);
    let [first, second, third] = &cluster.nodes[..] else { panic!("three nodes") };
    first.ok(&["init", "--advertise-addr", &address(0)]);
    let token = first.ok(&["join-token", "-q", "manager"]);
    second.ok(&["join", "--token", &token, &address(0)]);
    let token = first.ok(&["join-token", "-q", "worker"]);
    third.ok(&["join", "--listen-addr", "0.0.0.0:3377", "--token", &token, &address(0)]);
    start_idle_tasks(&cluster);
    let (task, _) = task_on(&cluster, 2);
    assert_eq!(first.ok(&["exec", &task, "echo", "found"]), "found");
    second.wait("the follower learns the worker's port", || {
        (second.skep(&["exec", &task, "echo", "found"]).out == "found\n").then_some(())
    });
    second.ok(&["service", "logs", "idle"]);
}

#[test]
fn disconnect_kills_only_its_process_and_detached_ones_survive() {
    let cluster = Cluster::swarm(&["worker"]);
    start_idle_tasks(&cluster);
    let first = &cluster.nodes[0];
    for n in [0, 1] {
        let (task, _) = task_on(&cluster, n);
        let mut child = first.command(SKEP);
        child.args(["exec", &task, "sleep", "5251"]).stdin(Stdio::null());
        let mut child = child.spawn().expect("skep");
        let find_pid = || find_process("sleep 5251");
        first.wait("the process runs", find_pid);
        child.kill().expect("kill");
        child.wait().expect("wait");
        first.wait("the process is killed", || find_pid().is_none().then_some(()));

        // The same when the unread data exceeds all windows and buffers.
        let endless = File::open("/dev/zero").expect("/dev/zero");
        let mut child = first.command(SKEP);
        child.args(["exec", "-i", &task, "sleep", "5256"]).stdin(endless);
        let mut child = child.spawn().expect("skep");
        let find_pid = || find_process("sleep 5256");
        first.wait("the process runs", find_pid);
        child.kill().expect("kill");
        child.wait().expect("wait");
        first.wait("the process is killed", || find_pid().is_none().then_some(()));

        first.ok(&["exec", "-d", &task, "sleep", "5252"]);
        let find_detached = || find_process("sleep 5252");
        first.wait("the process runs", find_detached);
        assert_eq!(
            first.ok(&["exec", &task, "echo", "well"]),
            "well",
            "the container must keep running"
        );
        first.ok(&["exec", &task, "kill", "-9", &container_pid(first, &task, "sleep 5252")]);
        first.wait("the process exits", || find_detached().is_none().then_some(()));
    }
    let (task, name) = task_on(&cluster, 1);
    first.ok(&["service", "rm", "idle"]);
    first.wait("the container stops", || {
        let result = first.skep(&["exec", &task, "true"]);
        let is_stopped = result.err.contains(&format!("container {task} is not running"))
            || result.err.contains(&format!("No such container: {task}"));
        is_stopped.then_some(())
    });
    assert_ne!(first.skep(&["exec", &name, "true"]).code, 0);
}

#[test]
fn detached_processes_do_not_count_against_the_session_limit() {
    let cluster = Cluster::swarm(&["worker"]);
    start_idle_tasks(&cluster);
    let first = &cluster.nodes[0];
    let (task, _) = task_on(&cluster, 1);
    // More than the limit on concurrent remote sessions.
    for _ in 0..17 {
        first.ok(&["exec", "-d", &task, "sleep", "5259"]);
    }
    assert_eq!(first.ok(&["exec", &task, "echo", "well"]), "well");
}

/// Finds the process with exactly this command line, which excludes the exec client.
fn find_process(line: &str) -> Option<i32> {
    std::fs::read_dir("/proc").expect("/proc").flatten().find_map(|entry| {
        let pid = entry.file_name().to_str()?.parse().ok()?;
        let cmdline = std::fs::read(entry.path().join("cmdline")).unwrap_or_default();
        (String::from_utf8_lossy(&cmdline).replace('\0', " ").trim_end() == line).then_some(pid)
    })
}

/// The PID of a process inside its container.
fn container_pid(node: &Node, task: &str, line: &str) -> String {
    let all = node.ok(&["exec", task, "ps"]);
    let found = all.lines().find(|it| it.ends_with(line)).unwrap_or_else(|| panic!("{all}"));
    found.split_whitespace().next().expect("a number").to_owned()
}

#[test]
fn a_terminal_of_a_container_on_another_node() {
    let cluster = Cluster::swarm(&["worker"]);
    start_idle_tasks(&cluster);
    let first = &cluster.nodes[0];
    let (task, name) = task_on(&cluster, 1);
    let socket = format!("unix://{}", first.socket().display());
    let skep = std::path::PathBuf::from(SKEP);
    let docker = Docker::on(first).client;
    // By its container's name also with Docker's own client.
    for (client, args) in [
        (skep, vec!["exec", "-it", &task, "sh"]),
        (docker.clone(), vec!["-H", &socket, "exec", "-it", &name, "sh"]),
    ] {
        let mut terminal = Terminal::new(first, &client, &args);
        terminal.wait_for("# ");
        terminal.send_keys("busybox stty size; echo $TERM\r");
        terminal.wait_for("31 97");
        terminal.wait_for("xterm");
        let size = Winsize { ws_row: 40, ws_col: 111, ws_xpixel: 0, ws_ypixel: 0 };
        tcsetwinsize(&terminal.master, size).expect("size");
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            // The quotes keep the terminal's echo of the input from matching.
            terminal.send_keys("busybox stty size; echo t''old\r");
            if terminal.wait_for("told\r\n").contains("40 111") {
                break;
            }
            assert!(Instant::now() < deadline, "the new size was not forwarded");
        }
        // Control keys reach the remote process, not the CLI.
        terminal.send_keys("sleep 5260\r");
        terminal.wait_for("sleep 5260");
        first.wait("sleep runs", || find_process("sleep 5260"));
        terminal.send_keys("\u{3}");
        terminal.send_keys("exit 9\r");
        assert_eq!(terminal.wait_exit_code(), 9, "{client:?}");
    }

    // The process survives the detach keys, which these clients detect themselves.
    for (client, args, line) in [
        (SKEP.into(), vec!["exec", "-it", &task, "sleep", "5253"], "sleep 5253"),
        (docker, vec!["-H", &socket, "exec", "-it", &name, "sleep", "5257"], "sleep 5257"),
    ] {
        let mut terminal = Terminal::new(first, &client, &args);
        let find_pid = || find_process(line);
        first.wait("sleep runs", find_pid);
        terminal.send_keys("\u{10}\u{11}");
        terminal.wait_for("read escape sequence");
        assert_eq!(terminal.wait_exit_code(), 1, "{client:?}");
        // A client disconnect is detected within a second.
        first.ok(&["exec", &task, "sleep", "2"]);
        assert!(find_pid().is_some(), "{client:?}");
    }
}

#[test]
fn dockers_client_runs_processes_in_containers() {
    let node = Node::swarm();
    node.load_busybox("busybox:test");
    node.ok(&["service", "create", "-d", "--name", "idle", "busybox:test", "sleep", "1000"]);
    let task = node.wait_running("idle", 1).remove(0);
    let name = format!("idle.1.{}", task["ID"].as_str().expect("an id"));
    for client in docker_clients() {
        let docker = Docker::new(client, &node.socket(), &node.dir);
        let result = docker.run(&["exec", &name, "sh", "-c", "echo out; echo err >&2; exit 7"]);
        assert_eq!((result.out.as_str(), result.err.as_str(), result.code), ("out\n", "err\n", 7));
        assert_eq!(
            docker.ok(&["exec", "-w", "/www", "idle.1", "cat", "index.html"]),
            "hello from busybox\n"
        );
        let result = docker.run(&["exec", "idle.1", "nope"]);
        assert_eq!(result.code, 127, "{result:?}");
        let mut child = docker.command(&["exec", "-i", "idle.1", "cat"]);
        let mut child = child.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("docker");
        child.stdin.take().expect("stdin").write_all(b"typed\n").expect("write");
        assert_eq!(
            CommandOutput::from_output(child.wait_with_output().expect("docker")).out,
            "typed\n"
        );
        docker.ok(&["exec", "-d", "idle.1", "sleep", "2"]);
        assert!(docker.fails(&["exec", "nope", "true"]).contains("No such container: nope"));
        // An id of a task still finds the task.
        let id = task["ID"].as_str().expect("an id");
        assert!(docker.ok(&["inspect", id]).contains("\"DesiredState\""));
    }
}

#[test]
fn working_directory_cannot_escape_the_container() {
    let node = Node::swarm();
    node.load_busybox("busybox:test");
    let create =
        ["service", "create", "-d", "--name", "idle", "--workdir", "/www", "--group", "99"];
    node.ok(&[&create[..], &["busybox:test", "sleep", "1000"]].concat());
    node.wait_running("idle", 1);
    assert_eq!(node.ok(&["exec", "-u", "app", "idle.1", "id", "-G"]), "1000 44 99");
    assert_eq!(node.ok(&["exec", "idle.1", "sh", "-c", "pwd"]), "/www");
    let swap = "cd / && busybox mv www old && busybox ln -s /proc/self/fd www";
    node.ok(&["exec", "idle.1", "sh", "-c", swap]);
    let result = node.fails(&["exec", "idle.1", "sh", "-c", "pwd"]);
    assert!(result.out.contains("is refused: it leads to /proc"), "{result:?}");
}

#[test]
fn daemon_crash_kills_only_attached_processes() {
    let mut node = Node::swarm();
    node.load_busybox("busybox:test");
    node.ok(&["service", "create", "-d", "--name", "idle", "busybox:test", "sleep", "1000"]);
    node.wait_running("idle", 1);
    node.ok(&["exec", "-d", "idle.1", "sleep", "5254"]);
    let mut attached = node.command(SKEP);
    attached.args(["exec", "idle.1", "sleep", "5255"]).stdin(Stdio::null());
    let mut attached = attached.stderr(Stdio::null()).spawn().expect("skep");
    node.wait("both run", || find_process("sleep 5254").and(find_process("sleep 5255")));
    // A detached process that prints more than its terminal buffers.
    let script =
        "echo here; while [ ! -e /go ]; do sleep 0.1; done; busybox seq 100000; exec sleep 5258";
    let args = ["exec", "-it", "idle.1", "sh", "-c", script];
    let mut terminal = Terminal::new(&node, std::path::Path::new(SKEP), &args);
    terminal.wait_for("here");
    terminal.send_keys("\u{10}\u{11}");
    assert_eq!(terminal.wait_exit_code(), 1);
    // The detach reaches the shim asynchronously, on the thread that also starts this exec.
    node.ok(&["exec", "idle.1", "true"]);
    node.kill_daemon();
    assert!(!attached.wait().expect("skep").success());
    node.start_daemon();
    node.ok(&["exec", "idle.1", "sh", "-c", ">/go"]);
    node.wait("the detached terminal process continues", || find_process("sleep 5258"));
    node.wait("the attached process is killed", || {
        find_process("sleep 5255").is_none().then_some(())
    });
    assert!(find_process("sleep 5254").is_some());
    assert_eq!(node.ok(&["exec", "idle.1", "echo", "again"]), "again");
    node.ok(&["service", "rm", "idle"]);
    node.wait("the process exits with its container", || {
        find_process("sleep 5254").is_none().then_some(())
    });
}
