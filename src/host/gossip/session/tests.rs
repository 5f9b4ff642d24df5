//! Tests links against each other over a simulated network and clock.

use std::collections::VecDeque;

use skep_base::rng::Rng;

use super::*;
use crate::gossip::seal::Key;

const START: Time = Time(1_000_000);

fn key(number: u32) -> Key {
    Key { number, secret: [u8::try_from(number).unwrap(); 32] }
}

fn keys(primary: u32, secondary: Option<u32>) -> Keys {
    Keys { primary: key(primary), secondary: secondary.map(key) }
}

fn address(host: u8) -> SocketAddr {
    ([10, 0, 0, host], 7946).into()
}

fn link(salt: u8) -> SessionLayer {
    SessionLayer::new("swarm", keys(1, None), Salt([salt; 12]))
}

/// Links by host number, and the datagrams in flight.
struct Net {
    now: Time,
    links: BTreeMap<u8, (SessionLayer, Counters)>,
    in_flight: VecDeque<(u8, Datagram)>,
    /// Every datagram sent so far.
    history: Vec<(u8, Datagram)>,
}

impl Net {
    fn new(hosts: &[u8]) -> Self {
        let links = hosts.iter().map(|host| (*host, (link(*host), Counters::default())));
        Self { now: START, links: links.collect(), in_flight: VecDeque::new(), history: Vec::new() }
    }

    fn enqueue(&mut self, from: u8, datagrams: Vec<Datagram>) {
        for (to, datagram) in datagrams {
            assert!(datagram.len() <= DATAGRAM_BYTES_MAX);
            self.in_flight.push_back((from, (to, datagram.clone())));
            self.history.push((from, (to, datagram)));
        }
    }

    fn send(&mut self, from: u8, to: u8, message: &[u8]) -> Vec<(u8, Vec<u8>)> {
        let datagrams = self.links.get_mut(&from).unwrap().0.send(self.now, address(to), message);
        self.enqueue(from, datagrams);
        self.deliver_all()
    }

    fn deliver(&mut self, from: u8, to: u8, mut datagram: Vec<u8>) -> Option<Vec<u8>> {
        let (link, counters) = self.links.get_mut(&to).unwrap();
        let (message, replies) = link.receive(self.now, address(from), &mut datagram, counters);
        self.enqueue(to, replies);
        message
    }

    /// Delivers all datagrams in flight, and returns the received messages with their hosts.
    fn deliver_all(&mut self) -> Vec<(u8, Vec<u8>)> {
        let mut arrived = Vec::new();
        while let Some((from, (to, datagram))) = self.in_flight.pop_front() {
            let SocketAddr::V4(to) = to else { panic!("{to}") };
            let to = to.ip().octets()[3];
            if self.links.contains_key(&to) {
                arrived.extend(self.deliver(from, to, datagram).map(|message| (to, message)));
            }
        }
        arrived
    }

    fn count(&self, host: u8, counter: Counter) -> u64 {
        self.links[&host].1.get(counter)
    }
}

fn byte(rng: &mut Rng) -> u8 {
    u8::try_from(rng.below(256)).unwrap()
}

fn long_message(len: usize) -> Vec<u8> {
    (0..len).map(|i| u8::try_from(i % 253).unwrap()).collect()
}

#[test]
fn messages_arrive_after_one_handshake() {
    let mut net = Net::new(&[1, 2]);
    assert_eq!(net.send(1, 2, b"first"), [(2, b"first".to_vec())]);
    assert_eq!(net.history.len(), 3);
    // The other side already knows our salt and needs no handshake.
    assert_eq!(net.send(2, 1, b"back"), [(1, b"back".to_vec())]);
    assert_eq!(net.history.len(), 4);
    let long_message = long_message(MESSAGE_BYTES_MAX);
    assert_eq!(net.send(1, 2, &long_message), [(2, long_message.clone())]);
    assert_eq!(net.send(1, 2, &[]), [(2, Vec::new())]);
}

#[test]
fn restarted_peer_is_reconnected() {
    let mut net = Net::new(&[1, 2]);
    net.send(1, 2, b"x");
    net.links.insert(2, (link(22), Counters::default()));
    // Addressed to the old salt: dropped, but it triggers a new handshake.
    net.now = net.now + HELLO_INTERVAL;
    assert_eq!(net.send(1, 2, b"lost"), []);
    assert_eq!(net.count(2, Counter::WrongReceiver), 1);
    assert_eq!(net.send(1, 2, b"found"), [(2, b"found".to_vec())]);
    assert_eq!(net.send(2, 1, b"back"), [(1, b"back".to_vec())]);
}

#[test]
fn replayed_datagrams_are_rejected() {
    let mut net = Net::new(&[1, 2, 3]);
    for round in 0..200_u8 {
        net.send(1, 2, &[round]);
        net.send(2, 1, &[round]);
    }
    net.send(3, 1, b"x");
    let history = net.history.clone();
    for host in [1, 2, 3] {
        for (from, (_, datagram)) in &history {
            assert_eq!(net.deliver(*from, host, datagram.clone()), None);
            net.in_flight.clear();
        }
    }
    assert!(net.count(1, Counter::Replayed) >= 200 && net.count(3, Counter::WrongReceiver) >= 400);
    // Replays also fail after the receiver has restarted and lost its state.
    net.links.insert(1, (link(11), Counters::default()));
    net.links.insert(2, (link(12), Counters::default()));
    for (from, (_, datagram)) in &history {
        for host in [1, 2] {
            assert_eq!(net.deliver(*from, host, datagram.clone()), None);
            assert_eq!(net.deliver_all(), []);
        }
    }
    // Normal traffic still works.
    net.now = net.now + Span::from_secs(3);
    net.send(1, 2, b"y");
    net.now = net.now + Span::from_secs(3);
    assert_eq!(net.send(1, 2, b"again"), [(2, b"again".to_vec())]);
}

#[test]
fn replayed_hello_does_not_change_the_peer_salt() {
    let mut net = Net::new(&[1, 2]);
    net.links.insert(2, (link(22), Counters::default()));
    net.send(2, 1, b"x");
    let old: Vec<_> = net.history.drain(..).filter(|(from, _)| *from == 2).collect();
    // Both restart, so neither knows the other's earlier salt.
    net.links.insert(1, (link(11), Counters::default()));
    net.links.insert(2, (link(23), Counters::default()));
    net.now = net.now + HELLO_INTERVAL;
    net.send(2, 1, b"x");
    net.send(1, 2, b"y");
    for (_, (_, datagram)) in old {
        net.now = net.now + HELLO_INTERVAL;
        assert_eq!(net.deliver(2, 1, datagram), None);
        assert_eq!(net.links[&1].0.peers[&address(2)].salt, Some(Salt([23; 12])));
        assert_eq!(net.deliver_all(), []);
        assert_eq!(net.send(1, 2, b"z"), [(2, b"z".to_vec())]);
    }
}

#[test]
fn corrupt_datagrams_are_counted_and_dropped() {
    let mut net = Net::new(&[1, 2]);
    net.send(1, 2, b"x");
    net.send(1, 2, &long_message(5_000));
    let history = net.history.clone();
    let mut rng = Rng::new(7);
    let start = net.now;
    for round in 0..5_000_u64 {
        net.now = start + Span::from_millis(round);
        let (from, (_, datagram)) =
            &history[usize::try_from(rng.below(history.len() as u64)).unwrap()];
        let mut datagram = datagram.clone();
        match rng.below(3) {
            0 => datagram.truncate(usize::try_from(rng.below(datagram.len() as u64)).unwrap()),
            1 => {
                let at = usize::try_from(rng.below(datagram.len() as u64)).unwrap();
                datagram[at] ^= 1 << rng.below(8);
            }
            _ => datagram = (0..rng.below(2_000)).map(|_| byte(&mut rng)).collect(),
        }
        let host = 1 + u8::try_from(rng.below(2)).unwrap();
        assert_eq!(net.deliver(*from, host, datagram), None);
        assert_eq!(net.deliver_all(), []);
    }
    assert!(net.count(1, Counter::Malformed) > 500 && net.count(2, Counter::Forged) > 100);
    net.now = net.now + Span::from_secs(3);
    assert_eq!(net.send(1, 2, b"still"), [(2, b"still".to_vec())]);
}

#[test]
fn two_step_key_rotation_loses_no_messages() {
    let mut net = Net::new(&[1, 2, 3]);
    let first = [keys(1, Some(2)), keys(2, Some(1))];
    let second = [keys(2, Some(3)), keys(3, Some(2)), keys(3, None)];
    for keys in first.into_iter().chain(second) {
        // Rotate one host at a time, with traffic in between.
        for host in [1, 2, 3] {
            net.links.get_mut(&host).unwrap().0.rotate(keys.clone());
            for (from, to) in [(1, 2), (2, 3), (3, 1), (2, 1), (3, 2), (1, 3)] {
                net.now = net.now + HELLO_INTERVAL;
                assert_eq!(net.send(from, to, b"x"), [(to, b"x".to_vec())], "{keys:?} {host}");
            }
        }
    }
    // A host with only an old key can neither send nor receive.
    net.links.get_mut(&1).unwrap().0.rotate(keys(1, None));
    assert_eq!(net.send(1, 2, b"x"), []);
    assert_eq!(net.send(2, 1, b"x"), []);
    assert_eq!((net.count(2, Counter::UnknownKey), net.count(1, Counter::UnknownKey)), (1, 1));
    // The same number with a different secret is a different key.
    let other = Keys { primary: Key { number: 3, secret: [0; 32] }, secondary: None };
    net.links.get_mut(&3).unwrap().0.rotate(other);
    assert_eq!(net.send(2, 3, b"x"), []);
    assert_eq!((net.count(3, Counter::Forged), net.count(3, Counter::UnknownKey)), (1, 0));
}

#[test]
fn other_clusters_are_rejected() {
    let mut net = Net::new(&[1, 2]);
    let other = SessionLayer::new("other", keys(1, None), Salt([9; 12]));
    net.links.insert(1, (other, Counters::default()));
    assert_eq!(net.send(1, 2, b"x"), []);
    assert_eq!(net.count(2, Counter::Forged), 1);
}

#[test]
fn handshakes_and_memory_are_bounded() {
    let mut net = Net::new(&[1]);
    let (link, counters) = net.links.get_mut(&1).unwrap();
    let mut sent = 0;
    for number in 0..5_000_u32 {
        let [_, _, a, b] = number.to_be_bytes();
        let from = ([10, 1, a, b], 7946).into();
        sent += link.send(net.now, from, b"message").len();
        let mut datagram = vec![0x10; 100];
        sent += link.receive(net.now, from, &mut datagram, counters).1.len();
    }
    assert_eq!(sent as u64, HANDSHAKE_BURST);
    assert_eq!(link.peers.len(), PEERS_MAX);
    assert_eq!(link.senders.len(), 0);
    // The token bucket refills over time.
    net.now = net.now + HANDSHAKE_REFILL_INTERVAL + HANDSHAKE_REFILL_INTERVAL;
    assert_eq!(link.send(net.now, address(9), b"message").len(), 1);
    assert_eq!(link.send(net.now, address(9), b"message").len(), 0);
    assert_eq!(link.send(net.now, address(8), &long_message(QUEUED_BYTES_MAX + 1)).len(), 1);
    assert!(link.peers[&address(8)].queued.is_none());
}
