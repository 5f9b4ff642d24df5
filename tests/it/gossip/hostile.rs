//! Tests gossip against malicious peers, with and without the key.

use std::net::{SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use skep::base::rng::Rng;
use skep::host::gossip::link::Link;
use skep::host::gossip::{Counter, Counters, Key, Keys, Nodes, Salt};
use skep::host::os::clock::Clock;

use super::{Bed, CLUSTER, address, keys, network, together};
use crate::cluster::Cluster;
use crate::service::datagram_socket;
use crate::trust::gossip_keys;

/// Timeout for a response to a peer that floods the others, even on a busy host.
const PATIENCE: Duration = Duration::from_secs(30);

/// A member that has the key and sends arbitrary messages.
struct Hostile {
    socket: UdpSocket,
    link: Link,
    clock: Clock,
    said: u32,
    /// Maps a host number to its address.
    at: fn(u8) -> SocketAddr,
}

impl Hostile {
    fn new(host: u8, clock: Clock) -> Self {
        let socket = UdpSocket::bind(address(host)).unwrap();
        let link = Link::new(CLUSTER, keys(1, None), Salt([host; 12]));
        Self::with(socket, link, clock, address)
    }

    fn with(socket: UdpSocket, link: Link, clock: Clock, at: fn(u8) -> SocketAddr) -> Self {
        socket.set_read_timeout(Some(Duration::from_millis(1))).unwrap();
        Self { socket, link, clock, said: 0, at }
    }

    /// Sends a message to `hosts` and returns the messages received meanwhile.
    fn say(&mut self, hosts: &[u8], message: &[u8]) -> Vec<Vec<u8>> {
        for host in hosts {
            for (to, datagram) in self.link.send(self.clock.mono(), (self.at)(*host), message) {
                self.socket.send_to(&datagram, to).unwrap();
            }
        }
        let (counters, mut heard) = (Counters::default(), Vec::new());
        let mut buffer = [0; 2_000];
        // Block occasionally, so that the receivers' queues do not grow too long.
        self.said += 1;
        self.socket.set_nonblocking(!self.said.is_multiple_of(16)).unwrap();
        while let Ok((len, from)) = self.socket.recv_from(&mut buffer) {
            let (message, answers) =
                self.link.receive(self.clock.mono(), from, &mut buffer[..len], &counters);
            for (to, datagram) in answers {
                self.socket.send_to(&datagram, to).unwrap();
            }
            heard.extend(message);
        }
        heard
    }
}

/// LEB128.
fn number(mut value: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    while value >= 0x80 {
        bytes.push(u8::try_from(value & 0x7f).unwrap() | 0x80);
        value >>= 7;
    }
    bytes.push(u8::try_from(value).unwrap());
    bytes
}

fn numbers(numbers: &[u64]) -> Vec<u8> {
    numbers.iter().copied().flat_map(number).collect()
}

fn text(text: &str) -> Vec<u8> {
    [&number(text.len() as u64)[..], text.as_bytes()].concat()
}

fn id(node: &str, generation: u64, host: u8) -> Vec<u8> {
    let port = 7946_u16.to_le_bytes();
    [&text(node)[..], &number(generation), &[4, 127, 0, 0, host], &port].concat()
}

fn syn(digest: &[Vec<u8>]) -> Vec<u8> {
    [&[0][..], &number(digest.len() as u64), &digest.concat()].concat()
}

fn known(id: Vec<u8>, parts: [u64; 3]) -> Vec<u8> {
    [id, numbers(&parts)].concat()
}

fn ack(operations: &[Vec<u8>]) -> Vec<u8> {
    [&[2][..], &operations.concat()].concat()
}

fn section(node: &str, generation: u64, host: u8) -> Vec<u8> {
    [&[0][..], &id(node, generation, host), &numbers(&[0, 0])].concat()
}

fn value(key: &str, value: &str, version: u64) -> Vec<u8> {
    [&[1][..], &text(key), &text(value), &number(version), &[0]].concat()
}

/// Messages that would crash an unguarded chitchat or exhaust its memory. The first is harmless.
fn killers() -> Vec<Vec<u8>> {
    let max = u64::MAX;
    let version = |version| [&[2][..], &number(version)].concat();
    let crowd: Vec<_> =
        (0..600_u64).map(|number| known(id(&format!("x{number}"), number, 7), [1, 0, 1])).collect();
    vec![
        syn(&[known(id("evil", 1, 9), [1, 0, 9])]),
        // A version lower than that of the values before it.
        ack(&[section("evil", 1, 9), value("k", "v", 10), version(5)]),
        // A key that would be split inside a character.
        ack(&[section("evil", 1, 9), value("é", "v", 1_000)]),
        // Updates about the victims themselves, which would stop them from setting values.
        ack(&[section("node1", 1, 1), value("host", "stolen", max)]),
        ack(&[section("node1", 1, 1), version(max)]),
        ack(&[section("node2", 1, 2), version(max)]),
        syn(&[known(id("node1", 1, 1), [max, max, max])]),
        syn(&crowd),
        syn(&[known(id("evil", max, 9), [max, max, max])]),
        ack(&[section("evil", 1, 9), value("big", &"x".repeat(60_000), 2_000)]),
        [&[0][..], &number(max)].concat(),
        [&[1, 0, 1][..], &number(max)].concat(),
        vec![3],
        vec![],
    ]
}

#[test]
fn hostile_member_cannot_crash_or_permanently_silence_others() {
    together(&[a_member_that_babbles, who_is_spoken_for_by_another_speaks_up]);
}

fn a_member_that_babbles() {
    network(|bed| {
        bed.start_all(2);
        for gossip in bed.nodes.values() {
            gossip.admit(Nodes::Only(["node1", "node2", "evil"].map(str::to_owned).into()));
        }
        let mut hostile = Hostile::new(9, bed.clock);
        for _ in 0..16 {
            hostile.say(&[1, 2], &killers()[0]);
        }
        let mut rng = Rng::new(11);
        for killer in killers() {
            hostile.say(&[1, 2], &killer);
        }
        for _ in 0..1_500 {
            let killers = killers();
            let killer = &killers[below(&mut rng, killers.len())];
            hostile.say(&[1, 2], &changed(&mut rng, killer));
        }
        // The members still see each other, with both old and new values.
        bed.nodes[&1].set("after", "all").unwrap();
        bed.wait("a value arrives", PATIENCE, |bed| {
            let member = bed.member(2, 1).unwrap();
            member.values.get("after").is_some_and(|value| value == "all")
                && member.values["host"] == "1"
                && member.alive
        });
        // Replay mutations of their own messages. At worst, a well-formed forgery is accepted
        // temporarily.
        let mut said = Vec::new();
        let begun = Instant::now();
        for round in 0.. {
            let enough = round >= 1_500 && said.len() > 50;
            if enough || begun.elapsed() > PATIENCE {
                assert!(enough, "{} responses in {round} rounds", said.len());
                break;
            }
            let message = said.get(below(&mut rng, said.len().max(1)));
            let message = message.map_or_else(|| killers()[0].clone(), Vec::clone);
            said.extend(hostile.say(&[1, 2], &changed(&mut rng, &message)));
            said.truncate(200);
        }
        for host in [1, 2] {
            let begun = Instant::now();
            while hostile.say(&[host], &killers()[0]).is_empty() {
                assert!(begun.elapsed() < PATIENCE, "{host} does not respond");
            }
        }
        assert_eq!(bed.count(Counter::Restarted), 0);
        assert!(bed.count(Counter::Refused) > 100 && bed.count(Counter::LeftOut) > 5);
    });
}

fn byte(rng: &mut Rng) -> u8 {
    u8::try_from(rng.below(256)).unwrap()
}

fn below(rng: &mut Rng, len: usize) -> usize {
    usize::try_from(rng.below(len as u64)).unwrap()
}

/// Returns the message with a few bytes mutated, possibly truncated.
fn changed(rng: &mut Rng, message: &[u8]) -> Vec<u8> {
    let mut message = message[..message.len().min(4_000)].to_vec();
    for _ in 0..rng.below(6) {
        if !message.is_empty() {
            let at = below(rng, message.len());
            message[at] = byte(rng);
        }
    }
    if rng.one_in(4) {
        message.truncate(below(rng, message.len() + 1));
    }
    message
}

fn who_is_spoken_for_by_another_speaks_up() {
    network(|bed| {
        bed.start_all(2);
        let mut hostile = Hostile::new(9, bed.clock);
        let version = [&[2][..], &number(u64::MAX)].concat();
        // Complete the handshake first. Until then, outgoing messages are queued.
        let begun = Instant::now();
        while hostile.say(&[2], &killers()[0]).is_empty() {
            assert!(begun.elapsed() < PATIENCE, "it does not respond");
            std::thread::sleep(Duration::from_millis(10));
        }
        hostile.say(&[2], &ack(&[section("node1", 1, 1), version]));
        // Node 2 now treats this as the latest version of node 1's first generation, whatever node
        // 1 sets.
        bed.nodes[&1].set("after", "all").unwrap();
        bed.wait("a value arrives", PATIENCE, |bed| {
            // Node 1 keeps reporting members while it moves to its next generation.
            assert!(bed.member(1, 2).is_some_and(|member| member.alive));
            let member = bed.member(2, 1).unwrap();
            member.values.contains_key("after") && member.generation == 2 && member.alive
        });
        let renewed = |host| bed.nodes[&host].counters().get(Counter::Renewed);
        assert_eq!((renewed(1), renewed(2), bed.count(Counter::Restarted)), (1, 0, 0));
    });
}

#[test]
fn packets_without_the_key_have_no_effect() {
    network(|bed| {
        bed.start_all(2);
        let socket = UdpSocket::bind("127.0.0.9:7946").unwrap();
        let mut rng = Rng::new(5);
        let received = || bed.nodes[&1].counters().get(Counter::Received);
        let (enough, begun) = (received() + 1_000, Instant::now());
        while received() < enough {
            assert!(begun.elapsed() < PATIENCE, "the packets were not received");
            // Send fewer packets than the kernel buffers for a busy receiver.
            for _ in 0..50 {
                let len = rng.below(1_600);
                let mut noise: Vec<u8> = (0..len).map(|_| byte(&mut rng)).collect();
                if let [first, second, ..] = &mut noise[..] {
                    (*first, *second) = (0x10 | (byte(&mut rng) % 5), 1);
                }
                socket.send_to(&noise, address(1)).unwrap();
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        bed.holds("all are alive", Duration::from_secs(1), Bed::all_see_all);
        let refused = [Counter::Malformed, Counter::Forged, Counter::NotForUs];
        assert!(refused.iter().all(|why| bed.nodes[&1].counters().get(*why) > 50));
        assert_eq!(bed.count(Counter::Restarted), 0);
    });
}

/// Rewrites a message built for a `Bed` to use the IDs and addresses of a swarm's first two nodes.
fn in_swarm(message: &[u8], ids: &[String; 2]) -> Vec<u8> {
    let ids = [("node1", &ids[0]), ("node2", &ids[1])];
    let names = ids.map(|(name, id)| (text(name), text(id)));
    let net = (vec![4, 127, 0, 0], vec![4, 10, 9, 0]);
    names.into_iter().chain([net]).fold(message.to_vec(), |message, (from, to)| {
        let mut made = Vec::new();
        let mut rest = &message[..];
        while let Some((first, behind)) = rest.split_first() {
            if rest.starts_with(&from) {
                made.extend(&to);
                rest = &rest[from.len()..];
            } else {
                made.push(*first);
                rest = behind;
            }
        }
        made
    })
}

/// A compromised worker impersonates other nodes and claims that they are down or have moved.
#[test]
fn forged_gossip_does_not_reschedule_tasks() {
    const LIES_FOR: Duration = Duration::from_secs(10);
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
    let link = Link::new(&swarm, Keys { seal, also: None }, Salt([9; 12]));
    let socket = datagram_socket(cluster.nodes[2].daemon_pid(), "10.9.0.3:0");
    let at = |host| ([10, 9, 0, host], 7946).into();
    let mut hostile = Hostile::with(socket, link, Clock::new(), at);
    let (mut rng, mut heard, begun) = (Rng::new(3), 0, Instant::now());
    while begun.elapsed() < LIES_FOR {
        for killer in killers() {
            let message = in_swarm(&killer, &ids);
            heard += hostile.say(&[1, 2], &message).len();
            heard += hostile.say(&[1, 2], &changed(&mut rng, &message)).len();
        }
        assert!(cluster.states(0).iter().all(|(_, state)| state != "down"));
        std::thread::sleep(Duration::from_millis(50));
    }
    assert!(heard > 10, "{heard} responses: the peer was not accepted as a member");
    assert_eq!(tasks(), before);
    assert!(!cluster.nodes.iter().any(crate::node::Node::daemon_has_ended));
}
