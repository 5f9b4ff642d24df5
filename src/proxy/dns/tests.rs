//! Tests the resolver's per-task limits, fairness and forwarding.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::os::fd::{AsRawFd, OwnedFd};

use nix::sys::epoll::{EpollEvent, EpollTimeout};
use nix::sys::socket::{MsgFlags, recv, send};
use skep_base::id::{NetworkId, TaskId};
use skep_model::protocol::route::{DNS_SERVERS_PREFIX, OverlayRoute, RouteTable};

use super::connections::{CONNECTIONS_MAX, CONNECTIONS_PER_TASK_MAX, LENGTH_BYTES, READS_MAX};
use super::upstream::QUERIES_PER_TASK_MAX;
use super::*;
use crate::context::Limits;
use crate::net::socket;
use crate::poller::Tag;

/// The addresses of two tasks.
const TASKS: [Ipv4Addr; 2] = [Ipv4Addr::new(10, 0, 0, 1), Ipv4Addr::new(10, 0, 0, 2)];

/// An address on another network. By default it belongs to the first task.
const ON_OTHER_NETWORK: Ipv4Addr = Ipv4Addr::new(10, 0, 1, 1);

/// An A record for the question's name.
const RECORD: [u8; 16] = [0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4, 192, 0, 2, 7];

/// A table with these (task, network, address) entries, all local.
fn table(tasks: &[(u128, u128, Ipv4Addr)]) -> RouteTable {
    let mut table = RouteTable::new();
    for &(task, network, address) in tasks {
        let (task, network) = (TaskId::new(task), NetworkId::new(network));
        table.insert_overlay(OverlayRoute::Task { address, network, task, node: None }).unwrap();
    }
    table
}

/// A resolver for two tasks, whose host has a server that never responds.
fn resolver() -> (Context, Dns) {
    let mut cx = Context::new(Limits { flows: 4, sessions: 4 }).unwrap();
    cx.routes.update(table(&[(1, 1, TASKS[0]), (2, 1, TASKS[1]), (1, 2, ON_OTHER_NETWORK)]), 1, 0);
    let name = format!("skep-dns-{}-{:?}", std::process::id(), std::thread::current().id());
    let resolv_conf = std::env::temp_dir().join(name);
    std::fs::write(&resolv_conf, "nameserver 127.0.0.9").unwrap();
    let mut dns = Dns::new(resolv_conf.clone());
    // Load the file now. It stays cached because the test's clock does not advance.
    dns.servers.get(&[], None, Ipv4Addr::UNSPECIFIED, 0);
    std::fs::remove_file(resolv_conf).unwrap();
    (cx, dns)
}

/// A query for an external name that depends on `number`.
fn query(number: u8) -> Vec<u8> {
    let header = [0, number, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    [&header[..], &[4, b'h', b'o', b's', b't' + number, 0, 0, 1, 0, 1]].concat()
}

/// A response to `query` with this many records.
fn response(query: &[u8], records: u8) -> Vec<u8> {
    let mut response = [query, &RECORD.repeat(records.into())].concat();
    response[2..12].copy_from_slice(&[0x81, 0x80, 0, 1, 0, records, 0, 0, 0, 0]);
    response
}

fn query_over_udp(cx: &mut Context, dns: &mut Dns, task: Ipv4Addr, query: &[u8]) {
    let [from, to] = [task, Ipv4Addr::LOCALHOST].map(|ip| SocketAddrV4::new(ip, PORT));
    dns.on_datagram(cx, from, to, query);
}

/// Opens a connection and returns the task's end. Writes are not coalesced.
fn connect(cx: &Context, dns: &mut Dns, task: Ipv4Addr) -> (Key, OwnedFd) {
    let (resolver_end, task_end) = socket::pair().unwrap();
    dns.accept(cx, resolver_end, task);
    let (key, _) = dns.connections.iter().last().unwrap();
    (key, task_end)
}

#[test]
fn flooding_connection_yields_to_other_events() {
    let (mut cx, mut dns) = resolver();
    let (key, task) = connect(&cx, &mut dns, TASKS[0]);
    for _ in 0..=READS_MAX {
        assert_eq!(send(task.as_raw_fd(), &[0; 4_096], MsgFlags::empty()), Ok(4_096));
    }
    // The last write is left for the next iteration, with a new event.
    let mut events = [EpollEvent::empty(); 2];
    for has_unread in [true, false] {
        assert_eq!(cx.poller.wait(&mut events, EpollTimeout::ZERO), Ok(1));
        dns.on_connection_event(&mut cx, key);
        let socket = dns.connections[key].socket.as_raw_fd();
        assert_eq!(recv(socket, &mut [0], MsgFlags::MSG_PEEK).is_ok(), has_unread);
    }
    assert_eq!(cx.poller.wait(&mut events, EpollTimeout::ZERO), Ok(0));
}

#[test]
fn connections_and_queries_are_limited_per_task() {
    let (mut cx, mut dns) = resolver();
    let mut sockets = Vec::new();
    for task in [TASKS[0], TASKS[0], ON_OTHER_NETWORK].into_iter().cycle().take(CONNECTIONS_MAX) {
        sockets.push(connect(&cx, &mut dns, task).1);
    }
    assert_eq!(dns.connections.len(), CONNECTIONS_PER_TASK_MAX);
    sockets.push(connect(&cx, &mut dns, TASKS[1]).1);
    assert_eq!(dns.connections.len(), CONNECTIONS_PER_TASK_MAX + 1);
    for (task, number) in [TASKS[0], ON_OTHER_NETWORK].into_iter().cycle().zip(0..100) {
        query_over_udp(&mut cx, &mut dns, task, &query(number));
    }
    assert_eq!(dns.upstream.len(), QUERIES_PER_TASK_MAX);
    query_over_udp(&mut cx, &mut dns, TASKS[1], &query(100));
    assert_eq!(dns.upstream.len(), QUERIES_PER_TASK_MAX + 1);
}

#[test]
fn oversized_cached_response_is_not_served_over_udp() {
    let (mut cx, mut dns) = resolver();
    let query = query(0);
    let cache_key = QueryKey { origin: None, servers: Vec::new(), query: query[2..].to_vec() };
    dns.cache.put(&cache_key, &response(&query, 40), 0);
    let (key, _task) = connect(&cx, &mut dns, TASKS[0]);
    dns.on_query(&mut cx, Client::Tcp(key), TASKS[0], &query);
    assert!(!dns.is_forwarding(), "a TCP query must be answered from the cache");
    query_over_udp(&mut cx, &mut dns, TASKS[0], &query);
    assert!(dns.is_forwarding());
}

/// This holds even for a service's custom server, which netfilter would block for the service's own
/// tasks.
#[test]
fn queries_are_not_forwarded_to_tasks_on_other_networks() {
    let (mut cx, mut dns) = resolver();
    for (server, is_forwarded) in [(ON_OTHER_NETWORK, false), (Ipv4Addr::new(127, 0, 0, 9), true)] {
        let mut table = table(&[(0, 1, TASKS[0]), (1, 2, ON_OTHER_NETWORK)]);
        let (network, name) = (NetworkId::new(1), format!("{DNS_SERVERS_PREFIX}{}", TASKS[0]));
        table
            .insert_overlay(OverlayRoute::Name { network, name, addresses: vec![server] })
            .unwrap();
        cx.routes.update(table, 2, 0);
        query_over_udp(&mut cx, &mut dns, TASKS[0], &query(1));
        assert_eq!(dns.is_forwarding(), is_forwarded, "{server}");
    }
}

/// The response is long and arrives in two chunks.
#[test]
fn tcp_query_is_forwarded_over_tcp() {
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let (mut cx, mut dns) = resolver();
    dns.servers.host = vec![server.local_addr().unwrap()];
    let (key, task) = connect(&cx, &mut dns, TASKS[0]);
    let query = query(0);
    dns.on_query(&mut cx, Client::Tcp(key), TASKS[0], &query);
    let upstream = dns.upstream.keys()[0];
    let mut handle_upstream_event = |dns: &mut Dns| {
        let mut events = [EpollEvent::empty()];
        // Skip events from the task's own connection.
        while Tag::from(events[0].data()) != Tag::DnsUpstream(upstream) {
            assert_eq!(cx.poller.wait(&mut events, 60_000u16), Ok(1));
        }
        dns.on_upstream_event(&mut cx, upstream);
    };
    handle_upstream_event(&mut dns);
    let (mut server, _) = server.accept().unwrap();
    let mut forwarded = vec![0; LENGTH_BYTES + query.len()];
    server.read_exact(&mut forwarded).unwrap();
    assert_eq!(usize::from(u16::from_be_bytes([forwarded[0], forwarded[1]])), query.len());
    assert_eq!(forwarded[LENGTH_BYTES + 2..], query[2..]);

    let mut response = response(&forwarded[LENGTH_BYTES..], 100);
    let length = u16::try_from(response.len()).unwrap().to_be_bytes();
    let (first, rest) = response.split_at(700);
    server.write_all(&[&length[..], first].concat()).unwrap();
    handle_upstream_event(&mut dns);
    assert!(dns.is_forwarding());
    server.write_all(rest).unwrap();
    handle_upstream_event(&mut dns);
    assert!(!dns.is_forwarding());
    let mut received = vec![0; 4_096];
    let count = recv(task.as_raw_fd(), &mut received, MsgFlags::empty()).unwrap();
    response[..2].copy_from_slice(&query[..2]);
    assert_eq!(received[..count], [&length[..], &response].concat());
}
