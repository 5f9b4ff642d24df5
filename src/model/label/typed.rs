//! A label with the type of its value, and the text form of each type.

use std::fmt;
use std::marker::PhantomData;
use std::net::Ipv4Addr;

use skep_base::api_access::ApiView;
use skep_base::id::{NodeId, TaskId};

use crate::network::Subnet;
use crate::service::Labels;

/// A label whose value is a `T`. `Display` prints its name, for messages.
#[derive(Debug)]
pub struct Label<T> {
    pub(crate) name: &'static str,
    value: PhantomData<fn() -> T>,
}

impl<T> Label<T> {
    pub(crate) const fn new(name: &'static str) -> Self {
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
