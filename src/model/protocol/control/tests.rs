//! Tests of the control protocol: golden bytes and malformed input.

use std::net::{IpAddr, SocketAddr};

use proptest::prelude::*;
use skep_base::hex;
use skep_base::id::{NetworkId, NodeId, TaskId};

use super::parts::{Reassembler, ReassemblyError, changes, stats};
use super::*;
use crate::protocol::route::{BACKENDS_MAX, Backend, RouteDelta, RouteTable, Source};
use crate::service::{Protocol, PublishMode};

const GOLDEN: &str = include_str!("../../../../tests/data/wire/control-v2.txt");

fn key(port: u16) -> ListenKey {
    ListenKey { ip: Some("10.1.2.3".parse().unwrap()), port, protocol: Protocol::Udp }
}

fn listener() -> Listener {
    let backend = |task, addr: &str| Backend {
        task: TaskId::new(task),
        addr: addr.parse().unwrap(),
        node: None,
    };
    Listener {
        key: ListenKey::any(80, Protocol::Tcp),
        mode: PublishMode::Ingress,
        source: Source::Gateway,
        backends: vec![backend(7, "10.0.0.2:8080"), backend(u128::MAX, "[fd00::2]:80")],
    }
}

/// One route of each kind.
fn overlay() -> Vec<OverlayRoute> {
    let (address, network) = ([10, 0, 1, 2].into(), NetworkId::new(5));
    let (task, node) = (TaskId::new(7), NodeId::new(9));
    let backend = Backend { task, addr: "10.0.1.3:0".parse().unwrap(), node: Some(node) };
    vec![
        OverlayRoute::Service { address, network, backends: vec![backend] },
        OverlayRoute::Task { address: [10, 0, 1, 3].into(), network, task, node: Some(node) },
        OverlayRoute::Name { network, name: "web".to_owned(), addresses: vec![address] },
        OverlayRoute::Peer { node, address: "[fd00::9]:7947".parse().unwrap() },
    ]
}

fn route_stats() -> RouteStats {
    RouteStats {
        key: key(53),
        fault: Some(PortFault::Errno(13)),
        active: 1,
        total: 200,
        bytes_in: 3,
        bytes_out: u64::MAX,
        dial_failures: 5,
        unserved: 6,
    }
}

/// One message of each kind.
fn samples() -> Vec<Message> {
    let build = || "0.1.0-abc".to_owned();
    let fault = |port, fault| PortError { key: key(port), fault };
    vec![
        Message::Hello(Hello { build: build() }),
        Message::Welcome(Welcome { build: build(), pid: 4711, version: 3 }),
        Message::Change(Change {
            full: false,
            base: 2,
            version: 300,
            part: 0,
            parts: 2,
            set: vec![listener()],
            remove: vec![key(53)],
            overlay_set: overlay(),
            overlay_remove: overlay().iter().map(OverlayRoute::key).collect(),
        }),
        Message::Applied(Applied {
            version: 300,
            errors: vec![
                fault(1, PortFault::InUse),
                fault(2, PortFault::NoSuchAddress),
                fault(3, PortFault::Forbidden),
                fault(4, PortFault::Errno(-1)),
            ],
            omitted: 9,
        }),
        Message::Refused(Refused { reason: RefusalReason::VersionMismatch, version: 1 }),
        Message::Refused(Refused { reason: RefusalReason::Malformed, version: 1 }),
        Message::Refused(Refused { reason: RefusalReason::Draining, version: 1 }),
        Message::Refused(Refused { reason: RefusalReason::Busy, version: 1 }),
        Message::Query,
        Message::Stats(Stats {
            part: 0,
            parts: 1,
            totals: Totals { flows: 1, sessions: 2, pauses: 3, spliced: 4, refused: 5 },
            routes: vec![route_stats()],
        }),
        Message::Shutdown(Shutdown { drain: true }),
        Message::Exiting,
        Message::TakeOver(Hello { build: build() }),
        Message::SocketHandover(SocketHandover { part: 0, parts: 1, keys: vec![key(1)] }),
        Message::TakeOverDone,
        Message::Identity(Identity {
            certificate: vec![1, 2],
            key: vec![3],
            roots: vec![vec![4, 5], vec![6]],
            removed: vec![NodeId::new(300)],
        }),
        Message::PeersQuery,
        Message::Peers(Peers {
            peers: vec![PeerStats {
                node: NodeId::new(9),
                accepted: 300,
                streams: 2,
                outgoing: 3,
                incoming: 4,
            }],
        }),
    ]
}

fn hex(bytes: &[u8]) -> String {
    hex::encode(bytes)
}

#[test]
fn encoding_matches_golden_bytes() {
    let encoded: Vec<String> = samples().iter().map(|m| hex(&m.encode().unwrap())).collect();
    let golden: Vec<&str> = GOLDEN.lines().filter(|line| !line.starts_with('#')).collect();
    assert_eq!(encoded, golden, "released formats must not change; add a new version");
    for message in samples() {
        assert_eq!(Message::decode(&message.encode().unwrap()), Ok(message));
    }
}

#[test]
fn a_pre_release_route_change_is_refused() {
    assert_eq!(Message::decode(&[3, 1, 0, 0, 0, 0]), Err(MessageError::Version(1)));
}

#[test]
fn truncated_and_padded_packets_are_rejected() {
    for message in samples() {
        let packet = message.encode().unwrap();
        for end in 0..packet.len() {
            assert!(Message::decode(&packet[..end]).is_err(), "{message:?} truncated at {end}");
        }
        let mut longer = packet.clone();
        longer.push(0);
        assert_eq!(Message::decode(&longer), Err(MessageError::Length));
        let length = u32::try_from(longer.len() - HEADER_BYTES).unwrap();
        longer[2..HEADER_BYTES].copy_from_slice(&length.to_le_bytes());
        assert_eq!(Message::decode(&longer), Err(MessageError::Body(packet[0])));
        let mut newer = packet;
        newer[1] = VERSION + 1;
        assert_eq!(Message::decode(&newer), Err(MessageError::Version(VERSION + 1)));
    }
    assert_eq!(Message::decode(&[99, 1, 0, 0, 0, 0]), Err(MessageError::Kind(99)));
    assert!(matches!(Message::decode(&vec![0; PACKET_BYTES_MAX + 1]), Err(MessageError::Long(_))));
}

#[test]
fn decoding_enforces_limits() {
    let hello = Message::Hello(Hello { build: "x".repeat(BUILD_CHARS_MAX + 1) });
    assert_eq!(Message::decode(&hello.encode().unwrap()), Err(MessageError::Body(1)));
    let mut bad = listener();
    bad.key.port = 0;
    let delta = RouteDelta { set: vec![bad], ..RouteDelta::default() };
    let change = Message::Change(changes(true, 0, 1, delta).remove(0));
    assert_eq!(Message::decode(&change.encode().unwrap()), Err(MessageError::Body(3)));
}

#[test]
fn the_largest_listener_and_the_largest_counters_fit_into_a_packet() {
    let mut largest = listener();
    largest.key.ip = Some("fd00:1111:2222:3333:4444:5555:6666:7777".parse().unwrap());
    largest.key.port = u16::MAX;
    let backend = |n: usize| Backend {
        task: TaskId::new(u128::MAX - n as u128),
        addr: "[fd00:1111:2222:3333:4444:5555:6666:7777]:65535".parse().unwrap(),
        node: Some(NodeId::new(u128::MAX)),
    };
    largest.backends = (0..BACKENDS_MAX).map(backend).collect();
    let delta = RouteDelta { set: vec![largest; 3], ..RouteDelta::default() };
    let all = changes(false, u64::MAX, u64::MAX, delta);
    assert_eq!(all.len(), 3);
    for change in all {
        Message::Change(change).encode().unwrap();
    }
    let max = u64::MAX;
    let totals = Totals { flows: max, sessions: max, pauses: max, spliced: max, refused: max };
    let route = RouteStats {
        key: ListenKey {
            ip: Some(IpAddr::from([0xff; 16])),
            port: u16::MAX,
            protocol: Protocol::Udp,
        },
        fault: Some(PortFault::Errno(i32::MIN)),
        active: max,
        total: max,
        bytes_in: max,
        bytes_out: max,
        dial_failures: max,
        unserved: max,
    };
    let parts = stats(totals, &[route; 2_000]);
    assert!(parts.len() > 1);
    assert_eq!(parts.iter().map(|p| p.routes.len()).sum::<usize>(), 2_000);
    for part in parts {
        Message::Stats(part).encode().unwrap();
    }
    assert_eq!(stats(totals, &[]).len(), 1);
    let error = PortError { key: route.key, fault: PortFault::Errno(i32::MIN) };
    let applied = Applied { version: max, errors: vec![error; Applied::ERRORS_MAX], omitted: 1 };
    Message::Applied(applied).encode().unwrap();
    let handover =
        SocketHandover { part: 0, parts: 1, keys: vec![route.key; HANDOVER_SOCKETS_MAX] };
    Message::SocketHandover(handover).encode().unwrap();
}

#[test]
fn out_of_order_parts_are_rejected_and_dropped() {
    let mut largest = listener();
    let mut all = Vec::new();
    for port in 1..=3_000 {
        largest.key.port = port;
        all.push(largest.clone());
    }
    let parts = changes(true, 0, 1, RouteDelta { set: all, ..RouteDelta::default() });
    assert!(parts.len() >= 3);
    let table = RouteTable::new();
    let mut reassembler = Reassembler::default();
    assert_eq!(reassembler.push(parts[0].clone(), 0, &table), Ok(None));
    assert_eq!(reassembler.push(parts[2].clone(), 0, &table), Err(ReassemblyError::Order(2)));
    assert_eq!(reassembler.push(parts[1].clone(), 0, &table), Err(ReassemblyError::Order(1)));
    for part in &parts[..parts.len() - 1] {
        assert_eq!(reassembler.push(part.clone(), 0, &table), Ok(None));
    }
    let (after, version) =
        reassembler.push(parts[parts.len() - 1].clone(), 0, &table).unwrap().unwrap();
    assert_eq!((after.len(), version), (3_000, 1));
}

fn any_backend() -> impl Strategy<Value = Backend> {
    (any::<u128>(), any::<IpAddr>(), 1u16..).prop_map(|(task, ip, port)| Backend {
        task: TaskId::new(task),
        addr: SocketAddr::new(ip, port),
        node: (port % 2 == 0).then(|| NodeId::new(task)),
    })
}

fn any_listener() -> impl Strategy<Value = Listener> {
    let key = (any::<Option<IpAddr>>(), 1u16.., any::<bool>());
    (key, any::<bool>(), prop::collection::vec(any_backend(), 0..5)).prop_map(
        |((ip, port, udp), host, mut backends)| {
            backends.dedup_by_key(|b| b.task);
            Listener {
                key: ListenKey {
                    ip,
                    port,
                    protocol: if udp { Protocol::Udp } else { Protocol::Tcp },
                },
                mode: if host { PublishMode::Host } else { PublishMode::Ingress },
                source: if host { Source::Client } else { Source::ProxyV2 },
                backends,
            }
        },
    )
}

fn any_table() -> impl Strategy<Value = RouteTable> {
    let listeners = prop::collection::vec(any_listener(), 0..40);
    (listeners, prop::sample::subsequence(overlay(), 0..=4)).prop_map(|(all, overlay)| {
        let mut table = RouteTable::new();
        overlay.into_iter().for_each(|route| table.insert_overlay(route).unwrap());
        for listener in all {
            drop(table.insert(listener));
        }
        table
    })
}

proptest! {
    #[test]
    fn arbitrary_bytes_decode_or_fail_cleanly(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        if let Ok(message) = Message::decode(&bytes) {
            prop_assert_eq!(Message::decode(&message.encode().unwrap()), Ok(message));
        }
    }

    #[test]
    fn arbitrary_body_with_valid_header_decodes_or_fails_cleanly(
        kind in 0u8..14,
        body in prop::collection::vec(any::<u8>(), 0..200),
    ) {
        let mut packet = vec![kind, if kind == 3 { VERSION } else { 1 }];
        packet.extend(u32::try_from(body.len()).unwrap().to_le_bytes());
        packet.extend(body);
        if let Ok(message) = Message::decode(&packet) {
            prop_assert_eq!(Message::decode(&message.encode().unwrap()), Ok(message));
        }
    }

    #[test]
    fn tables_round_trip_as_snapshot_and_as_delta(old in any_table(), new in any_table()) {
        let mut reassembler = Reassembler::default();
        let mut deliver = |parts: Vec<Change>, current: u64, table: &RouteTable| {
            let mut last = None;
            for part in parts {
                let packet = Message::Change(part).encode().unwrap();
                let Ok(Message::Change(part)) = Message::decode(&packet) else { panic!() };
                last = reassembler.push(part, current, table).unwrap();
            }
            last.unwrap()
        };
        let empty = RouteTable::new();
        let (first, version) = deliver(changes(true, 0, 5, old.delta_from(&empty)), 0, &empty);
        prop_assert_eq!((&first, version), (&old, 5));
        let (second, version) = deliver(changes(false, 5, 6, new.delta_from(&old)), 5, &first);
        prop_assert_eq!((&second, version), (&new, 6));
    }
}
