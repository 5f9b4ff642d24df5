//! What the CLI shows when something is wrong: causes, escapes, warnings and advice.

use std::process::Stdio;

use expect_test::expect;
use serde_json::{Value, json};

use super::mock::{Mock, format_output, skep};
use super::ok;

const VOLUME_WAIT: &str = "volume \"data\" is on pi2, which is down";

fn in_seconds(seconds: i64) -> String {
    (jiff::Timestamp::now() + jiff::SignedDuration::from_secs(seconds)).to_string()
}

fn task(id: &str, slot: u64, desired: &str, state: &str, error: &str, age: i64) -> Value {
    json!({
        "ID": id, "ServiceID": "s1", "Slot": slot, "CreatedAt": in_seconds(-age),
        "DesiredState": desired,
        "Status": {"Timestamp": in_seconds(-age), "State": state, "Err": error}
    })
}

fn service(replicas: u64, update_status: &Value) -> Value {
    json!({"ID": "s1", "UpdateStatus": update_status, "Spec": {
        "Name": "db", "Mode": {"Replicated": {"Replicas": replicas}}, "TaskTemplate": {}}})
}

#[test]
fn ps_shows_the_running_task_the_cause_and_the_next_try() {
    let denied = "No such image: hub.lan/team/db:2: pull access denied for hub.lan/team/db";
    let mut waiting = task("waiting", 2, "ready", "ready", "", 130);
    waiting["NotBefore"] = in_seconds(300).into();
    let tasks = json!([
        task("rejected", 1, "shutdown", "rejected", denied, 125),
        task("pending", 1, "running", "pending", VOLUME_WAIT, 130),
        task("running", 1, "running", "running", "", 600),
        task("oom", 2, "shutdown", "failed", "task: non-zero exit (137): OOM killed", 140),
        waiting,
    ]);
    let mock = Mock::start(vec![
        ("GET /v1.51/tasks", ok(tasks)),
        ("GET /v1.51/services/", ok(service(2, &Value::Null))),
    ]);
    let ps = |format| mock.run(&["service", "ps", "--format", format, "db"]);
    expect![[r#"
        ID         NAME       ERROR
        running    db.1       
        pending     \_ db.1   "volume "data" is on pi2, which is down"
        rejected    \_ db.1   "pull access denied: hub.lan/t…"
        waiting    db.2       
        oom         \_ db.2   "OOM killed: non-zero exit (13…"
        [rc=0]
    "#]]
    .assert_eq(&ps("table {{.ID}}\t{{.Name}}\t{{.Error}}"));
    let states = ps("{{.CurrentState}}");
    let remaining = states.split_once("Ready 2 minutes ago (next try in ").expect(&states).1;
    let remaining: u64 = remaining.split_once(" s)\n").unwrap().0.parse().unwrap();
    assert!((240..=300).contains(&remaining), "{states}");
    assert!(mock.run(&["service", "ps", "--no-trunc", "db"]).contains(&format!("\"{denied}\"")));
}

#[test]
fn a_paused_update_prints_the_error_of_the_failed_task() {
    let error = "No such image: db:2: cannot write /a: no space left on device";
    let message = "update paused due to failure or early termination of task t2";
    let status = json!({"State": "paused", "Message": message, "FailedTaskID": "t2"});
    let mock = Mock::start(vec![
        ("POST /v1.51/services/s1", ok(json!({}))),
        ("GET /v1.51/services/", ok(service(1, &status))),
        ("GET /v1.51/tasks/t2", ok(task("t2", 1, "shutdown", "rejected", error, 1))),
        ("GET /v1.51/tasks", ok(json!([]))),
        ("GET /v1.51/nodes", ok(json!([]))),
    ]);
    expect![[r#"
        db
        [stderr] service update paused: update paused due to failure or early termination of task t2
        [stderr] task db.1 was rejected: no space left on device: db:2: cannot write /a: no space left on device
        [rc=1]
    "#]]
    .assert_eq(&mock.run(&["service", "update", "-q", "--force", "db"]));
}

#[test]
fn completed_update_reports_the_pending_task() {
    let error = "no suitable node (max replicas per node limit exceed)";
    let mut tasks: Vec<Value> =
        (1..4).map(|slot| task(&format!("t{slot}"), slot, "running", "running", "", 9)).collect();
    tasks.push(task("t4", 4, "running", "pending", error, 9));
    let mock = Mock::start(vec![
        ("POST /v1.51/services/s1", ok(json!({}))),
        ("GET /v1.51/services/", ok(service(4, &json!({"State": "completed"})))),
        ("GET /v1.51/tasks", ok(json!(tasks))),
        ("GET /v1.51/nodes", ok(json!([]))),
    ]);
    expect![[r#"
        db
        overall progress: 3 out of 4 tasks
        4/4: no suitable node (max replicas per node limit exceed)
        verify: Service db updated: 3 running, 1 waiting
        [stderr] task db.4 is pending: no suitable node (max replicas per node limit exceed)
        [rc=0]
    "#]]
    .assert_eq(&mock.run(&["service", "update", "--force", "db"]));
}

#[test]
fn control_characters_are_escaped_in_tables_layouts_and_errors() {
    let bad = "a\x1b[2J\u{9b}\nb";
    let node = json!({"ID": "n1", "Spec": {"Labels": {bad: bad, "Warnings": bad}},
        "Description": {"Hostname": bad, "TLSInfo": {"TrustRoot": "BEGIN\nEND"}}});
    let mut service = service(1, &Value::Null);
    service["Spec"]["TaskTemplate"] = json!({"ContainerSpec": {"Args": [bad]}});
    let mock = Mock::start(vec![
        ("GET /v1.51/nodes/n1", ok(node.clone())),
        ("GET /v1.51/nodes", ok(json!([node]))),
        ("GET /v1.51/info", ok(json!({"Name": bad}))),
        ("GET /v1.51/tasks", ok(json!([task("t1", 1, "shutdown", "failed", bad, 1)]))),
        ("GET /v1.51/services/", ok(service)),
        ("DELETE", super::error_response(400, "a\x1b[2J\u{9b}\rb")),
    ]);
    for command in [
        "node ls",
        "node inspect n1",
        "node inspect --pretty n1",
        "service ps --no-trunc db",
        "service inspect --pretty db",
        "info",
        "service rm db",
    ] {
        let text = mock.run(&command.split(' ').collect::<Vec<_>>());
        assert!(text.contains(r"a\u001b[2J\u009b\"), "{command}: {text}");
        assert!(!text.contains(['\x1b', '\u{9b}', '\r']), "{command}: {text:?}");
        assert!(!text.contains("\nb"), "{command}: {text:?}");
    }
    assert!(mock.run(&["node", "inspect", "--pretty", "n1"]).contains("BEGIN\nEND"));
    let piped = mock.run(&["node", "inspect", "-f", "{{.Description.Hostname}}", "n1"]);
    assert_eq!(piped, format!("{bad}\n[rc=0]\n"), "a script receives the exact value");
}

#[test]
fn a_role_change_warns_only_if_two_managers_remain() {
    let node = |id: &str, role: &str| json!({"ID": id, "Spec": {"Role": role}});
    let warns = |managers: &[&str], command: &str| {
        let listed: Vec<Value> = managers.iter().map(|id| node(id, "manager")).collect();
        let mock = Mock::start(vec![
            ("POST", ok(json!({}))),
            ("GET /v1.51/nodes/m1", ok(node("m1", "manager"))),
            ("GET /v1.51/nodes/w1", ok(node("w1", "worker"))),
            ("GET /v1.51/nodes/w2", ok(node("w2", "worker"))),
            ("GET /v1.51/nodes", ok(json!(listed))),
        ]);
        let text = mock.run(&command.split(' ').collect::<Vec<_>>());
        assert!(text.ends_with("[rc=0]\n"), "{text}");
        text.contains("[stderr] WARNING: the swarm now has two managers")
    };
    assert!(warns(&["m1"], "node promote w1"));
    assert!(warns(&["m1"], "node update --role manager w1"));
    assert!(warns(&["m1", "m2", "m3"], "node demote m1"));
    assert!(!warns(&["m1"], "node promote w1 w2"));
    assert!(!warns(&["m1", "m2"], "node demote m1"));
    assert!(!warns(&["m1", "m2"], "node update --label-add a=b m1"));
}

#[test]
fn stopped_daemon_hint_suggests_systemctl_instead_of_init() {
    let host = format!("unix://{}/absent.sock", env!("CARGO_TARGET_TMPDIR"));
    let text =
        format_output(&skep(&["-H", &host, "node", "ls"]).stdin(Stdio::null()).output().unwrap());
    assert!(text.contains("'sudo systemctl start skep'") && !text.contains("skep init"), "{text}");
}
