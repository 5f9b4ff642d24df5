//! The addresses and routes that a container sees, and the address from which it calls.

use crate::node::run_checked;
use crate::services::container_names::{UP, inspect, run, start, try_run, wait_output};

/// Serves the client's address at [`CLIENT`].
const SERVER: &str = r##"stop_signal: KILL, command: [sh, -c, 'mkdir -p /www/cgi-bin; cd /www;
    printf "#!/bin/sh\necho; echo from \$$REMOTE_ADDR.\n" >cgi-bin/client; chmod +x cgi-bin/client;
    exec httpd -f -p 0.0.0.0:80']"##;
const CLIENT: &str = "cgi-bin/client";

#[test]
fn each_network_has_an_interface_with_its_prefix_and_gateway() {
    let mut cluster = start(&[]);
    let services = format!(
        "
  web:
    {{<<: *base, {SERVER}, ports: ['8080:80'], cap_add: [NET_ADMIN],
    networks: {{back: {{ipv4_address: 172.29.0.5}}, front: {{ipv4_address: 172.28.0.5}}}}}}
  db: {{<<: *base, {SERVER}, networks: [back]}}
  plain: {{<<: *base, network_mode: bridge}}
networks:
  back: {{internal: true, ipam: {{config: [{{subnet: 172.29.0.0/16}}]}}}}
  front: {{ipam: {{config: [{{subnet: 172.28.0.0/24, gateway: 172.28.0.254}}]}}}}"
    );
    run(&cluster, UP, &services);
    // The daemon rebuilds its rules from the interfaces.
    cluster.nodes[0].stop_daemon();
    cluster.nodes[0].start_daemon();
    let node = &cluster.nodes[0];
    let web = |script: &str, expected| wait_output(node, "app_web", script, expected);
    let addresses = web("ip -4 -o address | awk '{print $2, $4}'", "");
    assert_eq!(addresses.trim(), "lo 127.0.0.1/8\neth0 172.28.0.5/24\neth1 172.29.0.5/16");
    let routes = web("ip route | awk '!/^169.254/ {print $1, $2, $3}'", "");
    let expected = "default via 172.28.0.254\n172.28.0.0/24 dev eth0\n172.29.0.0/16 dev eth1";
    assert_eq!(routes.trim(), expected);
    web(&format!("wget -qO- http://db/{CLIENT}"), "from 172.29.0.5.");
    web(&format!("wget -qO- http://172.28.0.254:8080/{CLIENT}"), "from ");
    web("ping -c1 172.29.0.1", "1 packets received");
    node.fails(&["exec", "app_db", "ping", "-c1", "-W1", "172.29.0.1"]);
    let gateway = "$(ip route | awk '/default/ {print $3}')";
    wait_output(node, "app_plain", &format!("wget -qO- http://{gateway}:8080/{CLIENT}"), "from ");
    assert!(!wait_output(node, "app_db", "ip route", "172.29.0.0/16").contains("default"));

    // The node must not forward what the task has routed through a neighbour.
    web("ping -c1 10.9.0.1 && ip route replace default via 172.28.0.9", "1 packets received");
    node.fails(&["exec", "app_web", "ping", "-c1", "-W1", "10.9.0.1"]);
}

#[test]
fn a_sole_replica_calls_from_the_address_of_its_name() {
    let cluster = start(&["worker"]);
    let node = &cluster.nodes[0];
    let services =
        format!("\n  app: {{<<: *base, {SERVER}, ON_0}}\n  proxy: {{<<: *base, {SERVER}, ON_0}}");
    run(&cluster, UP, &services);
    let lookup = "nslookup -type=a proxy. | awk '/^Address: / {print $2}'";
    let address = wait_output(node, "app_app", lookup, ".").trim().to_owned();
    let assert_one_address = || {
        let call = |host: &str| format!("wget -qO- http://{host}/{CLIENT}");
        wait_output(node, "app_proxy", &call("app"), &format!("from {address}."));
        wait_output(node, "app_app", &call(&address), "from ");
    };
    assert_one_address();
    run(&cluster, "compose -p app restart proxy", &services);
    assert_one_address();
    let moved = format!("{}ON_1}}", services.strip_suffix("ON_0}").unwrap());
    run(&cluster, UP, &moved);
    assert_one_address();
    run(&cluster, &format!("{UP} --scale proxy=3"), &moved);
    wait_output(node, "app_app", &format!("{lookup} | wc -l"), "3");
    run(&cluster, &format!("{UP} --scale proxy=1"), &moved);
    assert_one_address();
}

#[test]
fn a_sole_replica_that_restarts_without_a_manager_reaches_other_nodes() {
    let mut cluster = start(&["worker"]);
    let services = format!(
        "
  db: {{<<: *base, {SERVER}, ON_0}}
  app:
    <<: *base
    deploy: {{restart_policy: {{delay: 5s}}, placement: {{constraints: [node.role==worker]}}}}"
    );
    run(&cluster, UP, &services);
    let manager = &cluster.nodes[0];
    let pid = inspect(manager, "app_app", ".State.Pid");
    run_checked(manager.command("busybox").args(["kill", "-9", &pid]));
    manager.wait("the successor", || manager.tasks("app_app", "ready").pop());
    cluster.nodes[0].stop_daemon();
    wait_output(&cluster.nodes[1], "app-app-1", &format!("wget -qO- http://db/{CLIENT}"), "from ");
    cluster.nodes[0].start_daemon();
}

#[test]
fn ipv6_flags_give_a_warning() {
    let cluster = start(&[]);
    let create = "network create -d bridge --ipv6 --subnet 10.42.42.0/24 --subnet fdcc::/64 wg";
    assert!(run(&cluster, create, "").err.contains("IPv4 only"));
    for id in run(&cluster, "network ls -q", "").out.lines() {
        cluster.nodes[0].ok(&["network", "inspect", id]);
    }
    let container =
        "run --rm --network wg --ip6 fdcc::2a --ip 10.42.42.42 busybox:test busybox ip address";
    let output = run(&cluster, container, "");
    assert!(
        output.out.contains("10.42.42.42/24") && output.err.contains("IPv4 only"),
        "{output:?}"
    );
}

#[test]
fn the_file_chooses_the_order_of_interfaces() {
    let cluster = start(&[]);
    let services = "
  named: {<<: *base, networks: {a: , b: {interface_name: eth0}}}
  second: {<<: *base, networks: {a: {interface_name: eth1}, b: }}
  gateway: {<<: *base, networks: {a: {priority: 9}, b: {gw_priority: 1}}}
networks: {a: , b: {ipam: {config: [{subnet: 172.28.0.0/24}]}}}";
    assert!(try_run(&cluster, UP, &services.replace("eth1", "lan")).err.contains("use eth0"));
    run(&cluster, UP, services);
    for service in ["app_named", "app_second", "app_gateway"] {
        wait_output(&cluster.nodes[0], service, "ip route", "default via 172.28.0.1 dev eth0");
    }
}
