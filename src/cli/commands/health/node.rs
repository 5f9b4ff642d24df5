//! The health of a node: its state as the managers know it, and what the node itself reports.

use skep_model::engine::diagnosis::{KIND_MEMORY_LIMIT, Warning};
use skep_model::engine::node::Node;
use skep_model::engine::state::Reachability;
use skep_model::engine::usage::NodeUsage;
use skep_model::node::NodeState;

use super::{Health, Level, sentences};
use crate::text::capitalize;

const FULL_PERCENT: u64 = 90;
const HOT_CELSIUS: i64 = 80;

pub(crate) fn of_state(node: &Node) -> Health {
    let message = capitalize(&node.status.message);
    let is_unreachable =
        node.manager_status.iter().any(|status| status.reachability == Reachability::Unreachable);
    let (level, label, reason) = match (node.status.state, &*node.spec.availability) {
        (NodeState::Down, _) if message.is_empty() => {
            (Level::Bad, "Down", "No contact with the leader.")
        }
        (NodeState::Down, _) => (Level::Bad, "Down", &*message),
        (NodeState::Ready, _) if is_unreachable => {
            (Level::Warn, "Unreachable", "The leader cannot reach this manager.")
        }
        (NodeState::Ready, "drain") => (Level::Idle, "Drained", ""),
        (NodeState::Ready, "pause") => (Level::Idle, "Paused", ""),
        (NodeState::Ready, _) => (Level::Ok, "Ready", ""),
        (state, _) => (Level::Warn, state.as_str(), &*message),
    };
    Health::new(level, label, reason)
}

/// The first problem among a node's warnings and usage.
pub(crate) fn of_report(warnings: &[Warning], usage: &NodeUsage) -> Health {
    let text = sentences(&mut warnings.iter().map(|warning| &warning.text));
    if warnings.iter().any(is_problem) {
        return Health::new(Level::Warn, "Warning", &text);
    }
    let problem = low_disk(usage).or_else(|| low_memory(usage)).or_else(|| hot(usage));
    problem.unwrap_or_else(|| Health::new(Level::Ok, "Ready", &text))
}

/// A stock Raspberry Pi ignores memory limits, and is a healthy node.
pub(crate) fn is_problem(warning: &Warning) -> bool {
    warning.kind != KIND_MEMORY_LIMIT
}

pub(crate) fn low_disk(usage: &NodeUsage) -> Option<Health> {
    let percent = percent_if_full(usage.disk_available, usage.disk_total)?;
    Some(Health::new(Level::Warn, "Low disk", &format!("The disk is {percent}% full.")))
}

pub(crate) fn low_memory(usage: &NodeUsage) -> Option<Health> {
    let percent = percent_if_full(usage.memory_available, usage.memory_total)?;
    Some(Health::new(Level::Warn, "Low memory", &format!("{percent}% of the memory is in use.")))
}

pub(crate) fn hot(usage: &NodeUsage) -> Option<Health> {
    let celsius = usage.temperature_milli? / 1_000;
    (celsius >= HOT_CELSIUS)
        .then(|| Health::new(Level::Warn, "Hot", &format!("The CPU is at {celsius} °C.")))
}

fn percent_if_full(available: u64, total: u64) -> Option<u64> {
    let rounded = total.saturating_sub(available).saturating_mul(100).saturating_add(total / 2);
    rounded.checked_div(total).filter(|percent| *percent >= FULL_PERCENT)
}
