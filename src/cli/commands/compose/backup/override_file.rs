//! Builds the text of `compose.restored.yaml`. Each value is JSON, which is also valid YAML.

use std::collections::BTreeMap;

use serde_json::Value;

const HEADER: &str = "\
# Written by 'skep compose restore'. It keeps this copy apart from the original project and from the
# data of other projects. To let the copy reach other hosts, remove 'internal' from its networks.
";

/// A Compose file that changes the files before it.
#[derive(Default)]
pub(super) struct OverrideFile {
    /// The YAML of each value, by the keys that lead to it.
    values: BTreeMap<Vec<String>, String>,
}

impl OverrideFile {
    /// Merges `value` into the value that the earlier files have at `path`.
    pub(super) fn merge(&mut self, path: &[&str], value: &Value) {
        self.insert(path, literal(value));
    }

    /// Replaces the value that the earlier files have at `path`.
    pub(super) fn replace(&mut self, path: &[&str], value: &Value) {
        self.insert(path, format!("!override {}", literal(value)));
    }

    /// Removes the key at `path` from the earlier files.
    pub(super) fn remove(&mut self, path: &[&str]) {
        self.insert(path, "!reset null".to_owned());
    }

    fn insert(&mut self, path: &[&str], yaml: String) {
        self.values.insert(path.iter().map(|key| (*key).to_owned()).collect(), yaml);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.values.is_empty()
    }

    pub(super) fn text(&self) -> String {
        let mut text = HEADER.to_owned();
        let mut previous: &[String] = &[];
        for (path, yaml) in &self.values {
            let shared = path.iter().zip(previous).take_while(|(key, other)| key == other).count();
            for (depth, key) in path.iter().enumerate().skip(shared) {
                text += &format!("{}{}:", "  ".repeat(depth), yaml_key(key));
                if depth + 1 == path.len() {
                    text += &format!(" {yaml}");
                }
                text.push('\n');
            }
            previous = path;
        }
        text
    }
}

/// YAML that interpolation leaves as it is.
fn literal(value: &Value) -> String {
    value.to_string().replace('$', "$$")
}

/// Quotes a key unless it is a plain word.
fn yaml_key(key: &str) -> String {
    let is_word = key.starts_with(|c: char| c.is_ascii_lowercase())
        && key.chars().all(|c| c.is_ascii_alphanumeric() || "_-".contains(c))
        && !["null", "true", "false"].contains(&key);
    if is_word { key.to_owned() } else { Value::from(key).to_string() }
}
