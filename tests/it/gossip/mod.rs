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
use skep_host::gossip::{
    AdmittedNodes, Config, Counter, Gossip, Key, Keys, Member, STATE_BYTES_MAX, SetError,
    StartError, VALUE_BYTES_MAX,
};
use skep_os::clock::Clock;

mod hostile;

const CLUSTER: &str = "swarm";
/// Time for all members to detect a failure: up to 4 s with the detector's settings, plus a margin
/// for host load.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for anything else that takes a few 500 ms rounds, even on a busy host.
const TIMEOUT: Duration = Duration::from_secs(30);

struct GossipCluster {
    dir: PathBuf,
    clock: Clock,
    nodes: BTreeMap<u8, Gossip>,
}

impl Drop for GossipCluster {
    fn drop(&mut self) {
        self.nodes.clear();
        fs::remove_dir_all(&self.dir).unwrap();
    }
}

/// Runs the test in its own network namespace.
fn in_netns(test: impl FnOnce(&mut GossipCluster) + Send) {
    static NUMBER: AtomicU32 = AtomicU32::new(0);
    assert!(nix::unistd::geteuid().is_root(), "the integration tests need root");
    let number = NUMBER.fetch_add(1, Ordering::Relaxed);
    let name = format!("skep-gossip-{}-{number}", std::process::id());
    let dir = std::env::temp_dir().join(name);
    fs::create_dir_all(&dir).unwrap();
    let mut cluster = GossipCluster { dir, clock: Clock::new(), nodes: BTreeMap::new() };
    thread::scope(|scope| {
        let run = scope.spawn(|| {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            sh("ip link set lo up");
            test(&mut cluster);
            drop(cluster);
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
    Keys { primary: key(seal), secondary: also.map(key) }
}

fn address(host: u8) -> SocketAddr {
    ([127, 0, 0, host], 7946).into()
}

fn name(host: u8) -> String {
    format!("node{host}")
}

impl GossipCluster {
    fn config(&self, host: u8, seeds: &[u8]) -> Config {
        Config {
            node: name(host),
            cluster: CLUSTER.into(),
            listen: address(host),
            advertise: address(host),
            seeds: seeds.iter().copied().map(address).collect(),
            state_dir: self.dir.join(name(host)),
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
        self.wait("membership converges", TIMEOUT, Self::is_converged);
    }

    fn is_converged(&self) -> bool {
        self.nodes.iter().all(|(host, gossip)| {
            let members = gossip.members();
            let others = self.nodes.keys().filter(|other| *other != host);
            let expected: Vec<_> = others.map(|other| (name(*other), true)).collect();
            let summarize = |member: &Member| {
                let value = member
                    .values
                    .get("host")
                    .is_some_and(|host| member.node.ends_with(host.as_str()));
                (member.node.clone(), member.alive && value)
            };
            members.iter().map(summarize).collect::<Vec<_>>() == expected
        })
    }

    fn member(&self, observer: u8, node: u8) -> Option<Member> {
        self.nodes[&observer].members().iter().find(|member| member.node == name(node)).cloned()
    }

    fn count(&self, counter: Counter) -> u64 {
        self.nodes.values().map(|gossip| gossip.counters().get(counter)).sum()
    }

    #[track_caller]
    fn wait(&self, description: &str, limit: Duration, done: impl Fn(&Self) -> bool) -> Duration {
        let start = Instant::now();
        while !done(self) {
            if start.elapsed() > limit {
                for (host, gossip) in &self.nodes {
                    eprintln!("{host}: {:#?} {:?}", gossip.members(), gossip.counters());
                }
                panic!("not within {limit:?}: {description}");
            }
            thread::sleep(Duration::from_millis(10));
        }
        start.elapsed()
    }

    /// Asserts that the condition holds throughout `span`.
    #[track_caller]
    fn assert_holds(&self, description: &str, span: Duration, condition: impl Fn(&Self) -> bool) {
        let start = Instant::now();
        while start.elapsed() < span {
            assert!(condition(self), "{description} after {:?}", start.elapsed());
            thread::sleep(Duration::from_millis(10));
        }
    }
}

fn check_member_lifecycle(count: u8) {
    in_netns(|cluster| {
        cluster.start_all(count);
        assert_eq!(cluster.member(1, 2).unwrap().generation, 1);

        // Setting, changing and removing a value propagates to all members and notifies
        // subscribers.
        let changes = cluster.nodes[&1].changes();
        while changes.try_recv().is_ok() {}
        cluster.nodes[&count].set("load", "7").unwrap();
        let has_load = |value: Option<&str>| {
            let value = value.map(str::to_owned);
            move |cluster: &GossipCluster| {
                let others = cluster.nodes.keys().filter(|host| **host != count);
                others.copied().all(|observer| {
                    cluster.member(observer, count).unwrap().values.get("load").cloned() == value
                })
            }
        };
        cluster.wait("the value propagates", TIMEOUT, has_load(Some("7")));
        // The value becomes visible slightly before the notification.
        cluster.wait("the subscriber is notified", TIMEOUT, |_| changes.try_recv().is_ok());
        cluster.nodes[&count].set("load", "8").unwrap();
        cluster.wait("the update propagates", TIMEOUT, has_load(Some("8")));
        cluster.nodes[&count].remove("load");
        cluster.wait("the removal propagates", TIMEOUT, has_load(None));

        // All members detect a stopped member. Its heartbeat stops while a live member's advances.
        cluster.nodes.remove(&2).unwrap().stop();
        cluster.wait("the failure is detected", DETECTION_TIMEOUT, |cluster| {
            cluster.nodes.keys().all(|observer| !cluster.member(*observer, 2).unwrap().alive)
        });
        let last_heartbeats = |cluster: &GossipCluster| -> Vec<_> {
            cluster
                .nodes
                .keys()
                .map(|observer| cluster.member(*observer, 2).unwrap().last_seen.unwrap())
                .collect()
        };
        let live_heartbeat =
            |cluster: &GossipCluster| cluster.member(1, 3).unwrap().last_seen.unwrap();
        let (last, before) = (last_heartbeats(cluster), live_heartbeat(cluster));
        thread::sleep(Duration::from_secs(1));
        assert_eq!(last_heartbeats(cluster), last, "a dead member's heartbeat advanced");
        cluster.wait("a live member's heartbeat advances", TIMEOUT, |cluster| {
            live_heartbeat(cluster) > before
        });

        // The member rejoins with a new generation and is listed once.
        cluster.start(2);
        cluster.wait("the member rejoins", TIMEOUT, GossipCluster::is_converged);
        assert!(
            cluster
                .nodes
                .keys()
                .filter(|observer| **observer != 2)
                .all(|observer| { cluster.member(*observer, 2).unwrap().generation == 2 })
        );
        assert_eq!(cluster.count(Counter::Restarted), 0);
    });
}

/// Runs tests concurrently, since they mostly wait.
fn run_concurrently(tests: &[fn()]) {
    thread::scope(|scope| {
        let running: Vec<_> = tests.iter().map(|test| scope.spawn(test)).collect();
        for test in running {
            test.join().unwrap();
        }
    });
}

#[test]
fn failures_are_detected_and_packet_loss_is_tolerated() {
    run_concurrently(&[
        || check_member_lifecycle(3),
        || check_member_lifecycle(5),
        check_ten_percent_loss_is_tolerated,
    ]);
}

fn check_ten_percent_loss_is_tolerated() {
    in_netns(|cluster| {
        sh(
            "nft 'add table inet loss; add chain inet loss in { type filter hook input priority 0; }; \
            add rule inet loss in udp dport 7946 numgen random mod 100 < 10 counter drop'",
        );
        cluster.start_all(5);
        cluster.nodes[&3].set("late", "1").unwrap();
        cluster.assert_holds("all are alive", Duration::from_secs(6), |cluster| {
            cluster.nodes.values().all(|gossip| gossip.members().iter().all(|member| member.alive))
        });
        assert_eq!(cluster.member(5, 3).unwrap().values["late"], "1");
        // Packet loss does not count as forged or malformed packets.
        assert_eq!(cluster.count(Counter::Forged) + cluster.count(Counter::Malformed), 0);
    });
}

#[test]
fn member_with_wrong_key_or_cluster_is_ignored() {
    in_netns(|cluster| {
        cluster.start_all(2);
        let wrong = Keys { primary: Key { number: 1, secret: [9; 32] }, secondary: None };
        let unknown = Gossip::start(cluster.config(3, &[1]), wrong).unwrap();
        let old = Gossip::start(cluster.config(4, &[1]), keys(7, None)).unwrap();
        let other = Config { cluster: "other".into(), ..cluster.config(5, &[1]) };
        let other = Gossip::start(other, keys(1, None)).unwrap();
        cluster.wait("their packets are rejected", TIMEOUT, |cluster| {
            let counters = cluster.nodes[&1].counters();
            counters.get(Counter::Forged) >= 4 && counters.get(Counter::UnknownKey) >= 2
        });
        for gossip in [unknown, old, other] {
            assert_eq!(gossip.members().len(), 0);
        }
        assert!(cluster.is_converged());
    });
}

#[test]
fn key_rotation_keeps_all_members_alive() {
    in_netns(|cluster| {
        cluster.start_all(3);
        let steps = [keys(1, Some(2)), keys(2, Some(1)), keys(2, Some(3)), keys(3, Some(2))];
        for (number, step) in steps.into_iter().enumerate() {
            for host in 1..=3 {
                cluster.nodes[&host].rotate(step.clone());
                cluster.assert_holds(
                    "all are alive",
                    Duration::from_millis(150),
                    GossipCluster::is_converged,
                );
            }
            // A member applies new keys before it sends values that were set after them.
            let number = number.to_string();
            for gossip in cluster.nodes.values() {
                gossip.set("step", &number).unwrap();
            }
            let has_step = |member: &Member| member.values.get("step") == Some(&number);
            cluster.wait("all have the keys in use", TIMEOUT, |cluster| {
                cluster.nodes.values().all(|gossip| gossip.members().iter().all(has_step))
            });
        }
        cluster.nodes[&1].set("sealed", "with the third").unwrap();
        cluster.wait("a value arrives", TIMEOUT, |cluster| {
            cluster.member(3, 1).unwrap().values.contains_key("sealed")
        });
        assert_eq!(cluster.count(Counter::UnknownKey) + cluster.count(Counter::Forged), 0);
        // A member that misses the next key is excluded: its messages cannot be decrypted.
        for host in [1, 2] {
            cluster.nodes[&host].rotate(keys(4, None));
        }
        let refused = |cluster: &GossipCluster, more: u64| {
            [1, 2].iter().all(|host| {
                let counters = cluster.nodes[host].counters();
                counters.get(Counter::UnknownKey) >= more
            })
        };
        cluster.wait("both have changed the key", TIMEOUT, |cluster| refused(cluster, 1));
        cluster.nodes[&3].set("sealed", "with an old one").unwrap();
        cluster.wait("old-key packets are rejected", TIMEOUT, |cluster| refused(cluster, 4));
        assert!(!cluster.member(1, 3).unwrap().values.contains_key("sealed"));
    });
}

#[test]
fn invalid_values_and_configs_are_rejected() {
    in_netns(|cluster| {
        cluster.start(1);
        let gossip = &cluster.nodes[&1];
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
            let mut config = cluster.config(2, &[1]);
            change(&mut config);
            Gossip::start(config, keys(1, None)).unwrap_err()
        };
        let port_in_use = config(&|config| config.listen = address(1));
        assert!(matches!(port_in_use, StartError::Listen { .. }), "{port_in_use}");
        let bad_address = config(&|config| config.advertise = ([0, 0, 0, 0], 7946).into());
        assert!(matches!(bad_address, StartError::Config(_)), "{bad_address}");
        let bad_name = config(&|config| config.node = "a b".into());
        assert!(matches!(bad_name, StartError::Config(_)), "{bad_name}");

        // A state of maximum size reaches another member in chunks.
        cluster.start(2);
        cluster.wait("the full state arrives", TIMEOUT, |cluster| {
            cluster.member(2, 1).is_some_and(|member| {
                member.values.len() == 32 && member.values["k"].len() == VALUE_BYTES_MAX
            })
        });
    });
}

#[test]
fn unadmitted_member_is_not_listed() {
    in_netns(|cluster| {
        cluster.start_all(3);
        let only = |hosts: &[u8]| AdmittedNodes::Only(hosts.iter().copied().map(name).collect());
        cluster.nodes[&1].admit(only(&[1, 2]));
        cluster.wait("the member is removed", TIMEOUT, |cluster| cluster.member(1, 3).is_none());
        assert!(cluster.member(1, 2).unwrap().alive && cluster.member(2, 3).unwrap().alive);
        cluster.nodes[&1].admit(only(&[1, 2, 3]));
        cluster.wait("the member rejoins", TIMEOUT, GossipCluster::is_converged);
    });
}

#[test]
fn members_without_seeds_connect_when_given_addresses() {
    in_netns(|cluster| {
        for host in [1, 2] {
            let gossip = Gossip::start(cluster.config(host, &[]), keys(1, None)).unwrap();
            gossip.set("host", &host.to_string()).unwrap();
            cluster.nodes.insert(host, gossip);
        }
        cluster.nodes[&2].set_seeds(vec![address(2), address(9), address(1)]);
        cluster.wait("they see each other", TIMEOUT, GossipCluster::is_converged);
    });
}
