//! Turns the nodes' results into findings. No I/O.

use std::cmp::Ordering;

use skep_base::duration::format_duration;
use skep_base::units::human_size_3;
use skep_model::engine::diagnosis::{
    KIND_DISK, KIND_NO_MANAGER, KIND_PORT, KIND_STALLED, Membership,
};
use skep_model::host_network::{IPV4_CHECK, no_ipv4, small_path_mtu};
use skep_model::problem::Problem;

use super::findings::Verdict::{Failed, Info, NotChecked, Warning};
use super::findings::{Findings, Verdict, count_nodes};
use super::{CheckedNode, Report, Unchecked, ports, problems, remedies};
use crate::commands::{health, standby};
use crate::output::table::natural_cmp;

/// A clock that differs by more than this from the reference fails.
const CLOCK_OFFSET_SECS_MAX: i64 = 5;

/// A node that sent its results.
pub(super) type Responder<'a> = (&'a CheckedNode, &'a Report);

pub(super) fn evaluate(cluster: &Membership, nodes: &[CheckedNode]) -> Findings {
    let mut findings = Findings::new(nodes.len());
    let responders: Vec<Responder<'_>> =
        nodes.iter().filter_map(|node| Some((node, node.report.as_ref().ok()?))).collect();
    quorum(&mut findings, cluster, nodes);
    availability(&mut findings, cluster, nodes);
    // Without a quorum, the states of the nodes are unknown.
    for problem in cluster.manager_warnings.iter().filter(|_| cluster.has_quorum) {
        findings.add_reported("managers", Failed, "", problem);
    }
    versions(&mut findings, cluster, nodes);
    if !responders.is_empty() {
        let probers = Vec::from_iter(responders.iter().copied().filter(|(_, it)| !it.skips_probes));
        ports::evaluate(&mut findings, &probers);
        path_mtus(&mut findings, nodes);
        ipv4(&mut findings, &responders);
        clocks(&mut findings, &responders);
        disks(&mut findings, &responders);
        problems::of_usage(&mut findings, &responders);
        name_servers(&mut findings, &probers);
        warnings(&mut findings, cluster, &responders);
    }
    for (index, problem) in cluster.service_warnings.iter().enumerate() {
        let service = cluster.warned_services.get(index).map_or("", String::as_str);
        findings.add_named_reported("services", Failed, service, problem);
    }
    let members = Vec::from_iter(nodes.iter().map(|node| &node.member));
    for it in &cluster.standbys {
        let subject = format!("{} on {}", it.name, standby::summary(it));
        for notice in &it.notices {
            findings.add_named(
                "standbys",
                Warning,
                it.name.as_str(),
                &format!("{subject}: {notice}"),
                "",
            );
        }
        match remedies::of_standby(it, &cluster.standbys, &members, cluster.has_quorum) {
            Some(remedies::Alarm { text, remedy }) => {
                let text = format!("{subject}: {text}");
                findings.add_named("standbys", Failed, it.name.as_str(), &text, remedy);
            }
            None => findings.add_named("standbys", Verdict::Ok, it.name.as_str(), &subject, ""),
        }
    }
    for it in &cluster.projects {
        for (verdict, problem) in [
            (Verdict::Problem, &it.problem),
            (Verdict::Problem, &it.revision_problem),
            (Failed, &it.stopped_by_backup),
        ] {
            if !problem.is_empty() {
                // A folder that does not load may never have shown its project.
                let subject = if it.name.is_empty() {
                    "revisions".to_owned()
                } else {
                    format!("project {}", it.name)
                };
                let problem = problem.clone().prefixed(format!("{subject}: "));
                findings.add_named_reported("projects", verdict, &it.name, &problem);
            }
        }
        if !it.revision.is_empty() {
            let text = format!("project {} has revision {}", it.name, it.revision);
            findings.add_named("projects", Info, &it.name, &text, "");
        }
        if !it.hint.is_empty() {
            findings.add_named("projects", Info, &it.name, &it.hint.to_string(), "");
        }
    }
    findings
}

fn quorum(findings: &mut Findings, cluster: &Membership, nodes: &[CheckedNode]) {
    let managers = || nodes.iter().filter(|node| node.member.is_manager);
    let (count, up) = (managers().count(), managers().filter(|it| !is_unreachable(it)).count());
    let text = format!("{up} of {count} managers respond");
    if cluster.has_quorum {
        return findings.pass("quorum", &format!("the cluster has a leader; {text}"));
    }
    let text = format!("this manager knows no leader; {text}, and {} are needed", count / 2 + 1);
    if let Some(remedy) =
        managers().filter(|it| is_unreachable(it)).find_map(|it| mtu_remedy(it, nodes))
    {
        return findings.add("quorum", Failed, "", &text, remedy);
    }
    let remedy = Problem::default()
        .mention(
            "Start or unlock the other managers and allow 2377/tcp between them. If they are lost \
             for good, run",
            "skep takeover",
        )
        .advise(".");
    findings.add("quorum", Failed, "", &text, remedy);
}

const fn is_unreachable(node: &CheckedNode) -> bool {
    matches!(node.report, Err(Unchecked::Unreachable(_)))
}

fn availability(findings: &mut Findings, cluster: &Membership, nodes: &[CheckedNode]) {
    for node in nodes {
        // No node can be removed without a leader.
        let has_successor = is_unreachable(node)
            && cluster.has_quorum
            && nodes
                .iter()
                .any(|it| it.member.hostname == node.member.hostname && it.report.is_ok());
        let mut add = |verdict, text: &str, mut remedy: Problem| {
            if let Some(lower_mtu) = mtu_remedy(node, nodes).filter(|_| verdict == Failed) {
                remedy = lower_mtu;
            } else if has_successor {
                let words = " If another node of its name replaces it, run";
                remedy = with_removal(remedy, words, node, &node.member.id);
            }
            findings.add("nodes", verdict, &node.name, text, remedy);
        };
        let start = |subject: &str| {
            Problem::default().mention(format!("Start {subject} ("), "systemctl start skep")
        };
        let is_down = cluster.has_quorum && node.member.is_down;
        match &node.report {
            Err(Unchecked::Unreachable(_)) if is_down => add(
                Failed,
                "down, so nothing was checked",
                match start("the machine and its daemon") {
                    start if has_successor => start.advise(")."),
                    start if cluster.replaces_managers && node.member.is_manager => start.advise(
                        "), or if it is lost, boot a fresh machine of the site. That replaces it \
                         once it has been down for five minutes.",
                    ),
                    start => with_removal(start, "), or remove the node with", node, "NODE"),
                },
            ),
            Err(Unchecked::Unreachable(reason)) => add(
                Failed,
                &format!("unreachable from this manager, so nothing was checked: {reason}"),
                start("its daemon").advise(if node.member.is_outbound_only {
                    "), and allow 2377/tcp and 7947/tcp from it to each manager."
                } else {
                    "), unlock it if it is a locked manager, and allow inbound 2377/tcp in its \
                     firewall."
                }),
            ),
            _ if is_down => add(
                Failed,
                "down, although its daemon responds",
                Problem::default()
                    .mention(
                        "Allow its outbound 2377/tcp to the managers, for example with",
                        "ufw allow out 2377/tcp",
                    )
                    .mention(", and read its log with", "journalctl -u skep")
                    .advise("."),
            ),
            _ => {}
        }
    }
    findings.pass("nodes", &format!("{} checked", count_nodes(nodes.len())));
    for node in nodes.iter().filter(|node| node.member.is_outbound_only) {
        let text = "outbound-only, so inbound ports are expected to be closed; only 2377/tcp and \
                    7947/tcp to the managers are needed";
        findings.add("nodes", Info, &node.name, text, "");
    }
    for node in nodes.iter().filter(|node| node.report.as_ref().is_ok_and(|it| it.skips_probes)) {
        let text = "metered, so it tests ports, path MTUs and name servers only with --metered";
        findings.add("nodes", Info, &node.name, text, "");
    }
}

/// Appends the commands that remove a node, which they name as `argument`. The leader refuses to
/// remove a manager.
fn with_removal(remedy: Problem, words: &str, node: &CheckedNode, argument: &str) -> Problem {
    let (demote, remove) =
        (format!("skep node demote {argument}"), format!("skep node rm {argument}"));
    if node.member.is_manager {
        remedy.mention(words, demote).mention(" and then", remove).advise(".")
    } else {
        remedy.mention(words, remove).advise(".")
    }
}

/// The source, the target and the MTU of each path that loses full-size packets.
fn small_paths(nodes: &[CheckedNode]) -> impl Iterator<Item = (&CheckedNode, &CheckedNode, u16)> {
    nodes.iter().flat_map(move |source| {
        let probes = source.report.iter().flat_map(|report| &report.probes.ports);
        probes.filter(|probe| probe.path_mtu != 0).filter_map(move |probe| {
            let target = nodes.iter().find(|node| node.member.id == probe.node)?;
            Some((source, target, probe.path_mtu))
        })
    })
}

/// The remedy for a node that is cut off by a small path MTU, and not by a firewall.
fn mtu_remedy(node: &CheckedNode, nodes: &[CheckedNode]) -> Option<Problem> {
    let (source, target, mtu) = small_paths(nodes).find(|(source, target, _)| {
        [source, target].iter().any(|end| end.member.id == node.member.id)
            && [source, target].iter().any(|end| end.member.is_manager)
    })?;
    Some(small_path_mtu(&target.name, mtu).prefixed(format!("On {}, ", source.name)))
}

fn path_mtus(findings: &mut Findings, nodes: &[CheckedNode]) {
    for (source, target, mtu) in small_paths(nodes) {
        let mut remedy = small_path_mtu(&target.name, mtu).separated_by("");
        let cause = std::mem::take(&mut remedy.cause);
        findings.add("path MTU", Failed, &source.name, &cause, remedy);
    }
}

/// A cluster without outbound access may be what the user wants, so this never fails.
fn ipv4(findings: &mut Findings, nodes: &[Responder<'_>]) {
    for (node, _) in nodes.iter().filter(|(_, report)| report.probes.is_ipv6_only) {
        findings.add_reported(IPV4_CHECK, Warning, &node.name, &no_ipv4());
    }
}

fn upgrade() -> Problem {
    Problem::default()
        .mention("Run", "skep upgrade --cluster FOLDER")
        .advise(" with the newest release.")
}

/// Compares the numbers by value, and puts a prerelease such as `1.0.0-rc1` before its release.
fn compare_versions(a: &str, b: &str) -> Ordering {
    let [(a, a_suffix), (b, b_suffix)] = [a, b].map(|it| it.split_once('-').unwrap_or((it, "")));
    natural_cmp(a, b)
        .then(a_suffix.is_empty().cmp(&b_suffix.is_empty()))
        .then_with(|| natural_cmp(a_suffix, b_suffix))
}

fn versions(findings: &mut Findings, cluster: &Membership, nodes: &[CheckedNode]) {
    // A node that has just joined has not reported its version yet.
    let live = || nodes.iter().filter(|it| !is_unreachable(it) && !it.member.version.is_empty());
    let Some(newest) = live().map(|it| &it.member.version).max_by(|a, b| compare_versions(a, b))
    else {
        return;
    };
    for node in live().filter(|node| node.member.version != *newest) {
        let text = format!("version {}, while other nodes have {newest}", node.member.version);
        findings.add("versions", Failed, &node.name, &text, upgrade());
    }
    let level = cluster.feature_level;
    let supported = nodes.iter().map(|node| node.member.feature_level).min().unwrap_or(level);
    if supported > level {
        let text =
            format!("the cluster is at feature level {level}; all nodes support {supported}");
        let remedy = Problem::default()
            .mention("Run", "skep upgrade --finalize")
            .advise(" to enable the new features. It ends rollbacks.");
        findings.add("versions", Warning, "", &text, remedy);
    }
    let count = count_nodes(live().count());
    findings.pass("versions", &format!("{newest} on {count}, feature level {level}"));
}

/// Compares each clock with the median, so that a wrong clock on this manager is reported as such.
/// Of two medians, the one closer to this manager's clock is the reference.
fn clocks(findings: &mut Findings, nodes: &[Responder<'_>]) {
    const LIMIT: i64 = CLOCK_OFFSET_SECS_MAX * 1_000_000;
    if nodes.len() < 2 {
        return;
    }
    let mut clocks: Vec<_> = nodes.iter().map(|(_, report)| report.clock).collect();
    clocks.sort_by_key(|clock| clock.micros);
    let (low, high) = (clocks[(clocks.len() - 1) / 2], clocks[clocks.len() / 2]);
    let local = nodes.iter().find(|(node, _)| node.member.is_local);
    let is_ahead = local.is_some_and(|(_, report)| report.clock.micros >= high.micros);
    let reference = if is_ahead { high } else { low };
    for (node, Report { clock, .. }) in nodes {
        let (offset, error) = (clock.micros - reference.micros, clock.error + reference.error);
        if offset.abs() - error > LIMIT {
            let secs = (offset.abs() + 500_000) / 1_000_000;
            let amount = format_duration(secs.saturating_mul(1_000_000_000));
            let name =
                format!("{} ({amount} {})", node.name, if offset > 0 { "ahead" } else { "behind" });
            let remedy = Problem::default()
                .mention(
                    "Enable time synchronization, for example with",
                    "timedatectl set-ntp true",
                )
                .advise(".");
            findings.add("clocks", Failed, &name, "the clock differs from the others", remedy);
        } else if offset.abs() + error > LIMIT && offset != 0 {
            let text = "the response was too slow to compare the clock";
            findings.add("clocks", NotChecked, &node.name, text, "Run the check again.");
        }
    }
    let count = count_nodes(nodes.len());
    findings.pass("clocks", &format!("{count} within {CLOCK_OFFSET_SECS_MAX} s of the median"));
}

fn disks(findings: &mut Findings, nodes: &[Responder<'_>]) {
    for (node, report) in nodes {
        let name = format!("{} ({} free)", node.name, human_size_3(report.usage.disk_available));
        let remedy = Problem::default()
            .mention("On the node, see", "skep system df -v")
            .mention(", and free space with", "skep system prune -a")
            .mention(" or", "skep volume prune")
            .advise(".");
        if report.warnings.iter().any(|warning| warning.kind == KIND_DISK) {
            findings.add("disk space", Failed, &name, "low disk space in the data root", remedy);
        } else if let Some(health) = health::node::low_disk(&report.usage) {
            findings.add("disk space", Verdict::Problem, &name, &health.reason, remedy);
        }
    }
    if let Some((node, report)) = nodes.iter().min_by_key(|(_, report)| report.usage.disk_available)
    {
        let free = human_size_3(report.usage.disk_available);
        findings.pass("disk space", &format!("{} has the least: {free} free", node.name));
    }
}

fn name_servers(findings: &mut Findings, nodes: &[Responder<'_>]) {
    for (node, report) in nodes {
        let servers = &report.probes.name_servers;
        if servers.is_empty() {
            let remedy = "Add a 'nameserver' line if tasks or image pulls need outside names.";
            findings.add("DNS", Warning, &node.name, "no name server in /etc/resolv.conf", remedy);
        }
        for server in servers.iter().filter(|server| !server.error.is_empty()) {
            let text = format!("name server {}: {}", server.addr, server.error);
            let remedy = Problem::default()
                .mention(
                    "Start that server, allow 53/udp to it, or replace it in the DHCP settings or \
                     with",
                    "sudoedit /etc/resolv.conf",
                )
                .advise(".");
            findings.add("DNS", Failed, &node.name, &text, remedy);
        }
    }
    findings.pass("DNS", &format!("the name servers of {} respond", count_nodes(nodes.len())));
}

fn warnings(findings: &mut Findings, cluster: &Membership, nodes: &[Responder<'_>]) {
    // Other rows report these.
    let is_covered =
        |kind: &str| kind == KIND_DISK || (kind == KIND_NO_MANAGER && !cluster.has_quorum);
    for (check, is_port) in [("published ports", true), ("node warnings", false)] {
        for (node, report) in nodes {
            let warnings = report.warnings.iter().filter(|it| !is_covered(&it.kind));
            for warning in warnings.filter(|it| (it.kind == KIND_PORT) == is_port) {
                let verdict = match health::node::is_problem(warning) {
                    true if warning.kind == KIND_STALLED => Verdict::Problem,
                    true => Failed,
                    false => Warning,
                };
                let remedy = (verdict != Warning).then(|| remedies::of_warning(warning));
                match remedy.filter(|remedy| !remedy.is_empty()) {
                    Some(remedy) => {
                        findings.add(check, verdict, &node.name, &warning.text.to_string(), remedy)
                    }
                    None => findings.add_reported(check, verdict, &node.name, &warning.text),
                }
            }
        }
        let none = if is_port { "none refused" } else { "none" };
        findings.pass(check, &format!("{none} on {}", count_nodes(nodes.len())));
    }
}
