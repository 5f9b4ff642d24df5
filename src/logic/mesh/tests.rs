//! Tests of the proxy table built from local tasks and mesh records.

use std::fmt::Write as _;
use std::sync::Arc;

use expect_test::{Expect, expect, expect_file};
use skep_base::hex;
use skep_base::id::{NetworkId, NodeId, ServiceId, TaskId};
use skep_model::label;
use skep_model::protocol::route::{
    BACKENDS_MAX, Backend, OVERLAY_MAX, OverlayKey, OverlayRoute, RouteTable, Source, caller_name,
};
use skep_model::service::{NetworkAttachment, Port, PublishMode};
use skep_model::task::Address;

use super::{InterfaceAddresses, LocalTask, MeshRecord, MeshRecords, PublishedPort, Update, table};
use crate::fixture;
use crate::manager::wire;

const LOCAL_NODE: NodeId = NodeId::new(1);
const INGRESS: NetworkId = NetworkId::new(1);
const NET: NetworkId = NetworkId::new(2);

fn interfaces() -> InterfaceAddresses {
    [("eth1".to_owned(), vec![[192, 168, 1, 5].into(), [192, 168, 1, 6].into()])].into()
}

fn port(published: u16) -> PublishedPort {
    PublishedPort::new(&fixture::port(published, PublishMode::Ingress), published)
}

fn node(id: u128) -> MeshRecord {
    let last = u8::try_from(id).unwrap();
    let (node, access) = (NodeId::new(id), super::NodeAccess::Direct);
    MeshRecord::Node { node, address: [192, 168, 0, last].into(), access, ping_interval: None }
}

fn service(network: NetworkId, id: u128, name: &str, vip: u8, ports: &[u16]) -> MeshRecord {
    MeshRecord::Service {
        network,
        service: ServiceId::new(id),
        name: name.to_owned(),
        aliases: vec!["Alias".to_owned()],
        vip: (vip != 0).then(|| [10, 0, 1, vip].into()),
        ports: ports.iter().copied().map(port).collect(),
        holds_clients: false,
    }
}

/// Task `id` of service 1 on a node, at 10.0.NETWORK.ID.
fn task(network: NetworkId, id: u8, on: u128, serving: bool, ports: &[u16]) -> MeshRecord {
    let third = if network == INGRESS { 0 } else { 1 };
    MeshRecord::Task {
        network,
        task: TaskId::new(u128::from(id)),
        service: ServiceId::new(1),
        slot: u64::from(id),
        node: NodeId::new(on),
        address: [10, 0, third, id].into(),
        serving,
        fallback: false,
        ports: ports.iter().copied().map(port).collect(),
        hostname: String::new(),
    }
}

fn local(id: u8, serving: bool, ports: &[u16], attached: bool) -> LocalTask {
    let mut task = fixture::task(u128::from(id), 1);
    task.slot = u64::from(id);
    let address = |network, third| Address { network, address: [10, 0, third, id].into() };
    task.addresses = vec![address(INGRESS, 0), address(NET, 1)];
    let aliases = vec!["known".to_owned()];
    task.spec.networks = vec![NetworkAttachment { address: None, network: NET, aliases }];
    LocalTask {
        advertised_id: task.id,
        has_external_access: true,
        servers: Vec::new(),
        hostname: String::new(),
        attached: attached.then(|| (task.addresses[1], "Front".to_owned())).into_iter().collect(),
        task: Arc::new(task),
        ports: ports.iter().copied().map(port).collect(),
        serving,
        fallback: false,
    }
}

fn records(put: Vec<MeshRecord>) -> MeshRecords {
    let mut records = MeshRecords::default();
    records.apply(Update { complete: true, put, ..Update::default() });
    records
}

fn format_table(table: &RouteTable) -> String {
    let mut text = String::new();
    let all = |backends: &[Backend]| {
        let one = |it: &Backend| match it.node {
            None => format!(" {}", it.addr),
            Some(node) => format!(" {}@{}", it.addr, node.0.0),
        };
        backends.iter().map(one).collect::<String>()
    };
    for listener in table.listeners() {
        writeln!(text, "{}:{}", listener.key, all(&listener.backends)).unwrap();
    }
    for route in table.overlays() {
        match route {
            OverlayRoute::Service { address, backends, .. } => {
                writeln!(text, "service {address}:{}", all(backends)).unwrap();
            }
            OverlayRoute::Task { address, task, node, .. } => {
                let node = node.map(|node| node.0.0);
                writeln!(text, "task {} {address} on {node:?}", task.0.0).unwrap();
            }
            OverlayRoute::Name { name, addresses, .. } => {
                let name = name.trim_start_matches('0');
                writeln!(text, "name {name}: {addresses:?}").unwrap();
            }
            OverlayRoute::Relay(relay) => writeln!(text, "{relay:?}").unwrap(),
            OverlayRoute::Held(targets) => writeln!(text, "{targets:?}").unwrap(),
            OverlayRoute::FloatingIp(route) => writeln!(text, "{route:?}").unwrap(),
            OverlayRoute::Peer { node, address } => {
                writeln!(text, "node {} {address}", node.0.0).unwrap();
            }
        }
    }
    text
}

fn check(locals: &[LocalTask], put: Vec<MeshRecord>, expect: &Expect) {
    let (table, first_error) = table(LOCAL_NODE, &interfaces(), locals, &records(put));
    assert_eq!(first_error, None);
    expect.assert_eq(&format_table(&table));
}

#[test]
fn every_node_listens_on_a_published_port() {
    let web = || service(INGRESS, 1, "web", 0, &[80]);
    check(&[], vec![node(1), node(2)], &expect![""]);
    check(
        &[],
        vec![node(1), node(2), web()],
        &expect![[r#"
            80/tcp:
            node 2 192.168.0.2:7947
        "#]],
    );
    // Local state wins for local tasks: 5 has exited here, and the leader does not know yet that 4
    // serves.
    let task_records = [(3, 2), (5, 1)].map(|(id, on)| task(INGRESS, id, on, true, &[80]));
    let put = [node(2), web()].into_iter().chain(task_records).collect();
    check(
        &[local(4, true, &[80], false), local(6, false, &[80, 81], false)],
        put,
        &expect![[r#"
            80/tcp: 10.0.0.4:80 10.0.0.3:80@2
            81/tcp:
            node 2 192.168.0.2:7947
        "#]],
    );
}

#[test]
fn interface_port_listens_only_on_its_addresses() {
    let on = |interface: &str, published| PublishedPort {
        interface: interface.to_owned(),
        ..port(published)
    };
    let mut web = service(INGRESS, 1, "web", 0, &[]);
    if let MeshRecord::Service { ports, .. } = &mut web {
        *ports = vec![on("eth1", 80), on("eth2", 81)];
    }
    check(
        &[],
        vec![web],
        &expect![[r#"
        192.168.1.5:80/tcp:
        192.168.1.6:80/tcp:
    "#]],
    );
}

#[test]
fn port_on_remote_address_is_not_bound_locally() {
    let on = |ip: [u8; 4], mode, published| {
        let host_ip = Some(ip.into());
        let port = Port { host_ip, ..fixture::port(published, mode) };
        PublishedPort::new(&port, published)
    };
    let mut web = service(INGRESS, 1, "web", 0, &[]);
    if let MeshRecord::Service { ports, .. } = &mut web {
        *ports = vec![
            on([192, 168, 1, 5], PublishMode::Ingress, 80),
            on([192, 168, 1, 9], PublishMode::Ingress, 81),
            on([127, 0, 0, 2], PublishMode::Ingress, 82),
            // The wildcard matches every address.
            on([0, 0, 0, 0], PublishMode::Ingress, 84),
            // A host-mode port is kept, so that the bind failure becomes the task's error.
            on([192, 168, 1, 9], PublishMode::Host, 83),
        ];
    }
    // The node that has the address forwards connections to the task here.
    let mut here = local(5, true, &[], false);
    here.ports = [9, 10].map(|last| on([192, 168, 1, last], PublishMode::Ingress, 81)).to_vec();
    check(
        &[here],
        vec![web],
        &expect![[r#"
            84/tcp:
            0.0.0.0:81/tcp: 10.0.0.5:80
            127.0.0.2:82/tcp:
            192.168.1.5:80/tcp:
            192.168.1.9:83/tcp:
        "#]],
    );
}

#[test]
fn a_port_leads_to_the_service_that_publishes_it_now() {
    // Service 1 had port 80 before, and its tasks still run.
    check(
        &[local(5, true, &[80, 81], false)],
        vec![
            service(INGRESS, 1, "blue", 0, &[81]),
            service(INGRESS, 2, "green", 0, &[80]),
            task(INGRESS, 3, 2, true, &[80]),
        ],
        &expect![[r#"
            80/tcp:
            81/tcp: 10.0.0.5:80
        "#]],
    );
}

/// While an update narrows a port, or widens it, both kinds of task run.
#[test]
fn old_tasks_serve_the_current_listen_address() {
    let on = |ip: Option<[u8; 4]>| {
        let port = Port { host_ip: ip.map(Into::into), ..fixture::port(80, PublishMode::Ingress) };
        PublishedPort::new(&port, 80)
    };
    let narrow = Some([127, 0, 0, 1]);
    for (now, before, rendered) in [
        (narrow, None, expect![["127.0.0.1:80/tcp: 10.0.0.5:80 10.0.0.6:80\n"]]),
        (None, narrow, expect![["80/tcp: 10.0.0.5:80 10.0.0.6:80\n"]]),
    ] {
        let mut web = service(INGRESS, 1, "web", 0, &[]);
        if let MeshRecord::Service { ports, .. } = &mut web {
            *ports = vec![on(now)];
        }
        let tasks = [(5, before), (6, now)].map(|(id, ip)| {
            let mut task = local(id, true, &[], false);
            task.ports = vec![on(ip)];
            task
        });
        check(&tasks, vec![web], &rendered);
    }
    // A loopback-only port must not be exposed to everyone.
    let mut before = local(5, true, &[], false);
    before.ports = vec![PublishedPort { target: 8080, ..on(narrow) }];
    check(&[before], vec![service(INGRESS, 1, "web", 0, &[80])], &expect![["80/tcp:\n"]]);
}

#[test]
fn host_port_does_not_join_another_services_listener() {
    let local_task = |outside| {
        let mut task = local(5, true, &[80], false);
        task.has_external_access = outside;
        task.ports[0].mode = PublishMode::Host;
        task.ports[0].source = Source::Client;
        task
    };
    let green = service(INGRESS, 2, "green", 0, &[80]);
    check(&[local_task(true)], vec![green], &expect![["80/tcp:\n"]]);
    // A task without external connectivity can reply only to its gateway.
    for (outside, source) in [(true, Source::Client), (false, Source::Gateway)] {
        let (table, _) =
            table(LOCAL_NODE, &interfaces(), &[local_task(outside)], &MeshRecords::default());
        assert_eq!(table.listeners().next().map(|it| it.source), Some(source));
    }
}

#[test]
fn locally_restarted_task_is_routed_by_its_known_id() {
    let mut restarted = local(5, true, &[80], true);
    restarted.advertised_id = TaskId::new(4);
    restarted.has_external_access = false;
    check(
        &[restarted],
        Vec::new(),
        &expect![[r#"
            80/tcp: 10.0.1.5:80
            task 4 10.0.1.5 on None
            name .: [10.0.1.5]
            name .front: []
            name : [10.0.1.5]
            name known: [10.0.1.5]
            name tasks.known: [10.0.1.5]
            name tasks.web: [10.0.1.5]
            name web: [10.0.1.5]
            name web.5.0000000000000000000000005: [10.0.1.5]
        "#]],
    );
}

#[test]
fn aliases_cannot_override_resolver_settings() {
    let servers = vec![[192, 0, 2, 8].into(), [192, 0, 2, 7].into()];
    let local_task = LocalTask { servers, ..local(5, true, &[], true) };
    let mut other = service(NET, 9, "other", 0, &[]);
    if let MeshRecord::Service { aliases, .. } = &mut other {
        *aliases = vec!["..10.0.1.5".to_owned(), ".".to_owned()];
    }
    let (table, _) = table(LOCAL_NODE, &interfaces(), &[local_task], &records(vec![other]));
    let rendered = format_table(&table);
    assert!(rendered.contains("name ..10.0.1.5: [192.0.2.8, 192.0.2.7]\n"), "{rendered}");
    assert!(!rendered.contains("name .:"), "{rendered}");
}

#[test]
fn overlay_routes_and_names() {
    let others = [task(NET, 3, 2, true, &[]), task(NET, 4, 2, false, &[])];
    let put: Vec<MeshRecord> =
        [node(2), service(NET, 1, "Web", 99, &[])].into_iter().chain(others).collect();
    check(
        &[local(5, true, &[], true), local(6, false, &[], true), local(7, false, &[], false)],
        put,
        &expect![[r#"
            service 10.0.1.99: 10.0.1.5:0 10.0.1.3:0@2
            task 3 10.0.1.3 on Some(2)
            task 4 10.0.1.4 on Some(2)
            task 5 10.0.1.5 on None
            task 6 10.0.1.6 on None
            name .front: []
            name : [10.0.1.3, 10.0.1.4, 10.0.1.5, 10.0.1.6]
            name alias: [10.0.1.99]
            name tasks.alias: [10.0.1.3, 10.0.1.5]
            name tasks.web: [10.0.1.3, 10.0.1.5]
            name web: [10.0.1.99]
            name web.3.0000000000000000000000003: [10.0.1.3]
            name web.4.0000000000000000000000004: [10.0.1.4]
            name web.5.0000000000000000000000005: [10.0.1.5]
            name web.6.0000000000000000000000006: [10.0.1.6]
            node 2 192.168.0.2:7947
        "#]],
    );
    // Without a virtual IP.
    let put = vec![service(NET, 1, "web", 0, &[]), task(NET, 3, 2, true, &[])];
    check(
        &[],
        put,
        &expect![[r#"
            task 3 10.0.1.3 on Some(2)
            name : [10.0.1.3]
            name alias: [10.0.1.3]
            name tasks.alias: [10.0.1.3]
            name tasks.web: [10.0.1.3]
            name web: [10.0.1.3]
            name web.3.0000000000000000000000003: [10.0.1.3]
        "#]],
    );
    // No records from a leader.
    check(
        &[local(5, true, &[], true)],
        Vec::new(),
        &expect![[r#"
            task 5 10.0.1.5 on None
            name .front: []
            name : [10.0.1.5]
            name known: [10.0.1.5]
            name tasks.known: [10.0.1.5]
            name tasks.web: [10.0.1.5]
            name web: [10.0.1.5]
            name web.5.0000000000000000000000005: [10.0.1.5]
        "#]],
    );
}

#[test]
fn local_backends_survive_truncation() {
    let many = u128::try_from(BACKENDS_MAX).unwrap() + 5;
    let put = (100..100 + many).map(|id| MeshRecord::Task {
        fallback: false,
        network: INGRESS,
        task: TaskId::new(id),
        service: ServiceId::new(1),
        slot: 1,
        node: NodeId::new(2),
        address: [10, 0, 0, 9].into(),
        serving: true,
        ports: vec![port(80)],
        hostname: String::new(),
    });
    let (table, first_error) =
        table(LOCAL_NODE, &interfaces(), &[local(50, true, &[80], false)], &records(put.collect()));
    assert_eq!(first_error, None);
    let listener = table.listeners().next().unwrap();
    assert_eq!(listener.backends.len(), BACKENDS_MAX);
    assert_eq!(listener.backends[0].node, None);
}

#[test]
fn peer_routes_survive_table_overflow() {
    let many = (0..=u32::try_from(OVERLAY_MAX).unwrap()).map(|n| MeshRecord::Task {
        fallback: false,
        network: NET,
        task: TaskId::new(u128::from(n)),
        service: ServiceId::new(1),
        slot: 1,
        node: NodeId::new(2),
        address: (0x0a00_0000 + n).into(),
        serving: false,
        ports: Vec::new(),
        hostname: String::new(),
    });
    let (table, first_error) =
        table(LOCAL_NODE, &interfaces(), &[], &records(many.chain([node(2)]).collect()));
    assert!(first_error.is_some());
    let is_peer_route = |route: &OverlayRoute| matches!(route, OverlayRoute::Peer { .. });
    assert_eq!(table.overlays().filter(|route| is_peer_route(route)).count(), 1);
}

#[test]
fn incremental_and_complete_updates_apply() {
    let mut cached =
        records(vec![node(2), service(NET, 1, "web", 9, &[]), task(INGRESS, 3, 2, true, &[80])]);
    let removed = vec![node(2).key()];
    cached.apply(Update {
        left_networks: vec![NET],
        removed,
        put: vec![node(3)],
        ..Update::default()
    });
    assert_eq!(cached, records(vec![node(3), task(INGRESS, 3, 2, true, &[80])]));
    cached.apply(Update { complete: true, ..Update::default() });
    assert_eq!(cached, MeshRecords::default());
}

/// A difference breaks mesh updates between releases: add a new message version instead.
#[test]
fn update_encoding_is_frozen() {
    let update = Update {
        complete: true,
        left_networks: vec![NET],
        removed: vec![
            node(2).key(),
            service(NET, 1, "web", 9, &[]).key(),
            task(NET, 3, 2, true, &[]).key(),
        ],
        put: vec![node(2), service(INGRESS, 1, "web", 9, &[300]), task(NET, 3, 2, true, &[80])],
    };
    let bytes = wire::encode_mesh(&update, 1).unwrap();
    assert_eq!(wire::decode_mesh(&bytes).unwrap(), update);
    let lines = bytes.chunks(32).map(hex::encode);
    let lines: Vec<String> = lines.collect();
    expect_file!["../../../tests/data/wire/mesh-1.hex"].assert_eq(&(lines.join("\n") + "\n"));
}

/// Task `id` on node 2 with a hostname.
fn named_task(id: u8, name: &str, serving: bool) -> MeshRecord {
    let mut record = task(NET, id, 2, serving, &[]);
    if let MeshRecord::Task { hostname, .. } = &mut record {
        name.clone_into(hostname);
    }
    record
}

/// The lines that these hostnames add to the table. Fails if they change any other line.
fn hostname_routes(hostnames: &[(&str, bool)]) -> String {
    let render = |with_names: bool| {
        let name = |name| if with_names { name } else { "" };
        let tasks = (10..).zip(hostnames).map(|(id, it)| named_task(id, name(it.0), it.1));
        let put = tasks.chain([service(NET, 1, "web", 9, &[])]).collect();
        let local = LocalTask { hostname: name("local").to_owned(), ..local(5, true, &[], true) };
        let (table, first_error) = table(LOCAL_NODE, &interfaces(), &[local], &records(put));
        assert_eq!(first_error, None);
        format_table(&table)
    };
    let (without, with) = (render(false), render(true));
    let (kept, added): (Vec<_>, Vec<_>) =
        with.lines().partition(|line| without.lines().any(|it| it == *line));
    assert_eq!(kept.len(), without.lines().count(), "{with}");
    added.join("\n")
}

#[test]
fn a_hostname_resolves_to_the_tasks_that_match_best() {
    expect![[r#"
        name db: [10.0.1.15]
        name db.lan: [10.0.1.14]
        name local: [10.0.1.5]
        name mail: [10.0.1.16]
        name mail.example.org: [10.0.1.16]
        name shared: [10.0.1.11, 10.0.1.12]
        name starting: [10.0.1.13]"#]]
    .assert_eq(&hostname_routes(&[
        ("shared", false),
        ("shared", true),
        ("SHARED", true),
        ("starting", false),
        ("db.lan", true),
        ("db", false),
        ("mail.example.org.", true),
    ]));
}

#[test]
fn invalid_and_taken_hostnames_add_no_names() {
    let long = ["a".repeat(64), "a.".repeat(200)];
    let invalid = [".", "..", ".front", "..10.0.1.5", "a..b", "a b", "é", &long[0], &long[1]];
    let names = invalid.into_iter().chain(["localhost", "web"]);
    let names: Vec<_> = names.map(|name| (name, true)).collect();
    assert_eq!(hostname_routes(&names), "name local: [10.0.1.5]");
}

#[test]
fn a_hostname_replaces_only_an_extra_alias_of_its_own_service() {
    for (id, name, expected) in [(1, "web", 10), (1, "stack_Alias", 9), (2, "other", 9)] {
        let put = vec![service(NET, id, name, 9, &[]), named_task(10, "alias", false)];
        let text = format_table(&table(LOCAL_NODE, &interfaces(), &[], &records(put)).0);
        assert!(text.contains(&format!("name alias: [10.0.1.{expected}]\n")), "{name}: {text}");
    }
}

#[test]
fn hostnames_are_sent_from_level_6() {
    let update = |name| Update { put: vec![named_task(3, name, true)], ..Update::default() };
    let encode = |name, level| wire::encode_mesh(&update(name), level).unwrap();
    assert_eq!(encode("db", 5), encode("", 1));
    let bytes = encode("db", 6);
    assert_eq!(wire::decode_mesh(&bytes).unwrap(), update("db"));
    let hex = hex::encode(&bytes);
    expect_file!["../../../tests/data/wire/hostnames-level-6.txt"]
        .assert_eq(&format!("mesh.task {hex}\n"));
}

/// Task 3 on node 2, which is not healthy.
fn fallback_task(network: NetworkId, ports: &[u16]) -> MeshRecord {
    let mut record = task(network, 3, 2, false, ports);
    if let MeshRecord::Task { fallback, .. } = &mut record {
        *fallback = true;
    }
    record
}

#[test]
fn fallback_tasks_serve_only_without_a_healthy_task() {
    let render = |healthy: &[MeshRecord]| {
        let put = [
            service(NET, 1, "web", 9, &[]),
            fallback_task(NET, &[]),
            fallback_task(INGRESS, &[80]),
        ];
        let records = records([&put, healthy].concat());
        let local = LocalTask { fallback: true, ..local(5, false, &[80], true) };
        let text = format_table(&table(LOCAL_NODE, &interfaces(), &[local], &records).0);
        let is_balanced =
            |line: &&str| ["80", "service", "name tasks.web"].iter().any(|it| line.starts_with(it));
        text.lines().filter(is_balanced).collect::<Vec<_>>().join("\n")
    };
    expect![[r#"
        80/tcp: 10.0.0.5:80 10.0.0.3:80@2
        service 10.0.1.9: 10.0.1.5:0 10.0.1.3:0@2
        name tasks.web: [10.0.1.3, 10.0.1.5]"#]]
    .assert_eq(&render(&[]));
    expect![[r#"
        80/tcp: 10.0.0.4:80@2
        service 10.0.1.9: 10.0.1.4:0@2
        name tasks.web: [10.0.1.4]"#]]
    .assert_eq(&render(&[task(NET, 4, 2, true, &[]), task(INGRESS, 4, 2, true, &[80])]));
}

#[test]
fn fallback_flags_are_sent_from_level_8() {
    let update = |record| Update { put: vec![record], ..Update::default() };
    let (with, without) = (update(fallback_task(NET, &[])), update(task(NET, 3, 2, false, &[])));
    assert_eq!(wire::encode_mesh(&with, 7).unwrap(), wire::encode_mesh(&without, 1).unwrap());
    let bytes = wire::encode_mesh(&with, 8).unwrap();
    assert_eq!(wire::decode_mesh(&bytes).unwrap(), with);
    let hex = hex::encode(&bytes);
    expect_file!["../../../tests/data/wire/fallback-level-8.txt"]
        .assert_eq(&format!("mesh.task {hex}\n"));
}

/// A service with the alias `db` and the virtual IP 10.0.1.`vip`.
fn database(id: u128, name: &str, vip: u8) -> MeshRecord {
    let mut record = service(NET, id, name, vip, &[]);
    if let MeshRecord::Service { aliases, .. } = &mut record {
        *aliases = vec!["db".to_owned()];
    }
    record
}

/// The last bytes of the addresses that `name` has for `caller`.
fn resolve_for(caller: &LocalTask, put: &[MeshRecord], name: &str) -> Vec<u8> {
    let locals = std::slice::from_ref(caller);
    let (table, _) = table(LOCAL_NODE, &interfaces(), locals, &records(put.to_vec()));
    let find = |name| table.overlay(&OverlayKey::Name(NET, name));
    match find(caller_name(caller.attached[0].0.address, name)).or(find(name.to_owned())) {
        Some(OverlayRoute::Name { addresses, .. }) => {
            addresses.iter().map(|it| it.octets()[3]).collect()
        }
        _ => Vec::new(),
    }
}

#[test]
fn a_short_name_means_the_service_of_the_callers_stack() {
    let put = [database(2, "shop_db", 20), database(3, "shop_old_db", 30)];
    for (stack, expected) in [("shop", &[20][..]), ("shop_old", &[30]), ("other", &[20, 30])] {
        let mut caller = local(5, true, &[], true);
        let labels = &mut Arc::make_mut(&mut caller.task).service_labels;
        label::STACK.set(labels, stack);
        assert_eq!(resolve_for(&caller, &put, "db"), expected, "{stack}");
    }
}

#[test]
fn a_task_resolves_its_own_service_and_its_replicas() {
    for case @ (is_compose, serves, other_serves, name, expected) in [
        (false, false, false, "db", 5),
        (false, true, false, "db", 9),
        (false, false, true, "db", 9),
        (true, true, false, "db", 5),
        (true, true, true, "db", 9),
        (true, true, false, "shop-db-3", 3),
        (true, true, true, "shop-db-5", 5),
    ] {
        let mut caller = local(5, serves, &[], true);
        if is_compose {
            let container = &mut Arc::make_mut(&mut caller.task).spec.container;
            skep_model::fixture::mark_compose(container, "", "", false);
        }
        let put = [database(1, "shop_db", 9), task(NET, 3, 2, other_serves, &[])];
        assert_eq!(resolve_for(&caller, &put, name), [expected], "{case:?}");
    }
}
