//! Tests published ports beside programs that listen on single addresses of the node.

use std::io::ErrorKind;
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command};

use crate::net::in_netns;
use crate::node::{Node, run_checked};
use crate::services::lifecycle::task_pid;

/// A dnsmasq that resolves `who.test` to a fixed address.
struct Dnsmasq(Child);

impl Dnsmasq {
    /// Starts it in the network namespace of `pid`, on one address or else on all.
    fn start(pid: i32, listen: Option<&str>, answer: &str) -> Self {
        let mut command = Command::new("nsenter");
        command.args(["-t", &pid.to_string(), "-n", "dnsmasq", "--keep-in-foreground"]);
        command.args(["--conf-file=/dev/null", "--pid-file=", "--no-resolv", "--no-hosts"]);
        command.arg(format!("--address=/who.test/{answer}"));
        if let Some(address) = listen {
            command.args(["--bind-interfaces", "--listen-address", address]);
        }
        Self(command.spawn().unwrap())
    }
}

impl Drop for Dnsmasq {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

const TASK: &str = "198.51.100.1";
const STUB: &str = "198.51.100.2";

fn ip(node: &Node, args: &str) {
    run_checked(node.command("ip").args(args.split(' ')));
}

fn node_with_lan() -> Node {
    let node = Node::swarm();
    ip(&node, "link add lan type veth peer name cable");
    ip(&node, "addr add 192.0.2.1/24 dev lan");
    ip(&node, "link set lan up");
    ip(&node, "link set cable up");
    node
}

/// Waits until `server` resolves `name` to `expected` over both protocols, in the namespace of `pid`.
fn wait_answer(node: &Node, pid: i32, server: &str, name: &str, expected: &str) {
    for protocol in ["+notcp", "+tcp"] {
        node.wait(&format!("{server} resolves {name} to {expected} with {protocol}"), || {
            let mut dig = Command::new("nsenter");
            dig.args(["-t", &pid.to_string(), "-n", "dig", "+short", "+time=1", "+tries=1"]);
            let output = dig.args([protocol, &format!("@{server}"), name]).output().unwrap();
            (String::from_utf8_lossy(&output.stdout).trim() == expected).then_some(())
        });
    }
}

#[test]
fn port_53_is_published_beside_stub_resolvers() {
    let mut node = node_with_lan();
    let stub = |node: &Node, address| Dnsmasq::start(node.daemon_pid(), Some(address), STUB);
    let answers = |node: &Node, server, expected| {
        wait_answer(node, node.daemon_pid(), server, "who.test", expected);
    };
    let early = stub(&node, "127.0.0.1");
    answers(&node, "127.0.0.1", STUB);
    node.ok(&["network", "create", "front"]);
    let create = "service create -q -d --name dns --network front -p 53:53/udp -p 53:53 skep/hello";
    node.ok(&create.split(' ').collect::<Vec<_>>());
    let task = node.wait_running("dns", 1).remove(0);
    let _server = Dnsmasq::start(task_pid(&task), None, TASK);
    answers(&node, "192.0.2.1", TASK);
    answers(&node, "::1", TASK);

    // New addresses change the proxy's table while the stub is down.
    drop(early);
    ip(&node, "addr add 192.0.2.2/24 dev lan");
    ip(&node, "addr add fe80::53/64 dev lan nodad");
    answers(&node, "192.0.2.2", TASK);
    answers(&node, "fe80::53%lan", TASK);
    let _stubs = [stub(&node, "127.0.0.1"), stub(&node, "127.0.0.53")];
    answers(&node, "127.0.0.1", STUB);
    answers(&node, "127.0.0.53", STUB);

    node.kill_daemon();
    ip(&node, "addr add 192.0.2.3/24 dev lan");
    node.start_daemon();
    answers(&node, "192.0.2.3", TASK);
    answers(&node, "192.0.2.1", TASK);
    let info = node.skep(&["info"]);
    assert!(!format!("{info:?}").contains("not published"), "{info:?}");

    let resolver = skep_host::net::Names::new(&node.data_root()).gateway.to_string();
    let attachments = task["NetworksAttachments"].as_array().unwrap();
    let front = attachments.iter().find(|it| it["Network"]["Spec"]["Name"] == "front").unwrap();
    let address = front["Addresses"][0].as_str().unwrap().split('/').next().unwrap();
    wait_answer(&node, task_pid(&task), &resolver, "tasks.dns", address);
}

#[test]
fn a_port_conflict_names_the_program_and_spares_other_addresses() {
    let node = node_with_lan();
    ip(&node, "addr add 192.0.2.2/24 dev lan");
    let netns = Path::new("/run/netns").join(&node.netns);
    let bind = |address| in_netns(&netns, || TcpListener::bind::<&str>(address).unwrap());
    let _listeners = [bind("192.0.2.2:80"), bind("0.0.0.0:81")];
    node.ok(&["service", "create", "-q", "-d", "--name", "beside", "-p", "80:80", "skep/hello"]);
    node.ok(&["service", "create", "-q", "-d", "--name", "blocked", "-p", "81:80", "skep/hello"]);
    node.wait("the free address responds", || node.get("192.0.2.1:80"));
    let program = format!("(pid {})", std::process::id());
    for (port, advice) in [("192.0.2.2:80/tcp", "host_ip="), ("81/tcp", "listens on all addresses")]
    {
        let warning = node.wait("the warning appears", || {
            let info = node.skep(&["info"]);
            let text = info.out + &info.err;
            let start = format!("port {port} is not published on this node");
            text.lines().find(|line| line.contains(&start)).map(str::to_owned)
        });
        assert!(warning.contains(&program) && warning.contains(advice), "{warning}");
    }
}

#[test]
fn a_port_on_the_ipv4_wildcard_address_refuses_ipv6_clients() {
    let node = node_with_lan();
    let netns = Path::new("/run/netns").join(&node.netns);
    let _beside = in_netns(&netns, || TcpListener::bind("127.0.0.53:82").unwrap());
    let run = |line: &str| node.ok(&Vec::from_iter(line.split(' ')));
    let is_refused = |address: &str| {
        let result = in_netns(&netns, || TcpStream::connect(address));
        result.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
    };
    run("service create -q --name web -p 80:80 skep/hello");
    node.wait("IPv6 responds", || node.get("[::1]:80"));
    run("service update -q --publish-rm 80 --publish-add 0.0.0.0:80:80 web");
    run("service create -q --name shared -p 0.0.0.0:82:80 skep/hello");
    run("run -d --name single -p 0.0.0.0:81:80 skep/hello");
    for port in 80..=82 {
        for address in ["192.0.2.1", "127.0.0.1"] {
            node.wait("IPv4 responds", || node.get(&format!("{address}:{port}")));
        }
        assert!(is_refused(&format!("[::1]:{port}")), "port {port} accepts IPv6");
    }
    assert_eq!(run("port single 80").trim(), "0.0.0.0:81");

    let task = node.wait_running("web", 1).remove(0);
    run("service update -q --label-add touched=yes web");
    assert_eq!(node.wait_running("web", 1)[0]["ID"], task["ID"]);
    assert!(is_refused("[::1]:80"));

    run("service update -q --publish-rm 80 --publish-add 80:80 web");
    node.wait("IPv6 responds again", || node.get("[::1]:80"));
}

#[test]
fn a_port_on_the_ipv6_wildcard_address_needs_its_ipv4_twin() {
    let node = node_with_lan();
    let run = |line: &str| node.skep(&Vec::from_iter(line.split(' ')));
    for command in ["service create -q", "run -d", "service create -q -p 0.0.0.0:80:80"] {
        let refusal = run(&format!("{command} -p [::]:80:80 skep/hello"));
        assert!(
            refusal.code != 0 && refusal.err.contains("once without an address"),
            "{refusal:?}"
        );
    }
    let both = run("run -d -p 0.0.0.0:80:80 -p [::]:80:80 skep/hello");
    assert_eq!(both.code, 0, "{both:?}");
    for address in ["127.0.0.1:80", "[::1]:80"] {
        node.wait("the port responds", || node.get(address));
    }
    assert_eq!(run("run -d -p [::1]:81:80 skep/hello").code, 0);
    assert!(run("ps").out.contains(" [::1]:81->80/tcp"), "{:?}", run("ps"));
}

#[test]
fn udp_on_the_ipv4_wildcard_address_answers_from_the_address_that_was_called() {
    let node = node_with_lan();
    ip(&node, "addr add 192.0.2.2/24 dev lan");
    let ports = "-p 0.0.0.0:53:53/udp -p 0.0.0.0:53:53 -p 0.0.0.0:54:53/udp -p 0.0.0.0:54:53";
    node.ok(&Vec::from_iter(format!("service create -q --name dns {ports} skep/hello").split(' ')));
    let task = node.wait_running("dns", 1).remove(0);
    let _server = Dnsmasq::start(task_pid(&task), None, TASK);
    let dig = |server: &str, port: &str| {
        let mut dig = node.command("dig");
        dig.args(["+short", "+time=1", "+tries=1", "-p", port, &format!("@{server}"), "who.test"]);
        String::from_utf8_lossy(&dig.output().unwrap().stdout).trim() == TASK
    };
    for port in ["53", "54"] {
        for server in ["192.0.2.1", "192.0.2.2"] {
            node.wait("IPv4 responds", || dig(server, port).then_some(()));
        }
        assert!(!dig("::1", port), "port {port} accepts IPv6");
    }
}
