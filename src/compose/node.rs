//! A YAML value that remembers where it was written.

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
#[derive(Clone, Debug, Default)]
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

impl Node {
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
}
