//! Tests that clients do not notice when a service changes between the direct path and the proxy.

use std::io::{self, BufRead as _, ErrorKind, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::process::Stdio;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use super::udp::{Socket, round_trip};
use super::{StoppedProxy, Task, create_command, two_nodes, words};
use crate::cluster::Cluster;
use crate::net::in_netns;
use crate::node::{WAIT_TIMEOUT, run_checked};

const PORT: u16 = 7000;

/// A client and a server on the manager.
fn cluster() -> (Cluster, Task, Task) {
    let cluster = two_nodes();
    for name in ["client", "server"] {
        let flags = "--update-order start-first --update-monitor 100ms";
        cluster.nodes[0].ok(&words(&create_command(name, 0, 1, flags)));
    }
    let [client, server] = ["client", "server"].map(|name| Task::wait(&cluster, name, 0));
    wait_for_path(&cluster, &client, server.vips[0], true);
    (cluster, client, server)
}

pub(super) fn request(to: Ipv4Addr, timeout: Duration) -> io::Result<()> {
    let mut stream = TcpStream::connect_timeout(&(to, 80).into(), timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    let response = io::read_to_string(stream)?;
    if response.contains(" 200 OK") { Ok(()) } else { Err(io::Error::other(response)) }
}

#[track_caller]
fn wait_for_path(cluster: &Cluster, client: &Task, vip: Ipv4Addr, is_direct: bool) {
    let node = &cluster.nodes[0];
    let responds = || in_netns(&client.netns, || request(vip, Duration::from_millis(500)).is_ok());
    node.wait("the service responds", || responds().then_some(()));
    node.wait(if is_direct { "the direct path" } else { "the proxy's path" }, || {
        let _stopped = StoppedProxy::of(node);
        (responds() == is_direct).then_some(())
    });
}

#[track_caller]
fn wait_for_connections(cluster: &Cluster, count: u32) {
    let (node, line) = (&cluster.nodes[0], format!("\nskep_proxy_connections {count}\n"));
    node.wait(&line, || node.api_get("/metrics").ok()?.contains(&line).then_some(()));
}

/// Both ends of a connection through the server's virtual IP.
pub(super) fn connect(client: &Task, server: &Task, port: u16) -> [TcpStream; 2] {
    let listener = in_netns(&server.netns, || TcpListener::bind(("0.0.0.0", port)).unwrap());
    let to = SocketAddr::from((server.vips[0], port));
    let stream = in_netns(&client.netns, || TcpStream::connect_timeout(&to, WAIT_TIMEOUT).unwrap());
    let ends = [stream, listener.accept().unwrap().0];
    ends.iter().for_each(|end| end.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap());
    ends
}

pub(super) fn exchange([client, server]: &[TcpStream; 2]) {
    for (mut from, mut to) in [(server, client), (client, server)] {
        from.write_all(b"?").unwrap();
        to.read_exact(&mut [0]).unwrap();
    }
}

/// Repeats `work` on several threads in the client's namespace while `changes` runs.
fn under_load(client: &Task, work: &[&(dyn Fn() + Sync)], changes: impl FnOnce()) {
    thread::scope(|scope| {
        let running = Arc::new(());
        for work in work {
            let is_running = Arc::downgrade(&running);
            let repeat = move || {
                while is_running.strong_count() > 0 {
                    work();
                    thread::sleep(Duration::from_millis(1));
                }
            };
            scope.spawn(|| in_netns(&client.netns, repeat));
        }
        changes();
    });
}

#[test]
fn no_request_fails_while_a_service_is_scaled_and_updated() {
    let (cluster, client, server) = cluster();
    let (manager, vip) = (&cluster.nodes[0], server.vips[0]);
    let work = || request(vip, WAIT_TIMEOUT).unwrap();
    under_load(&client, &[&work, &work, &work], || {
        for (change, is_direct) in [
            ("--replicas 2", false),
            ("--replicas 1", true),
            ("--force", true),
            ("--constraint-rm node.role==manager --constraint-add node.role==worker", false),
            ("--constraint-rm node.role==worker --constraint-add node.role==manager", true),
        ] {
            manager.ok(&words(&format!("service update -q {change} server")));
            wait_for_path(&cluster, &client, vip, is_direct);
        }
    });
}

#[test]
fn open_flows_keep_their_task_through_restarts_and_scaling() {
    let (mut cluster, client, server) = cluster();
    let (vip, direct) = (server.vips[0], connect(&client, &server, PORT));
    let (receiver, senders) =
        (Socket::bind(&server, PORT), [0; 4].map(|_| Socket::bind(&client, 0)));
    let datagrams = || senders.iter().for_each(|it| round_trip(it, &receiver, receiver.vip, b"?"));
    datagrams();
    let metrics = cluster.nodes[0].api_get("/metrics").unwrap();
    assert!(metrics.contains("\nskep_proxy_udp_clients 4\n"), "{metrics}");
    wait_for_connections(&cluster, 1);

    // These are idle during the changes, so the proxy cannot learn which task has them.
    let idle = [0; 4].map(|_| Socket::bind(&client, 0));
    idle.iter().for_each(|it| round_trip(it, &receiver, receiver.vip, b"before"));
    cluster.nodes[0].kill_daemon();
    cluster.nodes[0].start_daemon();
    receiver.send(b"unrequested", senders[0].address);
    senders[0].expect(b"unrequested", receiver.vip);
    under_load(&client, &[&|| exchange(&direct), &datagrams], || {
        cluster.nodes[0].stop_daemon();
        cluster.nodes[0].start_daemon();
        wait_for_path(&cluster, &client, vip, true);
        cluster.nodes[0].ok(&["service", "scale", "server=2"]);
        wait_for_path(&cluster, &client, vip, false);
    });

    idle.iter().for_each(|it| round_trip(it, &receiver, receiver.vip, b"after"));

    // Only the first task has these sockets, and scaling down removes the second.
    let proxied = connect(&client, &server, PORT + 1);
    under_load(&client, &[&|| exchange(&direct), &|| exchange(&proxied), &datagrams], || {
        cluster.nodes[0].ok(&["service", "scale", "server=1"]);
        wait_for_path(&cluster, &client, vip, true);
    });

    // The test still holds the server's socket, so the client has received no FIN.
    cluster.nodes[0].ok(&["service", "update", "-q", "--force", "server"]);
    cluster.nodes[0].wait("the removal of the old task", || (!server.netns.exists()).then_some(()));
    (&direct[0]).write_all(b"?").unwrap();
    assert_eq!((&direct[0]).read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
    let receiver = Socket::bind(&Task::wait(&cluster, "server", 0), PORT);
    round_trip(&senders[0], &receiver, receiver.vip, b"to the new task");
}

#[test]
fn the_proxy_takes_over_where_the_kernel_cannot_forward() {
    let (cluster, client, server) = cluster();
    let (node, vip) = (&cluster.nodes[0], server.vips[0]);
    exchange(&connect(&server, &server, PORT));
    let (own, receiver) = (Socket::bind(&server, 0), Socket::bind(&server, PORT));
    own.send(b"to itself", receiver.vip);
    assert_eq!(receiver.receive().0, b"to itself");

    run_checked(node.command("nft").args(["flush", "ruleset"]));
    wait_for_path(&cluster, &client, vip, true);

    // The daemon cannot add its rules to a table that a running program owns.
    let mut firewall = node.command("nft").arg("-i").stdin(Stdio::piped()).spawn().unwrap();
    let rules = "add table inet owned { flags owner; }\n\
                 add chain inet owned forward { type filter hook forward priority 0; policy drop; }\n";
    firewall.stdin.as_ref().unwrap().write_all(rules.as_bytes()).unwrap();
    node.wait_for_log("blocks task traffic");
    wait_for_path(&cluster, &client, vip, false);
    firewall.stdin.take().unwrap().write_all(b"delete table inet owned\n").unwrap();
    firewall.wait().unwrap();
    wait_for_path(&cluster, &client, vip, true);
}

#[test]
fn a_slow_reader_gets_the_last_data_of_a_task_that_has_exited() {
    let (cluster, client, server) = cluster();
    let (node, [reader, writer]) = (&cluster.nodes[0], connect(&client, &server, PORT));
    writer.set_nonblocking(true).unwrap();
    let written: usize = std::iter::from_fn(|| (&writer).write(&[0; 65_536]).ok()).sum();
    drop(writer);
    node.ok(&["service", "update", "-d", "--force", "server"]);
    node.wait("the old task's exit", || node.tasks("server", "shutdown").pop());
    // Nothing shows that the node has decided to wait, so it gets time to remove the network.
    thread::sleep(Duration::from_secs(2));
    assert_eq!(io::copy(&mut &reader, &mut io::sink()).unwrap(), written as u64);
    node.wait("the removal of the old task", || (!server.netns.exists()).then_some(()));
}

#[test]
fn a_sending_server_survives_a_firewall_reload_and_is_reset_once_its_client_is_gone() {
    let (cluster, client, server) = cluster();
    let (node, [reader, writer]) = (&cluster.nodes[0], connect(&client, &server, PORT));
    writer.set_nodelay(true).unwrap();
    under_load(&client, &[&|| (&writer).write_all(b"?").unwrap()], || {
        // A task ignores untranslated packets for 5 s, and must do so again for a later reload.
        for pause in [0, 0, 6] {
            thread::sleep(Duration::from_secs(pause));
            run_checked(node.command("nft").args(["flush", "ruleset"]));
            wait_for_path(&cluster, &client, server.vips[0], true);
        }
    });
    (&writer).write_all(b"!").unwrap();
    io::BufReader::new(&reader).skip_until(b'!').unwrap();

    node.ok(&["service", "rm", "client"]);
    node.wait("the removal of the client", || (!client.netns.exists()).then_some(()));
    wait_for_connections(&cluster, 0);
    (&writer).write_all(b"?").unwrap();
    assert_eq!((&writer).read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
}
