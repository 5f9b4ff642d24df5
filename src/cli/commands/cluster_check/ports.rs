//! Evaluates the probes between each pair of nodes, and groups the failed pairs. No I/O.

use skep_model::engine::diagnosis::{GOSSIP, RPC, TUNNEL};
use skep_model::firewall::HostFirewall;
use skep_model::problem::Problem;

use super::evaluate::Responder;
use super::findings::{Findings, Verdict, count_nodes};

/// The name of each check, and the purpose of its probes.
const CHECKS: [(&str, &str); 3] =
    [("port 2377/tcp", RPC), ("port 7946/udp", GOSSIP), ("port 7947/tcp", TUNNEL)];

/// A failed probe of the node at index `to`.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Failure<'a> {
    to: usize,
    port: u16,
    error: &'a str,
    is_refused: bool,
}

pub(super) fn evaluate(findings: &mut Findings, nodes: &[Responder<'_>]) {
    for (check, purpose) in CHECKS {
        // The failures of each source, and the number of probes of each target.
        let (mut failures, mut probed) = (vec![Vec::new(); nodes.len()], vec![0; nodes.len()]);
        for (from, (source, source_report)) in nodes.iter().enumerate() {
            for (to, (target, report)) in nodes.iter().enumerate() {
                if from == to || !is_required(purpose, &nodes[from], &nodes[to]) {
                    continue;
                }
                let mut probes = source_report.probes.ports.iter();
                let probe = probes.find(|it| it.node == target.member.id && it.purpose == purpose);
                let probe = probe.filter(|it| purpose != RPC || it.port == report.probes.rpc_port);
                let Some(probe) = probe else {
                    let text = "the address or key needed to probe some nodes is not known";
                    let remedy = "Fix the other problems, then run the check again.";
                    findings.add(check, Verdict::NotChecked, &source.name, text, remedy);
                    continue;
                };
                probed[to] += 1;
                let is_unused = purpose == TUNNEL && !report.probes.needs_proxy;
                match probe.error.as_str() {
                    "" if is_unused => {
                        let text = "no proxy runs yet, but another program accepts connections";
                        let remedy = Problem::default()
                            .mention("Find it with", "ss -ltnp sport = :7947")
                            .mention(", and stop it with", "systemctl disable --now UNIT")
                            .mention(" or", "kill PID")
                            .advise(".");
                        findings.add(check, Verdict::Failed, &target.name, text, remedy);
                    }
                    _ if probe.refused && is_unused => {
                        let text = "no proxy listens yet, and a firewall that rejects connections \
                                    looks the same as a closed port";
                        let remedy = "Run the check again once a service publishes a port.";
                        findings.add(check, Verdict::NotChecked, &target.name, text, remedy);
                    }
                    "" => {}
                    error => {
                        let (port, is_refused) = (probe.port, probe.refused);
                        failures[from].push(Failure { to, port, error, is_refused });
                    }
                }
            }
        }
        report_closed_targets(findings, check, nodes, &probed, &mut failures);
        report_by_source(findings, check, nodes, &failures);
        if probed.iter().any(|count| *count > 0) {
            let count = probed.iter().filter(|count| **count > 0).count();
            findings.pass(check, &format!("open on {}", count_nodes(count)));
        }
    }
}

/// An outbound-only worker only needs its TCP connections to the managers, which relay the rest.
fn is_required(purpose: &str, (source, _): &Responder<'_>, (target, _): &Responder<'_>) -> bool {
    !target.member.is_outbound_only
        && (!source.member.is_outbound_only || (target.member.is_manager && purpose != GOSSIP))
}

/// Reports and removes the failures of targets that several nodes probed and none reached.
fn report_closed_targets(
    findings: &mut Findings,
    check: &'static str,
    nodes: &[Responder<'_>],
    probed: &[usize],
    failures: &mut [Vec<Failure<'_>>],
) {
    for (to, (target, _)) in nodes.iter().enumerate() {
        let inbound: Vec<_> = failures.iter().flatten().filter(|it| it.to == to).copied().collect();
        let Some(first) = inbound.first().filter(|_| inbound.len() == probed[to].max(2)) else {
            continue;
        };
        let text = format!("no other node reaches {}: {}", port_name(check, first), first.error);
        findings.add(check, Verdict::Failed, &target.name, &text, remedy(check, nodes, first));
        failures.iter_mut().for_each(|list| list.retain(|it| it.to != to));
    }
}

/// Sources that cannot reach the same targets for the same reason share a row.
fn report_by_source(
    findings: &mut Findings,
    check: &'static str,
    nodes: &[Responder<'_>],
    failures: &[Vec<Failure<'_>>],
) {
    for ((source, _), failures) in nodes.iter().zip(failures) {
        for failure in failures {
            let alike =
                failures.iter().filter(|it| (it.port, it.error) == (failure.port, failure.error));
            let targets: Vec<&str> = alike.map(|it| nodes[it.to].0.name.as_str()).collect();
            let is_all = targets.len() > 1 && targets.len() + 1 == nodes.len();
            let targets = if is_all { "any other node".to_owned() } else { targets.join(", ") };
            let (port, error) = (port_name(check, failure), failure.error);
            let text = format!("cannot reach {port} on {targets}: {error}");
            let remedy = remedy(check, nodes, failure);
            findings.add(check, Verdict::Failed, &source.name, &text, remedy);
        }
    }
}

/// The port that was probed, which for RPC may not be the default.
fn port_name(check: &str, failure: &Failure<'_>) -> String {
    format!("{}/{}", failure.port, check.rsplit('/').next().unwrap_or_default())
}

fn remedy(check: &str, nodes: &[Responder<'_>], failure: &Failure<'_>) -> Problem {
    let port = port_name(check, failure);
    let (target, report) = nodes[failure.to];
    if let Some(firewall) = HostFirewall::parse(&report.probes.firewall) {
        let protocol = check.rsplit('/').next().unwrap_or_default();
        let command = firewall.open_port_command(failure.port, protocol);
        return Problem::default()
            .mention(format!("Allow {port} on {}: run", target.name), command)
            .advise(" there as root. If it is allowed, check the other firewalls on the path.");
    }
    let remedy = Problem::default()
        .mention(
            format!(
                "Allow {port} in the firewalls of both ends and between them, for example with"
            ),
            format!("ufw allow {port}"),
        )
        .advise(".");
    if failure.is_refused || port.ends_with("udp") {
        return remedy
            .mention(" If it is allowed, see", "journalctl -u skep")
            .advise(" on the target.");
    }
    remedy
}
