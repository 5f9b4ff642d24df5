//! Tests of root CA rotation, certificate renewal, gossip key rotation and clock skew.

use std::path::PathBuf;

use skep_host::peers::{self, DialError, Endpoint, ExpectedPeer};
use skep_host::pki::{Credentials, Trust};
use skep_model::protocol::peer::{Call, Refusal};

use crate::cluster::{Cluster, address};
use crate::node::Node;

/// Byte range of the first gossip key in the file, after the header and the key count.
const FIRST_KEY_RANGE: std::ops::Range<usize> = 21..53;

/// Returns the number of gossip keys and the key used for encryption.
pub(crate) fn gossip_keys(node: &Node) -> Option<(u8, Vec<u8>)> {
    let file = std::fs::read(node.data_root().join("node/gossip")).ok()?;
    Some((*file.get(FIRST_KEY_RANGE.start - 1)?, file.get(FIRST_KEY_RANGE)?.to_owned()))
}

fn certificate(node: &Node) -> Vec<u8> {
    std::fs::read(node.data_root().join("node/certificate")).expect("a certificate")
}

#[test]
fn root_rotation_completes_when_every_node_has_the_new_root() {
    let mut cluster = Cluster::new(4);
    let first = &cluster.nodes[0];
    let flags = ["--cert-expiry", "2h", "--dispatcher-heartbeat", "30s"];
    first.ok(&[&["init", "--advertise-addr", &address(0)], &flags[..]].concat());
    let info = first.ok(&["info"]);
    for line in ["Expiry Duration: 2 hours", "Heartbeat Period: 30 seconds"] {
        assert!(info.contains(line), "{info}");
    }
    for (n, role) in [(1, "manager"), (2, "worker")] {
        let token = first.ok(&["join-token", "-q", role]);
        cluster.nodes[n].ok(&["join", "--token", &token, &address(0)]);
        cluster.wait_state(0, n, "ready");
    }
    assert_eq!(first.ok(&["node", "ls", "--format", "{{.TLSStatus}}"]), "Ready\nReady\nReady");
    for issuer in ["CertIssuerSubject", "CertIssuerPublicKey"] {
        let value = first.api("/nodes")[0]["Description"]["TLSInfo"][issuer].clone();
        // A base64-encoded DER SEQUENCE starts with `M`.
        assert!(value.as_str().is_some_and(|it| it.starts_with('M')), "{issuer}: {value}");
    }
    first.ok(&["update", "--dispatcher-heartbeat", "10s"]);
    assert!(first.ok(&["info"]).contains("Heartbeat Period: 10 seconds"));
    let old_root = first.ok(&["ca"]);
    assert!(old_root.starts_with("-----BEGIN CERTIFICATE-----"), "{old_root}");
    let old_token = first.ok(&["join-token", "-q", "worker"]);
    let refused = first.fails(&["ca", "--cert-expiry", "1h"]);
    assert!(refused.err.contains("requires the `--rotate` flag"), "{refused:?}");
    let refused = first.fails(&["ca", "--rotate", "--cert-expiry", "59m"]);
    assert!(refused.err.contains("minimum certificate expiry time"), "{refused:?}");

    // An offline node delays the rotation and is not locked out.
    cluster.nodes[2].stop_daemon();
    let first = &cluster.nodes[0];
    first.ok(&["ca", "--rotate", "--detach", "--cert-expiry", "3h"]);
    let swarm = first.api("/swarm");
    assert_eq!(swarm["RootRotationInProgress"], true);
    assert_eq!(swarm["Spec"]["CAConfig"]["NodeCertExpiry"], 3_u64 * 3_600_000_000_000);
    cluster.nodes[2].start_daemon();
    let first = &cluster.nodes[0];
    first.wait("the rotation completes", || {
        (first.api("/swarm")["RootRotationInProgress"] != true).then_some(())
    });
    let new_root = first.ok(&["ca"]);
    assert!(new_root.starts_with("-----BEGIN CERTIFICATE-----") && new_root != old_root);
    for n in 1..3 {
        cluster.wait_state(0, n, "ready");
    }
    cluster.nodes[1].wait("the other manager serves", || {
        (cluster.nodes[1].skep(&["node", "ls"]).code == 0).then_some(())
    });
    let refused = cluster.nodes[3].fails(&["join", "--token", &old_token, &address(0)]);
    assert!(refused.err.contains("the join token is not for the swarm"), "{refused:?}");
    let token = first.ok(&["join-token", "-q", "worker"]);
    cluster.nodes[3].ok(&["join", "--token", &token, &address(0)]);
    cluster.wait_state(0, 3, "ready");
    // Rotate again, this time waiting for completion.
    let third_root = cluster.nodes[1].ok(&["ca", "--rotate", "-q"]);
    assert!(third_root.starts_with("-----BEGIN CERTIFICATE-----") && third_root != new_root);
}

#[test]
fn gossip_key_rotates_when_a_node_is_removed() {
    let cluster = Cluster::swarm(&["worker", "worker"]);
    let [first, second, third] = &cluster.nodes[..] else { panic!("three nodes") };
    let before = second.wait("keys", || gossip_keys(second));
    assert_eq!(first.wait("keys", || gossip_keys(first)), before);
    let id = cluster.id(2);
    third.ok(&["leave"]);
    cluster.wait_state(0, 2, "down");
    first.ok(&["node", "rm", &id]);
    for node in [first, second] {
        node.wait("another key", || {
            let (count, key) = gossip_keys(node)?;
            (count == 1 && key != before.1).then_some(())
        });
    }
    assert_eq!(gossip_keys(first), gossip_keys(second));
}

#[test]
fn gossip_key_rotates_every_twelve_hours() {
    let (clocks, nodes) = Clocks::new(2, "key");
    let mut cluster = Cluster::from_nodes(nodes);
    cluster.nodes[0].ok(&["init", "--advertise-addr", &address(0)]);
    join(&cluster, 1, "worker");
    let second = &cluster.nodes[1];
    let before = second.wait("keys", || gossip_keys(second));
    cluster.nodes[1].stop_daemon();
    cluster.nodes[0].stop_daemon();
    for (n, node) in cluster.nodes.iter_mut().enumerate() {
        clocks.set_secs(n, 13 * 3_600);
        node.start_daemon();
    }
    let [first, second] = &cluster.nodes[..] else { panic!("two nodes") };
    for node in [first, second] {
        node.wait("another key", || {
            let (count, key) = gossip_keys(node)?;
            (count == 1 && key != before.1).then_some(())
        });
    }
    assert_eq!(gossip_keys(first), gossip_keys(second));
}

/// Per-node clock offsets, set through files.
pub(crate) struct Clocks {
    files: Vec<PathBuf>,
}

impl Clocks {
    pub(crate) fn new(count: usize, label: &str) -> (Self, Vec<Node>) {
        let name = |n| format!("skep-clock-{}-{label}-{n}", std::process::id());
        let files: Vec<_> = (0..count).map(|n| std::env::temp_dir().join(name(n))).collect();
        let start = |file: &PathBuf| {
            std::fs::write(file, "0").expect("clock");
            Node::start_with(&["--clock-offset", &file.display().to_string()])
        };
        let nodes = files.iter().map(start).collect();
        (Self { files }, nodes)
    }

    pub(crate) fn set(&self, n: usize, days: i64) {
        self.set_secs(n, days * 86_400);
    }

    pub(crate) fn set_secs(&self, n: usize, secs: i64) {
        // Rename, so that the clock changes atomically.
        let file = &self.files[n];
        let new = file.with_extension("new");
        std::fs::write(&new, secs.to_string()).expect("clock");
        std::fs::rename(&new, file).expect("clock");
    }
}

impl Drop for Clocks {
    fn drop(&mut self) {
        for file in &self.files {
            drop(std::fs::remove_file(file));
        }
    }
}

/// An offset in days that reaches back before 1970.
const TO_1970: i64 = -40_000;

fn join(cluster: &Cluster, n: usize, role: &str) {
    let token = cluster.nodes[0].ok(&["join-token", "-q", role]);
    cluster.nodes[n].ok(&["join", "--token", &token, &address(0)]);
    cluster.wait_state(0, n, "ready");
}

#[test]
fn clocks_in_1970_at_init_and_at_join() {
    let (clocks, nodes) = Clocks::new(3, "1970");
    let cluster = Cluster::from_nodes(nodes);
    clocks.set(0, TO_1970);
    cluster.nodes[0].ok(&["init", "--advertise-addr", &address(0)]);
    join(&cluster, 1, "worker");
    clocks.set(2, TO_1970);
    join(&cluster, 2, "worker");
    // Correcting the manager's clock does not invalidate the certificates it issued.
    let before = certificate(&cluster.nodes[1]);
    clocks.set(0, 0);
    cluster.nodes[1].wait("the certificate is reissued", || {
        (certificate(&cluster.nodes[1]) != before).then_some(())
    });
    for n in 1..3 {
        cluster.wait_state(0, n, "ready");
    }
    let create =
        ["service", "create", "--detach", "--name", "web", "--mode", "global", "skep/hello"];
    cluster.nodes[0].ok(&create);
    cluster.nodes[0].wait_running("web", 3);
}

#[test]
fn node_offline_for_120_days_renews_and_serves() {
    let (clocks, nodes) = Clocks::new(3, "120");
    let mut cluster = Cluster::from_nodes(nodes);
    cluster.nodes[0].ok(&["init", "--advertise-addr", &address(0)]);
    join(&cluster, 1, "manager");
    join(&cluster, 2, "worker");
    // All nodes were offline for so long that every certificate has expired.
    let before: Vec<_> = cluster.nodes.iter().map(certificate).collect();
    for n in [2, 1, 0] {
        cluster.nodes[n].stop_daemon();
        clocks.set(n, 120);
    }
    for node in &mut cluster.nodes {
        node.start_daemon();
    }
    for (n, before) in before.iter().enumerate() {
        cluster.wait_state(0, n, "ready");
        let node = &cluster.nodes[n];
        node.wait("the certificate is renewed", || (certificate(node) != *before).then_some(()));
    }
    let create =
        ["service", "create", "--detach", "--name", "web", "--mode", "global", "skep/hello"];
    cluster.nodes[1].ok(&create);
    cluster.nodes[0].wait_running("web", 3);
}

#[test]
fn a_clock_that_goes_14_years_ahead_and_comes_back() {
    let (clocks, nodes) = Clocks::new(3, "14y");
    let mut cluster = Cluster::from_nodes(nodes);
    cluster.nodes[0].ok(&["init", "--advertise-addr", &address(0)]);
    join(&cluster, 1, "worker");
    for days in [14 * 365, 0] {
        let before = certificate(&cluster.nodes[1]);
        clocks.set(0, days);
        cluster.nodes[1].wait("the certificate is reissued", || {
            (certificate(&cluster.nodes[1]) != before).then_some(())
        });
        cluster.nodes[1].stop_daemon();
        cluster.nodes[1].start_daemon();
        cluster.wait_state(0, 1, "ready");
    }
    join(&cluster, 2, "worker");
    // The same jump on a worker: its certificate appears long expired, but it may still renew it.
    cluster.nodes[2].stop_daemon();
    clocks.set(2, 14 * 365);
    cluster.nodes[2].start_daemon();
    cluster.wait_state(0, 2, "ready");
    clocks.set(2, 0);
    cluster.nodes[2].stop_daemon();
    cluster.nodes[2].start_daemon();
    cluster.wait_state(0, 2, "ready");
}

#[test]
fn certificate_is_renewed_between_half_life_and_expiry() {
    let (clocks, nodes) = Clocks::new(2, "life");
    let mut cluster = Cluster::from_nodes(nodes);
    cluster.nodes[0].ok(&["init", "--advertise-addr", &address(0)]);
    assert_eq!(cluster.nodes[0].ok(&["update", "--cert-expiry", "1h"]), "Swarm updated.");
    let refused = cluster.nodes[0].fails(&["swarm", "update", "--cert-expiry", "59m"]);
    assert!(refused.err.contains("minimum certificate expiry time"), "{refused:?}");
    cluster.nodes[0].ok(&["swarm", "update", "--rebalance"]);
    cluster.nodes[0].ok(&["swarm", "update", "--task-history-limit", "3"]);
    let spec = cluster.nodes[0].api("/swarm")["Spec"].clone();
    assert_eq!(spec["CAConfig"]["NodeCertExpiry"], 3_600_000_000_000_u64);
    assert_eq!(spec["Orchestration"]["TaskHistoryRetentionLimit"], 3);
    assert_eq!(spec["Orchestration"]["Rebalance"], true);
    join(&cluster, 1, "worker");
    let first = certificate(&cluster.nodes[1]);
    for (minutes, renewed) in [(28, false), (50, true)] {
        for n in 0..2 {
            clocks.set_secs(n, minutes * 60);
        }
        // The node checks for renewal at startup and every ten minutes.
        cluster.nodes[1].stop_daemon();
        cluster.nodes[1].start_daemon();
        cluster.wait_state(0, 1, "ready");
        let node = &cluster.nodes[1];
        if renewed {
            node.wait("the certificate is renewed", || (certificate(node) != first).then_some(()));
        } else {
            assert!(certificate(node) == first, "after {minutes} minutes of 60");
        }
    }
}

/// Dials node 2 from node 1 with `credentials` and returns the outcome.
fn dial_worker(cluster: &Cluster, credentials: &Credentials, call: Call) -> Result<(), DialError> {
    let namespace = std::fs::File::open(format!("/run/netns/{}", cluster.nodes[1].netns)).unwrap();
    let target = format!("{}:2377", address(2)).parse().unwrap();
    let expected = ExpectedPeer::Member(cluster.id(2).parse().unwrap());
    let trust = Trust::new(credentials.roots().to_vec()).unwrap();
    let endpoint = Endpoint::new(credentials, trust, peers::Clocks::default()).unwrap();
    let dial = move || {
        nix::sched::setns(namespace, nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
        smol::block_on(endpoint.dial(target, expected, call)).map(drop)
    };
    std::thread::spawn(dial).join().unwrap()
}

#[test]
fn demoted_manager_cannot_request_logs_or_exec_with_its_old_certificate() {
    let cluster = Cluster::swarm(&["manager", "worker"]);
    let second = &cluster.nodes[1];
    let old = Credentials::read(&second.data_root(), None).unwrap().unwrap();
    for call in [Call::Logs, Call::Exec] {
        second.wait("a manager is authorized", || dial_worker(&cluster, &old, call).ok());
    }
    cluster.nodes[0].ok(&["node", "demote", &cluster.id(1)]);
    for call in [Call::Logs, Call::Exec] {
        let refused = || match dial_worker(&cluster, &old, call) {
            Err(DialError::Refused { refusal: Refusal::ManagerNeeded, .. }) => Some(()),
            Ok(()) => None,
            Err(other) => panic!("{call:?}: {other}"),
        };
        second.wait("the demoted node is refused", refused);
    }
}
