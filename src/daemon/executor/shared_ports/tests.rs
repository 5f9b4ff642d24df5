//! Tests of the listeners and warnings of shared ports.

use expect_test::expect;
use skep_model::protocol::route::Source;
use skep_model::service::Protocol;

use super::*;

fn key(ip: &str, port: u16) -> ListenKey {
    ListenKey { ip: ip.parse().ok(), port, protocol: Protocol::Tcp }
}

fn table(port: u16, mode: PublishMode) -> RouteTable {
    let mut table = RouteTable::new();
    let (key, source) = (key("", port), Source::Gateway);
    table.insert(Listener { key, mode, source, backends: Vec::new() }).unwrap();
    table
}

/// Applies `table` as the proxy client does, on a host where another program listens on `taken`.
/// Returns the open addresses and the refusals.
fn apply(ports: &mut SharedPorts, table: &RouteTable, taken: &[&str]) -> String {
    let addresses = [("lo", "127.0.0.1"), ("eth0", "192.0.2.1"), ("virbr0", "192.168.122.1")];
    let addresses = addresses.map(|(name, ip)| (name.to_owned(), ip.parse().unwrap()));
    let socket = |ip: &&str| ListeningSocket { address: ip.parse().unwrap(), inode: u64::MAX };
    let sockets: Vec<ListeningSocket> = taken.iter().map(socket).collect();
    let is_taken = |key: &ListenKey| {
        let overlaps =
            |other: IpAddr| other.is_unspecified() || key.ip.is_none_or(|it| it == other);
        sockets.iter().any(|socket| overlaps(socket.address))
    };
    ports.update(table);
    loop {
        let expanded = ports.expand(table, &addresses);
        let keys = expanded.listeners().map(|it| it.key).filter(|key| !key.is_none());
        let (failed, open): (Vec<_>, Vec<_>) = keys.partition(is_taken);
        let error = |key| PortError { key, fault: PortFault::InUse };
        let errors: Vec<PortError> = failed.into_iter().map(error).collect();
        if !ports.share_on_conflict(table, &errors, &|_| sockets.clone()) {
            let refused = ports.refused(&errors, &|_| sockets.clone());
            let refused = refused.iter().map(|it| format!("\n{}: {}", it.key, it.reason));
            return open.iter().map(|key| format!("{key} ")).chain(refused).collect();
        }
    }
}

#[test]
fn port_53_leaves_room_for_stub_resolvers() {
    let table = table(53, PublishMode::Ingress);
    let both = "127.0.0.1:53/tcp 192.0.2.1:53/tcp ";
    assert_eq!(apply(&mut SharedPorts::default(), &table, &[]), both);
    assert_eq!(apply(&mut SharedPorts::default(), &table, &["127.0.0.53", "192.168.122.1"]), both);
    let mut ports = SharedPorts::default();
    assert_eq!(apply(&mut ports, &table, &["127.0.0.1"]), "192.0.2.1:53/tcp ");
    assert_eq!(apply(&mut ports, &table, &[]), "192.0.2.1:53/tcp ", "the stub is restarting");
    assert_eq!(apply(&mut ports, &RouteTable::new(), &[]), "");
    assert_eq!(apply(&mut ports, &table, &[]), both, "the port was published again");
}

#[test]
fn other_ports_are_shared_only_after_a_conflict() {
    let (mut ports, table) = (SharedPorts::default(), table(80, PublishMode::Ingress));
    assert_eq!(apply(&mut ports, &table, &[]), "80/tcp ");
    expect![[r#"
        127.0.0.1:80/tcp 192.168.122.1:80/tcp 
        192.0.2.1:80/tcp: port 192.0.2.1:80/tcp is already in use by another program; the node's other addresses are not affected. Choose the addresses with interface= or host_ip=, or stop that program and restart the skep daemon"#]]
    .assert_eq(&apply(&mut ports, &table, &["192.0.2.1"]));
}

#[test]
fn a_wildcard_listener_refuses_the_whole_port_until_it_closes() {
    for port in [53, 80] {
        let (mut ports, table) = (SharedPorts::default(), table(port, PublishMode::Ingress));
        let expected = format!(
            "\n{port}/tcp: port {port}/tcp is already in use by another program, which listens on \
             all addresses; stop it, make it listen on a loopback address only, or publish another \
             port"
        );
        assert_eq!(apply(&mut ports, &table, &["0.0.0.0"]), expected);
        assert!(apply(&mut ports, &table, &[]).ends_with(&format!("{port}/tcp ")));
    }
}

#[test]
fn a_dynamic_port_is_refused_so_that_the_worker_picks_another() {
    let table = table(40_000, PublishMode::Host);
    let result = apply(&mut SharedPorts::default(), &table, &["127.0.0.1"]);
    assert!(result.starts_with("\n40000/tcp: port 40000/tcp is already in use"), "{result}");
}

#[test]
fn a_restarted_daemon_keeps_the_sockets_of_the_proxy() {
    for (open, expected) in [
        (key("", 53), "53/tcp "),
        (key("192.0.2.1", 80), "127.0.0.1:80/tcp 192.0.2.1:80/tcp 192.168.122.1:80/tcp "),
    ] {
        let (mut ports, table) = (SharedPorts::default(), table(open.port, PublishMode::Ingress));
        let stats = RouteStats {
            key: open,
            fault: None,
            active: 0,
            total: 0,
            bytes_in: 0,
            bytes_out: 0,
            dial_failures: 0,
            unserved: 0,
        };
        ports.recover(&table, &[stats]);
        assert_eq!(apply(&mut ports, &table, &[]), expected);
    }
}
