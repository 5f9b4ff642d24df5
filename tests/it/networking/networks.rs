//! Tests networks from inside real containers, and address allocation.

use std::process::Stdio;

use serde_json::Value;

use crate::client::Docker;
use crate::node::Node;
use crate::services::lifecycle::{datagram_socket, task_pid};

/// Prints the container's network configuration, then sleeps.
const PRINT_NETWORK_SCRIPT: &str = "ip -4 -o addr show dev eth0; ip route; cat /etc/resolv.conf; tail -n 3 /etc/hosts; \
    echo seen; sleep 600";

/// Creates a busybox service on these networks and returns the output of `PRINT_NETWORK_SCRIPT`.
fn network_config(node: &Node, name: &str, networks: &[&str]) -> String {
    let mut create =
        vec!["service", "create", "-q", "-d", "--name", name, "--stop-grace-period", "0s"];
    for network in networks {
        create.extend(["--network", network]);
    }
    create.extend(["busybox:test", "sh", "-c", PRINT_NETWORK_SCRIPT]);
    node.ok(&create);
    node.wait("the script finishes", || {
        let log = node.skep(&["service", "logs", "--raw", name]).out;
        log.contains("\nseen").then_some(log)
    })
}

/// Name, subnet and address of each network that a service's only task is on.
fn task_attachments(node: &Node, service: &str) -> Vec<(String, String, String)> {
    let task = node.wait_running(service, 1).remove(0);
    let attachments = task["NetworksAttachments"].as_array().cloned().unwrap_or_default();
    let attachment = |attachment: &Value| {
        let network = &attachment["Network"];
        let address = attachment["Addresses"][0].as_str().expect("an address").to_owned();
        let subnet = network["IPAMOptions"]["Configs"][0]["Subnet"].as_str().expect("a subnet");
        let name = network["Spec"]["Name"].as_str().expect("a name");
        let address = address.split('/').next().expect("an address").to_owned();
        (name.to_owned(), subnet.to_owned(), address)
    };
    attachments.iter().map(attachment).collect()
}

#[test]
fn a_container_has_an_address_and_a_route_on_each_of_its_networks() {
    let node = Node::swarm();
    node.load_busybox("busybox:test");
    node.ok(&["network", "create", "front"]);
    node.ok(&["network", "create", "--internal", "--subnet", "10.99.0.0/24", "back"]);
    let log = network_config(&node, "both", &["front", "name=back,alias=db"]);
    let found = task_attachments(&node, "both");
    let names: Vec<&str> = found.iter().map(|(name, ..)| name.as_str()).collect();
    assert_eq!(names, ["front", "back"]);
    for (name, subnet, address) in &found {
        assert!(log.contains(&format!("inet {address}/24 ")), "{name}: {log}");
        let route = log.lines().find(|line| line.starts_with(subnet.as_str()));
        let route = route.unwrap_or_else(|| panic!("no route to {name}: {log}"));
        assert!(route.trim_end().ends_with(&format!("src {address}")), "{route}");
    }
    // Programs advertise the first address that their hostname resolves to.
    let entries: Vec<&str> = log.lines().filter_map(|line| line.split('\t').next()).collect();
    let at = |address: &str| entries.iter().position(|entry| *entry == address);
    assert!(at(&found[0].2) < at(&found[1].2) && at(&found[0].2).is_some(), "{log}");
    let gateway = found[0].1.replace(".0/24", ".1");
    assert!(log.contains(&format!("default via {gateway} dev eth0")), "{log}");
    assert!(log.contains("nameserver 169.254."), "{log}");
    assert!(log.contains(" ndots:0\n"), "{log}");

    let log = network_config(&node, "inner", &["back"]);
    assert!(!log.contains("default"), "an internal network has no default route: {log}");
    assert!(log.contains("10.99.0.0/24 dev eth0"), "{log}");
    let pings = "ping -c 1 -W 1 192.0.2.77 2>&1; busybox nslookup example.org 2>&1; echo pinged; \
        sleep 600";
    let create = ["service", "create", "-q", "-d", "--name", "out", "--stop-grace-period", "0s"];
    node.ok(&[&create[..], &["--network", "back", "busybox:test", "sh", "-c", pings]].concat());
    let output = node.wait("the script finishes", || {
        let output = node.skep(&["service", "logs", "--raw", "out"]).out;
        output.contains("pinged").then_some(output)
    });
    assert!(output.contains("Network is unreachable"), "{output}");
    assert!(output.contains("can't find example.org: SERVFAIL"), "{output}");

    let used = node.fails(&["network", "rm", "back"]).err;
    assert!(used.contains("is in use by service"), "{used}");
    node.ok(&["service", "rm", "both", "inner", "out"]);
    // Tasks that are still shutting down do not block the removal.
    assert_eq!(node.ok(&["network", "rm", "front", "back"]), "front\nback");
}

/// Answers A queries under `example.org` with 192.0.2.77, and other queries with no records.
fn serve_dns(server: &std::net::UdpSocket) {
    let mut buffer = [0; 512];
    while let Ok((length, from)) = server.recv_from(&mut buffer) {
        let mut response = buffer[..length].to_vec();
        let is_address = response.ends_with(b"\x07example\x03org\0\0\x01\0\x01");
        response[2..12].copy_from_slice(&[0x81, 0x80, 0, 1, 0, is_address.into(), 0, 0, 0, 0]);
        if is_address {
            response.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4, 192, 0, 2, 77]);
        }
        server.send_to(&response, from).expect("send");
    }
}

#[test]
fn service_discovery_works_with_custom_dns() {
    let node = Node::swarm();
    node.load_busybox("busybox:test");
    node.ok(&["network", "create", "front"]);
    let mut ip = node.command("ip");
    assert!(ip.args(["addr", "add", "192.0.2.53/32", "dev", "lo"]).status().expect("ip").success());
    let server = datagram_socket(node.daemon_pid(), "192.0.2.53:53");
    let create = ["service", "create", "-q", "-d", "--network", "front"];
    node.ok(&[&create[..], &["--name", "web", "skep/hello"]].concat());
    let script = "until busybox nslookup web 127.0.0.11; do sleep 0.1; done; busybox nslookup example.org; \
        cat /etc/resolv.conf; echo asked; sleep 600";
    for (dns, name, outside) in [("192.0.2.53", "asks", true), ("127.0.0.1", "alone", false)] {
        let script = if outside { script } else { "cat /etc/resolv.conf; echo asked; sleep 600" };
        let flags = ["--name", name, "--dns", dns, "busybox:test", "sh", "-c", script];
        node.ok(&[&create[..], &flags].concat());
        let output = node.wait("the script finishes", || {
            serve_dns(&server);
            let output = node.skep(&["service", "logs", "--raw", name]).out;
            output.contains("\nasked").then_some(output)
        });
        assert_eq!(output.contains("192.0.2.77"), outside, "{output}");
        // The service's virtual IP, which no other server knows.
        assert_eq!(output.contains("Name:\tweb\nAddress: "), outside, "{output}");
        // The node's resolver also forwards to a name server inside the container.
        assert!(!output.contains(&format!("nameserver {dns}\n")), "{output}");
    }
}

#[test]
fn address_pool_does_not_overlap_the_lan() {
    let node = Node::start();
    let ip = |args: &str| {
        let status = node.command("ip").args(args.split(' ')).status().expect("ip");
        assert!(status.success(), "ip {args}");
    };
    ip("link add lan type veth peer name cable");
    ip("addr add 10.1.2.3/24 dev lan");
    ip("link set lan up");
    let pool = ["--default-addr-pool", "10.1.2.0/24", "--default-addr-pool-mask-length", "24"];
    let refused = node.fails(&[&["init", "--advertise-addr", "10.1.2.3"], &pool[..]].concat()).err;
    assert!(refused.contains("has no free /24 subnets outside"), "{refused}");
    node.ok(&["init", "--advertise-addr", "10.1.2.3"]);
    let info = node.ok(&["info"]);
    let pool = info.lines().find_map(|line| line.trim().strip_prefix("Default Address Pool: "));
    let pool = pool.expect("a pool").trim().to_owned();
    assert!(!pool.starts_with("10."), "{pool}");
    let taken = node.fails(&["network", "create", "--subnet", "10.1.0.0/16", "lan"]).err;
    assert!(taken.contains("10.1.2.0/24, which node "), "{taken}");

    node.ok(&["leave", "--force"]);
    let pool = ["--default-addr-pool", "10.20.0.0/16", "--default-addr-pool-mask-length", "26"];
    node.ok(&[&["init", "--advertise-addr", "10.1.2.3"], &pool[..]].concat());
    node.ok(&["network", "create", "next"]);
    let subnet = "{{(index .IPAM.Config 0).Subnet}}";
    let inspected = node.ok(&["network", "inspect", "-f", subnet, "ingress", "next"]);
    assert_eq!(inspected, "10.20.0.0/26\n10.20.0.64/26");
    assert!(node.ok(&["info"]).contains("SubnetSize: 26"));
}

#[test]
fn lan_overlapping_a_swarm_network_is_reported() {
    let node = Node::start();
    node.ok(&["init", "--default-addr-pool", "10.20.0.0/16"]);
    node.ok(&["service", "create", "-d", "-q", "--name", "web", "-p", "80:80", "skep/hello"]);
    node.wait_running("web", 1);
    assert!(!node.ok(&["info"]).contains("tasks cannot reach"));
    for args in ["link add lan type veth peer name cable", "addr add 10.20.0.77/24 dev lan"] {
        assert!(node.command("ip").args(args.split(' ')).status().expect("ip").success());
    }
    assert!(node.command("ip").args(["link", "set", "lan", "up"]).status().expect("ip").success());
    let info = node.skep(&["info"]);
    let warning = "tasks cannot reach the host network 10.20.0.0/24";
    assert!(format!("{}{}", info.out, info.err).contains(warning), "{}{}", info.out, info.err);
}

#[test]
fn address_bound_port_listens_only_on_that_address() {
    let node = Node::swarm();
    for (name, address) in [("one", "127.0.0.2"), ("two", "127.0.0.3")] {
        let port = format!("target=80,published=8080,host_ip={address}");
        node.ok(&["service", "create", "-q", "-d", "--name", name, "-p", &port, "skep/hello"]);
        let response = node.wait("a response", || node.get(&format!("{address}:8080")));
        let task = &node.wait_running(name, 1)[0];
        let id = task["ID"].as_str().expect("an id");
        assert!(response.contains(&id[..12]), "{response} is not from {id}");
    }
    assert_eq!(node.get("127.0.0.1:8080"), None);
    let every = ["service", "create", "-q", "-d", "--name", "all", "-p", "8080:80", "skep/hello"];
    let taken = node.fails(&every).err;
    assert!(taken.contains("port '8080' is already in use by service '"), "{taken}");
}

#[test]
fn port_on_an_interface_follows_its_addresses() {
    let node = Node::swarm();
    let ip = |args: &str| {
        let status = node.command("ip").args(args.split(' ')).status().expect("ip");
        assert!(status.success(), "ip {args}");
    };
    ip("link add lan type veth peer name cable");
    ip("link set lan up");
    ip("addr add 192.0.2.1/24 dev lan");
    let port = "target=80,published=8080,interface=lan";
    node.ok(&["service", "create", "-q", "-d", "--name", "web", "-p", port, "skep/hello"]);
    node.wait("a response", || node.get("192.0.2.1:8080"));
    assert_eq!(node.get("127.0.0.1:8080"), None, "another interface");
    ip("addr del 192.0.2.1/24 dev lan");
    ip("addr add 192.0.2.7/24 dev lan");
    node.wait("a response at the new address", || node.get("192.0.2.7:8080"));
}

#[test]
fn services_of_one_network_find_each_other_by_name() {
    let node = Node::swarm();
    node.load_busybox("busybox:test");
    let options = ["-o", "encrypted", "-o", "com.docker.network.driver.mtu=1400"];
    let output = node.skep(&[&["network", "create"], &options[..], &["back"]].concat());
    let warning =
        "WARNING: these options are stored but have no effect: com.docker.network.driver.mtu\n";
    assert_eq!((output.code, output.err.as_str()), (0, warning));
    node.ok(&["network", "create", "other"]);
    let create = ["service", "create", "-q", "-d", "--stop-grace-period", "0s", "--name"];
    let on = ["--network", "name=back,alias=shop", "skep/hello"];
    node.ok(&[&create[..], &["web"], &on].concat());
    node.wait_running("web", 1);
    let vip =
        node.ok(&["service", "inspect", "-f", "{{(index .Endpoint.VirtualIPs 0).Addr}}", "web"]);
    let vip = vip.split('/').next().expect("an address");
    // A static busybox resolves names only with nslookup, and its wget crashes on any host name.
    let script = format!(
        "busybox nslookup web.back; busybox nslookup shop; \
         echo 'GET / HTTP/1.0\r\n\r' | nc -w 5 {vip} 80; echo seen; sleep 600"
    );
    let run_client = |name: &str, network: &str| {
        let on = ["--network", network, "busybox:test", "sh", "-c", &script];
        node.ok(&[&create[..], &[name], &on].concat());
        node.wait("the script finishes", || {
            let log = node.skep(&["service", "logs", "--raw", name]).out;
            log.contains("seen").then_some(log)
        })
    };
    let log = run_client("client", "back");
    assert_eq!(log.matches(&format!("Address: {vip}")).count(), 2, "{log}");
    assert!(log.contains("Hello from "), "{log}");
    // Without a virtual IP, a service's name resolves to its tasks.
    let many = ["--endpoint-mode", "dnsrr", "--replicas", "2", "--network", "back", "skep/hello"];
    node.ok(&[&create[..], &["many"], &many].concat());
    let tasks = node.wait_running("many", 2);
    let client_pid = task_pid(&node.wait_running("client", 1)[0]).to_string();
    let output = node.wait("both are found", || {
        let command = ["-t", &client_pid, "-n", "-m", "-r", "busybox", "nslookup", "many"];
        let output = node.command("nsenter").args(command).output().expect("nsenter").stdout;
        let output = String::from_utf8_lossy(&output).into_owned();
        (output.matches("Address: ").count() == 2).then_some(output)
    });
    for task in tasks {
        let attachments = task["NetworksAttachments"].as_array().expect("attachments");
        let on = |attachment: &&Value| attachment["Network"]["Spec"]["Name"] == "back";
        let at = attachments.iter().find(on).expect("back")["Addresses"][0].as_str().expect("text");
        assert!(output.contains(at.split('/').next().expect("an address")), "{at}: {output}");
    }
    let log = run_client("stranger", "other");
    assert!(!log.contains(vip) && !log.contains("Hello"), "another network: {log}");
}

#[test]
fn host_network_service_uses_host_addresses() {
    let node = Node::swarm();
    let create = ["service", "create", "-q", "-d", "--network", "host"];
    // Use the Docker CLI for this one.
    let docker = Docker::on(&node);
    docker.ok(&[&create[..], &["--name", "own", "--env", "PORT=8080", "skep/hello"]].concat());
    let response = node.wait("a response", || node.get("127.0.0.1:8080"));
    let hostname = nix::unistd::gethostname().expect("a name").into_string().expect("text");
    assert_eq!(response, format!("Hello from {hostname}\n"));
    let inspected = node.ok(&["service", "inspect", "--pretty", "own"]);
    assert!(inspected.contains("Networks: host"), "{inspected}");

    node.load_busybox("busybox:test");
    let command = "ip -o link; cat /etc/resolv.conf; echo seen; sleep 600";
    let flags =
        ["--stop-grace-period", "0s", "--name", "look", "busybox:test", "sh", "-c", command];
    node.ok(&[&create[..], &flags].concat());
    let log = node.wait("the script finishes", || {
        let log = node.skep(&["service", "logs", "--raw", "look"]).out;
        log.contains("seen").then_some(log)
    });
    assert!(!log.contains("eth0"), "unexpected private interface: {log}");
    assert!(log.contains(&std::fs::read_to_string("/etc/resolv.conf").expect("servers")), "{log}");

    for (conflict, reason) in [
        (
            ["--publish", "80:80"],
            "conflicting options: port publishing and the host type network mode",
        ),
        (["--network", "back"], "cannot be connected to any other network"),
    ] {
        node.skep(&["network", "create", "back"]);
        let output = node.fails(&[&create[..], &conflict, &["skep/hello"]].concat()).err;
        assert!(output.contains(reason), "{output}");
    }
    node.ok(&["service", "rm", "own"]);
    node.wait("the port is free", || node.get("127.0.0.1:8080").is_none().then_some(()));
}

#[test]
fn unrelated_update_does_not_replace_tasks() {
    let node = Node::swarm();
    let flags = "--dns 192.0.2.53 --dns 1.1.1.1 --dns-search b.test --dns-search a.test --group 7 --group 3 \
                 --ulimit nofile=99 --ulimit core=0 --mount type=tmpfs,target=/b --mount type=tmpfs,target=/a";
    let flags: Vec<&str> = flags.split_whitespace().collect();
    node.ok(&[&["service", "create", "-q", "-d", "--name", "web"], &flags[..], &["skep/hello"]]
        .concat());
    let id = |task: &Value| task["ID"].to_string();
    let before = id(&node.wait_running("web", 1)[0]);
    node.ok(&["service", "update", "-q", "-d", "--replicas", "2", "--label-add", "a=b", "web"]);
    assert!(node.wait_running("web", 2).iter().any(|task| id(task) == before));
    let dns = "{{json .Spec.TaskTemplate.ContainerSpec.DNSConfig.Nameservers}}";
    let servers = node.ok(&["service", "inspect", "-f", dns, "web"]);
    assert_eq!(servers, r#"["192.0.2.53","1.1.1.1"]"#, "the order must be preserved");
}

#[test]
fn a_port_moves_to_another_address_while_it_is_in_use() {
    let node = Node::swarm();
    let create = ["service", "create", "-q", "--name", "web", "--replicas", "2", "-p", "8080:80"];
    node.ok(&[&create[..], &["skep/hello"]].concat());
    for (port, on_all_addresses) in
        [("target=80,published=8080,host_ip=127.0.0.1", false), ("8080:80", true)]
    {
        // This command waits for the update to complete.
        node.ok(&["service", "update", "-q", "--publish-rm", "80", "--publish-add", port, "web"]);
        assert!(node.get("127.0.0.1:8080").is_some());
        assert_eq!(node.get("127.0.0.2:8080").is_some(), on_all_addresses, "{port}");
    }
}

#[test]
fn host_gateway_and_internal_network_host_port_work() {
    let node = Node::swarm();
    node.load_busybox("busybox:test");
    node.ok(&["service", "create", "-q", "--name", "web", "-p", "8080:80", "skep/hello"]);
    let script = "wget -O- http://node:8080; echo asked; sleep 600";
    let create = ["service", "create", "-q", "-d", "--name", "asks", "--host", "node:host-gateway"];
    node.ok(&[&create[..], &["busybox:test", "sh", "-c", script]].concat());
    let output = node.wait("the script finishes", || {
        let output = node.skep(&["service", "logs", "--raw", "asks"]).out;
        output.contains("asked").then_some(output)
    });
    assert!(output.contains("Hello from"), "{output}");

    node.ok(&["network", "create", "--internal", "back"]);
    let port = "mode=host,target=80,published=8081";
    let create = ["service", "create", "-q", "--name", "in", "--network", "back", "-p", port];
    node.ok(&[&create[..], &["skep/hello"]].concat());
    let status = node.command("ip").args(["addr", "add", "192.0.2.1/32", "dev", "lo"]).status();
    assert!(status.expect("ip").success());
    node.wait("a response on a non-loopback address", || node.get("192.0.2.1:8081"));
}

#[test]
fn rolling_update_causes_no_client_errors() {
    let node = Node::swarm();
    let create = ["service", "create", "-q", "--name", "web", "--replicas", "2", "-p", "8080:80"];
    // A task that has just started may not be listening yet. The delay keeps the other one running
    // meanwhile.
    node.ok(&[&create[..], &["--update-delay", "1s", "skep/hello"]].concat());
    for closes in [false, true] {
        let mut wrk = node.command("wrk");
        // wrk counts a response after the timeout as an error.
        wrk.args(["-t1", "-c10", "-d8", "--timeout", "10s", "http://127.0.0.1:8080/"]);
        wrk.args(if closes { &["-H", "Connection: close"][..] } else { &[] });
        let clients = wrk.stdout(Stdio::piped()).spawn().expect("wrk");
        // This command waits until every task is replaced and the monitoring period ends.
        node.ok(&["service", "update", "-q", "--force", "web"]);
        let output = clients.wait_with_output().expect("wrk").stdout;
        let output = String::from_utf8_lossy(&output);
        assert!(output.contains("requests in"), "{output}");
        assert!(!output.contains("Socket errors") && !output.contains("Non-2xx"), "{output}");
    }
}
