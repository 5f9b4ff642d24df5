//! Engine API filters, and the lookup of the node `self`.

use std::collections::BTreeMap;

use super::{Client, encode};
use crate::error::CliError;
use crate::parse::value::Filter;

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
    let info = client.brief_info()?;
    if info.swarm.node_id.is_empty() {
        // A node request makes the daemon report why there is no node ID.
        client.get_text("/nodes/self")?;
    }
    Ok(info.swarm.node_id)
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
}
