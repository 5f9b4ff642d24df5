//! Tests tasks beside firewalls with a final REJECT rule, in both iptables backends, and the
//! warnings for firewalls that skep cannot change. `tests/long/hosts/run.sh` runs firewalld and
//! ufw.

use std::process::Stdio;

use skep_host::net::active_firewall;
use skep_model::firewall::HostFirewall;

use super::mesh::{Node, tcp_request, two_networks, udp_request};
use super::*;

const NODE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);

/// Rules like those of Oracle Cloud's images, plus one blocked destination.
const REJECT_RULES: &str = "*filter
:INPUT ACCEPT
:FORWARD ACCEPT
:OUTPUT ACCEPT
:InstanceServices -
-A INPUT -m state --state RELATED,ESTABLISHED -j ACCEPT
-A INPUT -i lo -j ACCEPT
-A INPUT -j REJECT --reject-with icmp-host-prohibited
-A FORWARD -d 192.0.2.8 -j DROP
-A FORWARD -m comment --comment last -j REJECT --reject-with icmp-host-prohibited
-A OUTPUT -d 169.254.0.0/16 -j InstanceServices
-A InstanceServices -p udp -j REJECT
-A InstanceServices -p tcp -j REJECT --reject-with tcp-reset
COMMIT";

/// Blocks everything except established connections, even on loopback.
const DROP_RULES: &str = "*filter
:INPUT DROP
:FORWARD DROP
:OUTPUT DROP
-A INPUT -m state --state RELATED,ESTABLISHED -j ACCEPT
-A FORWARD -d 192.0.2.8 -j DROP
-A OUTPUT -m state --state RELATED,ESTABLISHED -j ACCEPT
COMMIT";

fn wait_until(what: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(30);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        thread::sleep(Duration::from_millis(20));
    }
}

fn reaches(netns: &Path, host: u8) -> bool {
    in_netns(netns, || dial(Ipv4Addr::new(192, 0, 2, host), 80)).is_some()
}

/// Checks DNS, service calls and outbound access of task 2 of `two_networks`.
pub(super) fn assert_task_works(netns: &Path, gateway: Ipv4Addr) {
    in_netns(netns, || {
        for transport in ["", "+tcp"] {
            let dig = format!("dig +time=20 +tries=1 +short @{gateway} {transport} web; true");
            assert_eq!(sh(&dig).trim(), "10.210.1.200", "{transport}");
        }
        for to in [address(1, 200), address(1, 3)] {
            assert_eq!(tcp_request(to, 80).unwrap(), "10.210.1.2");
            assert_eq!(udp_request(to, 80, b"hello").unwrap().1, "10.210.1.2");
        }
        assert_eq!(tcp_request(Ipv4Addr::new(192, 0, 2, 9), 80).unwrap(), "192.0.2.1");
    });
}

fn check_backend(iptables: &str, expected: &HostFirewall) {
    in_new_netns(|root| {
        let outside = connect_external_host(root);
        in_netns(&outside, || sh("ip addr add 192.0.2.8/24 dev cable"));
        serve(Path::new("/proc/thread-self/ns/net"), 80);
        let mut node = Node::new(root);
        let [task, ..] = two_networks(&mut node);
        let load = |rules: &str| sh(&format!("echo '{rules}' | {iptables}-restore -w"));
        let listing = || sh(&format!("{iptables}-save -t filter | grep '^[-:]' | cut -d[ -f1"));
        assert_eq!(active_firewall(), None);
        wait_until("access without a firewall", || reaches(&task, 8) && reaches(&task, 1));
        load(REJECT_RULES);
        let original = listing();
        assert!(!reaches(&task, 9), "the firewall must block tasks until the daemon reacts");

        // A daemon restart, and then two reloads of the firewall.
        let net = Arc::new(root.open());
        net.watch_table().unwrap();
        for rules in [None, Some(DROP_RULES), Some(REJECT_RULES)] {
            rules.map(load);
            wait_until("the accept rules", || listing().contains("-o lo"));
            assert_eq!(net.warnings(), [""; 0]);
            assert_task_works(&task, net.names().gateway);
            assert!(!reaches(&task, 8), "the administrator's drop rule must still apply");
            assert!(!reaches(&task, 1), "a blocked port must stay blocked for tasks");
            assert!(!reaches(&outside, 1), "a blocked port must stay blocked");
        }
        let with_rules = listing();
        root.open();
        assert_eq!(listing(), with_rules, "a restart must not duplicate the rules");

        sh(&format!("{iptables} -w -F FORWARD && {iptables} -w -A FORWARD -j REJECT"));
        wait_until("access after an appended REJECT", || reaches(&task, 8));
        load(REJECT_RULES);
        wait_until("the accept rules", || listing() == with_rules);
        net.teardown_all().unwrap();
        assert_eq!(listing(), original);

        assert_eq!(active_firewall().as_ref(), Some(expected));
        let command = expected.open_port_command(80, "tcp");
        sh(&command.replacen(&expected.to_string(), &format!("{iptables} -w"), 1));
        in_netns(&outside, || tcp_request(NODE, 80)).unwrap();
    });
}

#[test]
fn tasks_work_beside_iptables_nft() {
    check_backend("iptables-nft", &HostFirewall::Iptables);
}

#[test]
fn tasks_work_beside_iptables_legacy() {
    check_backend("iptables-legacy", &HostFirewall::IptablesLegacy);
}

#[test]
fn legacy_rules_without_the_program_cause_a_warning() {
    in_new_netns(|root| {
        let net = root.open();
        sh("iptables-legacy -w -P FORWARD DROP");
        assert_eq!(net.warnings(), [""; 0]);
        unshare(CloneFlags::CLONE_NEWNS).unwrap();
        sh("mount --make-rprivate / && mount --bind /dev/null $(command -v iptables-legacy)");
        assert!(net.warnings().concat().contains("apt install iptables"));
    });
}

#[test]
fn a_table_with_an_owner_causes_a_warning_with_rules_that_help() {
    in_new_netns(|root| {
        connect_external_host(root);
        let net = root.open();
        let task = start_task(&net, 2, &[1]).netns;
        // The table exists as long as this process.
        let mut nft = Command::new("nft");
        let mut owner = nft.arg("-i").stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
        let mut input = owner.stdin.take().unwrap();
        let chain = "chain forward { type filter hook forward priority 0; policy drop; }";
        writeln!(input, "table inet owned {{ flags owner; {chain}; }}").unwrap();
        wait_until("the table", || sh("nft list tables").contains("owned"));
        let warning = net.warnings().concat();
        assert!(!reaches(&task, 9));

        let (_, remedy) = warning.split_once("configuration: ").expect(&warning);
        writeln!(input, "{}", remedy.trim_end_matches(')')).unwrap();
        wait_until("outbound access", || reaches(&task, 9));
        assert_eq!(net.warnings(), [""; 0]);
        drop(input);
        owner.wait().unwrap();
    });
}
