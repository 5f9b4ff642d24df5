//! Checks one document against the schema, coerces its scalars and expands its short syntax.
//!
//! An invalid value stays in the tree, so that later steps do not also report it as missing.

use std::collections::BTreeMap;
use std::mem::take;

use skep_model::problem::Problem;

use super::kind::{self, Field, Kind, Parse};
use super::ports::without_brackets;
use super::session::{KeyPath, Session, Size};
use super::{command, limits, schema};
use crate::node::{Location, Node, Value};

const SCALAR: &str = "a single value";

pub(super) fn to_long_syntax(root: &mut Node, session: &mut Session) {
    Converter { session, path: KeyPath::default() }.convert(root, schema::ROOT);
}

struct Converter<'a> {
    session: &'a mut Session,
    path: KeyPath,
}

impl Converter<'_> {
    /// Reports an invalid value, unless its interpolation failed, which is then the cause.
    fn error(&mut self, location: &Location, message: impl Into<Problem>) {
        if !self.session.has_error(location, self.path.as_str()) {
            self.session.error(location, self.path.as_str(), message);
        }
    }

    fn mismatch(&mut self, node: &Node, expected: &str) {
        let found = match node.value {
            Value::Null => "no value",
            Value::List(_) => "a list",
            Value::Map(_) if expected == SCALAR => "a mapping; quote text that contains \": \"",
            Value::Map(_) => "a mapping",
            _ => "a single value",
        };
        self.error(&node.location, format!("expected {expected}, but found {found}"));
    }

    /// Whether the type of `node` is unknown because its variables are not substituted.
    fn is_unresolved(&self, node: &Node) -> bool {
        self.session.skip_interpolation && node.as_str().is_some_and(|text| text.contains('$'))
    }

    fn convert(&mut self, node: &mut Node, kind: Kind) {
        if self.session.is_stopped() || self.is_unresolved(node) {
            return;
        }
        let is_scalar = !matches!(node.value, Value::Null | Value::List(_) | Value::Map(_));
        match kind {
            Kind::Any => {}
            Kind::Text if node.as_str().is_some() => {}
            Kind::Text => drop(self.parse(node, |text, _| Ok(text.into()))),
            Kind::Scalar(parse) => drop(self.parse(node, parse)),
            Kind::ScalarOr(parse, _) if is_scalar => drop(self.parse(node, parse)),
            Kind::Short(expand, long) if is_scalar => {
                if self.parse(node, expand).is_some() {
                    self.convert(node, *long);
                }
            }
            Kind::Short(_, long) | Kind::ScalarOr(_, long) => self.convert(node, *long),
            Kind::OneOf(choices) => self.one_of(node, choices),
            Kind::Command => self.command(node),
            Kind::HealthTest => self.health_test(node),
            Kind::Fields(fields) => self.fields(node, fields),
            Kind::Map(entry) => self.map(node, *entry, "a mapping"),
            Kind::Named(entry) => {
                self.check_names(node);
                self.map(node, *entry, "a mapping");
            }
            Kind::MapOrKeys(entry, value) => {
                self.list_to_map(node, |text, item| (text.to_owned(), value(item)));
                self.map(node, *entry, "a list of names or a mapping");
            }
            Kind::Labels => self.pairs(node),
            Kind::Variables => self.variables(node),
            Kind::Hosts => self.hosts(node),
            Kind::List(item) => self.list(node, *item),
            Kind::Keyed(item, key) => {
                self.list(node, *item);
                self.warn_of_replaced_items(node, key);
            }
        }
    }

    /// Replaces a scalar by what `parse` returns. Returns `None` after reporting an error.
    fn parse(&mut self, node: &mut Node, parse: Parse) -> Option<()> {
        let Some(text) = node.scalar_text() else {
            self.mismatch(node, SCALAR);
            return None;
        };
        match parse(&text, node) {
            Ok(value) => {
                node.value = value;
                return Some(());
            }
            Err(message) if text.is_empty() => {
                self.error(&node.location, format!("the value is empty: {message}"));
            }
            Err(message) => self.error(&node.location, message),
        }
        None
    }

    fn one_of(&mut self, node: &Node, choices: &[&str]) {
        if !node.as_str().is_some_and(|text| choices.contains(&text)) {
            self.error(&node.location, format!("expected one of: {}", choices.join(", ")));
        }
    }

    fn command(&mut self, node: &mut Node) {
        let Some(text) = node.scalar_text() else { return self.list(node, Kind::Text) };
        let split = match command::split(&text) {
            Ok(split) => split,
            Err(message) => return self.error(&node.location, message),
        };
        if split.is_truncated {
            let message = "no shell runs the command, so the text from the first unquoted ;, &, |, < \
                           or > is ignored, as in Compose; use sh -c '...' to run all of it";
            self.session.warning(&node.location, self.path.as_str(), message);
        }
        let size = Size { values: split.words.len(), bytes: 0 };
        if self.session.charge(size, &node.location).is_some() {
            let word = |word| Node::new(Value::String(word), &node.location);
            node.value = Value::List(split.words.into_iter().map(word).collect());
        }
    }

    fn health_test(&mut self, node: &mut Node) {
        if node.scalar_text().is_some() {
            let shell = Node::new("CMD-SHELL".into(), &node.location);
            node.value = Value::List(vec![shell, node.clone()]);
        }
        self.list(node, Kind::Text);
        if let Some(first) = node.items().first()
            && !matches!(first.as_str(), Some("CMD" | "CMD-SHELL" | "NONE"))
            && !self.is_unresolved(first)
        {
            self.error(&node.location, "the list must start with CMD, CMD-SHELL or NONE");
        }
    }

    fn fields(&mut self, node: &mut Node, fields: &'static [Field]) {
        let Some(map) = node.map_mut() else { return self.mismatch(node, "a mapping") };
        let is_top_level = self.path.as_str().is_empty();
        map.retain(|key, entry| {
            self.path.push_key(key);
            let field = kind::find(fields, key);
            match field {
                Some(_) if entry.value == Value::Null => {}
                Some(field) => self.convert(entry, field.kind),
                None if key == "x-skep" && !is_top_level => {
                    self.error(&entry.location, "x-skep belongs in a service, a port or a volume");
                }
                None if key.to_lowercase().starts_with("x-skep") && !is_top_level => {
                    let message =
                        "unknown key; write x-skep in lower case, with its settings below it";
                    self.session.warning(&entry.location, self.path.as_str(), message);
                }
                None if key.starts_with("x-") => {}
                None => {
                    let known = fields.iter().map(|field| field.name);
                    let remedy = self.session.suggestion(key, known);
                    let remedy = remedy.as_deref().unwrap_or(
                        "check its indentation, remove it, or prefix it with \"x-\" to ignore it",
                    );
                    self.error(&entry.location, format!("unknown key; {remedy}"));
                }
            }
            self.path.pop();
            field.is_some() || (is_top_level && key.starts_with("x-"))
        });
    }

    fn check_names(&mut self, node: &Node) {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        for (name, entry) in node.entries() {
            if name.is_empty()
                || name.len() > limits::NAME_BYTES_MAX
                || !name.chars().all(is_allowed)
            {
                self.path.push_key(name);
                let message = format!(
                    "invalid name; use at most {} letters, digits, \".\", \"_\" and \"-\"",
                    limits::NAME_BYTES_MAX
                );
                self.error(&entry.location, message);
                self.path.pop();
                // Later steps would copy the name once for each of its references.
                self.session.is_incomplete |= name.len() > limits::NAME_BYTES_MAX;
            }
        }
    }

    fn map(&mut self, node: &mut Node, kind: Kind, expected: &str) {
        let Some(map) = node.map_mut() else { return self.mismatch(node, expected) };
        for (key, entry) in map.iter_mut().filter(|(_, entry)| entry.value != Value::Null) {
            self.path.push_key(key);
            self.convert(entry, kind);
            self.path.pop();
        }
    }

    /// Replaces a list by the mapping of the entries that `entry` returns for its items.
    fn list_to_map(&mut self, node: &mut Node, entry: impl Fn(&str, &Node) -> (String, Value)) {
        let Value::List(items) = &node.value else { return };
        let mut map = BTreeMap::new();
        for (index, item) in items.iter().enumerate() {
            self.path.push_index(index);
            match item.scalar_text().map(|text| entry(&text, item)) {
                None => self.mismatch(item, SCALAR),
                Some((key, _)) if key.is_empty() => {
                    self.error(&item.location, "the name is empty; check its variables");
                }
                Some((key, value)) => drop(map.insert(key, Node::new(value, &item.location))),
            }
            self.path.pop();
        }
        node.value = Value::Map(map);
    }

    fn pairs(&mut self, node: &mut Node) {
        if let Value::List(items) = &mut node.value {
            // `- ${DEBUG:+LOG=debug}` is the idiom for an optional entry.
            items.retain(|item| item.as_str() != Some(""));
        }
        self.list_to_map(node, |text, _| match text.split_once('=') {
            Some((key, value)) => (key.to_owned(), value.into()),
            None => (text.to_owned(), Value::Null),
        });
        self.map(node, Kind::Text, "a mapping or a list of KEY=VALUE");
    }

    /// Refuses `- NAME = value`. A blank inside a name, or in a key of a mapping, is deliberate.
    fn variables(&mut self, node: &mut Node) {
        for item in node.items() {
            let name = item.as_str().and_then(|text| text.split_once('=')).map_or("", |it| it.0);
            if name != name.trim() {
                let message = format!("the name {name:?} has a blank; write NAME=VALUE");
                self.error(&item.location, message);
            }
        }
        self.pairs(node);
    }

    fn hosts(&mut self, node: &mut Node) {
        if let Value::Map(map) = &node.value {
            let mut items = Vec::new();
            for (host, entry) in map {
                let is_list = matches!(entry.value, Value::List(_));
                for address in if is_list { entry.items() } else { std::slice::from_ref(entry) } {
                    if self.session.charge(Size::text(host.len()), &address.location).is_none() {
                        return;
                    }
                    let text = format!("{host}={}", address.scalar_text().unwrap_or_default());
                    items.push(Node::new(Value::String(text), &address.location));
                }
            }
            node.value = Value::List(items);
        }
        self.list(node, Kind::Scalar(host));
    }

    fn list(&mut self, node: &mut Node, kind: Kind) {
        let Value::List(items) = &mut node.value else { return self.mismatch(node, "a list") };
        for (index, mut item) in take(items).into_iter().enumerate() {
            self.path.push_index(index);
            match kind {
                Kind::Short(expand, long) if item.scalar_text().is_some() => {
                    let expanded = self.expand_item(item, expand, *long);
                    items.extend(expanded);
                }
                _ => {
                    self.convert(&mut item, kind);
                    items.push(item);
                }
            }
            self.path.pop();
        }
    }

    /// Expands a list item in short syntax, which may stand for several items.
    fn expand_item(&mut self, mut item: Node, expand: Parse, long: Kind) -> Vec<Node> {
        if self.session.is_stopped()
            || self.is_unresolved(&item)
            || self.parse(&mut item, expand).is_none()
            || self.session.charge(Size::of(&item), &item.location).is_none()
        {
            return vec![item];
        }
        let mut items = if let Value::List(items) = item.value { items } else { vec![item] };
        items.iter_mut().for_each(|item| self.convert(item, long));
        items
    }

    fn warn_of_replaced_items(&mut self, list: &Node, key: fn(&Node) -> Option<String>) {
        let mut seen = BTreeMap::new();
        for item in list.items() {
            if let Some(earlier) = key(item).and_then(|key| seen.insert(key, item))
                && earlier != item
            {
                let line = item.location.line;
                let message =
                    format!("ignored, because the entry on line {line} has the same target");
                self.session.warning(&earlier.location, self.path.as_str(), message);
            }
        }
    }
}

/// Converts `HOST=ADDRESS` or `HOST:ADDRESS` to the first form.
fn host(text: &str, _: &Node) -> Result<Value, String> {
    match text.split_once('=').or_else(|| text.split_once(':')) {
        Some((host, address)) if !host.is_empty() && !address.is_empty() => {
            Ok(Value::String(format!("{host}={}", without_brackets(address))))
        }
        _ => Err("expected HOST=ADDRESS".into()),
    }
}
