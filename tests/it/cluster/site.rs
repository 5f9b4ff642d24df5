//! Machines with a site file form a cluster, and replace a dead manager, without a command.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use super::{Cluster, address};
use crate::node::{Node, SKEP, run_checked};

fn site_file(arguments: &[&str]) -> String {
    let output = run_checked(Command::new(SKEP).arg("site-key").args(arguments));
    String::from_utf8(output.stdout).unwrap()
}

/// Gives a running machine this site file, and starts its daemon again.
fn install(node: &mut Node, file: impl AsRef<[u8]>) {
    let config = node.dir.join("daemon.json");
    fs::write(&config, "{}").unwrap();
    fs::write(node.dir.join("site"), file).unwrap();
    node.daemon_args = ["--config-file", config.to_str().unwrap(), "--replace-after", "3"]
        .map(String::from)
        .into();
    node.stop_daemon();
    node.start_daemon();
}

fn wait_for_info(node: &Node, text: &str) {
    node.wait(text, || node.skep(&["info"]).err.contains(text).then_some(()));
}

/// Waits until the cluster of machine `n` consists of the managers on these machines.
fn wait_for_managers(cluster: &Cluster, n: usize, machines: &[usize]) {
    let expected = Vec::from_iter(machines.iter().map(|it| (address(*it), "ready".to_owned())));
    cluster.nodes[n].wait(&format!("{expected:?}"), || {
        let mut states = cluster.states(n);
        states.sort();
        let list = cluster.nodes[n].skep(&["node", "ls", "--format", "{{.ManagerStatus}}"]).out;
        let voters = list.lines().filter(|it| ["Leader", "Reachable"].contains(it)).count();
        (states == expected && voters == machines.len()).then_some(())
    });
}

fn udp_ports(node: &Node) -> String {
    String::from_utf8(run_checked(node.command("ss").arg("-Huln")).stdout).unwrap()
}

#[test]
fn three_machines_form_a_cluster_and_a_spare_takes_over_a_vote_and_a_standby() {
    let (mut cluster, file) = (Cluster::new(5), site_file(&[]));
    assert_eq!(udp_ports(&cluster.nodes[0]), "", "a port is open without a site file");
    install(&mut cluster.nodes[0], &file);
    install(&mut cluster.nodes[1], format!("\u{feff}{}", file.replace('\n', "\r\n")));
    install(&mut cluster.nodes[4], site_file(&[]));
    wait_for_info(&cluster.nodes[0], "needs 3 fresh machines, but this one sees 2");
    let (waiting, folder) = (&cluster.nodes[0], cluster.nodes[0].dir.to_str().unwrap());
    let revision = "{name: a, x-skep: {revision: 1}, services: {a: {image: skep/hello}}}";
    fs::write(waiting.dir.join("compose.yaml"), revision).unwrap();
    let refusal = waiting.fails(&["compose", "update", "--from", folder]).err;
    assert!(refusal.contains("needs 3 fresh machines") && !refusal.contains("init"), "{refusal}");
    install(&mut cluster.nodes[2], &file);
    wait_for_managers(&cluster, 0, &[0, 1, 2]);
    wait_for_info(&cluster.nodes[4], "needs 3 fresh machines, but this one sees 1");

    install(&mut cluster.nodes[3], &file);
    let manager = &cluster.nodes[0];
    wait_for_info(&cluster.nodes[3], "the cluster has the 3 managers that it keeps");
    let (dead, elsewhere) = (cluster.id(2), format!("node.id!={}", cluster.id(1)));
    manager.ok(&["node", "update", "--availability", "pause", &dead]);
    let create = format!(
        "service create --name db --constraint {elsewhere} --mount src=data,dst=/d skep/hello"
    );
    manager.ok(&Vec::from_iter(create.split(' ')));
    manager.ok(&["node", "update", "--availability", "active", &dead]);
    let first_task = manager.wait_running("db", 1).remove(0);
    manager.ok(&["volume", "standby", "add", "--node", &dead, "--failover-after", "2m", "data"]);
    let standbys =
        || manager.ok(&["volume", "standby", "ls", "--format", "{{.NodeID}} {{.State}}"]);
    let has_current_standby_on = |id: &str| (standbys() == format!("{id} Current")).then_some(());
    manager.wait("the standby", || has_current_standby_on(&dead));
    let task = manager.wait("the task with a lease", || {
        manager.tasks("db", "running").pop().filter(|it| it["ID"] != first_task["ID"])
    });

    cluster.set_link(2, "down");
    wait_for_managers(&cluster, 0, &[0, 1, 3]);
    manager.wait("the twin", || has_current_standby_on(&cluster.id(3)));
    assert_eq!(manager.wait_running("db", 1)[0]["ID"], task["ID"]);

    // A file that names the dead node still deploys.
    let file = manager.dir.join("compose.yaml");
    let volumes = format!("volumes: {{d: {{x-skep: {{standby: {{node: {dead}}}}}}}}}");
    fs::write(
        &file,
        format!("services: {{a: {{image: skep/hello, volumes: ['d:/d']}}}}\n{volumes}"),
    )
    .unwrap();
    let up = manager.skep(&["compose", "-p", "app", "-f", file.to_str().unwrap(), "up", "-d"]);
    assert!(up.code == 0 && up.err.contains("so another node has the standby"), "{}", up.err);
}

#[test]
fn an_existing_cluster_admits_a_listed_machine_only_once_it_keeps_a_number() {
    let (mut cluster, file) =
        (Cluster::new(2), site_file(&["--managers", "1", "--address", &address(0)]));
    cluster.nodes[0].ok(&["init", "--advertise-addr", &address(0)]);
    let drop_broadcasts = "add table ip t; add chain ip t c { type filter hook input priority 0; }; \
                           add rule ip t c meta pkttype broadcast drop";
    run_checked(cluster.nodes[0].command("nft").arg(drop_broadcasts));
    // The member has an older key too.
    let old_key = site_file(&[]).lines().last().unwrap().to_owned();
    install(&mut cluster.nodes[0], format!("{old_key}\n{file}"));
    install(&mut cluster.nodes[1], &file);
    wait_for_info(&cluster.nodes[1], "answers, but admits no machine");

    assert!(cluster.nodes[0].fails(&["update", "--managers", "10"]).err.contains("choose 1 to 9"));
    cluster.nodes[0].ok(&["update", "--managers", "2"]);
    wait_for_managers(&cluster, 0, &[0, 1]);
    assert!(cluster.nodes[0].ok(&["info"]).contains("Managers To Keep: 2"));
    run_checked(cluster.nodes[0].command("nft").arg("delete table ip t"));
}

#[test]
fn a_site_of_one_forms_and_stays_out_after_a_leave() {
    let mut node = Node::start();
    install(&mut node, site_file(&["--managers", "1"]));
    let create = ["service", "create", "--name", "db", "--mount", "src=data,dst=/d", "skep/hello"];
    node.wait("the cluster", || (node.skep(&create).code == 0).then_some(()));
    assert!(!node.data_root().join("node/provisional").exists());

    node.ok(&["leave", "--force"]);
    wait_for_info(&node, "has left its site until the daemon starts again");
    node.stop_daemon();
    node.start_daemon();
    wait_for_info(&node, "a machine that has volumes founds none");
}

#[test]
fn a_copy_of_a_running_member_does_not_start() {
    let (mut cluster, file) = (Cluster::new(2), site_file(&[]));
    cluster.nodes[0].ok(&["init", "--advertise-addr", &address(0)]);
    cluster.nodes.iter_mut().for_each(|node| install(node, &file));
    cluster.nodes[1].stop_daemon();
    let [original, copy] = [0, 1].map(|n| cluster.nodes[n].data_root());
    run_checked(
        Command::new("cp")
            .arg("-a")
            .arg(original.join("node"))
            .arg(original.join("raft"))
            .arg(&copy),
    );

    // At a boot, the daemon starts before the network is up.
    cluster.set_link(1, "down");
    cluster.nodes[1].start_daemon();
    cluster.set_link(1, "up");
    let has_exited = || cluster.nodes.iter().any(Node::daemon_has_exited).then_some(());
    cluster.nodes[1].wait("one of the two stops", has_exited);
    cluster.nodes.iter_mut().for_each(Node::kill_daemon);
    cluster.nodes[0].start_daemon();

    let copy = &mut cluster.nodes[1];
    fs::write(copy.dir.join("daemon.log"), "").unwrap();
    copy.spawn_daemon(&[]);
    copy.wait_for_log(&format!("the machine at {} is the same node", address(0)));
    copy.wait("the exit", || copy.daemon_has_exited().then_some(()));
    for dir in ["node", "raft"] {
        fs::remove_dir_all(copy.data_root().join(dir)).unwrap();
    }
    copy.kill_daemon();
    copy.start_daemon();
    wait_for_info(copy, "answers, but admits no machine");
}

#[test]
fn a_damaged_file_or_a_volatile_data_root_is_reported_and_opens_no_port() {
    let (mut member, file) = (Node::swarm(), site_file(&[]));
    install(&mut member, &file[..file.len() - 5]);
    wait_for_info(&member, "line 3: the key is damaged");
    assert!(member.fails(&["check", "--cluster"]).out.contains("the key is damaged"));
    let config = member.dir.join("daemon.json");
    let validate = ["daemon", "--validate", "--config-file", config.to_str().unwrap()];
    assert!(member.fails(&validate).err.contains("the key is damaged"));

    let mut volatile = Node::start_on_small_disk(64 << 20);
    install(&mut volatile, &file);
    wait_for_info(&volatile, "stays out of its site: the data root");
    assert!(![&member, &volatile].iter().any(|node| udp_ports(node).contains(":2377")));
}

#[test]
fn only_the_owner_can_read_a_new_site_file() {
    let node = Node::start();
    let path = node.dir.join("new-site");
    fs::write(&path, "").unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
    let output = fs::File::options().write(true).open(&path).unwrap();
    run_checked(Command::new(SKEP).arg("site-key").stdout(output));
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    assert!(node.skep(&["site-key", "--managers", "0"]).err.contains("must be from 1 to 9"));
}
