//! Turns one parsed YAML document into interpolated nodes in long syntax.

use std::collections::BTreeMap;

use super::convert;
use super::environment::Environment;
use super::interpolate::interpolate;
use super::reader::Source;
use super::session::{KeyPath, Session, Size};
use super::yaml::{Content, MergeTag, Yaml};
use crate::node::{Node, Value};

/// One YAML document of a Compose file.
#[derive(Debug)]
pub(super) struct Document {
    pub(super) root: Node,
    /// The paths of the keys with `!reset` or `!override`, whose earlier values are discarded.
    pub(super) discarded: Vec<Vec<String>>,
}

impl Document {
    /// Returns `None` for an empty document, and after reporting that it is not a Compose file.
    pub(super) fn new(
        yaml: &Yaml,
        source: &Source,
        environment: &Environment<'_>,
        session: &mut Session,
    ) -> Option<Self> {
        let (path, keys, discarded) = (KeyPath::default(), Some(Vec::new()), Vec::new());
        let mut builder = Builder { source, environment, session, path, keys, discarded };
        let mut root = builder.node(yaml);
        let discarded = builder.discarded;
        let is_service = |(key, node): (&str, &Node)| {
            !key.starts_with("x-") && node.str_at("image").or(node.str_at("build")).is_some()
        };
        let problem = match &root.value {
            Value::Null => return None,
            Value::Map(map) if !map.contains_key("services") && root.entries().any(is_service) => {
                "services at the top level are the obsolete format of version 1; indent them under \
                 a \"services:\" key"
            }
            Value::Map(_) => {
                convert::to_long_syntax(&mut root, session);
                return Some(Self { root, discarded });
            }
            _ => "this is not a Compose file: expected a mapping with a \"services:\" key",
        };
        session.fail(&root.location, "", problem);
        None
    }
}

struct Builder<'a> {
    source: &'a Source,
    environment: &'a Environment<'a>,
    session: &'a mut Session,
    path: KeyPath,
    /// The keys that lead to the current node, or `None` inside a list.
    keys: Option<Vec<&'a str>>,
    discarded: Vec<Vec<String>>,
}

impl<'a> Builder<'a> {
    fn node(&mut self, yaml: &'a Yaml) -> Node {
        let value = match &*yaml.content {
            Content::Plain(text) => {
                parse_plain_scalar(text).unwrap_or_else(|| self.string(text, yaml.line))
            }
            Content::Quoted(text) => self.string(text, yaml.line),
            Content::List(items) => self.list(items),
            Content::Map(entries) => self.map(entries),
        };
        Node { value, location: self.source.line(yaml.line) }
    }

    fn list(&mut self, items: &'a [Yaml]) -> Value {
        let keys = self.keys.take();
        let mut nodes = Vec::with_capacity(items.len());
        for (index, item) in items.iter().enumerate() {
            if item.tag != Some(MergeTag::Reset) {
                self.path.push_index(index);
                nodes.push(self.node(item));
                self.path.pop();
            }
        }
        self.keys = keys;
        Value::List(nodes)
    }

    fn map(&mut self, entries: &'a BTreeMap<String, Yaml>) -> Value {
        let mut nodes = BTreeMap::new();
        for (key, entry) in entries {
            self.path.push_key(key);
            if let Some(keys) = &mut self.keys {
                keys.push(key);
                if entry.tag.is_some() {
                    let size =
                        Size { values: keys.len(), bytes: keys.iter().map(|k| k.len()).sum() };
                    if self.session.charge(size, &self.source.line(entry.line)).is_some() {
                        self.discarded.push(keys.iter().map(|&key| key.to_owned()).collect());
                    }
                }
            }
            if entry.tag != Some(MergeTag::Reset) {
                nodes.insert(key.clone(), self.node(entry));
            }
            if let Some(keys) = &mut self.keys {
                keys.pop();
            }
            self.path.pop();
        }
        Value::Map(nodes)
    }

    fn string(&mut self, text: &str, line: usize) -> Value {
        if self.session.skip_interpolation || !text.contains('$') {
            return text.into();
        }
        let location = self.source.line(line);
        let lookup = |name: &str| self.environment.get(name);
        let at = (&location, self.path.as_str());
        let Some(result) = interpolate(text, &lookup, at, self.session) else { return text.into() };
        for name in result.unset {
            self.session.report_unset(&location, self.path.as_str(), name);
        }
        Value::String(result.text)
    }
}

/// Reads an unquoted null, boolean or number, but only if printing it gives the same text. So `1.10`,
/// `007` and `True` remain strings, and no spelling is lost before the schema decides on the type.
fn parse_plain_scalar(text: &str) -> Option<Value> {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => Some(Value::Null),
        "true" | "false" => Some(Value::Bool(text == "true")),
        _ => match text.parse::<i64>() {
            Ok(number) => (number.to_string() == text).then_some(Value::Int(number)),
            Err(_) => {
                let number = text.parse::<f64>().ok().filter(|number| number.is_finite())?;
                (number.to_string() == text).then_some(Value::Float(number))
            }
        },
    }
}
