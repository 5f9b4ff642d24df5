//! `system df` predicts what `system prune` frees, and `prune` keeps what services need.

use crate::client::{Docker, docker_clients, row};
use crate::cluster::Cluster;
use crate::node::Node;

/// Runs a command line whose arguments contain no spaces.
fn run(node: &Node, line: &str) -> String {
    node.ok(&line.split(' ').collect::<Vec<_>>())
}

#[test]
fn prune_frees_what_df_reports_and_keeps_what_services_need() {
    let cluster = Cluster::swarm(&["worker"]);
    let [manager, worker] = &cluster.nodes[..] else { panic!("two nodes") };
    worker.load_busybox("busybox:1");
    manager.load_busybox("busybox:1");
    for network in ["current", "previous", "unused"] {
        run(manager, &format!("network create {network}"));
    }
    let idle = "--replicas 0 --network previous --mount src=idle,dst=/data skep/hello";
    run(manager, &format!("service create -d --name idle {idle}"));
    run(manager, "service update -d --network-rm previous --network-add current idle");
    run(worker, "volume create idle");
    let anonymous = run(worker, "volume create");
    std::fs::write(worker.data_root().join(format!("volumes/{anonymous}/_data/a")), [0; 500])
        .unwrap();
    let on_worker = format!("node.id=={}", cluster.id(1));
    for (name, script) in [
        ("done", "head -c 3000 /dev/zero >/file; echo history"),
        ("live", "head -c 1000 /dev/zero >/file; echo written; exec sleep 600"),
    ] {
        let options =
            "service create -d --no-resolve-image --restart-condition none --stop-signal KILL";
        let rest = ["--constraint", &on_worker, "--name", name, "busybox:1", "sh", "-c", script];
        manager.ok(&options.split(' ').chain(rest).collect::<Vec<_>>());
    }
    manager.wait("both containers to write", || {
        let done = manager.tasks("done", "complete").pop()?;
        let is_cleaned = !worker.exec_root().join("tasks").join(done["ID"].as_str()?).exists();
        (is_cleaned && manager.skep(&["service", "logs", "live"]).out.contains("written"))
            .then_some(())
    });

    let table = run(worker, "system df");
    assert_eq!(row(&table, 0, "Containers")[1..], ["2", "1", "4kB", "3kB (75%)"], "{table}");
    assert_eq!(row(&table, 0, "Local Volumes")[1..], ["2", "1", "500B", "500B (100%)"], "{table}");
    let images = row(&table, 0, "Images");
    assert_eq!([images[1], images[2], images[4]], ["1", "1", "0B (0%)"], "{table}");
    for client in docker_clients() {
        let docker = Docker::new(client, &worker.socket(), &worker.dir);
        assert_eq!(docker.ok(&["system", "df"]).trim_end(), table);
    }
    let verbose = run(worker, "system df -v");
    assert_eq!(row(&verbose, 0, "idle"), ["idle", "1", "0B"], "{verbose}");
    assert_eq!(row(&verbose, 0, "busybox").last(), Some(&"2"), "{verbose}");

    let declined = worker.skep_with_input(&["system", "prune", "-a"], b"n\n");
    assert!(declined.out.contains("WARNING!") && !declined.out.contains("Total"), "{declined:?}");
    for node in [manager, worker] {
        assert_eq!(run(node, "system prune -f --filter until=1h"), "Total reclaimed space: 0B");
    }
    let spare = "label!=com.docker.swarm.service.name=done";
    let pruned = Docker::on(worker).ok(&["system", "prune", "-af", "--filter", spare]);
    assert_eq!(pruned, "Total reclaimed space: 0B\n");
    let pruned = run(worker, "system prune -af --volumes");
    assert_eq!(pruned, format!("Deleted Volumes:\n{anonymous}\n\nTotal reclaimed space: 3.5kB"));
    let table = run(worker, "system df");
    assert_eq!(row(&table, 0, "Containers")[1..], ["2", "1", "1kB", "0B (0%)"], "{table}");
    assert_eq!(run(manager, "service logs --raw done"), "history");

    let pruned = Docker::on(manager).ok(&["system", "prune", "-af"]);
    assert!(pruned.starts_with("Deleted Networks:\nunused\n\n"), "{pruned}");
    assert!(!pruned.contains("busybox"), "services name the loaded image: {pruned}");
    run(manager, "service rm done live");
    let pruned = Docker::on(manager).ok(&["system", "prune", "-af"]);
    assert!(
        pruned.starts_with("Deleted Images:\n") && pruned.contains("untagged: busybox:1\n"),
        "{pruned}"
    );
    run(manager, "service rollback -d idle");
}
