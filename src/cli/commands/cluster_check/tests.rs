//! Table tests of the evaluation: each case changes a healthy cluster and lists the rows it expects.

use expect_test::expect;
use skep_model::engine::diagnosis::{
    GOSSIP, KIND_DISK, KIND_MEMORY_LIMIT, KIND_NETWORK, KIND_PORT, NameServerProbe, PortProbe,
    REFUSED, RPC, TUNNEL,
};
use skep_model::error_code::ErrorCode;

use super::evaluate::evaluate;
use super::*;

struct Fixture {
    cluster: Membership,
    nodes: Vec<CheckedNode>,
}

impl Fixture {
    /// Healthy nodes `n0`, `n1`, …, of which the first is the manager.
    fn new(count: usize) -> Self {
        let node = |index: usize| {
            let probes = |to: usize| {
                [(RPC, 2377), (GOSSIP, 7946), (TUNNEL, 7947)].map(|(purpose, port)| PortProbe {
                    node: to.to_string(),
                    purpose: purpose.to_owned(),
                    port,
                    ..PortProbe::default()
                })
            };
            let probes = NodeProbes {
                rpc_port: 2377,
                needs_proxy: true,
                firewall: String::new(),
                is_ipv6_only: false,
                ports: (0..count).filter(|to| *to != index).flat_map(probes).collect(),
                name_servers: vec![NameServerProbe { addr: "10.0.0.1".into(), error: "".into() }],
            };
            let member = Member {
                hostname: format!("n{index}"),
                id: index.to_string(),
                is_manager: index == 0,
                is_local: index == 0,
                version: "0.10.0".to_owned(),
                feature_level: 6,
                ..Member::default()
            };
            let usage = NodeUsage { disk_available: 5_000_000_000, ..NodeUsage::default() };
            let report = Report { probes, usage, ..Report::default() };
            CheckedNode { name: format!("n{index}"), member, report: Ok(report) }
        };
        let cluster = Membership { has_quorum: true, feature_level: 6, ..Membership::default() };
        Self { cluster, nodes: (0..count).map(node).collect() }
    }

    fn report(&mut self, index: usize) -> &mut Report {
        self.nodes[index].report.as_mut().unwrap()
    }

    /// Fails the probes of the pairs that `is_cut` selects.
    fn cut(&mut self, purpose: &str, error: &str, is_cut: fn(usize, usize) -> bool) {
        for from in 0..self.nodes.len() {
            for probe in &mut self.report(from).probes.ports {
                if probe.purpose == purpose && is_cut(from, probe.node.parse().unwrap()) {
                    (probe.error, probe.refused) = (error.to_owned(), error == REFUSED);
                }
            }
        }
    }

    fn clock(&mut self, index: usize, secs: i64, error_secs: i64) {
        self.report(index).clock =
            ClockSample { micros: secs * 1_000_000, error: error_secs * 1_000_000 };
    }

    fn warn(&mut self, index: usize, kind: &str, text: &str) {
        self.report(index).warnings.push(Warning::new(kind, text.to_owned()));
    }

    fn render(&self) -> String {
        evaluate(&self.cluster, &self.nodes).render()
    }
}

/// The number of nodes, the change, and the start of each row that is not `ok`.
type Case = (usize, fn(&mut Fixture), &'static [&'static str]);

fn assert_cases(cases: &[Case]) {
    for (count, change, expected) in cases {
        let mut fixture = Fixture::new(*count);
        change(&mut fixture);
        let text = fixture.render();
        let rows = text.lines().skip(1).take_while(|line| !line.is_empty());
        let rows = rows.filter(|row| !row.starts_with(' ') && !row.contains("  ok  "));
        let rows: Vec<_> =
            rows.map(|it| it.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
        assert_eq!(rows.len(), expected.len(), "{expected:?}\n{text}");
        for (row, start) in rows.iter().zip(*expected) {
            assert!(row.starts_with(start), "{start}\n{text}");
        }
        let has_failed = expected.iter().any(|row| row.contains("FAILED"));
        assert_eq!(text.contains("No check failed"), !has_failed, "{text}");
    }
}

#[test]
fn output_has_a_row_for_each_check_and_a_remedy_for_a_failure() {
    let mut fixture = Fixture::new(3);
    fixture.cut(TUNNEL, NO_RESPONSE, |_, to| to == 2);
    expect![[r#"
        CHECK             RESULT    DETAIL
        quorum            ok        the cluster has a leader; 1 of 1 managers respond
        nodes             ok        3 nodes checked
        versions          ok        0.10.0 on 3 nodes, feature level 6
        port 2377/tcp     ok        open on 3 nodes
        port 7946/udp     ok        open on 3 nodes
        port 7947/tcp     FAILED    n2: no other node reaches 7947/tcp: no response
                                    -> Allow 7947/tcp in the firewalls of both ends and between them, for example with 'ufw allow 7947/tcp'.
        clocks            ok        3 nodes within 5 s of the median
        disk space        ok        n0 has the least: 5GB free
        DNS               ok        the name servers of 3 nodes respond
        published ports   ok        none refused on 3 nodes
        node warnings     ok        none on 3 nodes

        Found 1 problem.
    "#]]
    .assert_eq(&fixture.render());
}

#[test]
fn failed_pairs_are_grouped() {
    assert_cases(&[
        (50, |_| {}, &[]),
        (1, |_| {}, &[]),
        (
            50,
            |it| it.cut(GOSSIP, NO_RESPONSE, |_, _| true),
            &["port 7946/udp FAILED all 50 nodes: no other node reaches 7946/udp: no response"],
        ),
        (
            50,
            |it| it.cut(TUNNEL, REFUSED, |_, to| to == 7 || to == 9),
            &["port 7947/tcp FAILED n7, n9: no other node reaches 7947/tcp: connection refused"],
        ),
        (
            50,
            |it| it.cut(RPC, NO_RESPONSE, |from, _| from == 7 || from == 9),
            &["port 2377/tcp FAILED n7, n9: cannot reach 2377/tcp on any other node: no"],
        ),
        (
            4,
            |it| it.cut(RPC, NO_RESPONSE, |from, to| (from < 2) != (to < 2)),
            &[
                "port 2377/tcp FAILED n0, n1: cannot reach 2377/tcp on n2, n3:",
                "port 2377/tcp FAILED n2, n3: cannot reach 2377/tcp on n0, n1:",
            ],
        ),
        (
            2,
            |it| it.cut(GOSSIP, NO_RESPONSE, |from, _| from == 1),
            &["port 7946/udp FAILED n1: cannot reach 7946/udp on n0:"],
        ),
    ]);
}

#[test]
fn port_that_was_not_tested_does_not_pass() {
    fn no_proxy(fixture: &mut Fixture, error: &str) {
        fixture.report(1).probes.needs_proxy = false;
        fixture.cut(TUNNEL, error, |_, to| to == 1);
    }
    assert_cases(&[
        (3, |it| no_proxy(it, REFUSED), &["port 7947/tcp not checked n1: no proxy listens yet"]),
        (3, |it| no_proxy(it, NO_RESPONSE), &["port 7947/tcp FAILED n1: no other node reaches"]),
        (3, |it| no_proxy(it, ""), &["port 7947/tcp FAILED n1: no proxy runs yet, but another"]),
        (
            3,
            |it| it.report(2).probes.ports.retain(|probe| probe.purpose != GOSSIP),
            &["port 7946/udp not checked n2:"],
        ),
        (3, |it| it.report(2).probes.rpc_port = 2378, &["port 2377/tcp not checked n0, n1:"]),
    ]);
}

#[test]
fn outbound_only_worker_needs_only_tcp_to_the_managers() {
    fn behind_nat(fixture: &mut Fixture) {
        fixture.nodes[2].member.is_outbound_only = true;
        for purpose in [RPC, GOSSIP, TUNNEL] {
            fixture.cut(purpose, NO_RESPONSE, |from, to| to == 2 || (from, to) == (2, 1));
        }
        fixture.cut(GOSSIP, NO_RESPONSE, |from, _| from == 2);
    }
    assert_cases(&[
        (3, behind_nat, &["nodes info n2: outbound-only"]),
        (
            3,
            |it| {
                behind_nat(it);
                (it.report(2).probes, it.report(2).skips_probes) = (NodeProbes::default(), true);
                it.warn(2, KIND_NETWORK, "no route; run 'ip route'");
            },
            &["nodes info n2: outbound-only", "nodes info n2: metered", "node warnings FAILED n2"],
        ),
        (
            3,
            |it| {
                behind_nat(it);
                it.cut(TUNNEL, NO_RESPONSE, |from, _| from == 2);
            },
            &["nodes info n2:", "port 7947/tcp FAILED n2: cannot reach 7947/tcp on n0:"],
        ),
    ]);
}

#[test]
fn clocks_are_compared_with_the_median_and_allow_for_the_round_trip() {
    assert_cases(&[
        (3, |it| it.clock(1, 4, 0), &[]),
        (3, |it| it.clock(1, -90, 1), &["clocks FAILED n1 (1m30s behind):"]),
        (3, |it| it.clock(0, 90, 0), &["clocks FAILED n0 (1m30s ahead):"]),
        (2, |it| it.clock(0, 90, 0), &["clocks FAILED n1 (1m30s behind):"]),
        (2, |it| it.clock(1, 90, 0), &["clocks FAILED n1 (1m30s ahead):"]),
        (3, |it| it.clock(1, 6, 3), &["clocks not checked n1:"]),
        (3, |it| it.clock(1, 4, 3), &["clocks not checked n1:"]),
    ]);
}

#[test]
fn nodes_without_results_and_versions() {
    fn stop(fixture: &mut Fixture, is_down: bool) {
        fixture.nodes[1].report = Err(Unchecked::Unreachable("timeout".to_owned()));
        fixture.nodes[1].member.is_down = is_down;
    }
    assert_cases(&[
        (3, |it| stop(it, true), &["nodes FAILED n1: down, so nothing was checked"]),
        (3, |it| stop(it, false), &["nodes FAILED n1: unreachable from this manager"]),
        (3, |it| it.nodes[1].member.is_down = true, &["nodes FAILED n1: down, although"]),
        (
            3,
            |it| {
                stop(it, true);
                (it.cluster.has_quorum, it.nodes[1].member.is_manager) = (false, true);
                it.clock(2, 60, 0);
            },
            &[
                "quorum FAILED this manager knows no leader; 1 of 2 managers respond, and 2 are",
                "nodes FAILED n1: unreachable",
                "clocks FAILED n2",
            ],
        ),
        (
            3,
            |it| {
                it.nodes[1].member.version = "0.9.0".to_owned();
                (it.cluster.feature_level, it.nodes[1].member.feature_level) = (5, 5);
            },
            &["versions FAILED n1: version 0.9.0,"],
        ),
        (
            3,
            |it| it.cluster.service_warnings = vec!["held: run 'skep service rm a'".into()],
            &["services FAILED held"],
        ),
        (
            3,
            |it| it.nodes[1].member.version = "0.10.0-rc1".to_owned(),
            &["versions FAILED n1: version 0.10.0-rc1, while other nodes have 0.10.0"],
        ),
        (3, |it| it.cluster.feature_level = 5, &["versions warning the cluster is at feature"]),
    ]);
}

#[test]
fn an_unreachable_node_may_have_been_replaced_by_one_of_its_name() {
    let mut fixture = Fixture::new(3);
    fixture.nodes[1].report = Err(Unchecked::Unreachable("timeout".to_owned()));
    let removal = format!("'skep node rm {}'", fixture.nodes[1].member.id);
    assert!(!fixture.render().contains(&removal));
    fixture.nodes[2].member.hostname = "n1".to_owned();
    assert!(fixture.render().contains(&removal), "{}", fixture.render());
}

#[test]
fn a_manager_is_demoted_before_its_removal() {
    let mut fixture = Fixture::new(4);
    for node in &mut fixture.nodes[1..3] {
        (node.report, node.member.is_down) = (Err(Unchecked::Unreachable(String::new())), true);
    }
    fixture.nodes[2].member.is_manager = true;
    let text = fixture.render();
    assert!(text.contains("node with 'skep node rm NODE'."), "{text}");
    assert!(text.contains("with 'skep node demote NODE' and then 'skep node rm NODE'."), "{text}");
    fixture.cluster.replaces_managers = true;
    let text = fixture.render();
    assert!(text.contains("boot a fresh machine") && !text.contains("node demote"), "{text}");
    fixture.nodes[3].member.hostname = "n2".to_owned();
    let text = fixture.render();
    assert!(text.contains("run 'skep node demote 2' and then 'skep node rm 2'."), "{text}");
    fixture.cluster.has_quorum = false;
    assert!(!fixture.render().contains("node rm"), "{}", fixture.render());
}

#[test]
fn a_small_path_mtu_is_not_blamed_on_a_firewall() {
    for (has_quorum, is_down, responds) in
        [(true, false, false), (true, true, false), (true, true, true), (false, false, false)]
    {
        let mut fixture = Fixture::new(2);
        fixture.cluster.has_quorum = has_quorum;
        fixture.report(0).probes.ports[0].path_mtu = 1400;
        let node = &mut fixture.nodes[1];
        (node.member.is_down, node.member.is_manager) = (is_down, true);
        if !responds {
            node.report = Err(Unchecked::Unreachable("timeout".to_owned()));
        }
        let text = fixture.render();
        assert!(text.contains("n0: the path MTU to n1 is too small"), "{text}");
        let mut remedies = text.lines().filter(|line| line.contains("-> "));
        assert!(remedies.all(|it| it.contains("'ip link set dev INTERFACE mtu 1400'")), "{text}");
    }
}

#[test]
fn warnings_and_name_servers() {
    assert_cases(&[
        (3, |it| it.warn(1, KIND_DISK, "x"), &["disk space FAILED n1 (5GB free): low disk"]),
        (3, |it| it.warn(1, KIND_MEMORY_LIMIT, "x"), &["node warnings warning n1: x"]),
        (
            3,
            |it| (1..3).for_each(|n| it.warn(n, KIND_PORT, "port 53")),
            &["published ports FAILED n1, n2: port 53"],
        ),
        (
            3,
            |it| it.warn(1, KIND_NETWORK, "a\x1b[2J\nb\tc"),
            &[r"node warnings FAILED n1: a\u001b[2J\nb\tc"],
        ),
        (3, |it| it.warn(1, "a future kind", "x"), &["node warnings FAILED n1: x"]),
        (3, |it| it.report(1).probes.is_ipv6_only = true, &["IPv4 warning n1: the host has no"]),
        (3, |it| it.report(1).probes.name_servers.clear(), &["DNS warning n1: no name server"]),
        (
            3,
            |it| (0..3).for_each(|n| it.report(n).probes.name_servers[0].error = "x".to_owned()),
            &["DNS FAILED all 3 nodes: name server 10.0.0.1: x"],
        ),
    ]);
}

#[test]
fn reasons_of_different_nodes_are_equal() {
    let unchecked = |code, message: &str| {
        Unchecked::new(CliError::Daemon { status: 503, code, problem: message.into() })
    };
    for code in [ErrorCode::NodeTimeout, ErrorCode::NodeUnreachable] {
        assert_eq!(
            unchecked(code, "node a: 10.0.0.2:2377"),
            unchecked(code, "node b: 10.0.0.3:2377")
        );
    }
    let other = "node a is not available: it belongs to another swarm";
    assert_eq!(unchecked(ErrorCode::Other, other), Unchecked::Unreachable(other.to_owned()));
}
