//! `skep compose` with data on another node, which loses power.

use std::io::Read;
use std::process::Stdio;

use super::Cluster;
use crate::compose::Project;
use crate::crash_recovery::power_cut;

#[test]
fn stop_run_and_down_follow_the_data_through_a_power_cut() {
    let mut cluster = Cluster::swarm(&["worker"]);
    let file = "\n  db: {<<: *box, restart: always, volumes: ['data:/data']}\nvolumes: {data: }";
    cluster.nodes[1].ok(&["volume", "create", "app_data"]);
    let project = Project::new(&cluster.nodes[0], file);
    let volumes = || project.node.ok(&["volume", "ls", "--cluster"]);
    project.node.wait("the volume", || volumes().contains("app_data").then_some(()));
    project.ok("up -d");
    project.ok("exec db $ echo row >/data/file");
    assert_eq!(project.ok("run db cat /data/file"), "row");
    project.ok("stop");
    project.ok("run -d db $ echo ran >>/data/file; sleep 999");
    let read = || project.ok("run db cat /data/file");
    project.node.wait("the one-off task", || (read() == "row ran").then_some(()));

    let mut command = project.command("run db $ echo; cat");
    let mut run = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let _input = run.stdin.take();
    run.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    cluster.nodes[1].stop_daemon();
    cluster.nodes[1].start_daemon();
    assert_eq!(run.wait().unwrap().code(), Some(1), "the program has lost its input");

    power_cut(&mut cluster.nodes[1]);
    cluster.reattach_interface(1);
    cluster.nodes[1].start_daemon();
    cluster.wait_state(0, 1, "ready");
    let project = Project { node: &cluster.nodes[0] };
    assert_eq!(project.ok("run db cat /data/file"), "row ran");
    assert_eq!(project.ok("ps -q"), "");
    project.ok("start");

    cluster.set_link(1, "down");
    cluster.wait_state(0, 1, "down");
    assert!(project.exits(1, "up -d").err.contains("is down"));
    assert!(project.exits(1, "down -v").err.contains("cannot reach volume app_data"));
    cluster.set_link(1, "up");
    cluster.wait_state(0, 1, "ready");
    project.ok("down -v");
    assert_eq!(cluster.nodes[1].ok(&["volume", "ls", "-q"]), "");
}
