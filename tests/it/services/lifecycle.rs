//! End-to-end tests of the service lifecycle on a single node.

use std::net::UdpSocket;
use std::path::Path;
use std::time::Duration;

use crate::client::{Docker, docker_clients};
use crate::node::{Node, SKEP};
use crate::terminal::Terminal;

#[test]
fn bundled_image_runs_serves_scales_and_recovers() {
    let node = Node::swarm();
    let id = node.ok(&[
        "service",
        "create",
        "-q",
        "-d",
        "--name",
        "website",
        "-p",
        "8080:80",
        "skep/hello",
    ]);
    assert_eq!(id.len(), 25, "{id}");
    let first = node.wait("a response", || node.get("127.0.0.1:8080"));
    assert!(first.starts_with("Hello from "), "{first}");
    assert_eq!(node.get("[::1]:8080"), Some(first), "IPv6 reaches the same task");

    assert!(node.ok(&["service", "scale", "-d", "website=3"]).contains("website scaled to 3"));
    let tasks = node.wait_running("website", 3);
    let names = node.wait("three host names", || {
        let mut names: Vec<_> = (0..12).filter_map(|_| node.get("127.0.0.1:8080")).collect();
        names.sort();
        names.dedup();
        (names.len() == 3).then_some(names)
    });
    assert_eq!(names.len(), 3);

    let victim = tasks.first().expect("a task");
    let (victim_id, pid) = (victim["ID"].clone(), task_pid(victim));
    kill(pid);
    let after = node.wait("the killed task is replaced", || {
        let running = node.tasks("website", "running");
        let replaced = running.len() == 3 && running.iter().all(|task| task["ID"] != victim_id);
        replaced.then_some(running)
    });
    let slots: std::collections::BTreeSet<u64> =
        after.iter().filter_map(|task| task["Slot"].as_u64()).collect();
    assert_eq!(slots, [1, 2, 3].into(), "the replacement must reuse the slot");
    let failed = node.tasks("website", "failed");
    assert_eq!(failed.len(), 1);
    assert_eq!(failed[0]["Status"]["Err"], "task: non-zero exit (137)");
    let ps = node.ok(&["service", "ps", "website"]);
    assert!(ps.contains("\\_ website."), "old tasks must be nested:\n{ps}");

    node.ok(&["service", "rm", "website"]);
    node.wait("no task is left", || {
        node.api("/tasks").as_array().is_some_and(Vec::is_empty).then_some(())
    });
    assert_eq!(node.get("127.0.0.1:8080"), None);
    node.wait("task directories are removed", || {
        let count = std::fs::read_dir(node.data_root().join("tasks")).expect("tasks").count();
        (count == 0).then_some(())
    });
}

#[test]
fn progress_is_drawn_on_a_terminal() {
    let node = Node::swarm();
    let create = ["service", "create", "--name", "web", "--replicas", "2", "skep/hello"];
    let mut terminal = Terminal::new(&node, Path::new(SKEP), &create);
    terminal.wait_for("overall progress: 0 out of 2 tasks");
    terminal.wait_for("1/2: ");
    terminal.wait_for("2/2: ");
    // The cursor moves back to the first line, which is cleared and redrawn.
    terminal.wait_for("\u{1b}[");
    terminal.wait_for("overall progress: 2 out of 2 tasks");
    terminal.wait_for("running");
    terminal.wait_for("verify: Service ");
    terminal.wait_for(" converged");
    assert_eq!(terminal.wait_exit_code(), 0);
}

/// Binds a UDP socket in the network namespace of `pid`.
pub(crate) fn datagram_socket(pid: i32, address: &str) -> UdpSocket {
    let netns = std::fs::File::open(format!("/proc/{pid}/ns/net")).expect("netns");
    let address = address.to_owned();
    let bind = move || {
        nix::sched::setns(netns, nix::sched::CloneFlags::CLONE_NEWNET).expect("setns");
        UdpSocket::bind(address).expect("bind")
    };
    let socket = std::thread::spawn(bind).join().expect("a socket");
    socket.set_read_timeout(Some(Duration::from_millis(200))).expect("time-out");
    socket
}

#[test]
fn datagrams_to_a_published_port_reach_the_task_and_are_answered() {
    let node = Node::swarm();
    node.load_busybox("busybox:test");
    let create = ["service", "create", "-q", "-d", "--name", "dns", "-p", "5300:53/udp"];
    node.ok(&[&create[..], &["busybox:test", "sleep", "1000"]].concat());
    let task = node.wait_running("dns", 1).remove(0);
    let server = datagram_socket(task_pid(&task), "0.0.0.0:53");
    for (local, to) in [("127.0.0.1:0", "127.0.0.1:5300"), ("[::1]:0", "[::1]:5300")] {
        let client = datagram_socket(node.daemon_pid(), local);
        let mut bytes = [0; 64];
        node.wait("a UDP round trip", || {
            client.send_to(b"question", to).expect("send");
            let (len, from) = server.recv_from(&mut bytes).ok()?;
            assert_eq!(&bytes[..len], b"question");
            server.send_to(b"answer", from).expect("send");
            let (len, from) = client.recv_from(&mut bytes).ok()?;
            assert_eq!((&bytes[..len], from.to_string().as_str()), (&b"answer"[..], to));
            Some(())
        });
    }
}

#[test]
fn port_conflict_with_another_program_is_reported() {
    let node = Node::swarm();
    let mut blocker =
        node.command("busybox").args(["nc", "-ll", "-p", "9090", "-e", "cat"]).spawn().expect("nc");
    node.wait("the port is taken", || {
        let listening = node.command("ss").args(["-ltn"]).output().expect("ss");
        String::from_utf8_lossy(&listening.stdout).contains(":9090").then_some(())
    });
    node.ok(&["service", "create", "-q", "-d", "--name", "blocked", "-p", "9090:80", "skep/hello"]);
    let err = node.wait("the task is rejected", || {
        let rejected = node.tasks("blocked", "rejected");
        rejected.first().map(|task| task["Status"]["Err"].as_str().unwrap_or("").to_owned())
    });
    assert!(err.contains("9090") && err.contains("in use"), "{err}");
    assert!(node.ok(&["service", "ps", "--no-trunc", "blocked"]).contains("9090"));
    blocker.kill().expect("kill");
    blocker.wait().expect("wait");
    node.wait("the service recovers", || node.get("127.0.0.1:9090"));
}

#[test]
fn a_container_that_cannot_be_started_failed_and_was_not_rejected() {
    let node = Node::swarm();
    let create = ["service", "create", "-q", "-d", "--name", "nope", "--restart-condition", "none"];
    node.ok(&[&create[..], &["--entrypoint", "/nope", "skep/hello"]].concat());
    let err = node.wait("the task failed", || {
        let failed = node.tasks("nope", "failed");
        failed.first().map(|task| task["Status"]["Err"].as_str().unwrap_or("").to_owned())
    });
    assert!(err.starts_with("starting container failed: ") && err.contains("/nope"), "{err}");
}

#[test]
fn an_update_replaces_the_tasks_and_keeps_the_port() {
    let node = Node::swarm();
    node.load_busybox("busybox:test");
    node.ok(&[
        "service",
        "create",
        "-q",
        "-d",
        "--name",
        "web",
        "--replicas",
        "2",
        "--update-monitor",
        "1s",
        "-p",
        "8081:80",
        "-e",
        "A=1",
        "busybox:test",
        "sh",
        "-c",
        "echo version-$A > /www/index.html; exec httpd -f -p 80 -h /www",
    ]);
    node.wait_running("web", 2);
    node.wait("the first version", || {
        node.get("127.0.0.1:8081").filter(|body| body == "version-1\n")
    });
    let output = node.ok(&["service", "update", "--env-add", "A=2", "web"]);
    assert!(
        output.contains("verify: Service web converged") || output.contains("converged"),
        "{output}"
    );
    for _ in 0..8 {
        assert_eq!(node.get("127.0.0.1:8081").as_deref(), Some("version-2\n"));
    }
    // The CLI may see that all tasks are stable before the manager records the update as completed.
    let service = node.wait("the update is completed", || {
        let service = node.api("/services/web");
        (service["UpdateStatus"]["State"] == "completed").then_some(service)
    });
    assert_eq!(service["PreviousSpec"]["TaskTemplate"]["ContainerSpec"]["Env"][0], "A=1");
}

#[test]
fn bad_input_changes_nothing() {
    let node = Node::swarm();
    node.ok(&["service", "create", "-q", "-d", "--name", "taken", "-p", "8082:80", "skep/hello"]);
    let before = node.api("/services");
    let table: &[(&[&str], &str)] = &[
        (&["service", "create", "Not A Reference"], "is not a valid repository/tag"),
        (
            &["service", "create", "--name", "taken", "skep/hello"],
            "name conflicts with an existing object: service taken already exists",
        ),
        (
            &["service", "create", "--name", "-bad", "skep/hello"],
            "name must be valid as a DNS name component",
        ),
        (
            &["service", "create", "-p", "8082:80", "skep/hello"],
            "port '8082' is already in use by service 'taken'",
        ),
        (&["service", "create", "-p", "99999:80", "skep/hello"], "99999"),
        (
            &["service", "create", "--mount", "type=bind,source=relative,target=/x", "skep/hello"],
            "absolute",
        ),
        (
            &["service", "create", "--mount", "type=bind,source=/a/../b,target=/x", "skep/hello"],
            "absolute",
        ),
        (
            &["service", "create", "--mount", "type=volume,source=v,target=/a/..", "skep/hello"],
            "must not contain",
        ),
        (&["service", "create", "--limit-memory", "1x", "skep/hello"], "invalid"),
        (&["service", "create", "--limit-cpu", "0.0001", "skep/hello"], "invalid cpu value"),
        (&["service", "create", "--restart-delay", "soon", "skep/hello"], "invalid"),
        (&["service", "create", "--nope", "skep/hello"], "unknown flag: --nope"),
        (&["service", "scale", "taken=minus"], "invalid"),
        (&["service", "scale", "missing=1"], "No such service: missing"),
        (&["service", "rm", "missing"], "No such service: missing"),
        (&["service", "inspect", "missing"], "no such service: missing"),
        (&["service", "ps", "missing"], "no such service: missing"),
        (&["service", "update", "--image", "UPPER CASE", "taken"], "is not a valid repository/tag"),
        (&["init"], "This node is already part of a swarm"),
        (&["leave"], "--force"),
    ];
    for (args, expected) in table {
        let output = node.fails(args);
        let text = format!("{}{}", output.out, output.err);
        assert!(
            text.to_lowercase().contains(&expected.to_lowercase()),
            "skep {args:?} printed {text:?}, not {expected:?}"
        );
    }
    assert_eq!(node.api("/services"), before);
}

#[test]
fn several_daemons_do_not_touch_each_other() {
    let (one, two) = (Node::swarm(), Node::swarm());
    for node in [&one, &two] {
        node.ok(&["service", "create", "-q", "-d", "--name", "web", "-p", "8080:80", "skep/hello"]);
        node.wait_running("web", 1);
    }
    one.ok(&["leave", "--force"]);
    assert!(two.get("127.0.0.1:8080").is_some());
    assert_eq!(two.tasks("web", "running").len(), 1);
    assert_eq!(one.get("127.0.0.1:8080"), None);
    assert!(one.fails(&["service", "ls"]).err.contains("This node is not a swarm manager"));
    one.ok(&["init", "--advertise-addr", "127.0.0.1"]);
    assert_eq!(one.api("/services").as_array().map(Vec::len), Some(0));
}

#[test]
fn flushed_nftables_rules_are_restored() {
    let node = Node::swarm();
    node.ok(&["service", "create", "-q", "-d", "--name", "web", "skep/hello"]);
    node.wait_running("web", 1);
    let rules = || {
        let output = crate::node::run_checked(node.command("nft").args(["list", "ruleset"]));
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    let before = rules();
    assert!(before.contains("masquerade"), "{before}");
    crate::node::run_checked(node.command("nft").args(["flush", "ruleset"]));
    node.wait("the rules are back", || (rules() == before).then_some(()));
    node.ok(&["leave", "--force"]);
    assert_eq!(rules(), "", "leave must remove the rules");
}

#[test]
fn a_second_daemon_on_a_data_root_is_refused() {
    let node = Node::start();
    let output = node
        .command(SKEP)
        .args(["daemon", "--data-root"])
        .arg(node.data_root())
        .arg("--exec-root")
        .arg(node.dir.join("other"))
        .output()
        .expect("daemon");
    assert!(!output.status.success());
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(
        text.contains("another skep daemon") && text.contains(&node.daemon_pid().to_string()),
        "{text}"
    );
}

/// Process id of a task's first process.
pub(crate) fn task_pid(task: &serde_json::Value) -> i32 {
    let pid = task["Status"]["ContainerStatus"]["PID"].as_i64().expect("a running task has a PID");
    i32::try_from(pid).expect("pid")
}

/// Sends SIGKILL to `pid`.
pub(crate) fn kill(pid: i32) {
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGKILL)
        .expect("kill");
}

#[test]
fn oom_kills_are_reported() {
    let node = Node::swarm();
    node.load_busybox("busybox:test");
    for (name, code) in [("coped", 0), ("gave-up", 3)] {
        let script = format!("sh -c 'x=a; while :; do x=$x$x; done'; exit {code}");
        let create = ["service", "create", "-q", "-d", "--restart-condition", "none"];
        let rest = ["--limit-memory", "16m", "--name", name, "busybox:test", "sh", "-c", &script];
        node.ok(&[&create[..], &rest[..]].concat());
    }
    node.wait("one task completes", || (node.tasks("coped", "complete").len() == 1).then_some(()));
    let failed = node.wait("one fails", || node.tasks("gave-up", "failed").pop());
    assert_eq!(failed["Status"]["Err"], "task: non-zero exit (3): OOM killed");
}

#[test]
fn stopping_task_leaves_the_load_balancer_and_gets_its_grace_period() {
    let node = Node::swarm();
    node.load_busybox("busybox:test");
    // Timestamps are host uptime with a resolution of 10 ms, as in the loop below.
    let script = "now() { read up rest < /proc/uptime; echo $1 $up; }; \
        trap 'now term' TERM; httpd -f -p 80 -h /www & now ready; while :; do sleep 0.05; now beat; done";
    let create = ["service", "create", "-q", "-d", "--name", "web", "-p", "8083:80"];
    let rest = ["--stop-grace-period", "8s", "busybox:test", "sh", "-c", script];
    node.ok(&[&create[..], &rest[..]].concat());
    let task = node.wait_running("web", 1).remove(0);
    node.wait("a response", || node.get("127.0.0.1:8083"));
    let log =
        node.data_root().join(format!("tasks/{}/log/json.log", task["ID"].as_str().expect("id")));
    let pid = task_pid(&task);
    node.ok(&["service", "scale", "-d", "web=0"]);
    // Keep reading the log until it is removed, to capture its last lines.
    let (mut last_success, mut text) = (0.0, String::new());
    node.wait("the task exits", || {
        let request_time = uptime();
        let mut get = node.command("curl");
        get.args(["-sf", "-m", "0.3", "-o", "/dev/null", "http://127.0.0.1:8083/"]);
        if get.status().expect("curl").success() {
            last_success = request_time;
        }
        text = std::fs::read_to_string(&log).unwrap_or(std::mem::take(&mut text));
        (!Path::new(&format!("/proc/{pid}")).exists()).then_some(())
    });
    let exited = uptime();
    let times = |label: &str| -> Vec<f64> {
        let lines =
            text.lines().filter_map(|line| line.split(&format!("\"log\":\"{label} ")).nth(1));
        let numbers = lines.filter_map(|rest| rest.split('\\').next()?.parse().ok());
        numbers.collect()
    };
    let terms = times("term");
    assert_eq!(terms.len(), 1, "{text}");
    // SIGTERM is sent after the task left the load balancer, so no later request succeeds.
    assert!(last_success <= terms[0], "request at {last_success}, signal at {}", terms[0]);
    let last = times("beat").pop().expect("beats");
    assert!(last - terms[0] > 5.0, "killed {} s after its signal", last - terms[0]);
    assert!(exited - terms[0] < 30.0, "killed at {exited}, signal at {}", terms[0]);
}

fn uptime() -> f64 {
    let text = std::fs::read_to_string("/proc/uptime").expect("uptime");
    text.split(' ').next().expect("a number").parse().expect("a number")
}

#[test]
fn jobs_complete_and_rerun_after_an_update() {
    let node = Node::swarm();
    node.load_busybox("busybox:test");
    let create = ["service", "create", "--name", "sum", "--mode", "replicated-job"];
    let work = ["--replicas", "3", "--max-concurrent", "2", "busybox:test", "sh", "-c"];
    let output = node.ok(&[&create[..], &work, &["echo $((40 + 2))"]].concat());
    assert!(output.contains("job progress: 3 out of 3 complete"), "{output}");
    assert!(output.ends_with("job complete"), "{output}");
    let logs = node.ok(&["service", "logs", "--raw", "sum"]);
    assert_eq!(logs, "42\n42\n42");
    let ls = node.ok(&["service", "ls"]);
    assert!(ls.contains("replicated job") && ls.contains("0/0 (3/3 completed)"), "{ls}");
    let output = node.ok(&["service", "update", "--replicas", "4", "sum"]);
    assert!(output.contains("job progress: 4 out of 4 complete"), "{output}");

    // A failed job is retried. A global job runs once per node, and there is one node.
    let once = "[ -e /data/tried ] && exit 0; >/data/tried; exit 3";
    let create = ["service", "create", "--name", "once", "--mode", "global-job"];
    let more = ["--mount", "source=tries,target=/data", "--restart-condition", "on-failure"];
    let delay = ["--restart-delay", "0s", "busybox:test", "sh", "-c", once];
    let output = node.ok(&[&create[..], &more, &delay].concat());
    assert!(output.contains("job progress: 1 out of 1 complete"), "{output}");
    assert_eq!(node.tasks("once", "failed").len(), 1);

    for client in docker_clients() {
        let docker = Docker::new(client, &node.socket(), &node.dir);
        // The client waits for completion, based on the job status in the API.
        let job = ["service", "create", "-q", "--mode", "replicated-job", "busybox:test", "true"];
        let id = docker.ok(&job);
        let complete = || {
            let ls = docker.ok(&["service", "ls", "--filter", &format!("id={}", id.trim())]);
            ls.contains("(1/1 completed)").then_some(())
        };
        node.wait("docker's job is complete", complete);
    }
}
