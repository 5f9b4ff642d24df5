//! Tests service discovery and connectivity across nodes, and that tasks receive the client's
//! address.

use std::collections::BTreeSet;
use std::fs::File;
use std::os::fd::AsRawFd as _;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Instant;

use nix::sched::{CloneFlags, setns};
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, setsockopt, socket, sockopt,
};
use serde_json::Value;

use super::mesh::CONVERGENCE_BUDGET;
use crate::budgets::time_budget;
use crate::cluster::{Cluster, address, task_nodes};
use crate::node::{Node, WAIT_TIMEOUT, pause};
use crate::services::lifecycle::{datagram_socket, task_pid};

const CREATE: [&str; 6] = ["service", "create", "-q", "-d", "--stop-grace-period", "0s"];

/// Creates a service constrained to node `n` and waits for its task.
fn create_on(cluster: &Cluster, n: usize, name: &str, args: &[&str]) {
    let constraint = format!("node.id=={}", cluster.id(n));
    let placed = ["--name", name, "--constraint", &constraint];
    cluster.nodes[0].ok(&[&CREATE[..], &placed, args].concat());
    cluster.nodes[0].wait_running(name, 1);
}

/// Waits until the service's log contains `end` and returns it.
fn wait_for_log(node: &Node, name: &str, end: &str) -> String {
    node.wait(&format!("{name} logs {end}"), || {
        let output = node.skep(&["service", "logs", "--raw", name]);
        let output = output.out + &output.err;
        output.contains(end).then_some(output)
    })
}

/// Captures all frames between the hosts.
pub(crate) struct PacketCapture {
    stop: Arc<AtomicBool>,
    reader: Option<JoinHandle<(usize, BTreeSet<&'static str>)>>,
}

impl Drop for PacketCapture {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

impl PacketCapture {
    pub(crate) fn start(cluster: &Cluster, markers: &'static [&'static str]) -> Self {
        let netns = File::open(format!("/run/netns/{}", cluster.bridge)).expect("netns");
        let stop = Arc::new(AtomicBool::new(false));
        let stop_flag = Arc::clone(&stop);
        let (opened, is_open) = std::sync::mpsc::sync_channel(1);
        let reader = thread::spawn(move || {
            setns(netns, CloneFlags::CLONE_NEWNET).expect("setns");
            let flags = SockFlag::SOCK_NONBLOCK;
            let capture = socket(AddressFamily::Packet, SockType::Raw, flags, SockProtocol::EthAll);
            let capture = capture.expect("a socket");
            setsockopt(&capture, sockopt::RcvBufForce, &(64 << 20)).expect("receive buffer size");
            opened.send(()).expect("the test waits");
            let (mut bytes, mut plaintext, mut frame) = (0, BTreeSet::new(), vec![0; 65_536]);
            loop {
                let is_stopping = stop_flag.load(Ordering::Relaxed);
                while let Ok(length) = recv(capture.as_raw_fd(), &mut frame, MsgFlags::empty()) {
                    let occurs = |marker: &&&str| {
                        frame[..length].windows(marker.len()).any(|part| part == marker.as_bytes())
                    };
                    plaintext.extend(markers.iter().filter(occurs).copied());
                    bytes += length;
                }
                if is_stopping {
                    return (bytes, plaintext);
                }
                pause();
            }
        });
        is_open.recv().expect("the capture starts");
        Self { stop, reader: Some(reader) }
    }

    /// Stops the capture. Returns the amount of traffic and the markers seen in plaintext.
    pub(crate) fn finish(mut self) -> (usize, BTreeSet<&'static str>) {
        self.stop.store(true, Ordering::Relaxed);
        let reader = self.reader.take().expect("the capture is running");
        reader.join().expect("capture thread")
    }
}

#[test]
fn a_service_is_found_by_name_from_another_node_and_not_from_another_network() {
    let cluster = Cluster::swarm(&["worker", "worker"]);
    let first = &cluster.nodes[0];
    cluster.nodes.iter().for_each(|node| node.load_busybox("busybox:test"));
    first.ok(&["network", "create", "back"]);
    first.ok(&["network", "create", "other"]);
    let capture =
        PacketCapture::start(&cluster, &["Hello from", "GET / HTTP", "question", "answer"]);
    create_on(&cluster, 1, "web", &["--network", "name=back,alias=shop", "skep/hello"]);
    let id = first.wait_running("web", 1)[0]["ID"].as_str().expect("id").to_owned();
    let (task, container) = (&id[..12], format!("web.1.{id}"));
    let script = "for name in web tasks.web shop $0; do at=; n=0; \
        while [ -z \"$at\" -a $n -lt 20 ]; do n=$((n + 1)); sleep 0.2; \
        at=$(busybox nslookup $name | busybox awk '/^Address: /{print $2; exit}'); done; \
        echo $name at $at; echo 'GET / HTTP/1.0\r\n\r' | nc -w 5 ${at:-0.0.0.0} 80; done; \
        echo seen; sleep 600";
    for (n, name) in [(2, "far"), (1, "near")] {
        create_on(
            &cluster,
            n,
            name,
            &["--network", "back", "busybox:test", "sh", "-c", script, &container],
        );
        let log = wait_for_log(first, name, "seen");
        assert_eq!(log.matches(&format!("Hello from {task}")).count(), 4, "{name}: {log}");
    }
    let vip =
        first.ok(&["service", "inspect", "-f", "{{(index .Endpoint.VirtualIPs 0).Addr}}", "web"]);
    let vip = vip.split('/').next().expect("an address");
    let pid = |name: &str| task_pid(&first.wait_running(name, 1)[0]);
    let task_ip = task_addresses(first, "web").pop_first().expect("an address");
    let mut bytes = [0; 64];
    for (to, port) in [(vip, 53), (&task_ip, 54)] {
        let server = datagram_socket(pid("web"), &format!("0.0.0.0:{port}"));
        let client = datagram_socket(pid("far"), "0.0.0.0:0");
        first.wait("a UDP round trip", || {
            client.send_to(b"question", (to, port)).expect("send");
            let (_, from) = server.recv_from(&mut bytes).ok()?;
            server.send_to(b"answer", from).expect("send");
            let (len, from) = client.recv_from(&mut bytes).ok()?;
            assert_eq!((&bytes[..len], from.to_string()), (&b"answer"[..], format!("{to}:{port}")));
            Some(())
        });
    }
    let script = format!(
        "busybox nslookup web; for at in {vip} {task_ip}; do \
         echo 'GET / HTTP/1.0\r\n\r' | nc -w 1 $at 80 2>/dev/null; done; echo seen; sleep 600"
    );
    create_on(
        &cluster,
        2,
        "stranger",
        &["--network", "other", "busybox:test", "sh", "-c", &script],
    );
    let log = wait_for_log(first, "stranger", "seen");
    assert!(!log.contains(vip) && !log.contains("HTTP"), "{log}");
    let (bytes, plaintext) = capture.finish();
    assert!(
        bytes > 10_000 && plaintext.is_empty(),
        "{bytes} bytes captured, plaintext: {plaintext:?}"
    );
}

#[test]
fn remote_task_receives_the_client_address() {
    let cluster = Cluster::swarm(&["worker", "worker"]);
    let first = &cluster.nodes[0];
    cluster.nodes[2].load_busybox("busybox:test");
    let publish = "target=80,published=8080,source=client";
    let serve = ["busybox:test", "httpd", "-f", "-vv", "-p", "80", "-h", "/www"];
    create_on(&cluster, 2, "web", &[&["--publish", publish], &serve[..]].concat());
    let publish = "target=80,published=8081,proxy-protocol=v1";
    // The server echoes the first line that it receives.
    let echo = ["busybox:test", "nc", "-ll", "-p", "80", "-e", "head", "-n", "1"];
    create_on(&cluster, 2, "line", &[&["--publish", publish], &echo[..]].concat());

    // A client on the first host connects through the second to a task on the third.
    let via = address(1);
    let page = first.wait("a response", || first.get(&format!("{via}:8080")));
    assert!(page.contains("hello from busybox"), "{page}");
    wait_for_log(first, "web", &format!("{}]:", address(0)));
    let script = format!("echo hello | busybox nc -w 5 {via} 8081");
    let line = first.wait("a line", || {
        let output = first.command("sh").args(["-c", &script]).output().expect("sh").stdout;
        Some(String::from_utf8_lossy(&output).into_owned()).filter(|line| !line.is_empty())
    });
    // A host-mode port exists only on the task's node and preserves the client address by default.
    let publish = "mode=host,target=80,published=8082";
    create_on(&cluster, 2, "own", &[&["--publish", publish], &serve[..]].concat());
    first.wait("a response", || first.get(&format!("{}:8082", address(2))));
    wait_for_log(first, "own", &format!("{}]:", address(0)));
    assert_eq!(first.get(&format!("{via}:8082")), None);
    let fields: Vec<&str> = line.split_whitespace().collect();
    assert_eq!(fields.len(), 6, "{line}");
    assert_eq!(fields[..4], ["PROXY", "TCP4", &address(0), &via], "{line}");
    assert_eq!(fields[5], "8081", "{line}");
}

/// The addresses on network `back` of the tasks whose actual and desired state is running.
fn task_addresses(node: &Node, service: &str) -> BTreeSet<String> {
    let on_back = |attachment: &&Value| attachment["Network"]["Spec"]["Name"] == "back";
    let address = |task: &Value| {
        let attachment = task["NetworksAttachments"].as_array()?.iter().find(on_back)?;
        Some(attachment["Addresses"][0].as_str()?.split('/').next()?.to_owned())
    };
    let tasks = node.tasks(service, "running").into_iter();
    tasks
        .filter(|task| task["DesiredState"] == "running")
        .filter_map(|task| address(&task))
        .collect()
}

/// Resolves a name from the probe task on node `n`.
fn resolve(cluster: &Cluster, n: usize, name: &str) -> Option<BTreeSet<String>> {
    let node_id = cluster.id(n);
    let probes = cluster.nodes[0].tasks("asker", "running");
    let probe = probes.iter().find(|task| task["NodeID"] == *node_id)?;
    let script = format!(
        "dig +short +time=1 +tries=1 {name} @$(ip route | sed -n 's/^default via \\([^ ]*\\).*/\\1/p')"
    );
    let mut dig = Command::new("nsenter");
    dig.args(["-n", "-t", &task_pid(probe).to_string(), "sh", "-c", &script]);
    let output = String::from_utf8(dig.output().expect("dig").stdout).expect("text");
    Some(output.lines().map(str::to_owned).collect())
}

/// moby#53141: after a brief node outage, names resolved to tasks that no longer existed.
#[test]
fn dns_converges_after_a_partition() {
    let cluster = Cluster::swarm(&["worker", "worker"]);
    let first = &cluster.nodes[0];
    cluster.nodes.iter().for_each(|node| node.load_busybox("busybox:test"));
    first.ok(&["network", "create", "back"]);
    let back = ["--network", "back", "--name"];
    first.ok(&[
        &CREATE[..],
        &back,
        &["asker", "--mode", "global", "busybox:test", "sleep", "9999"],
    ]
    .concat());
    first.ok(&[&CREATE[..], &back, &["web", "--replicas", "3", "skep/hello"]].concat());
    let vip = ["service", "inspect", "-f", "{{(index .Endpoint.VirtualIPs 0).Addr}}", "web"];
    let vip = BTreeSet::from([first.ok(&vip).split('/').next().expect("an address").to_owned()]);
    let assert_converges = |stage: &str, nodes: &[usize]| {
        let tasks =
            first.wait(stage, || Some(task_addresses(first, "web")).filter(|it| it.len() == 3));
        first.wait(stage, || (first.tasks("asker", "running").len() >= nodes.len()).then_some(()));
        let start = Instant::now();
        for n in nodes {
            for (name, expected) in [("web", &vip), ("tasks.web", &tasks)] {
                while let output = resolve(&cluster, *n, name)
                    && output.as_ref() != Some(expected)
                {
                    let elapsed = start.elapsed();
                    assert!(
                        elapsed < WAIT_TIMEOUT,
                        "{stage}: {name} on node {n} is {output:?}, not {expected:?}"
                    );
                    pause();
                }
            }
        }
        eprintln!("{stage}: converged on {nodes:?} after {:?}", start.elapsed());
        time_budget(start.elapsed(), CONVERGENCE_BUDGET);
    };
    assert_converges("three replicas", &[0, 1, 2]);
    let lost_node = cluster.id(2);
    for _flap in 0..2 {
        cluster.set_link(2, "down");
        cluster.wait_state(0, 2, "down");
        first.wait("the tasks are rescheduled", || {
            let node_ids = task_nodes(first, "web");
            (node_ids.len() == 3 && !node_ids.contains(&lost_node)).then_some(())
        });
        assert_converges("node partitioned", &[0, 1]);
        cluster.set_link(2, "up");
        cluster.wait_state(0, 2, "ready");
        assert_converges("node reconnected", &[2, 0, 1]);
    }
}
