//! Which states `check --cluster` reports as problems, in its exit status and its JSON.

use serde_json::{Value, json};

use super::mock::Mock;
use super::ok;

fn ago(seconds: i64) -> String {
    (jiff::Timestamp::now() - jiff::SignedDuration::from_secs(seconds)).to_string()
}

/// The responses of a stock Raspberry Pi with the service `web`. `history` lists the tasks of its
/// slot, oldest first, as `STATE:AGE` with the age in seconds.
fn cluster(history: &str) -> Value {
    let (mut tasks, mut created) = (Vec::new(), 99_999);
    for (id, entry) in history.split(' ').enumerate() {
        let (state, age) = entry.split_once(':').unwrap();
        let age = age.parse().unwrap();
        let has_ended = matches!(state, "failed" | "complete" | "shutdown");
        let error = if matches!(state, "failed" | "pending") { "oops\x1b[2J" } else { "" };
        tasks.push(json!({
            "ID": id.to_string(), "ServiceID": "s", "NodeID": "n", "Slot": 1,
            "CreatedAt": ago(std::mem::replace(&mut created, age)),
            "DesiredState": if has_ended { "shutdown" } else { "running" },
            "Status": {"State": state, "Timestamp": ago(age), "Err": error},
        }));
    }
    let status = json!({"RunningTasks": history.matches("running").count(), "DesiredTasks": 1});
    let member = json!({"ID": "n", "Hostname": "pi1", "IsManager": true});
    json!({
        "check": {"HasQuorum": true, "Members": [member]},
        "warnings": {"Warnings": [{"Kind": "memory-limit", "Text": "no memory limits"}]},
        "usage": {"DiskTotal": 100, "DiskAvailable": 11, "MemoryTotal": 100, "MemoryAvailable": 11},
        "node": {"ID": "n", "Status": {"State": "ready"}},
        "service": {"ID": "s", "Spec": {"Name": "web"}, "ServiceStatus": status},
        "tasks": tasks,
    })
}

fn serve(cluster: &Value) -> Mock {
    Mock::start(vec![
        ("/n/skep/check", ok(json!({}))),
        ("/n/skep/warnings", ok(cluster["warnings"].clone())),
        ("/n/skep/usage", ok(json!({"Read": ago(0), "Node": cluster["usage"]}))),
        ("/skep/check", ok(cluster["check"].clone())),
        ("/nodes", ok(json!([cluster["node"]]))),
        ("/services", ok(json!([cluster["service"]]))),
        ("/tasks", ok(cluster["tasks"].clone())),
    ])
}

/// The rows that fail under `--strict`.
fn problems(mock: &Mock) -> Vec<Value> {
    let output =
        mock.command(&["check", "--cluster", "--strict", "--format", "json"]).output().unwrap();
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    let mut rows = report["Checks"].as_array().unwrap().clone();
    rows.retain(|row| row["Problem"] == true);
    assert!(rows.iter().all(|row| row["Result"] == "failed"), "{report}");
    assert_eq!(report["Healthy"], rows.is_empty());
    assert_eq!(output.status.code(), Some(i32::from(!rows.is_empty())));
    rows
}

/// A history, a change of the cluster, and a part of the only problem, or `""` for none.
type Case = (&'static str, fn(&mut Value), &'static str);

fn assert_cases(cases: &[Case]) {
    for (history, change, expected) in cases {
        let mut cluster = cluster(history);
        change(&mut cluster);
        let mock = serve(&cluster);
        let table = mock.run(&["check", "--cluster"]);
        assert!(table.contains(expected) && table.ends_with("[rc=0]\n"), "{history}: {table}");
        assert!(!table.contains('\x1b'), "{table}");
        assert_eq!(problems(&mock).len(), usize::from(!expected.is_empty()), "{history}: {table}");
    }
}

fn update(cluster: &mut Value, state: &str, age: i64) {
    cluster["service"]["UpdateStatus"] =
        json!({"State": state, "StartedAt": ago(age), "CompletedAt": ago(age)});
}

fn halt_update(cluster: &mut Value) {
    cluster["service"]["HasUnfinishedUpdate"] = true.into();
    cluster["service"]["Spec"]["Labels"] = json!({"com.docker.stack.namespace": "app"});
}

fn job(cluster: &mut Value, mode: &str, desired: u64) {
    cluster["service"]["Spec"]["Mode"][mode] = json!({});
    cluster["service"]["JobStatus"] = json!({"JobIteration": {"Index": 1}});
    cluster["service"]["ServiceStatus"]["DesiredTasks"] = desired.into();
    for task in cluster["tasks"].as_array_mut().unwrap() {
        task["JobIteration"] = json!({"Index": 1});
    }
}

/// The first slot of a replicated job is 0, as in a global service.
fn job_retried_on_another_node(cluster: &mut Value) {
    job(cluster, "ReplicatedJob", 2);
    cluster["tasks"][0]["NodeID"] = "other".into();
    (0..2).for_each(|index| cluster["tasks"][index]["Slot"] = 0.into());
}

const SLOW_LOOP: &str = "failed:1500 failed:1000 failed:500 running:495";

#[test]
fn an_ordinary_cluster_passes_the_strict_check() {
    assert_cases(&[
        ("running:5", |_| {}, ""),
        ("failed:100 running:95", job_retried_on_another_node, ""),
        ("preparing:5", |_| {}, ""),
        ("complete:500", |_| {}, ""),
        ("failed:100 running:95", |_| {}, ""),
        // The program waited for its database after a boot.
        ("failed:130 failed:125 failed:120 running:115", |_| {}, ""),
        // The program sleeps for a minute and exits.
        ("complete:196 complete:131 complete:66 complete:1 ready:1", |_| {}, ""),
        (SLOW_LOOP, |state| state["tasks"][3]["Spec"]["ForceUpdate"] = 1.into(), ""),
        ("failed:5", |state| state["service"]["Spec"]["Stopped"] = true.into(), ""),
        ("failed:9 complete:5", |state| job(state, "ReplicatedJob", 0), ""),
        ("failed:9 complete:5", |state| job(state, "GlobalJob", 0), ""),
        ("shutdown:5 pending:5", |state| update(state, "updating", 5), ""),
        ("shutdown:5 running:4", |state| update(state, "rollback_completed", 6), ""),
        ("running:5", |state| state["node"]["Spec"]["Availability"] = "drain".into(), ""),
    ]);
}

#[test]
fn the_problems_of_the_dashboard_fail_only_the_strict_check() {
    assert_cases(&[
        (SLOW_LOOP, |_| {}, "service web: crash loop: web.1 failed 8 minutes ago: oops"),
        ("complete:1210 complete:908 complete:605 complete:302 running:1", |_| {}, "crash loop"),
        (
            "complete:9 complete:8 complete:6 complete:4 complete:0",
            |state| state["tasks"][4]["DesiredState"] = "running".into(),
            "crash loop",
        ),
        ("shutdown:1", halt_update, "update unfinished"),
        ("failed:9 running:4", |_| {}, "restarted"),
        ("failed:9000", |_| {}, "down: web.1 failed"),
        ("shutdown:9000", |_| {}, "down: web.1 stopped"),
        ("pending:5", |_| {}, "down: web.1 is pending"),
        ("pending:90", |state| update(state, "updating", 90), "updating: web.1 is pending"),
        ("running:5", |state| update(state, "paused", 5), "update paused"),
        ("failed:300 running:290", |state| update(state, "rollback_completed", 301), "rolled back"),
        ("failed:9000", |state| job(state, "ReplicatedJob", 1), "web: failed"),
        ("failed:9000", |state| job(state, "GlobalJob", 0), "web: failed"),
        ("running:5", |state| state["tasks"][0]["Status"]["Unhealthy"] = true.into(), "unhealthy"),
        ("running:5", |state| state["usage"]["DiskAvailable"] = 10.into(), "90% full"),
        ("running:5", |state| state["usage"]["MemoryAvailable"] = 5.into(), "95% of the memory"),
        ("running:5", |state| state["usage"]["TemperatureMilli"] = 80_000.into(), "80 °C"),
        ("running:5", |state| state["node"]["Status"]["State"] = "unknown".into(), "pi1: unknown"),
        ("running:5", |state| state["tasks"] = 1.into(), "cannot read their state"),
    ]);
}

#[test]
fn json_names_each_subject_once_and_needs_no_quorum() {
    let mut cluster = cluster("pending:5");
    cluster["usage"]["DiskAvailable"] = 5.into();
    cluster["check"]["ServiceWarnings"] =
        json!(["service web: its last run failed: retry with 'skep service run web'"]);
    cluster["check"]["WarnedServices"] = json!(["web"]);
    cluster["check"]["Standbys"] = json!([{"Name": "/srv/data", "State": "behind"}]);
    let found = problems(&serve(&cluster));
    let subjects: Value = found.iter().map(|row| row["Subjects"].clone()).collect();
    assert_eq!(subjects, json!([["pi1"], ["web"], ["/srv/data"]]));
    assert_eq!(found[0]["Detail"], "pi1 (5B free): The disk is 95% full.");

    cluster["check"]["HasQuorum"] = false.into();
    let mock = serve(&cluster);
    assert_eq!(problems(&mock)[0]["Check"], "quorum");
    assert!(mock.requests().iter().all(|request| request.line.contains("/skep/")));
}

#[test]
fn invalid_options_name_the_remedy() {
    let mock = Mock::start(Vec::new());
    assert!(mock.run(&["check", "--strict"]).ends_with("add --cluster\n[rc=1]\n"));
    let output = mock.run(&["check", "--cluster", "--format", "yaml"]);
    assert!(output.ends_with("use table or json\n[rc=1]\n"), "{output}");
}
