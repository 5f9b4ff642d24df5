//! `compose up` after a change of a network or of fixed addresses.

use crate::busybox::{archive, busybox_archive};
use crate::cluster::task_nodes;
use crate::node::Node;
use crate::services::container_names::{UP, inspect, run, start, try_run, wait_output};

fn wait_address(node: &Node, service: &str, address: &str) {
    wait_output(node, service, "ip -o -4 address", &format!("inet {address}"));
}

#[test]
fn a_new_subnet_keeps_data_and_unselected_services() {
    let cluster = start(&["worker"]);
    let node = &cluster.nodes[0];
    let file = |address: &str, network: &str| {
        format!(
            "
  db: {{<<: *base, image: 'db:1', volumes: ['data:/named', /unnamed], networks: {{default: {{{address}}}}}}}
  web: {{<<: *base, volumes: ['./data:/bind'], depends_on: [db]}}
  member: {{<<: *base, network_mode: 'service:web'}}
  idle: {{<<: *base}}
volumes: {{data: }}
networks: {{default: {{{network}}}}}"
        )
    };
    let tarball = node.dir.join("db.tar");
    busybox_archive(&tarball, "db:1", &node.dir);
    let config = serde_json::json!({"Env": ["PATH=/bin"], "Volumes": {"/image": {}}});
    archive(&tarball, "db:1", &node.dir.join("busybox-root"), &config);
    node.ok(&["image", "load", "-i", tarball.to_str().unwrap()]);
    run(&cluster, UP, &file("", "").replace("image:", "ON_1, image:"));
    run(&cluster, UP, &file("", ""));
    run(&cluster, "compose -p app -f FILE run db true", &file("", ""));
    wait_output(node, "app_db", "touch /image/row /named/row /unnamed/row", "");
    wait_output(node, "app_web", "touch /bind/row", "");
    node.ok(&["volume", "standby", "add", "--max-pause", "20s", "app_data"]);
    node.ok(&["compose", "-p", "app", "stop", "idle"]);
    for (address, network) in [
        ("10.77.0.2", "ipam: {config: [{subnet: 10.77.0.0/24}]}"),
        ("10.78.0.2", "ipam: {config: [{subnet: 10.78.0.0/24}]}"),
        (
            "10.78.0.1",
            "internal: true, ipam: {config: [{subnet: 10.78.0.0/24, gateway: 10.78.0.2}]}",
        ),
    ] {
        let services = file(&format!("ipv4_address: {address}"), network);
        run(&cluster, &format!("{UP} db"), &services);
        wait_address(node, "app_db", address);
        wait_output(node, "app_db", "cat /image/row /named/row /unnamed/row", "");
        wait_output(node, "app_web", "cat /bind/row", "");
        wait_output(node, "app_member", "nslookup -type=a db.", &format!("Address: {address}\n"));
        assert_eq!(task_nodes(node, "app_db"), [cluster.id(1)]);
        assert_eq!(node.api("/services/app_idle")["Spec"]["Stopped"], true);
        assert!(run(&cluster, &format!("{UP} db"), &services).err.contains("app_db is up to date"));
    }
    assert!(node.ok(&["volume", "standby", "ls"]).contains("app_data"));
    node.ok(&["compose", "-p", "app", "start", "idle"]);
    wait_address(node, "app_idle", "10.78.0.");
}

#[test]
fn services_give_up_the_addresses_that_others_need() {
    let cluster = start(&[]);
    let node = &cluster.nodes[0];
    let file = |a: &str, b: &str| {
        format!(
            "
  a: {{<<: *base, networks: {{default: {{ipv4_address: '{a}'}}}}}}
  b: {{<<: *base, networks: {{default: {{ipv4_address: '{b}'}}}}}}
  c: {{<<: *base}}
networks: {{default: {{ipam: {{config: [{{subnet: 10.77.0.0/24}}]}}}}}}"
        )
    };
    run(&cluster, UP, &file("", ""));
    let bystander = inspect(node, "app_c", ".Id");
    let of_task = inspect(node, "app_b", ".NetworkSettings.Networks.app_default.IPAddress");
    let vip = node.api("/services/app_a")["Endpoint"]["VirtualIPs"][0]["Addr"].take();
    let vip = vip.as_str().unwrap().trim_end_matches("/24");
    let refused = try_run(
        &cluster,
        "compose -p app -f FILE up -d --no-recreate d",
        &file(vip, "").replace(" a:", " d:"),
    );
    assert!(refused.code == 1 && refused.err.contains("without --no-recreate"), "{refused:?}");
    // The last two rounds swap fixed addresses.
    for (selected, a, b) in [("", &*of_task, vip), ("", vip, &of_task), (" a", &of_task, vip)] {
        run(&cluster, &format!("{UP}{selected}"), &file(a, b));
        wait_address(node, "app_a", &format!("{a}/"));
        wait_address(node, "app_b", &format!("{b}/"));
    }
    assert_eq!(inspect(node, "app_c", ".Id"), bystander);
}

#[test]
fn a_change_of_a_network_is_refused_before_anything_stops() {
    let cluster = start(&[]);
    let node = &cluster.nodes[0];
    let file = |subnet: &str| {
        format!(
            "
  web: {{<<: *base}}
  apart: {{<<: *base, network_mode: none}}
networks: {{default: {{ipam: {{config: [{{subnet: {subnet}}}]}}}}}}"
        )
    };
    run(&cluster, UP, &file("10.77.0.0/24"));
    let before = node.api("/services/app_web")["Spec"].take();
    let assert_refused = |command: &str, subnet: &str, error: &str| {
        let output = try_run(&cluster, command, &file(subnet));
        assert!(output.code == 1 && output.err.contains(error), "{output:?}");
    };
    let free = "10.78.0.0/24";
    let plan = run(&cluster, &format!("{UP} --dry-run"), &file(free));
    assert!((plan.out + &plan.err).contains("Would remove network app_default"));
    run(&cluster, &format!("{UP} apart"), &file(free));
    node.ok(&["network", "create", "--subnet", "10.79.0.0/24", "other"]);
    assert_refused(UP, "10.79.0.0/16", "overlaps network other");
    assert_refused(UP, "10.9.0.128/25", "reaches by itself");
    assert_refused(UP, "10.78.0.0/24, ip_range: 10.78.0.0/16", "must be inside");
    assert_refused(&format!("{UP} --no-recreate"), free, "without --no-recreate");
    assert_refused("stack deploy -c FILE app", free, "remove the stack first");
    node.ok(&[
        "service",
        "create",
        "-d",
        "--name",
        "guest",
        "--network",
        "app_default",
        "skep/hello",
    ]);
    assert_refused(UP, free, "guest, which is outside the project");
    assert_eq!(node.api("/services/app_web")["Spec"], before);
}

#[test]
fn a_service_never_runs_without_its_network() {
    let cluster = start(&[]);
    let node = &cluster.nodes[0];
    let file = "
  db: {<<: *base}
  migration: {<<: *base, command: 'true'}
networks: {default: {ipam: {config: [{subnet: 10.77.0.0/24}]}}}";
    run(&cluster, UP, file);
    node.wait("the exit", || node.tasks("app_migration", "complete").pop());
    let file = &file.replace("77", "78");
    run(&cluster, "compose -p app -f FILE up --no-start", file);
    assert_eq!(node.api("/services/app_migration")["Spec"]["Stopped"], true);
    assert!(node.fails(&["service", "rollback", "app_db"]).err.contains("not found"));

    // An interrupted change leaves this state.
    node.ok(&["compose", "-p", "app", "stop"]);
    node.edit_service("app_db", |spec| {
        spec["Deployment"]["Detached"] = true.into();
        spec["TaskTemplate"]["Networks"] = serde_json::json!([]);
    });
    assert!(node.fails(&["compose", "-p", "app", "start", "db"]).err.contains("interrupted"));
    run(&cluster, UP, file);
    wait_address(node, "app_db", "10.78.0.");
}
