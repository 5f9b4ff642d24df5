//! Opaque resources that the store holds, and generic resources that the scheduler counts.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use skep_base::id::ResourceId;

use super::object::Meta;
use super::service::Labels;

/// Maximum size of a resource's payload.
pub const PAYLOAD_BYTES_MAX: usize = 1_000 << 10;

/// A stored object with an opaque payload (swarmkit `api/objects.proto` Resource).
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resource {
    pub id: ResourceId,
    /// Version and timestamps.
    pub meta: Meta,
    /// Identifies the type of the payload.
    pub kind: String,
    /// Unique among those of its kind.
    pub name: String,
    pub labels: Labels,
    /// At most [`PAYLOAD_BYTES_MAX`].
    pub payload: Vec<u8>,
}

// Omits the payload, which may hold keys or registry credentials.
impl_debug!(Resource { id, kind, name, .. });

/// A generic resource that a node has or a task was given (swarmkit `api/types.proto`
/// GenericResource).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Generic {
    /// A number of interchangeable units (swarmkit: discrete).
    Count {
        /// For example `ssd`.
        kind: String,
        count: u64,
    },
    /// One specific unit (swarmkit: named).
    Named {
        /// For example `gpu`.
        kind: String,
        /// For example `UUID1`.
        value: String,
    },
}

impl Generic {
    #[must_use]
    pub(crate) fn kind(&self) -> &str {
        match self {
            Self::Count { kind, .. } | Self::Named { kind, .. } => kind,
        }
    }

    /// Parses `KIND=VALUE` terms, grouped by kind. A single number is a count, and other values are
    /// named resources (swarmkit `genericresource.Parse`).
    ///
    /// # Errors
    /// Returns swarmkit's message if a term is malformed, or counts and names are mixed.
    pub fn parse(texts: &[String]) -> Result<Vec<Self>, String> {
        let failed = |reason: String| format!("could not parse GenericResource: {reason}");
        let mut kinds: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for text in texts {
            let parts: Vec<&str> = text.split('=').map(str::trim).collect();
            let &[kind, value] = &parts[..] else {
                return Err(failed(format!(
                    "incorrect term {text}, missing '=' or malformed expression"
                )));
            };
            if kind.is_empty() || value.is_empty() {
                return Err(failed(format!("incorrect term {text}, write KIND=VALUE")));
            }
            kinds.entry(kind).or_default().push(value);
        }
        let mut all = Vec::new();
        for (kind, values) in kinds {
            let kind = kind.to_owned();
            if let [value] = values[..]
                && let Ok(count) = value.parse::<i64>()
            {
                let negative = |_| failed(format!("cannot ask for negative resource {kind}"));
                let count = u64::try_from(count).map_err(negative)?;
                all.push(Self::Count { kind, count });
            } else if values.iter().any(|value| value.parse::<i64>().is_ok()) {
                return Err(failed(format!(
                    "mixed discrete and named resources in expression '{kind}=[{}]'",
                    values.join(" ")
                )));
            } else {
                let named =
                    |value: &str| Self::Named { kind: kind.clone(), value: value.to_owned() };
                all.extend(values.into_iter().map(named));
            }
        }
        Ok(all)
    }

    /// The environment variables that list a container's assigned resources:
    /// `DOCKER_RESOURCE_GPU=u1,u2` (swarmkit `genericresource.EnvFormat`).
    #[must_use]
    pub fn env_vars(all: &[Self]) -> Vec<String> {
        let mut kinds: BTreeMap<&str, Vec<String>> = BTreeMap::new();
        for resource in all {
            let value = match resource {
                Self::Count { count, .. } => count.to_string(),
                Self::Named { value, .. } => value.clone(),
            };
            kinds.entry(resource.kind()).or_default().push(value);
        }
        let variable = |(kind, values): (&str, Vec<String>)| {
            format!("DOCKER_RESOURCE_{}={}", kind.to_uppercase(), values.join(","))
        };
        kinds.into_iter().map(variable).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(texts: &[&str]) -> Result<Vec<Generic>, String> {
        Generic::parse(&texts.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>())
    }

    #[test]
    fn parses_generic_resources_and_rejects_malformed_terms() {
        let count = |kind: &str, count| Generic::Count { kind: kind.to_owned(), count };
        let named =
            |value: &str| Generic::Named { kind: "gpu".to_owned(), value: value.to_owned() };
        let all = parse(&["ssd=3", "gpu=u2", "gpu = u1"]);
        assert_eq!(all, Ok(vec![named("u2"), named("u1"), count("ssd", 3)]));
        assert_eq!(
            Generic::env_vars(&all.unwrap()),
            ["DOCKER_RESOURCE_GPU=u2,u1", "DOCKER_RESOURCE_SSD=3"]
        );
        assert_eq!(parse(&[]), Ok(Vec::new()));
        for (texts, reason) in [
            (&["gpu"][..], "incorrect term gpu, missing '=' or malformed expression"),
            (&["a=b=c"], "incorrect term a=b=c, missing '=' or malformed expression"),
            (&["=1"], "incorrect term =1, write KIND=VALUE"),
            (&["gpu="], "incorrect term gpu=, write KIND=VALUE"),
            (&["gpu=-1"], "cannot ask for negative resource gpu"),
            (&["gpu=1", "gpu=2"], "mixed discrete and named resources in expression 'gpu=[1 2]'"),
            (&["gpu=1", "gpu=u"], "mixed discrete and named resources in expression 'gpu=[1 u]'"),
        ] {
            assert_eq!(parse(texts), Err(format!("could not parse GenericResource: {reason}")));
        }
    }
}
