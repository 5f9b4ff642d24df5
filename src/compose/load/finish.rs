//! Applies the rules of the schema that need the merged project: removes duplicates and empty
//! values, fills in defaults, and checks for required keys.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::mem::take;

use super::kind::{self, Field, IfAbsent, Kind};
use super::schema;
use super::session::{KeyPath, Session};
use crate::node::{Node, Value};

pub(super) fn finish(root: &mut Node, session: &mut Session) {
    for section in ["services", "networks", "volumes", "secrets", "configs", "models"] {
        root.visit_mut(&[section, "*"], &mut null_to_map);
    }
    root.visit_mut(&["services", "*", "depends_on", "*"], &mut null_to_map);
    Finisher { session, path: KeyPath::default() }.finish(root, schema::ROOT);
}

fn null_to_map(node: &mut Node) {
    if node.value == Value::Null {
        node.value = Value::Map(BTreeMap::new());
    }
}

struct Finisher<'a> {
    session: &'a mut Session,
    path: KeyPath,
}

impl Finisher<'_> {
    fn finish(&mut self, node: &mut Node, kind: Kind) {
        match (kind, &mut node.value) {
            (Kind::Short(_, long) | Kind::ScalarOr(_, long), _) => self.finish(node, *long),
            (Kind::Fields(fields), Value::Map(_)) => self.fields(node, fields),
            (Kind::Map(kind) | Kind::Named(kind) | Kind::MapOrKeys(kind, _), Value::Map(map)) => {
                for (key, entry) in map {
                    self.path.push_key(key);
                    if matches!(kind, Kind::ScalarOr(..)) && entry.value == Value::Null {
                        self.session.error(&entry.location, self.path.as_str(), "needs a value");
                    }
                    self.finish(entry, *kind);
                    self.path.pop();
                }
            }
            (Kind::Labels, Value::Map(map)) => {
                for entry in map.values_mut().filter(|entry| entry.value == Value::Null) {
                    entry.value = "".into();
                }
            }
            (Kind::Hosts, Value::List(items)) => {
                items.sort_by(|a, b| a.as_str().cmp(&b.as_str()));
                items.dedup();
            }
            (Kind::List(kind), Value::List(items)) => {
                self.list(items, *kind, |item| item.as_str().map(str::to_owned));
            }
            (Kind::Keyed(kind, key), Value::List(items)) => self.list(items, *kind, key),
            _ => {}
        }
    }

    /// An item with the key of an earlier one takes its place.
    fn list(&mut self, items: &mut Vec<Node>, kind: Kind, key: fn(&Node) -> Option<String>) {
        let mut positions = BTreeMap::new();
        for item in take(items) {
            match key(&item).map(|key| positions.entry(key)) {
                Some(Entry::Occupied(position)) => items[*position.get()] = item,
                Some(Entry::Vacant(position)) => {
                    position.insert(items.len());
                    items.push(item);
                }
                None => items.push(item),
            }
        }
        for (index, item) in items.iter_mut().enumerate() {
            self.path.push_index(index);
            self.finish(item, kind);
            self.path.pop();
        }
    }

    fn fields(&mut self, node: &mut Node, fields: &'static [Field]) {
        let Value::Map(map) = &mut node.value else { return };
        map.retain(|key, entry| {
            let Some(field) = kind::find(fields, key) else { return true };
            self.path.push_key(key);
            self.finish(entry, field.kind);
            self.path.pop();
            entry.value != Value::Null && (field.keeps_empty || !is_empty(entry, field.kind))
        });
        for field in fields {
            let default = match field.if_absent {
                IfAbsent::Nothing => continue,
                _ if map.contains_key(field.name) => continue,
                IfAbsent::Error => {
                    let message = format!("the key \"{}\" is missing or empty", field.name);
                    self.session.error(&node.location, self.path.as_str(), message);
                    continue;
                }
                IfAbsent::Null => Value::Null,
                IfAbsent::EmptyMap => Value::Map(BTreeMap::new()),
                IfAbsent::True => Value::Bool(true),
                IfAbsent::Text(text) => text.into(),
            };
            map.insert(field.name.to_owned(), Node::new(default, &node.location));
        }
    }
}

fn is_empty(node: &Node, kind: Kind) -> bool {
    match &node.value {
        Value::Null => true,
        Value::Bool(flag) => !flag,
        Value::Int(number) => *number == 0,
        Value::Float(number) => *number == 0.0,
        // A converted "0" is a size or a published port.
        Value::String(text) => text.is_empty() || (text == "0" && matches!(kind, Kind::Scalar(_))),
        Value::List(items) => items.is_empty(),
        Value::Map(map) => {
            map.is_empty()
                && !matches!(kind, Kind::Fields(_) | Kind::Short(..) | Kind::ScalarOr(..))
        }
    }
}
