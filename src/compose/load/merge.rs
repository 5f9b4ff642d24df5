//! Merges a later file into an earlier one, and a service into the one that it extends.
//!
//! A `logging` section with another driver replaces the earlier one.

use std::collections::btree_map::Entry;

use super::kind::Kind;
use crate::node::{Node, Value};

/// Removes the key at `path`, as `!reset` and `!override` require.
pub(super) fn discard(node: &mut Node, path: &[String]) {
    let Some((last, parents)) = path.split_last() else { return };
    if let Some(parent) = parents.iter().try_fold(node, |node, key| node.get_mut(key)) {
        parent.remove(last);
    }
}

/// Merges `later` into `base`. Lists are only concatenated: `finish.rs` removes the replaced items.
pub(super) fn merge(base: &mut Node, later: Node, kind: Kind) {
    match (&mut base.value, later.value, kind) {
        (_, value, Kind::Command) => *base = Node { value, location: later.location },
        (_, Value::Null, _) => {}
        (Value::Map(base), Value::Map(later), Kind::Labels | Kind::Variables) => base.extend(later),
        (Value::Map(base), Value::Map(later), _) => {
            for (key, later) in later {
                let kind = kind.entry(&key);
                let is_logging = key == "logging";
                match base.entry(key) {
                    Entry::Vacant(entry) => drop(entry.insert(later)),
                    Entry::Occupied(entry) if is_logging && drivers_differ(entry.get(), &later) => {
                        *entry.into_mut() = later;
                    }
                    Entry::Occupied(entry) => merge(entry.into_mut(), later, kind),
                }
            }
        }
        (Value::List(base), Value::List(later), _) if !matches!(kind, Kind::HealthTest) => {
            base.extend(later);
        }
        (_, value, _) => *base = Node { value, location: later.location },
    }
}

/// The options of one log driver do not apply to another.
fn drivers_differ(base: &Node, later: &Node) -> bool {
    base.get("driver").zip(later.get("driver")).is_some_and(|(base, later)| base != later)
}
