//! Tests the resolver's per-task limits, fairness and forwarding.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener};

use nix::sys::epoll::EpollTimeout;

use super::upstream::ASKS_OF_ONE_MAX;
use super::*;
use crate::base::id::{NetworkId, TaskId};
use crate::model::protocol::route::{DNS_SERVERS_PREFIX, OverlayRoute, RouteTable};
use crate::proxy::engine::Limits;
use crate::proxy::socket;

/// The addresses of two tasks.
const TASKS: [Ipv4Addr; 2] = [Ipv4Addr::new(10, 0, 0, 1), Ipv4Addr::new(10, 0, 0, 2)];

/// The first task's address on another network.
const ALSO_FIRST: Ipv4Addr = Ipv4Addr::new(10, 0, 1, 1);

/// A resolver for two tasks, whose host has a server that never answers.
fn engine() -> Engine {
    let mut engine = Engine::new(Limits { flows: 4, sessions: 4 }).unwrap();
    let mut table = RouteTable::new();
    let addresses = [(1, 1, TASKS[0]), (2, 1, TASKS[1]), (1, 2, ALSO_FIRST)];
    for (task, network, address) in addresses {
        let (task, network) = (TaskId::new(task), NetworkId::new(network));
        table.insert_overlay(OverlayRoute::Task { address, network, task, node: None }).unwrap();
    }
    engine.locals.update(&table);
    let conf = std::env::temp_dir().join(format!(
        "skep-dns-{}-{:?}",
        std::process::id(),
        std::thread::current().id()
    ));
    std::fs::write(&conf, "nameserver 127.0.0.9").unwrap();
    engine.dns = Dns::new(conf.clone());
    // Load the file now. It stays cached because the test's clock does not advance.
    engine.dns.servers.get(&[], None, Ipv4Addr::UNSPECIFIED, 0);
    std::fs::remove_file(conf).unwrap();
    engine
}

/// A query for an external name.
fn question(number: u8) -> Vec<u8> {
    let head = [0, number, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    [&head[..], &[4, b'h', b'o', b's', b't' + number, 0, 0, 1, 0, 1]].concat()
}

fn datagram(from: Ipv4Addr) -> Asker {
    let [from, to] = [from, Ipv4Addr::LOCALHOST].map(|ip| SocketAddrV4::new(ip, PORT));
    Asker::Datagram { from, to }
}

#[test]
fn draining_waits_for_upstream_queries() {
    let mut engine = engine();
    engine.draining = true;
    assert!(engine.is_over());
    engine.dns_question(datagram(TASKS[0]), TASKS[0], &question(0));
    assert!(!engine.is_over());
}

/// Opens a connection and returns the task's end. Writes are not coalesced.
fn caller(engine: &mut Engine, from: Ipv4Addr) -> (Key, OwnedFd) {
    let (near, far) = socket::pair().unwrap();
    engine.dns_accept(near, from);
    let (key, _) = engine.dns.callers.iter().last().unwrap();
    (key, far)
}

#[test]
fn flooding_connection_yields_to_other_events() {
    let mut engine = engine();
    let (key, task) = caller(&mut engine, TASKS[0]);
    for _ in 0..=READS_MAX {
        assert_eq!(send(task.as_raw_fd(), &[0; 4_096], MsgFlags::empty()), Ok(4_096));
    }
    // The last write is left for the next iteration, with a new event.
    let mut events = [EpollEvent::empty(); 2];
    for left in [true, false] {
        assert_eq!(engine.epoll.wait(&mut events, EpollTimeout::ZERO), Ok(1));
        engine.dns_caller_event(key);
        let near = engine.dns.callers[key].socket.as_raw_fd();
        assert_eq!(recv(near, &mut [0], MsgFlags::MSG_PEEK).is_ok(), left);
    }
    assert_eq!(engine.epoll.wait(&mut events, EpollTimeout::ZERO), Ok(0));
}

#[test]
fn connections_and_queries_are_limited_per_task() {
    let mut engine = engine();
    let mut tasks = Vec::new();
    for from in [TASKS[0], TASKS[0], ALSO_FIRST].into_iter().cycle().take(CALLERS_MAX) {
        tasks.push(caller(&mut engine, from).1);
    }
    assert_eq!(engine.dns.callers.len(), CALLERS_OF_ONE_MAX);
    tasks.push(caller(&mut engine, TASKS[1]).1);
    assert_eq!(engine.dns.callers.len(), CALLERS_OF_ONE_MAX + 1);
    for (from, number) in [TASKS[0], ALSO_FIRST].into_iter().cycle().zip(0..100) {
        engine.dns_question(datagram(from), from, &question(number));
    }
    assert_eq!(engine.dns.asks.len(), ASKS_OF_ONE_MAX);
    engine.dns_question(datagram(TASKS[1]), TASKS[1], &question(100));
    assert_eq!(engine.dns.asks.len(), ASKS_OF_ONE_MAX + 1);
}

#[test]
fn oversized_cached_reply_is_not_served_over_udp() {
    let mut engine = engine();
    let question = question(0);
    let address = [0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4, 192, 0, 2, 7];
    let mut reply = [&question[..], &address.repeat(40)].concat();
    reply[2..12].copy_from_slice(&[0x81, 0x80, 0, 1, 0, 40, 0, 0, 0, 0]);
    let asked = Asked { servers: Vec::new(), query: question[2..].to_vec() };
    engine.dns.cache.put(&asked, &reply, 0);
    let (key, _task) = caller(&mut engine, TASKS[0]);
    engine.dns_question(Asker::Caller(key), TASKS[0], &question);
    assert!(!engine.dns.is_asking(), "by TCP it is answered from what was kept");
    engine.dns_question(datagram(TASKS[0]), TASKS[0], &question);
    assert!(engine.dns.is_asking());
}

/// This holds even for a service's custom server, which netfilter would block for the service's own
/// tasks.
#[test]
fn queries_are_not_forwarded_to_tasks_on_other_networks() {
    let mut engine = engine();
    let mut table = engine.table.clone();
    let addresses = [(NetworkId::new(1), TASKS[0], None), (NetworkId::new(2), ALSO_FIRST, None)];
    for (at, (network, address, node)) in addresses.into_iter().enumerate() {
        let task = TaskId::new(at as u128);
        table.insert_overlay(OverlayRoute::Task { address, network, task, node }).unwrap();
    }
    let name = format!("{DNS_SERVERS_PREFIX}{}", TASKS[0]);
    for (server, is_asked) in [(ALSO_FIRST, false), (Ipv4Addr::new(127, 0, 0, 9), true)] {
        let (network, addresses) = (NetworkId::new(1), vec![server]);
        let name = name.clone();
        table.insert_overlay(OverlayRoute::Name { network, name, addresses }).unwrap();
        engine.locals.update(&table);
        engine.table = table.clone();
        engine.dns_question(datagram(TASKS[0]), TASKS[0], &question(1));
        assert_eq!(engine.dns.is_asking(), is_asked, "{server}");
    }
}

/// The reply is long and arrives in two chunks.
#[test]
fn tcp_query_is_forwarded_over_tcp() {
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut engine = engine();
    engine.dns.servers.all = vec![server.local_addr().unwrap()];
    let (key, task) = caller(&mut engine, TASKS[0]);
    let question = question(0);
    engine.dns_question(Asker::Caller(key), TASKS[0], &question);
    let ask = engine.dns.asks.keys()[0];
    let mut events = [EpollEvent::empty()];
    let mut turn = |engine: &mut Engine| {
        // Skip events from the task's own connection.
        while Tag::from(events[0].data()) != Tag::DnsAsk(ask) {
            assert_eq!(engine.epoll.wait(&mut events, 60_000u16), Ok(1));
        }
        events[0] = EpollEvent::empty();
        engine.dns_ask_event(ask);
    };
    turn(&mut engine);
    let (mut server, _) = server.accept().unwrap();
    let mut heard = vec![0; LENGTH_BYTES + question.len()];
    server.read_exact(&mut heard).unwrap();
    assert_eq!(usize::from(u16::from_be_bytes([heard[0], heard[1]])), question.len());
    assert_eq!(heard[LENGTH_BYTES + 2..], question[2..]);

    let address = [0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4, 192, 0, 2, 7];
    let mut reply = [&heard[LENGTH_BYTES..], &address.repeat(100)].concat();
    reply[2..12].copy_from_slice(&[0x81, 0x80, 0, 1, 0, 100, 0, 0, 0, 0]);
    let length = u16::try_from(reply.len()).unwrap().to_be_bytes();
    let (begin, rest) = reply.split_at(700);
    server.write_all(&[&length[..], begin].concat()).unwrap();
    turn(&mut engine);
    assert!(engine.dns.is_asking());
    server.write_all(rest).unwrap();
    turn(&mut engine);
    assert!(!engine.dns.is_asking());
    let mut answer = vec![0; 4_096];
    let count = recv(task.as_raw_fd(), &mut answer, MsgFlags::empty()).unwrap();
    reply[..2].copy_from_slice(&question[..2]);
    assert_eq!(answer[..count], [&length[..], &reply].concat());
}
