//! `ipv4_address`.

use super::sidecars::host_programs;
use crate::client::Docker;
use crate::cluster::task_nodes;
use crate::services::container_names::{UP, inspect, run, start, try_run, wait_output};

/// `client` is created first, and would get the lowest addresses.
const SERVICES: &str = "
  client: {<<: *base, dns: [10.77.0.2], ON_0}
  dns:
    <<: *base
    command: /usr/sbin/dnsmasq -dRz --user= --group= -a 10.77.0.2 -A /example.test/10.77.0.99
    volumes: []
    x-skep: {shared_binds: true}
    stop_signal: KILL
    networks: {default: {ipv4_address: 10.77.0.2}}
    ON_1
networks:
  default: {ipam: {config: [{subnet: 10.77.0.0/24}]}}";

#[test]
fn a_name_server_keeps_its_address_on_any_node() {
    let cluster = start(&["worker"]);
    let manager = &cluster.nodes[0];
    let services = SERVICES.replace("[]", &format!("{:?}", host_programs()));
    let assert_serves = |n: usize| {
        manager.wait("the task runs", || {
            (task_nodes(manager, "app_dns") == [cluster.id(n)]).then_some(())
        });
        wait_output(manager, "app_client", "nslookup -type=a example.test", "10.77.0.99");
        wait_output(manager, "app_client", "nslookup -type=a dns.", "Address: 10.77.0.2\n");
    };
    run(&cluster, UP, &services);
    assert_serves(1);
    assert!(run(&cluster, UP, &services).err.contains("Service app_dns is up to date"));
    run(&cluster, "compose -p app -f FILE run dns true", &services);
    // Docker's client does not know the field.
    let constraint = format!("node.id=={}", cluster.id(1));
    Docker::on(manager).ok(&["service", "update", "-q", "--force", "app_dns"]);
    manager.ok(&["service", "update", "-q", "--constraint-rm", &constraint, "app_dns"]);
    assert_serves(1);
    cluster.set_link(1, "down");
    assert_serves(0);

    for (address, error) in
        [("10.77.0.2", "in use by service app_dns"), ("10.78.0.2", "10.77.0.254")]
    {
        let network = format!("name=app_default,ip={address}");
        let refused =
            manager.fails(&["service", "create", "-d", "--network", &network, "skep/hello"]);
        assert!(refused.err.contains(error), "{refused:?}");
    }
    assert!(manager.fails(&["service", "scale", "app_dns=2"]).err.contains("one replica"));
}

#[test]
fn a_wrong_address_is_refused_before_any_change() {
    let cluster = start(&[]);
    let valid = SERVICES.replace("ON_1", "scale: 1");
    for (from, to, error) in [
        ("address: 10.77.0.2", "address: 10.78.0.2", "has no address 10.78.0.2"),
        ("address: 10.77.0.2", "address: 10.77.0.1", "other than the gateway"),
        ("address: 10.77.0.2", "address: 10.77.0.255", "has no address"),
        ("address: 10.77.0.2", "address: dns", "not an IPv4 address"),
        ("scale: 1", "scale: 2", "use one replica"),
        ("ON_0", "networks: {default: {ipv4_address: 10.77.0.2}}", "client has the address"),
        ("{ipam: {config: [{subnet: 10.77.0.0/24}]}}", "{}", "needs a subnet"),
    ] {
        let refused = try_run(&cluster, UP, &valid.replace(from, to));
        assert!(refused.code == 1 && refused.err.contains(error), "{to}: {refused:?}");
    }
    assert!(!cluster.nodes[0].ok(&["network", "ls"]).contains("app_default"));
}

#[test]
fn an_address_passes_to_another_service_only_when_it_is_free() {
    let cluster = start(&[]);
    let node = &cluster.nodes[0];
    let skep = |line: &str| node.ok(&line.split(' ').collect::<Vec<_>>());
    let services = "
  old: {<<: *base, stop_signal: WINCH, stop_grace_period: 1s, networks: {default: {ipv4_address: 10.77.0.2}}}
networks: {default: {ipam: {config: [{subnet: 10.77.0.0/24}]}}}";
    run(&cluster, UP, services);
    let renamed = services.replace("old:", "new:").replace("1s", "1h");
    assert!(try_run(&cluster, UP, &renamed).err.contains("in use by service app_old"));
    run(&cluster, &format!("{UP} --remove-orphans"), &renamed);

    let stopping = inspect(node, "app_new", ".Id");
    skep("service rm app_new");
    let (create, network) = ("service create -d --name", "name=app_default,ip=10.77.0");
    skep(&format!("{create} a --network {network}.2 skep/hello"));
    node.wait("the task waits", || {
        skep("service ps --no-trunc a").contains("app_new still has").then_some(())
    });
    node.ok(&["kill", &stopping]);
    node.wait_running("a", 1);

    // An automatic rollback does not take the address back.
    let rollback = "--update-failure-action rollback --update-monitor 1h";
    skep(&format!(
        "service update -d {rollback} --network-rm app_default --network-add {network}.3 a"
    ));
    let task = node.wait("the new address", || {
        node.tasks("a", "running").pop().filter(|it| it.to_string().contains("10.77.0.3"))
    });
    skep(&format!("{create} b --network {network}.2 skep/hello"));
    node.ok(&["kill", task["ID"].as_str().unwrap()]);
    node.wait("the update pauses", || {
        skep("service inspect a").contains("in use by service b").then_some(())
    });
}
