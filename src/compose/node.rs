//! A YAML value that remembers where it was written.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::rc::Rc;

/// A line of a file.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Location {
    /// The file's name as the user would type it.
    pub file: Rc<str>,
    /// Counted from 1; 0 stands for the whole file.
    pub line: usize,
}

/// A value and its location. For an entry of a mapping, that is the line of its key.
#[derive(Clone, Debug, Default)]
pub struct Node {
    pub value: Value,
    pub location: Location,
}

/// The content of a [`Node`].
#[derive(Clone, Debug, Default, PartialEq)]
pub enum Value {
    #[default]
    Null,
    Bool(bool),
    Int(i64),
    Float(f64),
    String(String),
    List(Vec<Node>),
    Map(BTreeMap<String, Node>),
}

/// Compares the values and ignores the locations.
impl PartialEq for Node {
    fn eq(&self, other: &Self) -> bool {
        self.value == other.value
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        Self::String(text.to_owned())
    }
}

impl Node {
    /// A node with `value` at `location`.
    #[must_use]
    pub(crate) fn new(value: Value, location: &Location) -> Self {
        Self { value, location: location.clone() }
    }

    /// The entry `key` of a mapping, unless it is absent or null.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&Self> {
        let Value::Map(map) = &self.value else { return None };
        map.get(key).filter(|node| !matches!(node.value, Value::Null))
    }

    /// The entries of a mapping in key order. Other values have none.
    pub fn entries(&self) -> impl Iterator<Item = (&str, &Self)> {
        let map = if let Value::Map(map) = &self.value { Some(map) } else { None };
        map.into_iter().flatten().map(|(key, node)| (key.as_str(), node))
    }

    /// The items of a list. Other values have none.
    #[must_use]
    pub fn items(&self) -> &[Self] {
        if let Value::List(items) = &self.value { items } else { &[] }
    }

    /// The text of a string.
    #[must_use]
    pub fn as_str(&self) -> Option<&str> {
        if let Value::String(text) = &self.value { Some(text) } else { None }
    }

    /// The text of a string, number or boolean.
    #[must_use]
    pub(crate) fn scalar_text(&self) -> Option<Cow<'_, str>> {
        match &self.value {
            Value::String(text) => Some(text.into()),
            Value::Bool(flag) => Some(flag.to_string().into()),
            Value::Int(number) => Some(number.to_string().into()),
            Value::Float(number) => Some(number.to_string().into()),
            Value::Null | Value::List(_) | Value::Map(_) => None,
        }
    }

    /// The string in the entry `key` of a mapping.
    pub fn str_at(&self, key: &str) -> Option<&str> {
        self.get(key)?.as_str()
    }

    /// The items of the list in the entry `key` of a mapping.
    pub fn items_at(&self, key: &str) -> &[Self] {
        self.get(key).map_or(&[], Self::items)
    }

    /// The entries of the mapping in the entry `key` of a mapping.
    pub fn entries_at(&self, key: &str) -> impl Iterator<Item = (&str, &Self)> {
        self.get(key).into_iter().flat_map(Self::entries)
    }

    pub(super) fn map_mut(&mut self) -> Option<&mut BTreeMap<String, Self>> {
        if let Value::Map(map) = &mut self.value { Some(map) } else { None }
    }

    pub(super) fn get_mut(&mut self, key: &str) -> Option<&mut Self> {
        self.map_mut()?.get_mut(key)
    }

    pub(super) fn remove(&mut self, key: &str) -> Option<Self> {
        self.map_mut()?.remove(key)
    }

    /// The entry `key` of a mapping, which is set to `default` at the mapping's location if absent.
    pub(super) fn or_insert(&mut self, key: &str, default: Value) -> Option<&mut Self> {
        let Value::Map(map) = &mut self.value else { return None };
        Some(map.entry(key.to_owned()).or_insert_with(|| Self::new(default, &self.location)))
    }

    /// Calls `visit` for every node at `path`, in which `*` matches each entry or item.
    pub(super) fn visit_mut(&mut self, path: &[&str], visit: &mut dyn FnMut(&mut Self)) {
        match (path, &mut self.value) {
            ([], _) => visit(self),
            (["*", rest @ ..], Value::List(items)) => {
                items.iter_mut().for_each(|item| item.visit_mut(rest, visit));
            }
            (["*", rest @ ..], Value::Map(map)) => {
                map.values_mut().for_each(|entry| entry.visit_mut(rest, visit));
            }
            ([key, rest @ ..], _) => {
                if let Some(entry) = self.get_mut(key) {
                    entry.visit_mut(rest, visit);
                }
            }
        }
    }
}
