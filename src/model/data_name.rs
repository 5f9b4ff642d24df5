//! The name of a node's data: a named volume, or the source of a bind mount.
//!
//! Both are stored and sent as one string, in which a bind source is an absolute path.

use std::borrow::Borrow;
use std::fmt;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::engine::reflect::{Reflect, Shape};
use crate::problem::argument;

/// A volume's name, or the absolute path of a bind source. It sorts and prints like that text.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct DataName(String);

/// What a [`DataName`] refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataKind<'a> {
    Volume(&'a str),
    Bind(&'a Path),
}

impl DataName {
    /// Reads a name from a mount, a request or a command line.
    #[must_use]
    pub fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }

    /// The bind source at an absolute path.
    #[must_use]
    pub fn from_path(path: &Path) -> Self {
        Self(path.display().to_string())
    }

    #[must_use]
    pub fn kind(&self) -> DataKind<'_> {
        if self.0.starts_with('/') {
            DataKind::Bind(Path::new(&self.0))
        } else {
            DataKind::Volume(&self.0)
        }
    }

    #[must_use]
    pub fn is_bind(&self) -> bool {
        matches!(self.kind(), DataKind::Bind(_))
    }

    /// Whether the name has the form `NAME.replaced-DATE-N`, which skep gives to files that it sets aside.
    #[must_use]
    pub fn is_set_aside(&self) -> bool {
        let is_number = |text: &str| text.parse::<u32>().is_ok();
        let suffix = self.as_str().rsplit_once(".replaced-").and_then(|it| it.1.split_once('-'));
        suffix.is_some_and(|(date, number)| is_number(date) && is_number(number))
    }

    /// The path, if this is a bind source.
    #[must_use]
    pub fn bind_path(&self) -> Option<&Path> {
        match self.kind() {
            DataKind::Bind(path) => Some(path),
            DataKind::Volume(_) => None,
        }
    }

    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether this data has all files of `inner`. A volume contains only itself.
    #[must_use]
    pub fn contains(&self, inner: &Self) -> bool {
        inner.0.strip_prefix(&self.0).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    }

    /// Whether both refer to some of the same files.
    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        self.contains(other) || other.contains(self)
    }

    /// The kind and the name for a message, such as `volume "db"`.
    #[must_use]
    pub fn describe(&self) -> String {
        format!("{} {self:?}", if self.is_bind() { "bind source" } else { "volume" })
    }

    /// The name as an argument of a command that a message suggests.
    #[must_use]
    pub fn argument(&self) -> String {
        argument(&self.0)
    }

    /// The names with `separator` between them.
    #[must_use]
    pub fn join<'a>(names: impl IntoIterator<Item = &'a Self>, separator: &str) -> String {
        Vec::from_iter(names.into_iter().map(Self::as_str)).join(separator)
    }
}

impl From<&str> for DataName {
    fn from(text: &str) -> Self {
        Self::new(text)
    }
}

impl From<String> for DataName {
    fn from(text: String) -> Self {
        Self(text)
    }
}

/// Lets a map with these keys be searched by text.
impl Borrow<str> for DataName {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl PartialEq<str> for DataName {
    fn eq(&self, text: &str) -> bool {
        self.0 == text
    }
}

impl PartialEq<&str> for DataName {
    fn eq(&self, text: &&str) -> bool {
        self.0 == *text
    }
}

impl fmt::Display for DataName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

/// The quoted text, as messages show it.
impl fmt::Debug for DataName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}

impl Reflect for DataName {
    fn reset(&mut self) -> Shape<'_> {
        self.0.reset()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_has_the_bytes_of_its_text() {
        for text in ["db", "/srv/shop/é"] {
            let bytes = postcard::to_vec(text).unwrap();
            assert_eq!(postcard::to_vec(&DataName::new(text)).unwrap(), bytes);
            assert_eq!(postcard::from_bytes::<DataName>(&bytes).unwrap(), text);
            assert_eq!(serde_json::to_value(DataName::new(text)).unwrap(), text);
        }
    }

    #[test]
    fn a_path_is_a_bind_source() {
        assert_eq!(DataName::new("/srv/a b").describe(), "bind source \"/srv/a b\"");
        assert_eq!(DataName::new("db").describe(), "volume \"db\"");
    }

    #[test]
    fn a_bind_source_contains_the_paths_below_it() {
        for (outer, inner, expected) in [
            ("/srv/a", "/srv/a", true),
            ("/srv/a", "/srv/a/b", true),
            ("/srv/a/b", "/srv/a", false),
            ("/srv/a", "/srv/ab", false),
            ("db", "db", true),
            ("db", "db2", false),
        ] {
            assert_eq!(DataName::new(outer).contains(&inner.into()), expected, "{outer} {inner}");
        }
    }
}
