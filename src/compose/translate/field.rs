//! Typed access to a project's values that records which keys were read.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt::Display;

use skep_base::duration::parse_positive_duration;
use skep_base::units::{parse_cpus, parse_ram};
use skep_model::engine::Labels;
use skep_model::problem::Problem;

use crate::diagnostic::Diagnostics;
use crate::load::scalar::parse_boolean;
use crate::node::{Node, Value};
use crate::stack::Origin;

/// The state that all fields of one translation share.
#[derive(Default)]
pub(super) struct Reader {
    /// The nodes below which nothing is reported, because the command does not need them.
    unneeded: BTreeSet<*const Node>,
    read: RefCell<BTreeSet<*const Node>>,
    diagnostics: RefCell<Diagnostics>,
}

impl Reader {
    pub(super) fn new(unneeded: Vec<&Node>) -> Self {
        Self { unneeded: unneeded.into_iter().map(std::ptr::from_ref).collect(), ..Self::default() }
    }

    pub(super) const fn root<'a>(&'a self, node: &'a Node) -> Field<'a> {
        Field { node, path: String::new(), is_needed: true, reader: self }
    }

    /// The diagnostics in file order. A definition that several services use is reported once.
    pub(super) fn finish(&self) -> Diagnostics {
        let mut diagnostics = self.diagnostics.take();
        for list in [&mut diagnostics.errors, &mut diagnostics.warnings] {
            list.sort();
            list.dedup();
        }
        diagnostics
    }
}

/// A value and the path of its key. An accessor that finds an invalid value records an error and
/// returns `None`, so that one run reports all errors.
#[derive(Clone)]
pub(super) struct Field<'a> {
    pub(super) node: &'a Node,
    pub(super) path: String,
    pub(super) is_needed: bool,
    reader: &'a Reader,
}

impl<'a> Field<'a> {
    fn child(&self, key: &str, node: &'a Node) -> Self {
        let dot = if self.path.is_empty() || key.is_empty() { "" } else { "." };
        let is_needed = self.is_needed && !self.reader.unneeded.contains(&std::ptr::from_ref(node));
        Self { node, path: format!("{}{dot}{key}", self.path), is_needed, reader: self.reader }
    }

    fn mark_read(self) -> Self {
        self.reader.read.borrow_mut().insert(self.node);
        self
    }

    pub(super) fn was_read(&self) -> bool {
        self.reader.read.borrow().contains(&std::ptr::from_ref(self.node))
    }

    /// The entries of a mapping, or the items of a list with empty keys. Does not mark them as read.
    pub(super) fn children(&self) -> Vec<(&'a str, Self)> {
        let items = self.node.items().iter().map(|item| ("", item));
        self.node.entries().chain(items).map(|(key, node)| (key, self.child(key, node))).collect()
    }

    pub(super) fn get(&self, key: &str) -> Option<Self> {
        self.node.get(key).map(|node| self.child(key, node).mark_read())
    }

    pub(super) fn entries(&self) -> Vec<(&'a str, Self)> {
        self.node.entries().map(|(key, node)| (key, self.child(key, node).mark_read())).collect()
    }

    /// The items of the list at `key`.
    pub(super) fn list(&self, key: &str) -> Vec<Self> {
        let Some(list) = self.get(key) else { return Vec::new() };
        list.node.items().iter().map(|item| list.child("", item).mark_read()).collect()
    }

    /// A scalar as text.
    pub(super) fn as_text(&self) -> Option<String> {
        if matches!(self.node.value, Value::List(_) | Value::Map(_)) {
            self.error("must be a single value");
        }
        self.node.scalar_text().map(String::from)
    }

    pub(super) fn text(&self, key: &str) -> Option<String> {
        self.get(key)?.as_text()
    }

    pub(super) fn texts(&self, key: &str) -> Vec<String> {
        self.list(key).iter().filter_map(Self::as_text).collect()
    }

    /// The mapping at `key`, without entries that have no value.
    pub(super) fn text_map(&self, key: &str) -> Labels {
        let entries = self.get(key).map(|map| map.entries()).unwrap_or_default();
        entries.iter().filter_map(|(key, it)| Some(((*key).to_owned(), it.as_text()?))).collect()
    }

    /// Converts a scalar with `parse`, whose error is recorded.
    pub(super) fn parse<T, E: Display>(&self, parse: impl Fn(&str) -> Result<T, E>) -> Option<T> {
        parse(&self.as_text()?).map_err(|error| self.error(error.to_string())).ok()
    }

    pub(super) fn boolean(&self, key: &str) -> Option<bool> {
        self.get(key)?.parse(|text| parse_boolean(text).ok_or("must be true or false"))
    }

    pub(super) fn flag(&self, key: &str) -> bool {
        self.boolean(key).unwrap_or(false)
    }

    pub(super) fn as_number<T: std::str::FromStr>(&self) -> Option<T> {
        self.parse(|text| text.parse().or(Err(format!("{text:?} is not a number in range"))))
    }

    pub(super) fn number<T: std::str::FromStr>(&self, key: &str) -> Option<T> {
        self.get(key)?.as_number()
    }

    /// Nanoseconds.
    pub(super) fn duration(&self, key: &str) -> Option<i64> {
        self.get(key)?.parse(parse_positive_duration)
    }

    pub(super) fn bytes(&self, key: &str) -> Option<i64> {
        self.get(key)?.parse(parse_ram)
    }

    /// Billionths of a CPU.
    pub(super) fn cpus(&self, key: &str) -> Option<i64> {
        self.get(key)?.parse(parse_cpus)
    }

    /// File permissions: a number, or a string in octal.
    pub(super) fn mode(&self, key: &str) -> Option<u32> {
        let field = self.get(key)?;
        if field.node.as_str().is_some() { field.parse(octal) } else { field.as_number() }
    }

    /// The text at `key`, which must be one of `allowed`.
    pub(super) fn choice(&self, key: &str, allowed: &[&'static str]) -> Option<&'static str> {
        self.get(key)?.parse(|text| {
            let found = allowed.iter().find(|it| **it == text).copied();
            found.ok_or_else(|| format!("{text:?} is not supported: use {}", allowed.join(" or ")))
        })
    }

    pub(super) fn origin(&self) -> Origin {
        Origin { location: self.node.location.clone(), key: self.path.clone() }
    }

    pub(super) fn error(&self, message: impl Into<Problem>) {
        if self.is_needed {
            self.reader.diagnostics.borrow_mut().error(&self.node.location, &self.path, message);
        }
    }

    pub(super) fn warning(&self, message: impl Into<Problem>) {
        if self.is_needed {
            self.reader.diagnostics.borrow_mut().warning(&self.node.location, &self.path, message);
        }
    }

    /// Marks everything below this key as read.
    pub(super) fn skip(&self) {
        self.children().into_iter().for_each(|(_, child)| child.mark_read().skip());
    }

    /// Warns that this key, with everything below it, has no effect.
    pub(super) fn ignore(&self, reason: &str) {
        self.skip();
        self.warning(format!("ignored: {reason}"));
    }

    /// Reports an error for this key, and none for the keys below it.
    pub(super) fn refuse(&self, message: impl Into<Problem>) {
        self.skip();
        self.error(message);
    }
}

/// Parses file permissions such as `0440`.
pub(super) fn octal(text: &str) -> Result<u32, String> {
    let mode = u32::from_str_radix(text.trim_start_matches("0o"), 8).ok();
    mode.filter(|mode| *mode <= 0o7777).ok_or_else(|| format!("{text:?} is not an octal file mode"))
}
