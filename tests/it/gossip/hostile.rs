//! Tests gossip against malicious peers, with and without the key.

use std::net::{SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use skep_base::rng::Rng;
use skep_host::gossip::session::SessionLayer;
use skep_host::gossip::{AdmittedNodes, Counter, Counters, Key, Keys, Salt};
use skep_os::clock::Clock;

use super::{CLUSTER, GossipCluster, address, in_netns, keys, run_concurrently};
use crate::budgets::rounds;
use crate::cluster::Cluster;
use crate::security::trust::gossip_keys;
use crate::services::lifecycle::datagram_socket;

/// Timeout for a response to a peer that floods the others, even on a busy host.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A member that has the key and sends arbitrary messages.
struct HostilePeer {
    socket: UdpSocket,
    link: SessionLayer,
    clock: Clock,
    sent_count: u32,
    /// Maps a host number to its address.
    address_of: fn(u8) -> SocketAddr,
}

impl HostilePeer {
    fn new(host: u8, clock: Clock) -> Self {
        let socket = UdpSocket::bind(address(host)).unwrap();
        let link = SessionLayer::new(CLUSTER, keys(1, None), Salt([host; 12]));
        Self::with(socket, link, clock, address)
    }

    fn with(socket: UdpSocket, link: SessionLayer, clock: Clock, at: fn(u8) -> SocketAddr) -> Self {
        socket.set_read_timeout(Some(Duration::from_millis(1))).unwrap();
        Self { socket, link, clock, sent_count: 0, address_of: at }
    }

    /// Sends a message to `hosts` and returns the messages received meanwhile.
    fn send(&mut self, hosts: &[u8], message: &[u8]) -> Vec<Vec<u8>> {
        for host in hosts {
            for (to, datagram) in
                self.link.send(self.clock.mono(), (self.address_of)(*host), message)
            {
                self.socket.send_to(&datagram, to).unwrap();
            }
        }
        let (counters, mut received) = (Counters::default(), Vec::new());
        let mut buffer = [0; 2_000];
        // Block occasionally, so that the receivers' queues do not grow too long.
        self.sent_count += 1;
        self.socket.set_nonblocking(!self.sent_count.is_multiple_of(16)).unwrap();
        while let Ok((len, from)) = self.socket.recv_from(&mut buffer) {
            let (message, responses) =
                self.link.receive(self.clock.mono(), from, &mut buffer[..len], &counters);
            for (to, datagram) in responses {
                self.socket.send_to(&datagram, to).unwrap();
            }
            received.extend(message);
        }
        received
    }
}

/// LEB128.
fn varint(mut value: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    while value >= 0x80 {
        bytes.push(u8::try_from(value & 0x7f).unwrap() | 0x80);
        value >>= 7;
    }
    bytes.push(u8::try_from(value).unwrap());
    bytes
}

fn varints(values: &[u64]) -> Vec<u8> {
    values.iter().copied().flat_map(varint).collect()
}

fn encode_str(value: &str) -> Vec<u8> {
    [&varint(value.len() as u64)[..], value.as_bytes()].concat()
}

fn id(node: &str, generation: u64, host: u8) -> Vec<u8> {
    let port = 7946_u16.to_le_bytes();
    [&encode_str(node)[..], &varint(generation), &[4, 127, 0, 0, host], &port].concat()
}

fn syn(digest: &[Vec<u8>]) -> Vec<u8> {
    [&[0][..], &varint(digest.len() as u64), &digest.concat()].concat()
}

fn digest_entry(id: Vec<u8>, parts: [u64; 3]) -> Vec<u8> {
    [id, varints(&parts)].concat()
}

fn ack(operations: &[Vec<u8>]) -> Vec<u8> {
    [&[2][..], &operations.concat()].concat()
}

fn section(node: &str, generation: u64, host: u8) -> Vec<u8> {
    [&[0][..], &id(node, generation, host), &varints(&[0, 0])].concat()
}

fn value(key: &str, value: &str, version: u64) -> Vec<u8> {
    [&[1][..], &encode_str(key), &encode_str(value), &varint(version), &[0]].concat()
}

/// Messages that would crash an unguarded chitchat or exhaust its memory. The first is harmless.
fn malicious_messages() -> Vec<Vec<u8>> {
    let max = u64::MAX;
    let version = |version| [&[2][..], &varint(version)].concat();
    let many_members: Vec<_> =
        (0..600_u64).map(|n| digest_entry(id(&format!("x{n}"), n, 7), [1, 0, 1])).collect();
    vec![
        syn(&[digest_entry(id("evil", 1, 9), [1, 0, 9])]),
        // A version lower than that of the values before it.
        ack(&[section("evil", 1, 9), value("k", "v", 10), version(5)]),
        // A key that would be split inside a character.
        ack(&[section("evil", 1, 9), value("é", "v", 1_000)]),
        // Updates about the victims themselves, which would stop them from setting values.
        ack(&[section("node1", 1, 1), value("host", "stolen", max)]),
        ack(&[section("node1", 1, 1), version(max)]),
        ack(&[section("node2", 1, 2), version(max)]),
        syn(&[digest_entry(id("node1", 1, 1), [max, max, max])]),
        syn(&many_members),
        syn(&[digest_entry(id("evil", max, 9), [max, max, max])]),
        ack(&[section("evil", 1, 9), value("big", &"x".repeat(60_000), 2_000)]),
        [&[0][..], &varint(max)].concat(),
        [&[1, 0, 1][..], &varint(max)].concat(),
        vec![3],
        vec![],
    ]
}

#[test]
fn hostile_member_cannot_crash_or_permanently_silence_others() {
    run_concurrently(&[check_malicious_messages_are_survived, check_impersonated_member_recovers]);
}

fn check_malicious_messages_are_survived() {
    in_netns(|members| {
        members.start_all(2);
        for gossip in members.nodes.values() {
            gossip.admit(AdmittedNodes::Only(["node1", "node2", "evil"].map(str::to_owned).into()));
        }
        let mut hostile = HostilePeer::new(9, members.clock);
        for _ in 0..16 {
            hostile.send(&[1, 2], &malicious_messages()[0]);
        }
        let mut rng = Rng::new(11);
        for malicious in malicious_messages() {
            hostile.send(&[1, 2], &malicious);
        }
        for _ in 0..rounds(300, 1_500) {
            let messages = malicious_messages();
            let malicious = &messages[random_below(&mut rng, messages.len())];
            hostile.send(&[1, 2], &mutate(&mut rng, malicious));
        }
        // The members still see each other, with both old and new values.
        members.nodes[&1].set("after", "all").unwrap();
        members.wait("a value arrives", TIMEOUT, |members| {
            let member = members.member(2, 1).unwrap();
            member.values.get("after").is_some_and(|value| value == "all")
                && member.values["host"] == "1"
                && member.alive
        });
        // Replay mutations of their own messages. At worst, a well-formed forgery is accepted
        // temporarily.
        let mut captured = Vec::new();
        let start = Instant::now();
        for round in 0.. {
            let enough = round >= rounds(300, 1_500) && captured.len() > 50;
            if enough || start.elapsed() > TIMEOUT {
                assert!(enough, "{} responses in {round} rounds", captured.len());
                break;
            }
            let message = captured.get(random_below(&mut rng, captured.len().max(1)));
            let message = message.map_or_else(|| malicious_messages()[0].clone(), Vec::clone);
            captured.extend(hostile.send(&[1, 2], &mutate(&mut rng, &message)));
            captured.truncate(200);
        }
        for host in [1, 2] {
            let start = Instant::now();
            while hostile.send(&[host], &malicious_messages()[0]).is_empty() {
                assert!(start.elapsed() < TIMEOUT, "{host} does not respond");
            }
        }
        assert_eq!(members.count(Counter::Restarted), 0);
        assert!(
            members.count(Counter::ProtocolViolation) > 100
                && members.count(Counter::ItemsDropped) > 5
        );
    });
}

fn random_byte(rng: &mut Rng) -> u8 {
    u8::try_from(rng.below(256)).unwrap()
}

fn random_below(rng: &mut Rng, len: usize) -> usize {
    usize::try_from(rng.below(len as u64)).unwrap()
}

/// Returns the message with a few bytes mutated, possibly truncated.
fn mutate(rng: &mut Rng, message: &[u8]) -> Vec<u8> {
    let mut message = message[..message.len().min(4_000)].to_vec();
    for _ in 0..rng.below(6) {
        if !message.is_empty() {
            let at = random_below(rng, message.len());
            message[at] = random_byte(rng);
        }
    }
    if rng.one_in(4) {
        message.truncate(random_below(rng, message.len() + 1));
    }
    message
}

fn check_impersonated_member_recovers() {
    in_netns(|members| {
        members.start_all(2);
        let mut hostile = HostilePeer::new(9, members.clock);
        let version = [&[2][..], &varint(u64::MAX)].concat();
        // Complete the handshake first. Until then, outgoing messages are queued.
        let start = Instant::now();
        while hostile.send(&[2], &malicious_messages()[0]).is_empty() {
            assert!(start.elapsed() < TIMEOUT, "it does not respond");
            std::thread::sleep(Duration::from_millis(10));
        }
        hostile.send(&[2], &ack(&[section("node1", 1, 1), version]));
        // Node 2 now treats this as the latest version of node 1's first generation, whatever node
        // 1 sets.
        members.nodes[&1].set("after", "all").unwrap();
        members.wait("a value arrives", TIMEOUT, |members| {
            // Node 1 keeps reporting members while it moves to its next generation.
            assert!(members.member(1, 2).is_some_and(|member| member.alive));
            let member = members.member(2, 1).unwrap();
            member.values.contains_key("after") && member.generation == 2 && member.alive
        });
        let renewed = |host| members.nodes[&host].counters().get(Counter::GenerationRenewed);
        assert_eq!((renewed(1), renewed(2), members.count(Counter::Restarted)), (1, 0, 0));
    });
}

#[test]
fn packets_without_the_key_have_no_effect() {
    in_netns(|members| {
        members.start_all(2);
        let socket = UdpSocket::bind("127.0.0.9:7946").unwrap();
        let mut rng = Rng::new(5);
        let received = || members.nodes[&1].counters().get(Counter::Received);
        let (enough, start) = (received() + 1_000, Instant::now());
        while received() < enough {
            assert!(start.elapsed() < TIMEOUT, "the packets were not received");
            // Send fewer packets than the kernel buffers for a busy receiver.
            for _ in 0..50 {
                let len = rng.below(1_600);
                let mut noise: Vec<u8> = (0..len).map(|_| random_byte(&mut rng)).collect();
                if let [first, second, ..] = &mut noise[..] {
                    (*first, *second) = (0x10 | (random_byte(&mut rng) % 5), 1);
                }
                socket.send_to(&noise, address(1)).unwrap();
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        members.assert_holds("all are alive", Duration::from_secs(1), GossipCluster::is_converged);
        let refused = [Counter::Malformed, Counter::Forged, Counter::WrongReceiver];
        assert!(refused.iter().all(|counter| members.nodes[&1].counters().get(*counter) > 50));
        assert_eq!(members.count(Counter::Restarted), 0);
    });
}

/// Rewrites a message built for a `GossipCluster` to use the IDs and addresses of a swarm's first two nodes.
fn rewrite_for_swarm(message: &[u8], ids: &[String; 2]) -> Vec<u8> {
    let ids = [("node1", &ids[0]), ("node2", &ids[1])];
    let names = ids.map(|(name, id)| (encode_str(name), encode_str(id)));
    let net = (vec![4, 127, 0, 0], vec![4, 10, 9, 0]);
    names.into_iter().chain([net]).fold(message.to_vec(), |message, (from, to)| {
        let mut rewritten = Vec::new();
        let mut rest = &message[..];
        while let Some((first, tail)) = rest.split_first() {
            if rest.starts_with(&from) {
                rewritten.extend(&to);
                rest = &rest[from.len()..];
            } else {
                rewritten.push(*first);
                rest = tail;
            }
        }
        rewritten
    })
}

/// A compromised worker impersonates other nodes and claims that they are down or have moved.
#[test]
fn forged_gossip_does_not_reschedule_tasks() {
    let duration = Duration::from_secs(rounds(4, 10) as u64);
    let cluster = Cluster::swarm(&["worker", "worker"]);
    let first = &cluster.nodes[0];
    first.ok(&["service", "create", "-q", "-d", "--name", "web", "--replicas", "6", "skep/hello"]);
    let tasks = || {
        let tasks = first.wait_running("web", 6);
        let mut ids: Vec<String> = tasks.iter().map(|task| task["ID"].to_string()).collect();
        ids.sort();
        ids
    };
    let before = tasks();
    let ids = [cluster.id(0), cluster.id(1)];
    let (_, secret) = gossip_keys(&cluster.nodes[2]).unwrap();
    let seal = Key::new(secret.try_into().unwrap());
    let swarm = first.api("/swarm")["ID"].as_str().unwrap().to_owned();
    let link = SessionLayer::new(&swarm, Keys { primary: seal, secondary: None }, Salt([9; 12]));
    let socket = datagram_socket(cluster.nodes[2].daemon_pid(), "10.9.0.3:0");
    let at = |host| ([10, 9, 0, host], 7946).into();
    let mut hostile = HostilePeer::with(socket, link, Clock::new(), at);
    let (mut rng, mut received, start) = (Rng::new(3), 0, Instant::now());
    while start.elapsed() < duration {
        for malicious in malicious_messages() {
            let message = rewrite_for_swarm(&malicious, &ids);
            received += hostile.send(&[1, 2], &message).len();
            received += hostile.send(&[1, 2], &mutate(&mut rng, &message)).len();
        }
        assert!(cluster.states(0).iter().all(|(_, state)| state != "down"));
        std::thread::sleep(Duration::from_millis(50));
    }
    assert!(received > 10, "{received} responses: the peer was not accepted as a member");
    assert_eq!(tasks(), before);
    assert!(!cluster.nodes.iter().any(crate::node::Node::daemon_has_exited));
}
