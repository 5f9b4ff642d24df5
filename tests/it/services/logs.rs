//! Tests `service logs` on a manager: merging all nodes' lines and reporting unavailable logs.

use std::fs::{self, File};
use std::process::Stdio;

use crate::cluster::{Cluster, task_nodes};
use crate::node::{Node, SKEP};

/// Writes a line ten times a second.
const LOG_SCRIPT: &str = "i=0; while :; do i=$((i+1)); echo line $i; sleep 0.1; done";

/// The nodes that lines came from, and whether the lines are in order of their time. Lines are
/// `TIME talk.SLOT.TASK@NODE    | line N`.
fn sources_and_order(text: &str) -> (Vec<&str>, bool) {
    let lines: Vec<&str> = text.lines().filter(|line| line.contains("| line ")).collect();
    let times: Vec<&str> = lines.iter().filter_map(|line| line.split(' ').next()).collect();
    let mut sources: Vec<&str> =
        lines.iter().filter_map(|line| line.split(' ').nth(1)?.split('@').next()).collect();
    sources.sort_unstable();
    sources.dedup();
    (sources, times.is_sorted())
}

fn logging_cluster() -> Cluster {
    let cluster = Cluster::swarm(&["worker", "worker"]);
    for node in &cluster.nodes {
        node.load_busybox("busybox:test");
    }
    let first = &cluster.nodes[0];
    first.ok(&[
        "service",
        "create",
        "--detach",
        "--name",
        "talk",
        "--mode",
        "global",
        "busybox:test",
        "sh",
        "-c",
        LOG_SCRIPT,
    ]);
    first.wait_running("talk", 3);
    cluster
}

/// Returns the log lines of one task, without their prefix.
fn task_lines(text: &str, task: &str) -> Vec<String> {
    let name = format!(".{}@", &task[..12.min(task.len())]);
    let lines = text.lines().filter(|line| line.contains(&name) && line.contains("| line "));
    lines.filter_map(|line| Some(line.rsplit_once("| ")?.1.to_owned())).collect()
}

fn task_on(node: &Node, node_id: &str) -> String {
    let tasks = node.tasks("talk", "running");
    let task = tasks.iter().find(|task| task["NodeID"] == node_id).expect("a task there");
    task["ID"].as_str().expect("id").to_owned()
}

#[test]
fn logs_are_merged_and_missing_ones_reported() {
    let cluster = logging_cluster();
    let [first, second, _] = &cluster.nodes[..] else { panic!("three nodes") };
    assert_eq!(task_nodes(first, "talk").len(), 3);
    let all = first.wait("all three tasks have logged", || {
        let all = first.ok(&["service", "logs", "--timestamps", "talk"]);
        (sources_and_order(&all).0.len() == 3).then_some(all)
    });
    assert!(sources_and_order(&all).1, "not in order:\n{all}");
    let remote_task = task_on(first, &cluster.id(2));
    first.wait("--tail 2 returns two lines", || {
        let one = first.ok(&["service", "logs", "--tail", "2", &remote_task]);
        // The response also has the lines that the task writes during the request.
        let lines = task_lines(&one, &remote_task);
        (lines.len() == 2 && lines[0] != "line 1").then_some(())
    });
    let refused = second.fails(&["service", "logs", "talk"]);
    assert!(refused.err.contains("Worker nodes can't be used to view"), "{refused:?}");

    let lost_node = cluster.id(2);
    cluster.set_link(2, "down");
    cluster.wait_state(0, 2, "down");
    let output = first.fails(&["service", "logs", "--timestamps", "talk"]);
    let reason = format!(
        "incomplete log stream. some logs could not be retrieved for the following \
        reasons: node {lost_node} is not available: {} is down",
        first.ok(&["node", "inspect", "--format", "{{.Description.Hostname}}", &lost_node])
    );
    assert!(output.err.contains(&reason), "{output:?}");
    let (sources, sorted) = sources_and_order(&output.out);
    assert!(sources.len() == 2 && sorted, "{sources:?} {sorted}");
    cluster.set_link(2, "up");
    cluster.wait_state(0, 2, "ready");
}

#[test]
fn follow_continues_during_node_outage_and_resumes_after() {
    let mut cluster = logging_cluster();
    let first = &cluster.nodes[0];
    let [healthy_task, remote_task] =
        [task_on(first, &cluster.id(1)), task_on(first, &cluster.id(2))];
    let path = first.dir.join("follow");
    let file = File::create(&path).expect("file");
    let mut follow = first.command(SKEP);
    follow.args(["service", "logs", "--follow", "talk"]).stdin(Stdio::null());
    follow.stdout(file.try_clone().expect("file")).stderr(file);
    let mut follow = follow.spawn().expect("skep");
    let read = || fs::read_to_string(&path).expect("output");
    first.wait("lines from both tasks arrive", || {
        let text = read();
        (!task_lines(&text, &healthy_task).is_empty()
            && !task_lines(&text, &remote_task).is_empty())
        .then_some(())
    });
    // Its container keeps running.
    cluster.nodes[2].kill_daemon();
    let first = &cluster.nodes[0];
    first.wait("the outage is reported", || {
        read().contains("this log cannot be read now").then_some(())
    });
    let (healthy_count, remote_count) =
        (task_lines(&read(), &healthy_task).len(), task_lines(&read(), &remote_task).len());
    first.wait("the other task's log continues", || {
        (task_lines(&read(), &healthy_task).len() > healthy_count + 3).then_some(())
    });
    assert_eq!(task_lines(&read(), &remote_task).len(), remote_count);
    cluster.nodes[2].start_daemon();
    let first = &cluster.nodes[0];
    let lines = first.wait("the log resumes", || {
        let lines = task_lines(&read(), &remote_task);
        (lines.len() > remote_count + 3).then_some(lines)
    });
    let numbers = lines.iter().filter_map(|line| line.strip_prefix("line ")?.parse::<usize>().ok());
    let numbers: Vec<usize> = numbers.collect();
    assert!(
        numbers.windows(2).all(|pair| pair[1] == pair[0] + 1),
        "duplicate or missing lines: {numbers:?}"
    );
    follow.kill().expect("kill");
    follow.wait().expect("wait");
    cluster.wait_state(0, 2, "ready");
}
