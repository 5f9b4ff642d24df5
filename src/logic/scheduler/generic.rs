//! Accounting of generic resources, both counted and named (swarmkit `api/genericresource`).

use std::collections::BTreeMap;

use skep_model::resource::Generic;
use skep_model::task::Task;

/// The generic resources that tasks hold on a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct GenericUsage {
    counts: BTreeMap<String, u128>,
    /// Holders of each named unit. More than one only through an earlier manager's error.
    named: BTreeMap<(String, String), u32>,
}

impl GenericUsage {
    pub(super) fn add(&mut self, task: &Task) {
        for (kind, count) in counted(task) {
            *self.counts.entry(kind.to_owned()).or_default() += count;
        }
        for (kind, value) in named(task) {
            *self.named.entry((kind.to_owned(), value.to_owned())).or_default() += 1;
        }
    }

    pub(super) fn remove(&mut self, task: &Task) {
        for (kind, count) in counted(task) {
            if let Some(used) = self.counts.get_mut(kind) {
                *used = used.saturating_sub(count);
                if *used == 0 {
                    self.counts.remove(kind);
                }
            }
        }
        for (kind, value) in named(task) {
            let key = (kind.to_owned(), value.to_owned());
            if let Some(used) = self.named.get_mut(&key) {
                *used = used.saturating_sub(1);
                if *used == 0 {
                    self.named.remove(&key);
                }
            }
        }
    }

    /// Picks resources for the task from the node's `all`; `None` if too few are free. Named units
    /// are assigned in name order.
    pub(super) fn claim(&self, available: &[Generic], task: &Task) -> Option<Vec<Generic>> {
        let mut requested: BTreeMap<&str, u64> = BTreeMap::new();
        for (kind, count) in &task.spec.resources.reserve_generic {
            let sum = requested.entry(kind).or_default();
            *sum = sum.saturating_add(*count);
        }
        requested.retain(|_, count| *count > 0);
        let mut claimed = Vec::new();
        for (kind, count) in requested {
            let mut units: Vec<&str> =
                available.iter().filter_map(|it| named_unit(it, kind)).collect();
            if units.is_empty() {
                let capacity: u128 =
                    available.iter().map(|it| u128::from(count_of(it, kind))).sum();
                let used = self.counts.get(kind).copied().unwrap_or(0);
                if used + u128::from(count) > capacity {
                    return None;
                }
                claimed.push(Generic::Count { kind: kind.to_owned(), count });
                continue;
            }
            let free =
                |unit: &&str| !self.named.contains_key(&(kind.to_owned(), (*unit).to_owned()));
            units.retain(free);
            units.sort_unstable();
            units.dedup();
            let count = usize::try_from(count).ok().filter(|count| *count <= units.len())?;
            claimed.extend(
                units
                    .into_iter()
                    .take(count)
                    .map(|value| Generic::Named { kind: kind.to_owned(), value: value.to_owned() }),
            );
        }
        Some(claimed)
    }
}

impl GenericUsage {
    /// Whether the node's `all` still covers the task's assignment, in addition to what is already
    /// held.
    pub(super) fn still_fits(&self, available: &[Generic], task: &Task) -> bool {
        let is_available =
            |(kind, value)| available.iter().any(|it| named_unit(it, kind) == Some(value));
        let capacity = |kind: &str| {
            let unit_count = |it| count_of(it, kind) + u64::from(named_unit(it, kind).is_some());
            available.iter().map(|it| u128::from(unit_count(it))).sum::<u128>()
        };
        let used = |kind: &str| {
            let named = self
                .named
                .keys()
                .filter(|(unit_kind, _)| unit_kind == kind)
                .map(|_| 1)
                .sum::<u128>();
            named + self.counts.get(kind).copied().unwrap_or(0)
        };
        named(task).all(is_available)
            && counted(task).all(|(kind, count)| used(kind) + count <= capacity(kind))
    }
}

fn named_unit<'a>(generic: &'a Generic, requested: &str) -> Option<&'a str> {
    match generic {
        Generic::Named { kind, value } if kind == requested => Some(value),
        Generic::Named { .. } | Generic::Count { .. } => None,
    }
}

fn count_of(generic: &Generic, requested: &str) -> u64 {
    match generic {
        Generic::Count { kind, count } if kind == requested => *count,
        Generic::Named { .. } | Generic::Count { .. } => 0,
    }
}

/// The task's counted resources. A task without an assignment holds what it reserves.
fn counted(task: &Task) -> impl Iterator<Item = (&str, u128)> {
    let old: &[(String, u64)] =
        if task.generic.is_empty() { &task.spec.resources.reserve_generic } else { &[] };
    let assigned = task.generic.iter().filter_map(|generic| match generic {
        Generic::Count { kind, count } => Some((kind.as_str(), u128::from(*count))),
        Generic::Named { .. } => None,
    });
    assigned.chain(old.iter().map(|(kind, count)| (kind.as_str(), u128::from(*count))))
}

fn named(task: &Task) -> impl Iterator<Item = (&str, &str)> {
    task.generic.iter().filter_map(|generic| match generic {
        Generic::Named { kind, value } => Some((kind.as_str(), value.as_str())),
        Generic::Count { .. } => None,
    })
}
