//! Scheduled jobs. The orchestrator's transcripts cover missed runs and wrong clocks.

use serde_json::Value;

use super::container_names::{UP, run};
use crate::client::Docker;
use crate::cluster::Cluster;
use crate::node::Node;
use crate::security::trust::Clocks;
use crate::volumes::moves::{assert_fails, file};

fn status(node: &Node) -> Value {
    node.api("/services/app_backup")["JobStatus"].clone()
}

#[test]
fn a_job_runs_when_it_is_due_or_asked_to_and_never_for_a_deploy() {
    let (clocks, nodes) = Clocks::new(1, "schedule");
    let cluster = Cluster::from_nodes(nodes);
    let node = &cluster.nodes[0];
    node.ok(&["init", "--advertise-addr", &crate::cluster::address(0)]);
    node.load_busybox("busybox:test");
    let now = || jiff::Timestamp::now().as_second();
    // Tokyo is nine hours ahead, so the job is due in about twelve.
    let (due, hour) = ((now() / 3_600 + 12) * 3_600, (now() / 3_600 + 21) % 24);
    let services = format!(
        "
  backup:
    <<: *base
    command: [sh, -c, 'echo ran; while [ -e /data/hold ]; do sleep 0.1; done; [ ! -e /data/fail ]']
    volumes: ['data:/data']
    x-skep: {{schedule: '0 {hour} * * *', time_zone: Asia/Tokyo}}
volumes: {{data: }}"
    );
    let replicas = || node.ok(&["service", "ls", "--format", "{{.Replicas}}"]);
    let wait_for = |text: &str| node.wait(text, || replicas().contains(text).then_some(()));
    run(&cluster, UP, &services);
    assert!(replicas().starts_with("0/0 (no run yet, next in 1"), "{}", replicas());
    assert_eq!(
        status(node)["Runs"]["Next"],
        jiff::Timestamp::from_second(due).unwrap().to_string()
    );
    clocks.set_secs(0, due - now() - 2);
    wait_for("last run succeeded");
    assert!(run(&cluster, UP, &services).err.contains("up to date"));
    for command in ["restart", "stop", "start", "up -d --force-recreate"] {
        run(&cluster, &format!("compose -p app -f FILE {command}"), &services);
    }
    Docker::on(node).ok(&["service", "update", "-d", "--env-add", "A=1", "app_backup"]);
    assert_eq!(status(node)["JobIteration"]["Index"], 1);

    let [hold, fail] = ["hold", "fail"].map(|name| file(node, "app_data", name));
    std::fs::write(&fail, "").unwrap();
    assert_fails(node, "service run app_backup", "non-zero exit (1)");
    assert!(node.skep(&["service", "ps", "app_backup"]).err.contains("its last run failed"));
    assert!(
        node.api_get("/metrics").unwrap().contains("skep_job_failed{service=\"app_backup\"} 1")
    );
    std::fs::rename(&fail, &hold).unwrap();
    node.ok(&["service", "run", "-d", "app_backup"]);
    assert_fails(node, "service run app_backup", "still running");
    run(&cluster, "compose -p app -f FILE restart -t 0", &services);
    std::fs::remove_file(&hold).unwrap();
    wait_for("last run succeeded");
    assert_eq!(node.ok(&["service", "logs", "--raw", "app_backup"]), "ran\nran\nran");
    node.ok(&["service", "scale", "-d", "app_backup=0"]);
    assert!(!replicas().contains("next"), "{}", replicas());
    assert_fails(node, "service run app_backup", "it is scaled to 0");

    for (flags, error) in [
        ("--schedule nightly", "30 3 * * *"),
        ("--schedule @daily --time-zone ../../../etc/localtime", "unknown time zone"),
        ("--schedule @daily --mode global", "only a job"),
        ("--schedule @daily --restart-condition any", "without a limit"),
        ("--time-zone UTC", "needs a schedule"),
    ] {
        assert_fails(node, &format!("service create -d {flags} skep/hello"), error);
    }
}
