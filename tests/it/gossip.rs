//! Tests gossip over real UDP. Each test runs on a thread in a new network namespace, and members
//! use loopback addresses.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use nix::sched::{CloneFlags, unshare};
use skep::host::gossip::{
    Config, Counter, Gossip, Key, Keys, Member, Nodes, STATE_BYTES_MAX, SetError, StartError,
    VALUE_BYTES_MAX,
};
use skep::host::os::clock::Clock;

mod hostile;

const CLUSTER: &str = "swarm";
/// Time for all members to detect a failure: up to 4 s with the detector's settings, plus a margin
/// for host load.
const DEAD_WITHIN: Duration = Duration::from_secs(20);
/// Timeout for anything else that takes a few 500 ms rounds, even on a busy host.
const SOON: Duration = Duration::from_secs(30);

struct Bed {
    folder: PathBuf,
    clock: Clock,
    nodes: BTreeMap<u8, Gossip>,
}

impl Drop for Bed {
    fn drop(&mut self) {
        self.nodes.clear();
        fs::remove_dir_all(&self.folder).unwrap();
    }
}

/// Runs the test in its own network namespace.
fn network(test: impl FnOnce(&mut Bed) + Send) {
    static NUMBER: AtomicU32 = AtomicU32::new(0);
    assert!(nix::unistd::geteuid().is_root(), "the integration tests need root");
    let number = NUMBER.fetch_add(1, Ordering::Relaxed);
    let name = format!("skep-gossip-{}-{number}", std::process::id());
    let folder = std::env::temp_dir().join(name);
    fs::create_dir_all(&folder).unwrap();
    let mut bed = Bed { folder, clock: Clock::new(), nodes: BTreeMap::new() };
    thread::scope(|scope| {
        let run = scope.spawn(|| {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            sh("ip link set lo up");
            test(&mut bed);
            drop(bed);
        });
        run.join().unwrap();
    });
}

fn sh(script: &str) {
    let status = Command::new("sh").args(["-ec", script]).status().unwrap();
    assert!(status.success(), "{script}");
}

fn key(number: u32) -> Key {
    Key { number, secret: [u8::try_from(number).unwrap(); 32] }
}

fn keys(seal: u32, also: Option<u32>) -> Keys {
    Keys { seal: key(seal), also: also.map(key) }
}

fn address(host: u8) -> SocketAddr {
    ([127, 0, 0, host], 7946).into()
}

fn name(host: u8) -> String {
    format!("node{host}")
}

impl Bed {
    fn config(&self, host: u8, seeds: &[u8]) -> Config {
        Config {
            node: name(host),
            cluster: CLUSTER.into(),
            listen: address(host),
            advertise: address(host),
            seeds: seeds.iter().copied().map(address).collect(),
            folder: self.folder.join(name(host)),
            clock: self.clock,
        }
    }

    /// Starts a member with the first member as its seed.
    fn start(&mut self, host: u8) {
        let gossip = Gossip::start(self.config(host, &[1]), keys(1, None)).unwrap();
        gossip.set("host", &host.to_string()).unwrap();
        self.nodes.insert(host, gossip);
    }

    fn start_all(&mut self, count: u8) {
        for host in 1..=count {
            self.start(host);
        }
        self.wait("membership converges", SOON, Self::all_see_all);
    }

    fn all_see_all(&self) -> bool {
        self.nodes.iter().all(|(host, gossip)| {
            let members = gossip.members();
            let others = self.nodes.keys().filter(|other| *other != host);
            let wanted: Vec<_> = others.map(|other| (name(*other), true)).collect();
            let seen = |member: &Member| {
                let value = member
                    .values
                    .get("host")
                    .is_some_and(|host| member.node.ends_with(host.as_str()));
                (member.node.clone(), member.alive && value)
            };
            members.iter().map(seen).collect::<Vec<_>>() == wanted
        })
    }

    fn member(&self, of: u8, node: u8) -> Option<Member> {
        self.nodes[&of].members().iter().find(|member| member.node == name(node)).cloned()
    }

    fn count(&self, counter: Counter) -> u64 {
        self.nodes.values().map(|gossip| gossip.counters().get(counter)).sum()
    }

    #[track_caller]
    fn wait(&self, what: &str, limit: Duration, done: impl Fn(&Self) -> bool) -> Duration {
        let start = Instant::now();
        while !done(self) {
            if start.elapsed() > limit {
                for (host, gossip) in &self.nodes {
                    eprintln!("{host}: {:#?} {:?}", gossip.members(), gossip.counters());
                }
                panic!("not within {limit:?}: {what}");
            }
            thread::sleep(Duration::from_millis(10));
        }
        start.elapsed()
    }

    /// Asserts that the condition holds throughout `span`.
    #[track_caller]
    fn holds(&self, what: &str, span: Duration, holds: impl Fn(&Self) -> bool) {
        let start = Instant::now();
        while start.elapsed() < span {
            assert!(holds(self), "{what} after {:?}", start.elapsed());
            thread::sleep(Duration::from_millis(10));
        }
    }
}

fn a_life_of(count: u8) {
    network(|bed| {
        bed.start_all(count);
        assert_eq!(bed.member(1, 2).unwrap().generation, 1);

        // Setting, changing and removing a value propagates to all members and notifies
        // subscribers.
        let changes = bed.nodes[&1].changes();
        while changes.try_recv().is_ok() {}
        bed.nodes[&count].set("load", "7").unwrap();
        let seen = |value: Option<&str>| {
            let value = value.map(str::to_owned);
            move |bed: &Bed| {
                let others = bed.nodes.keys().filter(|host| **host != count);
                others
                    .copied()
                    .all(|of| bed.member(of, count).unwrap().values.get("load").cloned() == value)
            }
        };
        bed.wait("the value propagates", SOON, seen(Some("7")));
        // The value becomes visible slightly before the notification.
        bed.wait("the subscriber is notified", SOON, |_| changes.try_recv().is_ok());
        bed.nodes[&count].set("load", "8").unwrap();
        bed.wait("the update propagates", SOON, seen(Some("8")));
        bed.nodes[&count].remove("load");
        bed.wait("the removal propagates", SOON, seen(None));

        // All members detect a stopped member. Its heartbeat stops while a live member's advances.
        bed.nodes.remove(&2).unwrap().stop();
        bed.wait("the failure is detected", DEAD_WITHIN, |bed| {
            bed.nodes.keys().all(|of| !bed.member(*of, 2).unwrap().alive)
        });
        let heard = |bed: &Bed| -> Vec<_> {
            bed.nodes.keys().map(|of| bed.member(*of, 2).unwrap().heard.unwrap()).collect()
        };
        let beat = |bed: &Bed| bed.member(1, 3).unwrap().heard.unwrap();
        let (last, before) = (heard(bed), beat(bed));
        thread::sleep(Duration::from_secs(1));
        assert_eq!(heard(bed), last, "a dead member's heartbeat advanced");
        bed.wait("a live member's heartbeat advances", SOON, |bed| beat(bed) > before);

        // The member rejoins with a new generation and is listed once.
        bed.start(2);
        bed.wait("the member rejoins", SOON, Bed::all_see_all);
        assert!(
            bed.nodes
                .keys()
                .filter(|of| **of != 2)
                .all(|of| { bed.member(*of, 2).unwrap().generation == 2 })
        );
        assert_eq!(bed.count(Counter::Restarted), 0);
    });
}

/// Runs tests concurrently, since they mostly wait.
fn together(tests: &[fn()]) {
    thread::scope(|scope| {
        let running: Vec<_> = tests.iter().map(|test| scope.spawn(test)).collect();
        for test in running {
            test.join().unwrap();
        }
    });
}

#[test]
fn failures_are_detected_and_packet_loss_is_tolerated() {
    together(&[|| a_life_of(3), || a_life_of(5), nobody_dies_of_ten_percent_loss]);
}

fn nobody_dies_of_ten_percent_loss() {
    network(|bed| {
        sh(
            "nft 'add table inet loss; add chain inet loss in { type filter hook input priority 0; }; \
            add rule inet loss in udp dport 7946 numgen random mod 100 < 10 counter drop'",
        );
        bed.start_all(5);
        bed.nodes[&3].set("late", "1").unwrap();
        bed.holds("all are alive", Duration::from_secs(6), |bed| {
            bed.nodes.values().all(|gossip| gossip.members().iter().all(|member| member.alive))
        });
        assert_eq!(bed.member(5, 3).unwrap().values["late"], "1");
        // Packet loss does not count as forged or malformed packets.
        assert_eq!(bed.count(Counter::Forged) + bed.count(Counter::Malformed), 0);
    });
}

#[test]
fn member_with_wrong_key_or_cluster_is_ignored() {
    network(|bed| {
        bed.start_all(2);
        let wrong = Keys { seal: Key { number: 1, secret: [9; 32] }, also: None };
        let unknown = Gossip::start(bed.config(3, &[1]), wrong).unwrap();
        let old = Gossip::start(bed.config(4, &[1]), keys(7, None)).unwrap();
        let other = Config { cluster: "other".into(), ..bed.config(5, &[1]) };
        let other = Gossip::start(other, keys(1, None)).unwrap();
        bed.wait("their packets are rejected", SOON, |bed| {
            let counters = bed.nodes[&1].counters();
            counters.get(Counter::Forged) >= 4 && counters.get(Counter::UnknownKey) >= 2
        });
        for gossip in [unknown, old, other] {
            assert_eq!(gossip.members().len(), 0);
        }
        assert!(bed.all_see_all());
    });
}

#[test]
fn key_rotation_keeps_all_members_alive() {
    network(|bed| {
        bed.start_all(3);
        let steps = [keys(1, Some(2)), keys(2, Some(1)), keys(2, Some(3)), keys(3, Some(2))];
        for (number, step) in steps.into_iter().enumerate() {
            for host in 1..=3 {
                bed.nodes[&host].rotate(step.clone());
                bed.holds("all are alive", Duration::from_millis(150), Bed::all_see_all);
            }
            // A member applies new keys before it sends values that were set after them.
            let number = number.to_string();
            for gossip in bed.nodes.values() {
                gossip.set("step", &number).unwrap();
            }
            let told = |member: &Member| member.values.get("step") == Some(&number);
            bed.wait("all have the keys in use", SOON, |bed| {
                bed.nodes.values().all(|gossip| gossip.members().iter().all(told))
            });
        }
        bed.nodes[&1].set("sealed", "with the third").unwrap();
        bed.wait("a value arrives", SOON, |bed| {
            bed.member(3, 1).unwrap().values.contains_key("sealed")
        });
        assert_eq!(bed.count(Counter::UnknownKey) + bed.count(Counter::Forged), 0);
        // A member that misses the next key is excluded: its messages cannot be decrypted.
        for host in [1, 2] {
            bed.nodes[&host].rotate(keys(4, None));
        }
        let refused = |bed: &Bed, more: u64| {
            [1, 2].iter().all(|host| {
                let counters = bed.nodes[host].counters();
                counters.get(Counter::UnknownKey) >= more
            })
        };
        bed.wait("both have changed the key", SOON, |bed| refused(bed, 1));
        bed.nodes[&3].set("sealed", "with an old one").unwrap();
        bed.wait("old-key packets are rejected", SOON, |bed| refused(bed, 4));
        assert!(!bed.member(1, 3).unwrap().values.contains_key("sealed"));
    });
}

#[test]
fn invalid_values_and_configs_are_rejected() {
    network(|bed| {
        bed.start(1);
        let gossip = &bed.nodes[&1];
        let long = "x".repeat(VALUE_BYTES_MAX + 1);
        assert_eq!(gossip.set("k", &long), Err(SetError::Value));
        assert_eq!(gossip.set("k", &long[1..]), Ok(()));
        assert_eq!(gossip.set("l", &long[1..]), Err(SetError::Full));
        assert_eq!(gossip.set("l", &long[..STATE_BYTES_MAX - VALUE_BYTES_MAX - 100]), Ok(()));
        for key in ["", "a b", "é", &"k".repeat(65)] {
            assert_eq!(gossip.set(key, "v"), Err(SetError::Key), "{key}");
        }
        for number in 0.. {
            match gossip.set(&format!("n{number}"), "") {
                Ok(()) => assert!(number < 32),
                Err(error) => {
                    assert_eq!((error, number), (SetError::Full, 29));
                    break;
                }
            }
        }
        let config = |change: &dyn Fn(&mut Config)| {
            let mut config = bed.config(2, &[1]);
            change(&mut config);
            Gossip::start(config, keys(1, None)).unwrap_err()
        };
        let taken = config(&|config| config.listen = address(1));
        assert!(matches!(taken, StartError::Listen { .. }), "{taken}");
        let nowhere = config(&|config| config.advertise = ([0, 0, 0, 0], 7946).into());
        assert!(matches!(nowhere, StartError::Config(_)), "{nowhere}");
        let nobody = config(&|config| config.node = "a b".into());
        assert!(matches!(nobody, StartError::Config(_)), "{nobody}");

        // A state of maximum size reaches another member in chunks.
        bed.start(2);
        bed.wait("the full state arrives", SOON, |bed| {
            bed.member(2, 1).is_some_and(|member| {
                member.values.len() == 32 && member.values["k"].len() == VALUE_BYTES_MAX
            })
        });
    });
}

#[test]
fn unadmitted_member_is_not_listed() {
    network(|bed| {
        bed.start_all(3);
        let only = |hosts: &[u8]| Nodes::Only(hosts.iter().copied().map(name).collect());
        bed.nodes[&1].admit(only(&[1, 2]));
        bed.wait("the member is removed", SOON, |bed| bed.member(1, 3).is_none());
        assert!(bed.member(1, 2).unwrap().alive && bed.member(2, 3).unwrap().alive);
        bed.nodes[&1].admit(only(&[1, 2, 3]));
        bed.wait("the member rejoins", SOON, Bed::all_see_all);
    });
}

#[test]
fn members_without_seeds_connect_when_given_addresses() {
    network(|bed| {
        for host in [1, 2] {
            let gossip = Gossip::start(bed.config(host, &[]), keys(1, None)).unwrap();
            gossip.set("host", &host.to_string()).unwrap();
            bed.nodes.insert(host, gossip);
        }
        bed.nodes[&2].call(vec![address(2), address(9), address(1)]);
        bed.wait("they see each other", SOON, Bed::all_see_all);
    });
}
