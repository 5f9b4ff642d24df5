//! `container:NAME` as the network of a container in another project.

use crate::cluster::task_nodes;
use crate::node::run_checked;
use crate::services::container_names::{UP, inspect, run, start, try_run, wait_output};

const VPN_UP: &str = "compose -p vpn -f FILE up -d";
const NAMESPACE: &str = "busybox readlink /proc/self/ns/net";

#[test]
fn members_of_another_project_stay_behind_the_kill_switch() {
    let cluster = start(&[]);
    let node = &cluster.nodes[0];
    run_checked(node.command("ip").args(["address", "add", "10.9.0.99/32", "dev", "lo"]));
    let owner = "
  vpn: {<<: *base, container_name: tunnel, x-skep: {kill_switch: true, allowed_subnets: [10.9.0.99/32]}}";
    let members = "
  web: {<<: *base, network_mode: 'container:tunnel'}
  agent: {<<: *base, network_mode: 'service:web'}";
    let assert_blocked =
        || node.fails(&["exec", "app_web", "busybox", "ping", "-c1", "-W1", "10.9.0.1"]);
    let assert_joined = || {
        wait_output(node, "app_agent", NAMESPACE, &wait_output(node, "tunnel", NAMESPACE, "net"));
        wait_output(node, "app_web", "ping -c1 10.9.0.99", "");
        assert_blocked();
    };
    // The choices restart nothing before a member joins.
    run(&cluster, VPN_UP, "\n  vpn: {<<: *base, container_name: tunnel}");
    let first = inspect(node, "tunnel", ".Id");
    run(&cluster, VPN_UP, owner);
    run(&cluster, &format!("{UP} --dry-run"), members);
    assert_eq!(inspect(node, "tunnel", ".Id"), first);
    wait_output(node, "tunnel", "touch /kept", "");
    assert!(run(&cluster, UP, members).err.contains("Restarting service vpn_vpn"));
    node.ok(&["exec", "tunnel", "cat", "/kept"]);
    assert_joined();
    assert!(!run(&cluster, UP, members).err.contains("Updating"));
    assert!(run(&cluster, VPN_UP, owner).err.contains("vpn_vpn is up to date"));
    let refused = try_run(&cluster, VPN_UP, "\n  vpn: {<<: *base, network_mode: host}");
    assert!(refused.code == 1 && refused.err.contains("joins the network"), "{refused:?}");

    run(&cluster, "compose -p vpn down", owner);
    assert_blocked();
    assert!(node.fails(&["restart", "app_web"]).err.contains("start that first"));
    assert!(run(&cluster, "compose -p app ps", members).err.contains("vpn_vpn is gone"));
    run(&cluster, VPN_UP, owner);
    assert_joined();
    wait_output(node, "tunnel", "ping -c1 10.9.0.1", "");
    run(&cluster, "compose -p app down", members);
    assert!(run(&cluster, VPN_UP, owner).err.contains("vpn_vpn is up to date"));
}

#[test]
fn run_joins_the_network_of_a_container() {
    let cluster = start(&[]);
    let node = &cluster.nodes[0];
    let skep = |line: &str| node.skep(&line.split(' ').collect::<Vec<_>>());
    for flags in [
        "tunnel --cap-add NET_ADMIN",
        "open --cap-add NET_ADMIN -l skep.kill-switch=false",
        "lan --network host",
        "job --rm",
    ] {
        assert_eq!(
            skep(&format!("run -d --stop-signal KILL --name {flags} busybox:test sleep 1000")).code,
            0
        );
    }
    let join = |name: &str, command: &str| {
        skep(&format!("run --rm --network container:{name} busybox:test {command}"))
    };
    let first = join("tunnel", NAMESPACE);
    assert!(first.err.contains("only through its tunnel"), "{first:?}");
    assert_eq!(first.out, wait_output(node, "tunnel", NAMESPACE, "net"));
    let second = join("tunnel", "busybox ping -c1 -W1 10.9.0.1");
    assert!(second.code == 1 && !second.err.contains("Restarting"), "{second:?}");
    node.wait("the warning ends with the last member", || {
        (!node.api("/skep/warnings").to_string().contains("kill switch")).then_some(())
    });
    assert_eq!(join("open", "busybox ping -c1 10.9.0.1").code, 0);
    for (name, error) in [
        ("tunel", "\"tunel\": it does not exist"),
        ("lan", "other than host"),
        ("job", "without --rm"),
    ] {
        let refused = join(name, "true");
        assert!(refused.code == 125 && refused.err.contains(error), "{refused:?}");
    }
}

#[test]
fn the_data_of_a_member_must_be_on_the_node_of_its_owner() {
    let cluster = start(&["worker"]);
    run(&cluster, VPN_UP, "\n  vpn: {<<: *base, container_name: tunnel, ON_1}");
    let file = |name: &str, keys: &str| {
        format!(
            "\n  {name}: {{<<: *base, volumes: ['{name}:/data', './{name}:/bind'], {keys}}}\nvolumes: {{{name}: }}"
        )
    };
    let joins = "network_mode: 'container:tunnel'";
    run(&cluster, UP, &file("old", "ON_0"));
    wait_output(&cluster.nodes[0], "app_old", "touch /data/row", "");
    let refused = try_run(&cluster, UP, &file("old", joins));
    assert!(refused.code == 1 && refused.err.contains("volume move"), "{refused:?}");
    run(&cluster, "compose -p other -f FILE up -d", &file("new", joins));
    assert_eq!(task_nodes(&cluster.nodes[0], "other_new"), [cluster.id(1)]);
    run(&cluster, "run --rm --network container:tunnel busybox:test true", "");
}
