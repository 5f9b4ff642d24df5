//! A label with the type of its value, and the text form of each type.

use std::fmt;
use std::marker::PhantomData;
use std::net::Ipv4Addr;

use skep_base::api_access::ApiView;
use skep_base::id::{NodeId, TaskId};
use skep_base::time::Span;

use crate::engine::exec::ExecCreate;
use crate::lease::{format_span, parse_span};
use crate::network::Subnet;
use crate::service::Labels;

/// A label whose value is a `T`. `Display` prints its name, for messages.
#[derive(Debug)]
pub struct Label<T> {
    pub(crate) name: &'static str,
    value: PhantomData<fn() -> T>,
}

impl<T> Label<T> {
    pub(super) const fn new(name: &'static str) -> Self {
        Self { name, value: PhantomData }
    }

    /// Whether `labels` has this label, with any value.
    #[must_use]
    pub fn is_set(&self, labels: &Labels) -> bool {
        labels.contains_key(self.name)
    }

    /// Whether `key`, from a map of labels or a client's filter, names this label.
    #[must_use]
    pub fn has_name(&self, key: &str) -> bool {
        key == self.name
    }

    #[must_use]
    pub fn differs(&self, one: &Labels, other: &Labels) -> bool {
        one.get(self.name) != other.get(self.name)
    }

    /// Gives `to` the value in `from`, if there is one.
    pub fn copy(&self, from: &Labels, to: &mut Labels) {
        if let Some(text) = from.get(self.name) {
            to.insert(self.name.to_owned(), text.clone());
        }
    }

    pub fn remove(&self, labels: &mut Labels) {
        labels.remove(self.name);
    }
}

impl<T> fmt::Display for Label<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

impl Label<String> {
    #[must_use]
    pub fn get<'a>(&self, labels: &'a Labels) -> Option<&'a str> {
        labels.get(self.name).map(String::as_str)
    }

    pub fn set(&self, labels: &mut Labels, value: &str) {
        labels.insert(self.name.to_owned(), value.to_owned());
    }

    /// The value of the API's filter `label` that selects the objects with this value.
    #[must_use]
    pub fn filter(&self, value: &str) -> String {
        format!("{}={value}", self.name)
    }
}

impl<T: Value> Label<T> {
    /// Returns `None` if the label is missing or its value is invalid.
    #[must_use]
    pub fn get(&self, labels: &Labels) -> Option<T> {
        T::decode(labels.get(self.name)?)
    }

    pub fn set(&self, labels: &mut Labels, value: T) {
        labels.insert(self.name.to_owned(), value.encode());
    }
}

/// A list that is stored as one label for each item. The labels end with the item's number.
#[derive(Debug)]
pub struct NumberedLabels<T> {
    prefix: &'static str,
    item: PhantomData<fn() -> T>,
}

impl<T: From<String> + fmt::Display> NumberedLabels<T> {
    pub(super) const fn new(prefix: &'static str) -> Self {
        Self { prefix, item: PhantomData }
    }

    #[must_use]
    pub fn get(&self, labels: &Labels) -> Vec<T> {
        let entries = labels.iter().filter(|(key, _)| key.starts_with(self.prefix));
        entries.map(|(_, text)| T::from(text.clone())).collect()
    }

    /// Adds the items to labels that have none yet.
    pub fn add(&self, labels: &mut Labels, items: &[T]) {
        for (number, item) in items.iter().enumerate() {
            labels.insert(format!("{}{number}", self.prefix), item.to_string());
        }
    }
}

/// The text form of a label's value. Released versions read and write these forms.
pub trait Value: Sized {
    fn decode(text: &str) -> Option<Self>;
    fn encode(&self) -> String;
}

macro_rules! parsed_values {
    ($($name:ty),*) => { $(
        impl Value for $name {
            fn decode(text: &str) -> Option<Self> {
                text.parse().ok()
            }

            fn encode(&self) -> String {
                self.to_string()
            }
        }
    )* };
}

parsed_values!(bool, u64, Ipv4Addr, NodeId, TaskId);

impl Value for Span {
    fn decode(text: &str) -> Option<Self> {
        parse_span(text)
    }

    fn encode(&self) -> String {
        format_span(*self)
    }
}

impl Value for Subnet {
    fn decode(text: &str) -> Option<Self> {
        Self::parse_block(text).ok()
    }

    fn encode(&self) -> String {
        self.to_string()
    }
}

impl Value for ApiView {
    fn decode(text: &str) -> Option<Self> {
        Some(if text == "cluster" { Self::Cluster } else { Self::Node })
    }

    fn encode(&self) -> String {
        match self {
            Self::Cluster => "cluster".to_owned(),
            Self::Node => "node".to_owned(),
        }
    }
}

/// The items are separated by commas. An invalid item is skipped.
impl<T: Value> Value for Vec<T> {
    fn decode(text: &str) -> Option<Self> {
        Some(text.split(',').filter_map(T::decode).collect())
    }

    fn encode(&self) -> String {
        Vec::from_iter(self.iter().map(T::encode)).join(",")
    }
}

/// The items are separated by commas.
impl Value for Vec<String> {
    fn decode(text: &str) -> Option<Self> {
        Some(text.split(',').map(str::to_owned).collect())
    }

    fn encode(&self) -> String {
        self.join(",")
    }
}

/// A JSON list.
impl Value for Vec<ExecCreate> {
    fn decode(text: &str) -> Option<Self> {
        serde_json::from_str(text).ok()
    }

    fn encode(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }
}

/// Only the presence of the label counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Present;

impl Value for Present {
    fn decode(_text: &str) -> Option<Self> {
        Some(Self)
    }

    fn encode(&self) -> String {
        "true".to_owned()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Checksum(pub u32);

impl Value for Checksum {
    fn decode(text: &str) -> Option<Self> {
        u32::from_str_radix(text, 16).ok().map(Self)
    }

    fn encode(&self) -> String {
        format!("{:08x}", self.0)
    }
}

/// Who uses the tag of an image that a restore has brought.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestoredTag {
    Own,
    /// Other projects use it too.
    Shared,
}

impl Value for RestoredTag {
    fn decode(text: &str) -> Option<Self> {
        Some(if text == "shared-tag" { Self::Shared } else { Self::Own })
    }

    fn encode(&self) -> String {
        match self {
            Self::Own => "true".to_owned(),
            Self::Shared => "shared-tag".to_owned(),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OneOff(pub bool);

impl Value for OneOff {
    fn decode(text: &str) -> Option<Self> {
        Some(Self(text == "True"))
    }

    fn encode(&self) -> String {
        if self.0 { "True" } else { "False" }.to_owned()
    }
}
