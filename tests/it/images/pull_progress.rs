//! A manager shows the progress of a worker's pull.

use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use crate::cluster::Cluster;
use crate::node::{Node, SKEP, pause};
use crate::terminal::Terminal;
use crate::test_registry::{Registry, noise_archive, push_archive};

const IMAGE: &str = "127.0.0.1:5001/app:1";

/// Forwards port 5001 to the node's registry. A connection stalls once its responses have reached
/// the returned limit.
fn start_gate(node: &Node, bytes: usize) -> Arc<AtomicUsize> {
    let netns = std::fs::File::open(format!("/run/netns/{}", node.netns)).unwrap();
    let limit = Arc::new(AtomicUsize::new(bytes));
    let (shared, (ready, is_ready)) = (Arc::clone(&limit), std::sync::mpsc::channel());
    thread::spawn(move || {
        nix::sched::setns(netns, nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
        let listener = TcpListener::bind("127.0.0.1:5001").unwrap();
        ready.send(()).unwrap();
        for client in listener.incoming() {
            let (mut client, limit) = (client.unwrap(), Arc::clone(&shared));
            let mut server = TcpStream::connect("127.0.0.1:5000").unwrap();
            let (mut from, mut to) = (client.try_clone().unwrap(), server.try_clone().unwrap());
            thread::spawn(move || io::copy(&mut from, &mut to));
            thread::spawn(move || -> io::Result<()> {
                let (mut buffer, mut sent) = ([0; 8192], 0);
                while let count @ 1.. = server.read(&mut buffer)? {
                    client.write_all(&buffer[..count])?;
                    sent += count;
                    while sent >= limit.load(Ordering::SeqCst) {
                        pause();
                    }
                }
                client.shutdown(std::net::Shutdown::Both)
            });
        }
    });
    is_ready.recv().unwrap();
    limit
}

#[test]
fn task_lists_and_attached_commands_show_a_workers_pull() {
    let cluster = Cluster::swarm(&["worker"]);
    let (manager, worker) = (&cluster.nodes[0], &cluster.nodes[1]);
    let _registry = Registry::start(worker);
    push_archive(worker, &noise_archive(worker, "a:b", 1, 3 << 20), "127.0.0.1:5000/app:1");
    let limit = start_gate(worker, 1_500_000);
    let flags = "--no-resolve-image --constraint node.role==worker --stop-signal KILL";
    let create = |name: &str| {
        let line =
            format!("service create --update-monitor 1ms {flags} --name {name} {IMAGE} sleep 600");
        line.split(' ').map(str::to_owned).collect::<Vec<_>>()
    };
    let piped =
        manager.command(SKEP).args(create("piped")).stdout(std::process::Stdio::piped()).spawn();
    let args = create("drawn");
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let mut terminal = Terminal::new(manager, Path::new(SKEP), &args);
    terminal.wait_for("1/1: [");
    terminal.wait_for("] downloading ");

    let file = manager.dir.join("stack.yml");
    let deploy =
        "deploy: {placement: {constraints: [node.role==worker]}, update_config: {monitor: 1ms}}";
    let service = format!("{{image: '{IMAGE}', command: sleep 600, stop_signal: KILL, {deploy}}}");
    std::fs::write(&file, format!("services: {{web: {service}}}")).unwrap();
    let args = ["stack", "deploy", "--detach=false", "--resolve-image=never", "-c"];
    let args = [&args[..], &[file.to_str().unwrap(), "shop"]].concat();
    let mut stack = Terminal::new(manager, Path::new(SKEP), &args);
    stack.wait_for("shop_web: 0/1 running, preparing: [");

    let current = |task: &serde_json::Value| task["Status"]["Pull"]["Current"].as_u64();
    let task = manager.tasks("piped", "preparing").remove(0);
    let message = task["Status"]["Message"].as_str().unwrap();
    assert!(message.starts_with("pulling the image: downloading "), "{task}");
    for (node, list) in [
        (manager, "service ps piped".to_owned()),
        (manager, "stack ps shop".to_owned()),
        (manager, format!("node ps {}", cluster.id(1))),
        (worker, "node ps --local".to_owned()),
    ] {
        let line = format!("{list} --format {{{{.CurrentState}}}}");
        let state = node.ok(&line.split(' ').collect::<Vec<_>>());
        assert!(state.starts_with("Preparing ") && state.contains(" (downloading "), "{state}");
    }
    // A pull reports at most every 100 ms, so it would not report the end of a single burst.
    manager.wait("the progress advances", || {
        limit.fetch_add(20_000, Ordering::SeqCst);
        (current(manager.tasks("piped", "preparing").first()?)? > 1_600_000).then_some(())
    });

    limit.store(usize::MAX, Ordering::SeqCst);
    terminal.wait_for("converged");
    assert_eq!(terminal.wait_exit_code(), 0);
    let output = String::from_utf8(piped.unwrap().wait_with_output().unwrap().stdout).unwrap();
    let lines = output.lines().filter(|line| line.starts_with("image: downloading ")).count();
    assert!((1..=5).contains(&lines) && output.contains("converged"), "{output}");
    stack.wait_for("1/1 running");
    assert_eq!(stack.wait_exit_code(), 0);
    assert_eq!(manager.wait_running("piped", 1)[0]["Status"]["Message"], "started");
    assert_eq!(worker.api("/skep/pulls"), serde_json::json!({}));
}
