//! Enabling IP forwarding for tasks does not turn the node into a router.

use super::*;
use crate::node::Node;

const IP_FORWARD_PATH: &str = "/proc/sys/net/ipv4/ip_forward";
const LAN_SERVER: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 9);

/// Another host, connected to the node's interface `link`.
struct Neighbour(TestRoot);

impl Neighbour {
    fn new(link: &str, address: &str) -> Self {
        let neighbour = Self(TestRoot::new());
        let netns = neighbour.netns();
        File::create(&netns).unwrap();
        pin_new_netns(&netns);
        sh(&format!("ip link add {link} up type veth peer name eth0 netns {}", netns.display()));
        in_netns(&netns, || {
            sh(&format!("ip addr add {address}/24 dev eth0 && ip link set eth0 up"))
        });
        neighbour
    }

    /// A host on a second network that uses the node as its router to the LAN.
    fn behind_node(root: &TestRoot, ip_forward: &str) -> Self {
        fs::write(IP_FORWARD_PATH, ip_forward).unwrap();
        in_netns(&connect_external_host(root), || sh("ip route add default via 192.0.2.1"));
        let neighbour = Self::new("side0", "198.51.100.9");
        sh("ip addr add 198.51.100.1/24 dev side0");
        in_netns(&neighbour.netns(), || sh("ip route add default via 198.51.100.1"));
        neighbour
    }

    fn netns(&self) -> PathBuf {
        self.0.0.join("outside")
    }

    fn is_routed(&self) -> bool {
        in_netns(&self.netns(), || dial(LAN_SERVER, 80)).is_some()
    }
}

fn assert_reaches(netns: &Path, server: Ipv4Addr) {
    in_netns(netns, || mesh::tcp_request(server, 80)).unwrap();
}

fn is_forwarding() -> bool {
    fs::read_to_string(IP_FORWARD_PATH).unwrap() == "1\n"
}

#[test]
fn transit_traffic_is_dropped_until_the_user_opts_out() {
    in_new_netns(|root| {
        let neighbour = Neighbour::behind_node(root, "0");
        let net = root.open();
        assert_reaches(&start_task(&net, 2, &[1]).netns, LAN_SERVER);
        in_netns(&neighbour.netns(), || {
            sh("ip route add 198.51.100.50 via 198.51.100.1");
            assert!(dial(Ipv4Addr::new(198, 51, 100, 50), 80).is_none(), "a former floating IP");
        });
        assert_eq!(net.warnings(), [""; 0]);
        assert!(!neighbour.is_routed());
        assert!(net.warnings().concat().contains("--ip-forward-no-drop"));

        sh("nft flush ruleset");
        assert!(net.repair_table().unwrap());
        assert!(!neighbour.is_routed(), "after a firewall reload");

        let opt_out = || Net::open(NetConfig { allow_transit: true, ..root.config() }).unwrap();
        opt_out();
        assert_reaches(&neighbour.netns(), LAN_SERVER);
        root.open();
        assert!(!neighbour.is_routed(), "after a restart without the opt-out");
        opt_out().teardown_all().unwrap();
        assert!(is_forwarding(), "the user's routing continues after the node leaves");
    });
}

#[test]
fn existing_router_keeps_forwarding() {
    in_new_netns(|root| {
        let neighbour = Neighbour::behind_node(root, "1");
        let net = root.open();
        start_task(&net, 2, &[1]);
        assert_reaches(&neighbour.netns(), LAN_SERVER);
        net.teardown_all().unwrap();
        assert!(is_forwarding());
    });
}

#[test]
fn an_upgrade_adds_the_rule_and_an_uninstall_disables_forwarding() {
    in_new_netns(|root| {
        // The first release enabled forwarding and wrote this file, but installed no rule.
        let neighbour = Neighbour::behind_node(root, "1");
        fs::create_dir_all(root.0.join("exec/net")).unwrap();
        fs::write(root.0.join("exec/net/ip_forward"), "0").unwrap();
        root.open();
        assert!(!neighbour.is_routed());

        // `skep uninstall` does not know the exec root of a daemon that has crashed.
        let config = NetConfig { exec_root: root.0.join("unknown"), ..root.config() };
        Net::open(config).unwrap().teardown_all().unwrap();
        assert!(!is_forwarding());
    });
}

#[test]
fn traffic_within_a_bridge_passes_but_does_not_leave_it() {
    in_new_netns(|root| {
        let neighbour = Neighbour::behind_node(root, "0");
        start_task(&root.open(), 2, &[1]);
        let other = Neighbour::new("side1", "198.51.100.8");
        serve(&other.netns(), 80);
        sh("ip addr flush dev side0 && ip link add br0 up type bridge && \
            ip link set side0 master br0 && ip link set side1 master br0 && \
            ip addr add 198.51.100.1/24 dev br0");
        assert_reaches(&neighbour.netns(), Ipv4Addr::new(198, 51, 100, 8));
        for (old, new) in [("br0", "br-lan"), ("br-lan", "br-eth0"), ("br-eth0", "br0")] {
            sh(&format!("ip link set {old} down && ip link set {old} name {new} up"));
            assert!(!neighbour.is_routed(), "{new}");
        }
    });
}

#[test]
fn containers_of_docker_keep_their_network_but_stay_private() {
    for bridge in ["docker0", "br-5f2a0c3d9e71", "br-e02a0c3d9e71"] {
        in_new_netns(|root| {
            let container = Neighbour::behind_node(root, "0");
            serve(&container.netns(), 80);
            let net = root.open();
            start_task(&net, 2, &[1]);
            sh(&format!(
                "ip addr flush dev side0 && ip link add {bridge} up type bridge && \
                 ip link set side0 master {bridge} && ip addr add 198.51.100.1/24 dev {bridge} && \
                 nft 'table ip nat {{ chain published {{ type nat hook prerouting priority dstnat; \
                 tcp dport 9000 dnat to 198.51.100.9:80; }}; }}'"
            ));
            let lan = root.0.join("outside");
            assert_reaches(&container.netns(), LAN_SERVER);
            in_netns(&lan, || mesh::tcp_request(Ipv4Addr::new(192, 0, 2, 1), 9000)).unwrap();
            assert_eq!(net.warnings(), [""; 0]);
            assert!(in_netns(&lan, || dial(Ipv4Addr::new(198, 51, 100, 9), 80)).is_none());
            net.teardown_all().unwrap();
            assert_eq!(is_forwarding(), bridge == "docker0", "Docker always has that bridge");
        });
    }
}

#[test]
fn the_daemon_flag_disables_the_rule() {
    for (flags, drops) in [(&[][..], true), (&["--ip-forward-no-drop"], false)] {
        let node = Node::start_with(flags);
        let netns = Path::new("/run/netns").join(&node.netns);
        in_netns(&netns, || fs::write(IP_FORWARD_PATH, "0")).unwrap();
        node.ok(&["init", "--advertise-addr", "127.0.0.1"]);
        node.ok(&["service", "create", "-d", "--name", "web", "skep/hello"]);
        node.wait_running("web", 1);
        assert_eq!(in_netns(&netns, || sh("nft list chains")).contains("skep_transit"), drops);
    }
}
