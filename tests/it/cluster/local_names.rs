//! Tests `.local` names against avahi-daemon.

use std::fs;
use std::process::{Child, Stdio};
use std::time::Duration;

use super::lan_discovery::bind_in;
use super::{Cluster, address};
use crate::budgets::rounds;
use crate::busybox::busybox_archive;
use crate::node::{Node, quoted_skep, run_checked};
use crate::test_registry::Registry;
use crate::upgrades::install::script;

/// avahi-daemon in a node's network namespace, with a private `/run`.
struct Avahi(Child);

impl Avahi {
    /// Publishes `NAME.local`, and the `ADDRESS NAME` lines of `hosts`.
    fn start(node: &Node, name: &str, hosts: &str) -> Self {
        let (dir, log) = (node.dir.join("avahi"), node.dir.join("avahi.log"));
        fs::create_dir_all(dir.join("services")).expect("directory");
        let config = format!("[server]\nhost-name={name}\nenable-dbus=no\n");
        fs::write(dir.join("avahi-daemon.conf"), config).expect("configuration");
        fs::write(dir.join("hosts"), hosts).expect("hosts");
        let run = "mount -t tmpfs tmpfs /run && mount --bind \"$0\" /etc/avahi && \
                   PATH=$PATH:/usr/sbin exec avahi-daemon --no-drop-root --no-chroot --no-rlimits";
        let mut command = node.command("unshare");
        command.args(["--mount", "sh", "-c", run]).arg(&dir).stdin(Stdio::null());
        let avahi =
            Self(command.stderr(fs::File::create(&log).expect("log")).spawn().expect("avahi"));
        node.wait("avahi-daemon has published its names", || {
            let log = fs::read_to_string(&log).ok()?;
            let established = log.matches("successfully established").count();
            (log.contains("Server startup complete") && established == hosts.lines().count())
                .then_some(())
        });
        avahi
    }
}

impl Drop for Avahi {
    fn drop(&mut self) {
        self.0.kill().expect("kill");
        self.0.wait().expect("wait");
    }
}

/// Restarts the daemon with this hosts file and with 127.0.0.1 as its DNS server.
fn set_resolver(node: &mut Node, hosts: &str) {
    node.stop_daemon();
    fs::write(node.dir.join("hosts"), hosts).expect("hosts");
    fs::write(node.dir.join("resolv.conf"), "nameserver 127.0.0.1\noptions timeout:30\n")
        .expect("resolv.conf");
    let text = format!(
        "exec unshare --mount sh -c 'mount --bind {dir}/hosts /etc/hosts && \
         mount --bind {dir}/resolv.conf /etc/resolv.conf && exec \"$@\"' sh {skep} \"$@\"",
        skep = quoted_skep(),
        dir = node.dir.display()
    );
    let program = node.dir.join("daemon.sh");
    script(node, &program, &text);
    node.program = program;
    node.start_daemon();
}

#[test]
fn join_and_advertise_address_use_mdns_while_dns_is_dead() {
    let mut cluster = Cluster::new(2);
    // The second node's disk is a clone of the first's, and its default route is on another link.
    set_resolver(&mut cluster.nodes[1], "127.0.1.1 pi1.local pi1\n");
    let [first, second] = &cluster.nodes[..] else { panic!("two nodes") };
    let link = "ip link add wlan0 type veth peer name ap && ip link set ap up && ip link set wlan0 up \
                && ip addr add 10.7.0.2/24 dev wlan0 && ip route replace default via 10.7.0.1";
    run_checked(second.command("sh").args(["-c", link]));
    let _dead_dns = bind_in(&second.netns, "127.0.0.1:53");
    // avahi-daemon publishes a link-local address only if it has global scope.
    run_checked(first.command("ip").args(["addr", "add", "169.254.83.1/32", "dev", "eth0"]));
    for (node, ip) in [(first, "fd00::1/64"), (second, "fd00::2/64")] {
        run_checked(node.command("ip").args(["addr", "add", ip, "dev", "eth0", "nodad"]));
    }
    let hosts = "169.254.9.9 unplugged.local\n10.9.0.2 pi2.local\n";
    let avahi = Avahi::start(first, "pi1", hosts);

    let output = first.ok(&["init", "--advertise-addr", "pi1.local"]);
    assert!(output.contains(&format!("{}:2377", address(0))), "{output}");
    let token = first.ok(&["join-token", "-q", "worker"]);
    for (name, cause, remedy) in [
        ("typo.local", "no response to mDNS queries on eth0, wlan0", "runs avahi-daemon"),
        ("unplugged.local", "only a link-local or loopback address (169.254.9.9)", "give that"),
        ("a..local", "not a valid host name", ""),
    ] {
        let error = second.fails(&["join", "--token", &token, name]).err;
        assert!([name, cause, remedy].iter().all(|it| error.contains(it)), "{error}");
    }
    let join = ["join", "--token", &token, "--advertise-addr", "pi2.local:2377"];
    second.ok(&[&join[..], &["PI1.local"]].concat());
    cluster.wait_state(0, 1, "ready");
    second.ok(&["leave"]);

    // This name has only an IPv6 address. avahi-daemon refuses a second name for its own address.
    drop(avahi);
    let _avahi = Avahi::start(second, "pi2", "fd00::1 ipv6.local\n");
    second.ok(&["join", "--token", &token, "ipv6.local"]);
    // The session then uses the manager's advertised IPv4 address.
    cluster.wait_state(0, 1, "ready");
    second.ok(&["leave"]);
}

/// Waits until the first node responds to the second node's IPv4 query for `pi1.local`.
fn wait_for_name(cluster: &Cluster, when: &str) {
    let socket = bind_in(&cluster.nodes[1].netns, "0.0.0.0:0");
    socket.set_read_timeout(Some(Duration::from_millis(200))).expect("socket");
    cluster.nodes[0].wait(&format!("pi1.local resolves {when}"), || {
        let query = b"\0\x01\0\0\0\x01\0\0\0\0\0\0\x03pi1\x05local\0\0\x01\0\x01";
        socket.send_to(query, "224.0.0.251:5353").expect("query");
        let mut response = [0; 512];
        let length = socket.recv(&mut response).ok()?;
        response[..length].ends_with(&[10, 9, 0, 1]).then_some(())
    });
}

#[test]
fn node_with_many_tasks_keeps_its_name() {
    let cluster = Cluster::new(2);
    let shell = |node: &Node, text: &str| run_checked(node.command("sh").args(["-ec", text]));
    let (node, tasks, memberships) = (&cluster.nodes[0], rounds(3, 50), rounds(2, 20));
    shell(node, &format!("echo {memberships} >/proc/sys/net/ipv4/igmp_max_memberships"));
    node.ok(&["init", "--advertise-addr", &address(0)]);
    shell(node, "ip -4 addr flush dev eth0");
    let avahi = Avahi::start(node, "pi1", "");
    let replicas = tasks.to_string();
    node.ok(&["service", "create", "-d", "--name", "web", "--replicas", &replicas, "skep/hello"]);
    node.wait_running("web", tasks);
    shell(node, &format!("ip addr add {}/24 dev eth0", address(0)));
    wait_for_name(&cluster, "when eth0 gets its address after the tasks");

    drop(avahi);
    let _avahi = Avahi::start(node, "pi1", "");
    wait_for_name(&cluster, "after a restart of Avahi");
}

#[test]
fn hosts_file_and_unicast_zone_resolve_without_avahi() {
    let mut cluster = Cluster::new(2);
    set_resolver(&mut cluster.nodes[1], "10.9.0.1 static.local\n");
    let [first, second] = &cluster.nodes[..] else { panic!("two nodes") };
    first.ok(&["init", "--advertise-addr", &address(0)]);
    let token = first.ok(&["join-token", "-q", "worker"]);
    second.ok(&["join", "--token", &token, "static.local"]);
    second.ok(&["leave"]);

    let server = bind_in(&second.netns, "127.0.0.1:53");
    server.set_read_timeout(Some(Duration::from_millis(20))).expect("socket");
    std::thread::scope(|scope| {
        let join = scope.spawn(|| second.ok(&["join", "--token", &token, "pi1.corp.local"]));
        let mut query = [0; 512];
        while !join.is_finished() {
            let Ok((length, client)) = server.recv_from(&mut query) else { continue };
            let mut response = query[..length].to_vec();
            response[2..4].copy_from_slice(&[0x85, 0x80]);
            if response.ends_with(b"\x04corp\x05local\0\0\x01\0\x01") {
                response[7] = 1;
                response.extend(b"\xc0\x0c\0\x01\0\x01\0\0\0\x0a\0\x04\x0a\x09\0\x01");
            }
            server.send_to(&response, client).expect("response");
        }
    });
    second.ok(&["leave"]);
}

#[test]
fn registry_and_nfs_server_resolve_by_mdns() {
    let puller = Node::start_with(&["--insecure-registry", "nas.local:5000"]);
    let cluster = Cluster::from_nodes(vec![puller, Node::start()]);
    let [node, nas] = &cluster.nodes[..] else { panic!("two nodes") };
    let (_avahi, _registry) = (Avahi::start(nas, "nas", ""), Registry::start(nas));
    let archive = nas.dir.join("app.tar");
    busybox_archive(&archive, "app:1", &nas.dir);
    let mut push = nas.command("skopeo");
    push.args(["copy", "-q", "--insecure-policy", "--dest-tls-verify=false"]);
    push.arg(format!("docker-archive:{}", archive.display()));
    run_checked(push.arg("docker://127.0.0.1:5000/app:1"));

    node.ok(&["init", "--advertise-addr", &address(0)]);
    let create = |name: &str, flags: &str| {
        let line = format!(
            "service create -d --name {name} --stop-grace-period 0s --restart-condition none \
             {flags} nas.local:5000/app:1 sleep 1000"
        );
        node.ok(&line.split_whitespace().collect::<Vec<_>>());
    };
    create("app", "");
    node.wait_running("app", 1);

    // No NFS server runs, so the mount fails, but only after the name has resolved.
    let options = "o=addr=nas.local,nfsvers=4,soft,timeo=1,retrans=0";
    node.ok(&["volume", "create", "-o", "type=nfs", "-o", "device=:/x", "-o", options, "media"]);
    create("player", "--mount src=media,dst=/data");
    let error = node.wait("the mount fails", || {
        let errors = node.ok(&["service", "ps", "--no-trunc", "--format", "{{.Error}}", "player"]);
        errors.contains("failed to mount").then_some(errors)
    });
    assert!(!error.contains("cannot resolve"), "{error}");
}
