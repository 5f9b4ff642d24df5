//! What a rollout promises to the clients of a shop, and that it needs no command to end.

use std::collections::BTreeSet;
use std::fs;
use std::net::{Ipv4Addr, UdpSocket};
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::revisions::{Folder, PATIENT, QUICK, RESTORING, exec, revision};
use crate::cluster::Cluster;
use crate::daemon::crash_recovery::power_cut;
use crate::net::in_netns;
use crate::node::{CommandOutput, Node};

/// Serves `/cgi-bin/add?ROW` with the script `$1`, and responds `ok` if that succeeds.
const SERVER: &str = r#"mkdir -p /www/cgi-bin
printf '#!/bin/sh\n%s && printf "\\r\\nok"\n' "$1" >/www/cgi-bin/add
busybox chmod +x /www/cgi-bin/add
httpd -f -h /www &
trap exit TERM
wait"#;

/// A release of the shop. `app` passes each sale on to `db`, which appends it to its volume.
#[derive(Clone, Copy, Default)]
struct Release {
    /// More keys of `app`.
    app: &'static str,
    /// What the migration does after it has added its row.
    migration: &'static str,
    /// More services.
    services: &'static str,
}

impl Release {
    fn write(self, node: &Node, number: u32) -> Folder {
        let Self { app, migration, services } = self;
        let schema = if migration.is_empty() { 1 } else { number };
        let services = format!(
            r#"
  db:
    <<: *app
    configs: [server]
    command: [sh, /server, 'echo $$QUERY_STRING >>/data/rows']
    volumes: ['data:/data']
    healthcheck: &check {{test: 'test ! -e /sick && wget -qO- 127.0.0.1', interval: 200ms, retries: 25}}
  migrate:
    image: app
    command: [sh, -c, 'wget -qO- db/cgi-bin/add?schema{schema} || exit 1; {migration}']
    depends_on: {{db: {{condition: service_healthy}}}}
  app:
    <<: [{{{app}}}, {{healthcheck: *check, stop_signal: SIGTERM}}, *app]
    configs: [server]
    command: [sh, /server, 'wget -qO- db/cgi-bin/add?$$QUERY_STRING | busybox grep -q ok']
    ports: ['8080:80']
    depends_on: {{migrate: {{condition: service_completed_successfully}}}}{services}"#
        );
        let folder = Folder::new(node, number, &services);
        folder.edit("configs: {config:", "configs: {server: {file: server}, config:");
        fs::write(folder.0.join("server"), SERVER).unwrap();
        folder
    }
}

fn open_shop(cluster: &Cluster) -> &Node {
    let node = &cluster.nodes[0];
    node.load_busybox("app:latest");
    Release::default().write(node, 1).apply(node, &[QUICK], 0, "runs revision 1");
    node.ok(&["volume", "standby", "add", "--interval=1h", "--max-pause=20s", "shop_data"]);
    node
}

fn rows(node: &Node) -> BTreeSet<String> {
    exec(node, "db", "cat /data/rows").split(' ').map(str::to_owned).collect()
}

/// Sells through the published port until `work` has ended, and checks that the database has every
/// acknowledged sale. Returns the number of failed requests.
fn sell_during(node: &Node, work: impl FnOnce()) -> usize {
    let (is_over, netns) = (AtomicBool::new(false), PathBuf::from("/run/netns").join(&node.netns));
    let sell = || {
        let mut results = Vec::new();
        while !is_over.load(Ordering::SeqCst) {
            let row = format!("sale{}", results.len());
            let request = ureq::get(format!("http://127.0.0.1:8080/cgi-bin/add?{row}")).config();
            let response = request.proxy(None).build().call();
            let body = response.and_then(|mut it| it.body_mut().read_to_string());
            results.push((row, body.is_ok_and(|body| body == "ok")));
            std::thread::sleep(Duration::from_millis(100));
        }
        results
    };
    let results = std::thread::scope(|scope| {
        let client = scope.spawn(|| in_netns(&netns, sell));
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
        is_over.store(true, Ordering::SeqCst);
        outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        client.join().unwrap()
    });
    let (sold, failed): (Vec<_>, Vec<_>) = results.into_iter().partition(|(_, is_ok)| *is_ok);
    let rows = rows(node);
    let lost = Vec::from_iter(sold.iter().filter(|(row, _)| !rows.contains(row)));
    assert!(!sold.is_empty() && lost.is_empty(), "{} sold, and {lost:?} lost", sold.len());
    failed.len()
}

fn spawn(folder: &Folder, node: &Node, flags: &[&str]) -> Child {
    folder.command(node, flags).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

fn wait_for_event(node: &Node, kind: &str, subject: &str) {
    node.wait(kind, || {
        let rollout = node.api_get("/skep/rollout?name=shop").ok()?;
        let rollout: serde_json::Value = serde_json::from_str(&rollout).ok()?;
        let mut events = rollout["Events"].as_array()?.iter();
        events.any(|it| it["Kind"] == kind && it["Subject"] == subject).then_some(())
    });
}

fn wait_for_revision(node: &Node, summary: &str) {
    let list = ["compose", "ls", "-a", "--format", "{{.Revision}}"];
    node.wait(summary, || (node.skep(&list).out.trim() == summary).then_some(()));
}

#[test]
fn a_new_worker_that_fails_closes_nothing_and_restores_nothing() {
    let cluster = Cluster::swarm(&["worker"]);
    let node = open_shop(&cluster);
    let services = "
  worker: {<<: *app, depends_on: [db], healthcheck: {test: 'false', interval: 500ms}}";
    let folder = Release { services, ..Release::default() }.write(node, 2);
    let failures = sell_during(node, || {
        let output = folder.apply(node, &[PATIENT, RESTORING], 1, "its health check fails");
        assert!(!output.contains("Closing") && !output.contains("Restoring"), "{output}");
    });
    assert_eq!((failures, &*revision(node)), (0, "1 (2 failed)"));

    fs::write(folder.0.join(".env"), "OTHER=checksum").unwrap();
    let file = folder.0.join("compose.yaml");
    let refusal = node.fails(&["compose", "-f", file.to_str().unwrap(), "up", "-d"]).err;
    assert!(refusal.contains("revision 2 has failed"), "{refusal}");
}

#[test]
fn a_failure_behind_the_gates_restores_the_data_and_loses_no_sale() {
    let cluster = Cluster::swarm(&["worker"]);
    let node = open_shop(&cluster);
    let unhealthy = "healthcheck: {test: 'false', interval: 500ms}";
    for (number, release) in [
        (2, Release { migration: "sleep 1; exit 1", ..Release::default() }),
        (3, Release { migration: "true", app: unhealthy, ..Release::default() }),
    ] {
        let folder = release.write(node, number);
        let apply = || _ = folder.apply(node, &[PATIENT, RESTORING], 1, "Restoring shop_data");
        // Only the request that the old application was serving at its stop may fail.
        assert!(sell_during(node, apply) <= 1);
        assert!(!rows(node).contains(&format!("schema{number}")));
        assert_eq!(revision(node), format!("1 ({number} failed)"));
    }
}

#[test]
fn a_failure_after_the_first_client_keeps_the_data() {
    let cluster = Cluster::swarm(&["worker"]);
    let node = open_shop(&cluster);
    let release = Release { migration: "true", app: "labels: [new]", ..Release::default() };
    let folder = release.write(node, 2);
    sell_during(node, || {
        let update = spawn(&folder, node, &[PATIENT, RESTORING]);
        wait_for_event(node, "opened", "shop");
        let is_sold = || node.get("127.0.0.1:8080/cgi-bin/add?first&").is_some_and(|it| it == "ok");
        node.wait("the first sale", || is_sold().then_some(()));
        exec(node, "app", "touch /sick");
        let output = CommandOutput::from_output(update.wait_with_output().unwrap());
        assert!(output.code == 1 && output.err.contains("The data was not restored"), "{output:?}");
    });
    assert!(rows(node).contains("schema2"));
    assert_eq!(revision(node), "1 (2 failed)");
}

#[test]
fn a_good_release_that_starts_first_fails_no_request() {
    let cluster = Cluster::swarm(&["worker"]);
    let node = open_shop(&cluster);
    let app = "environment: [NEW=1], deploy: {update_config: {order: start-first}}";
    let folder = Release { app, ..Release::default() }.write(node, 2);
    assert_eq!(sell_during(node, || _ = folder.apply(node, &[QUICK], 0, "runs revision 2")), 0);
}

/// The network of the service's running task, and its address there.
fn task_network(node: &Node, service: &str) -> (PathBuf, Ipv4Addr) {
    let task = node.wait_running(service, 1).remove(0);
    let address = task["NetworksAttachments"][0]["Addresses"][0].as_str().unwrap();
    let netns = format!("/proc/{}/ns/net", task["Status"]["ContainerStatus"]["PID"]);
    (netns.into(), address.split('/').next().unwrap().parse().unwrap())
}

#[test]
fn a_closed_project_admits_neither_other_projects_nor_exec() {
    let cluster = Cluster::swarm(&["worker"]);
    let node = open_shop(&cluster);
    let create = "service create --name other --network shop_default app sleep 999";
    node.ok(&Vec::from_iter(create.split(' ')));
    let ((other, other_address), (db, address)) =
        (task_network(node, "other"), task_network(node, "shop_db"));
    let server = in_netns(&db, || UdpSocket::bind("0.0.0.0:7")).unwrap();
    server.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
    let client = in_netns(&other, || UdpSocket::bind("0.0.0.0:0")).unwrap();
    let is_received = || {
        client.send_to(b"sale", (address, 7)).unwrap();
        server.recv(&mut [0; 8]).is_ok()
    };
    let is_sold = || {
        let sale = ["exec", "other", "busybox", "timeout", "2", "wget", "-qO-"];
        node.skep(&[&sale[..], &[&format!("{address}/cgi-bin/add?other")]].concat()).out == "ok"
    };
    // A tunnel's clients arrive on a flow that the task has opened itself.
    let tunnel = in_netns(&db, || UdpSocket::bind("0.0.0.0:0")).unwrap();
    tunnel.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
    let edge = in_netns(&other, || UdpSocket::bind("0.0.0.0:8")).unwrap();
    edge.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
    node.wait("an open project", || (is_received() && is_sold()).then_some(()));
    tunnel.send_to(b"hello", (other_address, 8)).unwrap();
    let origin = edge.recv_from(&mut [0; 8]).unwrap().1;
    let is_tunnelled =
        || edge.send_to(b"sale", origin).and_then(|_| tunnel.recv(&mut [0; 8])).is_ok();
    assert!(is_tunnelled());
    let create = "service create --name intruder --stop-signal KILL \
                  --mount type=volume,src=shop_data,dst=/data app sleep 999";
    node.ok(&Vec::from_iter(create.split(' ')));
    let mut session = node.command(crate::node::SKEP);
    let script = "echo; until busybox grep -q schema2 /data/rows; do sleep 0.1; done; echo sold";
    session.args(["compose", "-p", "shop", "exec", "-T", "db", "sh", "-c", script]);
    let mut session = session.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    std::io::Read::read_exact(session.stdout.as_mut().unwrap(), &mut [0]).unwrap();

    let folder = Release { migration: "sleep 999", ..Release::default() }.write(node, 2);
    folder.apply(node, &[PATIENT, RESTORING, "--dry-run"], 0, "May close the project");
    let update = spawn(&folder, node, &[PATIENT, RESTORING]);
    let session = CommandOutput::from_output(session.wait_with_output().unwrap());
    assert!(session.code == 126 && session.out.starts_with("the project is closed"), "{session:?}");
    assert!(!is_received() && !is_sold() && !is_tunnelled());
    node.wait_running("shop_migrate", 1);
    let check = node.skep(&["check", "--cluster"]).out;
    assert!(check.contains("an update of project shop has closed it"), "{check}");
    assert!(node.tasks("intruder", "running").is_empty());
    for verb in ["start", "restart"] {
        assert!(node.fails(&["compose", "-p", "shop", verb]).err.contains("is running"));
    }
    assert!(node.fails(&["cp", "/etc/hostname", "shop_db:/data"]).err.contains("is closed"));
    assert!(node.fails(&["compose", "-p", "shop", "exec", "db", "true"]).out.contains("is closed"));

    super::signal(&update, nix::sys::signal::Signal::SIGINT);
    assert_eq!(update.wait_with_output().unwrap().status.code(), Some(130));
    assert!(!rows(node).contains("schema2"));
    assert_eq!(revision(node), "1");
    node.wait_running("intruder", 1);

    let update = spawn(&folder, node, &[PATIENT, RESTORING]);
    node.wait_running("shop_migrate", 1);
    super::signal(&update, nix::sys::signal::Signal::SIGINT);
    let output = CommandOutput::from_output(update.wait_with_output().unwrap());
    assert!(output.err.contains("The last attempt does not count as failed"), "{output:?}");
}

#[test]
fn a_rollout_ends_without_its_command_after_a_power_cut() {
    let mut cluster = Cluster::swarm(&["worker"]);
    let node = open_shop(&cluster);
    let folder = Release { migration: "sleep 3", ..Release::default() }.write(node, 2);
    let mut update = spawn(&folder, node, &[QUICK, RESTORING]);
    wait_for_event(node, "updating", "shop_migrate");
    update.kill().unwrap();
    update.wait().unwrap();
    power_cut(&mut cluster.nodes[0]);
    cluster.reattach_interface(0);
    cluster.nodes[0].start_daemon();
    let node = &cluster.nodes[0];
    let phase = node.wait("the end", || {
        let status = node.api_get("/skep/rollout?name=shop").ok()?;
        let phase = serde_json::from_str::<serde_json::Value>(&status).ok()?["Phase"].take();
        (phase == "completed" || phase == "rolled-back").then_some(phase)
    });
    let expected = if phase == "completed" { (true, "2") } else { (false, "1") };
    assert_eq!((rows(node).contains("schema2"), &*revision(node)), expected);
    assert_eq!(sell_during(node, || std::thread::sleep(Duration::from_secs(1))), 0);
}

#[test]
fn a_new_leader_repeats_no_hook_and_no_job() {
    let mut cluster = Cluster::swarm(&["manager", "manager", "worker"]);
    let set_availability = |manager: usize, state: &str| {
        cluster.nodes[0].ok(&["node", "update", "--availability", state, &cluster.id(manager)]);
    };
    (0..3).for_each(|manager| set_availability(manager, "pause"));
    let node = &cluster.nodes[0];
    node.load_busybox("app:latest");
    Release::default().write(node, 1).apply(node, &[QUICK], 0, "runs revision 1");
    let app = "post_start: [{command: [sh, -c, 'wget -qO- db/cgi-bin/add?hook; sleep 4']}]";
    let folder = Release { migration: "sleep 4", app, ..Release::default() }.write(node, 2);
    let update = spawn(&folder, node, &[QUICK]);
    for row in ["schema2", "hook"] {
        let node = &cluster.nodes[0];
        let cat = ["compose", "-p", "shop", "exec", "db", "cat", "/data/rows"];
        node.wait(row, || node.skep(&cat).out.contains(row).then_some(()));
        let is_leader = |n: &usize| {
            node.api(&format!("/nodes/{}", cluster.id(*n)))["ManagerStatus"]["Leader"] == true
        };
        let leader = (0..3).find(is_leader).unwrap();
        cluster.nodes[leader].stop_daemon();
        cluster.nodes[leader].start_daemon();
    }
    let output = CommandOutput::from_output(update.wait_with_output().unwrap());
    assert_eq!(output.code, 0, "{output:?}");
    cluster.nodes[..3].iter().for_each(|manager| wait_for_revision(manager, "2"));
    assert_eq!(exec(&cluster.nodes[0], "db", "cat /data/rows"), "schema1 schema2 hook");
}
