//! Checks a history with Porcupine, one config at a time, and explains a violation.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::time::Duration;

use porcupine_rs::CheckResult;

use crate::Result;
use crate::history::{Operation, Outcome};
use crate::model::Register;

type Entry = porcupine_rs::Operation<Register>;

/// How many of the ordered operations a report shows, besides the last write and its first witness.
const CONTEXT_OPERATIONS: usize = 2;

#[derive(Debug, PartialEq)]
pub(crate) enum Verdict {
    Linearizable,
    /// The text lists the operations that show it.
    Violation(String),
}

/// Fails if the history is empty, or if the search for one config exceeds the timeout.
pub(crate) fn check(history: &[Operation], timeout: Duration) -> Result<Verdict> {
    let configs: BTreeSet<usize> = history.iter().map(|it| it.config).collect();
    if configs.is_empty() {
        return Err("the history is empty".into());
    }
    for config in configs {
        let entries = entries_of(history, config);
        match porcupine_rs::check_operations_timeout(&entries, timeout) {
            CheckResult::Ok => {}
            CheckResult::Illegal => {
                return Ok(Verdict::Violation(explain(config, &entries, timeout)?));
            }
            CheckResult::Unknown => {
                return Err(format!("the check of config {config} has timed out").into());
            }
        }
    }
    Ok(Verdict::Linearizable)
}

/// Selects the operations that constrain a config's order.
///
/// An unknown write whose value was read has taken effect, at any time after its start. The others
/// are left out, because each would double the search. That hides no violation, since they may
/// never have taken effect. It also causes none: a write can be overwritten only after a read of
/// its version, and the recorder ends with a read of each config.
fn entries_of(history: &[Operation], config: usize) -> Vec<Entry> {
    let operations = history.iter().filter(|it| it.config == config);
    let values_read: BTreeSet<u64> = operations
        .clone()
        .filter_map(|it| match it.outcome {
            Outcome::Read { value, .. } => Some(value),
            _ => None,
        })
        .collect();
    let to_entry = |operation: &Operation| {
        let return_time = match operation.outcome {
            Outcome::Read { .. } | Outcome::Written { .. } | Outcome::Refused { .. } => {
                operation.end
            }
            Outcome::Unknown { value, .. } if values_read.contains(&value) => i64::MAX,
            Outcome::Unknown { .. } | Outcome::ReadFailed | Outcome::WriteFailed { .. } => {
                return None;
            }
        };
        let call_time = operation.start;
        Some(Entry { client_id: None, call_time, return_time, op: *operation, metadata: None })
    };
    operations.filter_map(to_entry).collect()
}

/// Lists the end of the longest valid order, and the operations that would have to continue it.
fn explain(config: usize, entries: &[Entry], timeout: Duration) -> Result<String> {
    let (_, info) = porcupine_rs::check_operations_info_timeout(entries, timeout);
    let orders = info.partial_linearizations.into_iter().flatten();
    let order = orders.max_by_key(Vec::len).unwrap_or_default();

    let mut report = format!("The history of config {config} is not linearizable.\n");
    writeln!(report, "The longest valid order ends with:")?;
    let last_write = order.iter().rposition(|&index| {
        matches!(entries[index].op.outcome, Outcome::Written { .. } | Outcome::Unknown { .. })
    });
    // This operation is the first to show that the last write has taken effect.
    let first_witness = (last_write.unwrap_or(0)..order.len())
        .min_by_key(|&position| entries[order[position]].return_time);
    for (position, &index) in order.iter().enumerate() {
        let is_recent = position + CONTEXT_OPERATIONS >= order.len();
        if is_recent || [last_write, first_witness].contains(&Some(position)) {
            writeln!(report, "  {}", entries[index].op)?;
        }
    }

    writeln!(report, "None of these can be next:")?;
    let ordered: BTreeSet<usize> = order.into_iter().collect();
    let remaining = entries.iter().enumerate().filter(|(index, _)| !ordered.contains(index));
    let first_return = remaining.clone().map(|(_, entry)| entry.return_time).min();
    for (_, entry) in remaining.filter(|(_, entry)| Some(entry.call_time) <= first_return) {
        writeln!(report, "  {}", entry.op)?;
    }
    Ok(report)
}
