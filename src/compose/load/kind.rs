//! The vocabulary in which `schema.rs` describes the Compose specification.

use crate::node::{Node, Value};

/// Converts a scalar, given with its text. The error names the expected form and never the value.
pub(super) type Parse = fn(&str, &Node) -> Result<Value, String>;

/// The type of a value, with its short syntax and its merge rule.
#[derive(Clone, Copy, Debug)]
pub(super) enum Kind {
    /// Not checked.
    Any,
    /// Any scalar, as a string.
    Text,
    /// A scalar that the function converts.
    Scalar(Parse),
    /// One of these strings.
    OneOf(&'static [&'static str]),
    /// A list of words, or a string that is split into them. A later file replaces it.
    Command,
    /// A list of words, or a string for the shell. A later file replaces it.
    HealthTest,
    /// A mapping with these keys.
    Fields(&'static [Field]),
    /// A mapping whose keys the user chooses.
    Map(&'static Kind),
    /// The same, with keys that must be valid names.
    Named(&'static Kind),
    /// The same as `Map`, or a list of keys, which then get the value that the function returns.
    MapOrKeys(&'static Kind, fn(&Node) -> Value),
    /// A mapping of strings, or a list of `KEY=VALUE`. A missing value is the empty string.
    Labels,
    /// The same, but a missing value is null.
    Variables,
    /// A list of `HOST=ADDRESS`, or a mapping from hosts to addresses.
    Hosts,
    /// A list without duplicate scalars. A later file appends to it.
    List(&'static Kind),
    /// A list in which an item replaces an earlier one for which the function returns the same key.
    Keyed(&'static Kind, fn(&Node) -> Option<String>),
    /// A scalar that the function expands into the given kind, or that kind itself. Inside a list,
    /// the function may return several items.
    Short(Parse, &'static Kind),
    /// A scalar that the function converts, or the given kind.
    ScalarOr(Parse, &'static Kind),
}

impl Kind {
    /// The kind of the entry `key` in a mapping of this kind.
    pub(super) fn entry(self, key: &str) -> Self {
        match self {
            Self::Fields(fields) => find(fields, key).map_or(Self::Any, |field| field.kind),
            Self::Map(kind) | Self::Named(kind) | Self::MapOrKeys(kind, _) => *kind,
            Self::Short(_, kind) | Self::ScalarOr(_, kind) => kind.entry(key),
            _ => Self::Any,
        }
    }
}

pub(super) fn find(fields: &'static [Field], key: &str) -> Option<&'static Field> {
    fields.iter().find(|field| field.name == key)
}

/// What happens if a key is absent after all files are merged.
#[derive(Clone, Copy, Debug)]
pub(super) enum IfAbsent {
    Nothing,
    Error,
    Null,
    EmptyMap,
    True,
    Text(&'static str),
}

/// A key of a mapping.
#[derive(Clone, Copy, Debug)]
pub(super) struct Field {
    pub(super) name: &'static str,
    pub(super) kind: Kind,
    pub(super) if_absent: IfAbsent,
    /// Whether `false`, `0`, `""` and `[]` differ from an absent key.
    pub(super) keeps_empty: bool,
}

/// An optional key.
pub(super) const fn key(name: &'static str, kind: Kind) -> Field {
    Field { name, kind, if_absent: IfAbsent::Nothing, keeps_empty: false }
}

impl Field {
    pub(super) const fn required(self) -> Self {
        self.or(IfAbsent::Error)
    }

    pub(super) const fn or(self, if_absent: IfAbsent) -> Self {
        Self { if_absent, ..self }
    }

    pub(super) const fn keep_empty(self) -> Self {
        Self { keeps_empty: true, ..self }
    }
}
