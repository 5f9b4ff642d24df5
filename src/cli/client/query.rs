//! Engine API filters, and lookups and text helpers shared by many commands.

use std::collections::BTreeMap;

use super::{Client, encode};
use crate::cli::error::CliError;
use crate::cli::parse::value::Filter;
use crate::model::engine::system::Info;
pub(crate) use crate::model::image::reference::{has_tag, strip_digest};

/// `filters=…` of a query: `{"key":{"value":true}}`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Filters(BTreeMap<String, BTreeMap<String, bool>>);

impl Filters {
    /// Builds filters from repeated `-f key=value` flags.
    #[must_use]
    pub(crate) fn new(flags: &[Filter]) -> Self {
        flags.iter().fold(Self::default(), |filters, (key, value)| filters.with(key, value))
    }

    /// Adds a filter.
    #[must_use]
    pub(crate) fn with(mut self, key: &str, value: &str) -> Self {
        self.0.entry(key.to_owned()).or_default().insert(value.to_owned(), true);
        self
    }

    /// Removes a key and returns its values.
    pub(crate) fn take(&mut self, key: &str) -> Vec<String> {
        self.0.remove(key).unwrap_or_default().into_keys().collect()
    }

    /// Appends the `filters` query parameter to `path`.
    pub(crate) fn append_to(&self, path: &str) -> Result<String, CliError> {
        if self.0.is_empty() {
            return Ok(path.to_owned());
        }
        let json = serde_json::to_string(&self.0).map_err(CliError::BadJson)?;
        let separator = if path.contains('?') { '&' } else { '?' };
        Ok(format!("{path}{separator}filters={}", encode(&json)))
    }
}

/// Resolves `self` to the local node's ID. Other names are returned unchanged.
pub(crate) fn resolve_node(client: &Client, name: &str) -> Result<String, CliError> {
    if name != "self" {
        return Ok(name.to_owned());
    }
    let info: Info = client.get("/info")?;
    if info.swarm.node_id.is_empty() {
        // A node request makes the daemon report why there is no node ID.
        client.get_text("/nodes/self")?;
    }
    Ok(info.swarm.node_id)
}

/// Truncates to `length` characters, ending in `…` if truncated.
#[must_use]
pub(crate) fn ellipsis(text: &str, length: usize) -> String {
    if text.chars().count() <= length {
        return text.to_owned();
    }
    text.chars().take(length - 1).chain(['…']).collect()
}

/// The first letter in upper case.
#[must_use]
pub(crate) fn capitalize(text: &str) -> String {
    let mut chars = text.chars();
    chars.next().map_or_else(String::new, |first| first.to_uppercase().chain(chars).collect())
}

/// The first 12 characters of an id.
#[must_use]
pub(crate) fn short_id(id: &str) -> String {
    id.chars().take(12).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_are_dockers_json() {
        let filters = Filters::new(&[("name".into(), "a".into()), ("name".into(), "b".into())]);
        assert_eq!(
            filters.append_to("/tasks").unwrap(),
            "/tasks?filters=%7B%22name%22%3A%7B%22a%22%3Atrue%2C%22b%22%3Atrue%7D%7D"
        );
        assert!(filters.append_to("/services?status=true").unwrap().contains("true&filters="));
        assert_eq!(Filters::default().append_to("/tasks").unwrap(), "/tasks");
    }

    #[test]
    fn digest_is_hidden_only_if_there_is_a_tag() {
        assert_eq!(strip_digest("h:5000/web:1@sha256:ab"), "h:5000/web:1");
        assert_eq!(strip_digest("h:5000/web@sha256:ab"), "h:5000/web@sha256:ab");
        assert_eq!(
            ellipsis("No such image: 10.77.0.1:5000/bb", 30),
            "No such image: 10.77.0.1:5000…"
        );
    }
}
