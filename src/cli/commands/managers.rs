//! Warns when a command leaves the swarm with exactly two managers, or with lost ones that
//! still count towards its quorum.

use std::collections::BTreeSet;

use skep_model::engine::node::Node;
use skep_model::node::NodeState;
use skep_model::problem::Problem;

use crate::client::Client;
use crate::context::Context;
use crate::error::CliError;
use crate::node_warnings::sanitize;

const WARNING: &str = "WARNING: the swarm now has two managers, and has no leader while either one \
                       is off. If one is lost, run 'skep takeover' on the other. A third manager \
                       avoids that: see 'skep help two-machines'.";

/// How long `join` waits for the list of nodes.
const LIST_TIMEOUT_SECS: u64 = 10;

/// Prints the warning if `managers` is two.
pub(crate) fn warn_if_two(ctx: &mut Context, managers: usize) -> Result<(), CliError> {
    if managers == 2 { ctx.print_error(WARNING) } else { Ok(()) }
}

/// Warns about the lost managers of the swarm that the manager `joined` has just entered. A failed
/// request only costs the warning.
pub(crate) fn warn_if_any_lost(ctx: &mut Context, joined: &str) -> Result<(), CliError> {
    let nodes: Vec<Node> = ctx.client.get_within("/nodes", LIST_TIMEOUT_SECS).unwrap_or_default();
    lost_managers(&nodes, joined).map_or(Ok(()), |problem| ctx.warn(&problem))
}

fn lost_managers(nodes: &[Node], joined: &str) -> Option<Problem> {
    fn address(node: &Node) -> Option<&str> {
        node.manager_status.as_ref().map(|status| status.addr.as_str())
    }
    let own_address = address(nodes.iter().find(|node| node.id == joined)?);
    let managers = Vec::from_iter(nodes.iter().filter(|node| address(node).is_some()));
    // A machine can be rebuilt before the leader declares its old node down.
    let is_lost = |node: &&Node| {
        node.id != joined && (node.status.state == NodeState::Down || address(node) == own_address)
    };
    let lost = Vec::from_iter(managers.iter().copied().filter(is_lost));
    if lost.is_empty() {
        return None;
    }
    let ids = Vec::from_iter(lost.iter().map(|node| node.id.as_str())).join(" ");
    let label = |node: &&Node| format!("{} ({})", sanitize(&node.description.hostname), node.id);
    let names = Vec::from_iter(lost.iter().map(label)).join(", ");
    let (total, running) = (managers.len(), managers.len() - lost.len());
    let tolerance = match running.saturating_sub(total / 2 + 1) {
        0 => "One more failure ends the quorum".to_owned(),
        count => format!("The quorum ends if more than {count} of the others fail"),
    };
    let cause = format!(
        "the swarm now has {total} managers, of which only {running} are running. {tolerance}, \
         because it still counts {names}"
    );
    let problem = Problem::new(cause)
        .separated_by(". ")
        .mention(
            "To remove what is replaced or gone for good, run",
            format!("skep node demote {ids}"),
        )
        .mention(" and then", format!("skep node rm {ids}"));
    Some(problem.advise("."))
}

/// Tracks a command that gives nodes a role.
#[derive(Debug)]
pub(crate) struct RoleChange {
    is_promotion: bool,
    /// The managers before a demotion. A manager that demotes itself cannot list them afterwards.
    before: Option<BTreeSet<String>>,
    changed: BTreeSet<String>,
}

impl RoleChange {
    /// Call this before the first node changes.
    pub(crate) fn start(client: &Client, role: &str) -> Self {
        let is_promotion = role.eq_ignore_ascii_case("manager");
        let before = if is_promotion { None } else { list_managers(client) };
        Self { is_promotion, before, changed: BTreeSet::new() }
    }

    /// Records that the node `id` was updated.
    pub(crate) fn record(&mut self, id: &str) {
        self.changed.insert(id.to_owned());
    }

    /// Prints the warning if the changes left two managers.
    pub(crate) fn finish(self, ctx: &mut Context) -> Result<(), CliError> {
        if self.changed.is_empty() {
            return Ok(());
        }
        let Some(listed) = self.before.or_else(|| list_managers(&ctx.client)) else {
            return Ok(());
        };
        let managers =
            if self.is_promotion { &listed | &self.changed } else { &listed - &self.changed };
        warn_if_two(ctx, managers.len())
    }
}

/// The IDs of the managers. A failure only costs the warning, so it does not fail the command.
fn list_managers(client: &Client) -> Option<BTreeSet<String>> {
    let nodes = client.get::<Vec<Node>>("/nodes").ok()?.into_iter();
    Some(nodes.filter(|node| node.spec.role == "manager").map(|node| node.id).collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The warning for the last of these managers, each with its address and state.
    fn warning(managers: &[(&str, &str)]) -> Option<Problem> {
        let node = |(id, (address, state)): (usize, &(&str, &str))| {
            let status = json!({"State": state});
            json!({"ID": format!("m{id}"), "Status": status, "ManagerStatus": {"Addr": address}})
        };
        let mut nodes = Vec::from_iter(managers.iter().enumerate().map(node));
        nodes.push(json!({"ID": "worker", "Status": {"State": "down"}}));
        let nodes: Vec<Node> = serde_json::from_value(nodes.into()).unwrap();
        lost_managers(&nodes, &format!("m{}", managers.len() - 1))
    }

    #[test]
    fn only_a_manager_that_is_down_or_replaced_causes_a_warning() {
        let (a, b) = (("a", "ready"), ("b", "ready"));
        assert_eq!(warning(&[a, ("b", "unknown")]), None);
        assert_eq!(warning(&[a, b, ("c", "unknown"), ("d", "ready")]), None);
        for old in [("c", "unknown"), ("x", "down")] {
            let problem = warning(&[a, b, old, ("c", "ready")]).unwrap();
            assert!(problem.cause.contains("One more failure ends the quorum"), "{problem}");
            assert!(problem.commands().eq(["skep node demote m2", "skep node rm m2"]), "{problem}");
        }
    }
}
