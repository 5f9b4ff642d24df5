//! Warns when a command leaves the swarm with exactly two managers.

use skep_base::collections::BTreeSet;
use skep_model::engine::node::Node;

use crate::client::Client;
use crate::context::Context;
use crate::error::CliError;

const WARNING: &str = "WARNING: the swarm now has two managers, and has no leader while either one \
                       is off. If one is lost, run 'skep takeover' on the other. A third manager \
                       avoids that: see 'skep help two-machines'.";

/// Prints the warning if `managers` is two.
pub(crate) fn warn_if_two(ctx: &mut Context, managers: usize) -> Result<(), CliError> {
    if managers == 2 { ctx.print_error(WARNING) } else { Ok(()) }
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
