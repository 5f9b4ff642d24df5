//! Events reach subscribers on every kind of node.

use std::io::{BufRead, BufReader};
use std::time::{SystemTime, UNIX_EPOCH};

use crate::client::Docker;
use crate::cluster::Cluster;
use crate::node::Node;

fn now() -> String {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    format!("{}.{:09}", now.as_secs(), now.subsec_nanos())
}

/// The retained events that match `filters`, as `skep events` formats them.
fn history(node: &Node, filters: &[&str], format: &str) -> Vec<String> {
    let until = now();
    let mut args = vec!["events", "--since", "1", "--until", &until, "--format", format];
    args.extend(filters.iter().flat_map(|filter| ["-f", filter]));
    node.ok(&args).lines().map(str::to_owned).collect()
}

fn wait_for_history(node: &Node, filters: &[&str], format: &str, expected: &[&str]) {
    let events = node.wait(&format!("{expected:?}"), || {
        Some(history(node, filters, format)).filter(|events| events.len() >= expected.len())
    });
    assert_eq!(events, expected);
}

#[test]
fn managers_report_the_cluster_and_workers_their_containers() {
    let mut cluster = Cluster::swarm(&["manager", "worker"]);
    let worker_id = cluster.id(2);
    let [leader, follower, worker] = &cluster.nodes[..] else { panic!("three nodes") };
    let docker = Docker::on(follower);
    let (since, format) = (now(), "{{.Scope}} {{.Type}} {{.Action}} {{.Actor.Attributes.name}}");
    let mut live =
        docker.spawn(&["events", "--since", &since, "-f", "type=service", "--format", format]);
    let mut live_lines = BufReader::new(live.stdout.take().unwrap()).lines().map(Result::unwrap);

    worker.load_busybox("busybox:1");
    assert_eq!(leader.skep_with_input(&["secret", "create", "key", "-"], b"hunter2").code, 0);
    let create = format!(
        "service create -d --name web --no-resolve-image --constraint node.id=={worker_id} \
         --secret key -e PASSWORD=hunter2 --container-label tier=front --stop-grace-period 100ms \
         --health-cmd true --health-interval 200ms busybox:1 sleep 600"
    );
    leader.ok(&create.split(' ').collect::<Vec<_>>());
    assert_eq!(live_lines.next().unwrap(), "swarm service create web");
    leader.wait_running("web", 1);
    assert_eq!(worker.skep(&["exec", "web.1", "sh", "-c", "exit 3", "hunter2"]).code, 3);
    leader.ok(&["service", "scale", "-d", "web=0"]);

    let action = "{{.Action}}/{{index .Actor.Attributes \"exitCode\"}}";
    let lifecycle = [
        "create/",
        "start/",
        "health_status: healthy/",
        "exec_create: sh/",
        "exec_start: sh/",
        "exec_die/3",
        "kill/",
        "kill/",
        "die/137",
        "stop/",
        "destroy/",
    ];
    wait_for_history(worker, &["label=tier=front", "image=busybox"], action, &lifecycle);
    assert_eq!(
        history(worker, &["type=image"], "{{.Status}} {{.Actor.Attributes.name}}"),
        ["load busybox:1"]
    );
    let replicas = "{{.Action}} {{index .Actor.Attributes \"replicas.new\"}}.";
    let origin = "{{.Action}} {{.From}} {{index .Actor.Attributes \"com.docker.swarm.node.id\"}}";
    let [start, die] = ["start", "die"].map(|action| format!("{action} busybox:1 {worker_id}"));
    for manager in [leader, follower] {
        wait_for_history(manager, &["type=service"], replicas, &["create .", "update 0."]);
        wait_for_history(manager, &["type=container"], origin, &[&start, &die]);
    }
    let types =
        docker.ok(&["events", "--since", &since, "--until", &now(), "--format", "{{.Type}}"]);
    assert!(types.contains("secret") && !types.contains("container"), "{types}");
    for node in &cluster.nodes {
        assert!(!history(node, &[], "json").concat().contains("hunter2"));
    }

    cluster.nodes[2].kill_daemon();
    cluster.set_link(2, "down");
    let (node, state) = (format!("node={worker_id}"), "{{index .Actor.Attributes \"state.old\"}}");
    for manager in &cluster.nodes[..2] {
        wait_for_history(manager, &[&node, "label=state.new=down"], state, &["ready"]);
    }
    cluster.set_link(2, "up");

    cluster.nodes[1].stop_daemon();
    assert_eq!(live_lines.collect::<Vec<_>>(), ["swarm service update web"]);
    assert!(live.wait().unwrap().success(), "a daemon that stops ends the stream cleanly");
    cluster.nodes[1].start_daemon();
    let follower = &cluster.nodes[1];
    follower.wait("a quorum", || (follower.skep(&["service", "ls"]).code == 0).then_some(()));
    follower.ok(&["service", "rm", "web"]);
    let replayed = ["type=service", "type=secret", "type=container"];
    wait_for_history(follower, &replayed, "{{.Action}}", &["remove"]);
}
