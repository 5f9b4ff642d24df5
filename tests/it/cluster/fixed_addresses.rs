//! `ipv4_address`.

use super::container_names::{UP, run, start, try_run, wait_output};
use super::sidecars::host_programs;
use super::task_nodes;
use crate::client::Docker;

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
