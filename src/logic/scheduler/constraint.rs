//! Placement constraints: `key==value` and `key!=value` (swarmkit `manager/constraint`).

use std::net::IpAddr;

use skep_model::node::{Node, Role};

/// An invalid constraint. `Display` gives Swarm's text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ConstraintError {
    /// Neither `==` nor `!=`.
    #[error("constraint expected one operator from ==, !=")]
    Operator,
    /// A malformed key.
    #[error("key '{0}' is invalid")]
    Key(String),
    /// A value that is empty or has illegal characters.
    #[error("value '{0}' is invalid")]
    Value(String),
    /// A key that no node can ever have.
    #[error(
        "invalid expression: no node has '{0}'; there are node.id, node.hostname, node.ip, node.role, \
         node.platform.os, node.platform.arch, node.labels.NAME and engine.labels.NAME"
    )]
    Unknown(String),
}

/// The keys of built-in node properties, in lower case.
const PROPERTIES: [&str; 6] =
    ["node.id", "node.hostname", "node.ip", "node.role", "node.platform.os", "node.platform.arch"];

/// Prefix of user-assigned node labels.
const NODE_LABEL_PREFIX: &str = "node.labels.";

/// Prefix of the daemon's own labels.
const ENGINE_LABEL_PREFIX: &str = "engine.labels.";

/// One constraint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Constraint<'a> {
    key: &'a str,
    equal: bool,
    value: &'a str,
}

impl<'a> Constraint<'a> {
    /// Parses a constraint.
    ///
    /// # Errors
    /// With Swarm's text if it is malformed.
    pub(crate) fn parse(text: &'a str) -> Result<Self, ConstraintError> {
        let (key, equal, value) = match (text.split_once("=="), text.split_once("!=")) {
            (Some((key, value)), None) => (key, true, value),
            (None, Some((key, value))) => (key, false, value),
            (Some(equal), Some(not)) if equal.0.len() < not.0.len() => (equal.0, true, equal.1),
            (Some(_), Some(not)) => (not.0, false, not.1),
            (None, None) => return Err(ConstraintError::Operator),
        };
        let (key, value) = (key.trim(), value.trim());
        let is_key_char = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
        let valid_start = key.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_');
        if key.len() < 2 || !valid_start || !key.chars().all(is_key_char) {
            return Err(ConstraintError::Key(key.to_owned()));
        }
        let is_value_char = |c: char| {
            c.is_ascii_alphanumeric() || c.is_whitespace() || ":-_.*()?+[]\\^$|/".contains(c)
        };
        if value.is_empty() || !value.chars().all(is_value_char) {
            return Err(ConstraintError::Value(value.to_owned()));
        }
        Ok(Self { key, equal, value })
    }

    /// Checks that the key is known, so that the user gets an error instead of a task that stays
    /// pending forever.
    ///
    /// # Errors
    /// Lists the valid keys.
    pub(crate) fn check(&self) -> Result<(), ConstraintError> {
        let key = self.key.to_ascii_lowercase();
        let label = [NODE_LABEL_PREFIX, ENGINE_LABEL_PREFIX]
            .iter()
            .any(|it| key.len() > it.len() && key.starts_with(it));
        if label || PROPERTIES.contains(&key.as_str()) {
            Ok(())
        } else {
            Err(ConstraintError::Unknown(self.key.to_owned()))
        }
    }

    /// Whether the node satisfies the constraint. A missing label compares as empty; an unknown key
    /// matches no node.
    #[must_use]
    pub(crate) fn matches(&self, node: &Node) -> bool {
        let compare = |actual: &str| actual.eq_ignore_ascii_case(self.value) == self.equal;
        let label = |labels: &skep_model::service::Labels, key: &str| {
            compare(labels.get(key).map_or("", String::as_str))
        };
        let lower = self.key.to_ascii_lowercase();
        let description = &node.description;
        match lower.as_str() {
            "node.id" => compare(&node.id.to_string()),
            "node.hostname" => compare(&description.hostname),
            "node.ip" => address_matches(self.value, &node.address) == Some(self.equal),
            "node.role" => compare(match node.spec.role {
                Role::Worker => "worker",
                Role::Manager => "manager",
            }),
            "node.platform.os" => compare(&description.platform.os),
            "node.platform.arch" => {
                let arch = normalize_arch(&description.platform.arch);
                arch.eq_ignore_ascii_case(normalize_arch(self.value)) == self.equal
            }
            _ if lower.starts_with(NODE_LABEL_PREFIX) => {
                label(&node.spec.labels, &self.key[NODE_LABEL_PREFIX.len()..])
            }
            _ if lower.starts_with(ENGINE_LABEL_PREFIX) => {
                label(&description.engine_labels, &self.key[ENGINE_LABEL_PREFIX.len()..])
            }
            _ => false,
        }
    }
}

/// Whether `actual` matches the address or CIDR block `expected`; `None` if `expected` is neither.
fn address_matches(expected: &str, actual: &str) -> Option<bool> {
    let actual: Option<IpAddr> = actual.parse().ok();
    if let Ok(expected) = expected.parse::<IpAddr>() {
        return Some(actual == Some(expected));
    }
    let (base, prefix) = expected.split_once('/')?;
    let (base, prefix): (IpAddr, u32) = (base.parse().ok()?, prefix.parse().ok()?);
    let same_prefix = |base: u128, actual: u128, bits: u32| {
        (base ^ actual).checked_shr(bits.saturating_sub(prefix)).unwrap_or(0) == 0
    };
    let bits = if base.is_ipv4() { 32 } else { 128 };
    (prefix <= bits).then_some(match (base, actual) {
        (IpAddr::V4(base), Some(IpAddr::V4(actual))) => {
            same_prefix(u32::from(base).into(), u32::from(actual).into(), bits)
        }
        (IpAddr::V6(base), Some(IpAddr::V6(actual))) => {
            same_prefix(base.into(), actual.into(), bits)
        }
        (_, _) => false,
    })
}

/// Normalizes architecture aliases.
#[must_use]
pub(crate) fn normalize_arch(arch: &str) -> &str {
    match arch {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// Whether the node fulfils all constraints.
pub(crate) fn satisfies_constraints(node: &Node, constraints: &[String]) -> bool {
    constraints.iter().all(|text| Constraint::parse(text).is_ok_and(|it| it.matches(node)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture;

    #[test]
    fn constraints_are_read_or_refused_with_swarms_text() {
        let good = Constraint::parse("node.labels.zone == x").unwrap();
        assert_eq!(good, Constraint { key: "node.labels.zone", equal: true, value: "x" });
        assert!(!Constraint::parse("node.role!=manager").unwrap().equal);
        for (bad, text) in [
            ("foo", "constraint expected one operator from ==, !="),
            ("==x", "key '' is invalid"),
            ("node.id==", "value '' is invalid"),
            ("no de==x", "key 'no de' is invalid"),
        ] {
            assert_eq!(Constraint::parse(bad).unwrap_err().to_string(), text, "{bad}");
        }
    }

    #[test]
    fn unknown_keys_are_rejected() {
        for good in ["node.id==x", "Node.Role==worker", "node.labels.a!=b", "ENGINE.labels.a==b"] {
            assert_eq!(Constraint::parse(good).unwrap().check(), Ok(()), "{good}");
        }
        for bad in ["node.label.a==b", "node.labels.==b", "hostname==pi", "node.platform==arm"] {
            let message = Constraint::parse(bad).unwrap().check().unwrap_err().to_string();
            assert!(message.starts_with("invalid expression: no node has '"), "{bad}: {message}");
        }
    }

    #[test]
    fn constraints_match_nodes() {
        let labels = |key: &str, value: &str| [(key.to_owned(), value.to_owned())].into();
        let mut node = fixture::node(7);
        node.spec.labels = labels("Zone", "East");
        node.description.engine_labels = labels("disk", "ssd");
        node.description.hostname = "pi".to_owned();
        node.description.platform.os = "linux".to_owned();
        node.description.platform.arch = "arm64".to_owned();
        node.spec.role = Role::Manager;
        node.address = "10.1.2.3".to_owned();
        for (text, expected) in [
            ("node.id==0000000000000000000000007", true),
            ("node.id!=0000000000000000000000007", false),
            ("node.hostname==PI", true),
            ("node.hostname == pi", true),
            ("node.hostname!=other", true),
            ("node.role==manager", true),
            ("NODE.ROLE!=worker", true),
            ("node.role==worker", false),
            ("node.platform.os==linux", true),
            ("node.platform.arch==aarch64", true),
            ("node.platform.arch==arm64", true),
            ("node.platform.arch!=x86_64", true),
            ("node.labels.Zone==east", true),
            ("node.labels.Zone!=east", false),
            // Label keys are case-sensitive, and a missing label is empty.
            ("node.labels.zone==east", false),
            ("node.labels.zone!=east", true),
            ("engine.labels.disk==ssd", true),
            ("engine.labels.disk==hdd", false),
            ("node.ip==10.1.2.3", true),
            ("node.ip!=10.1.2.3", false),
            ("node.ip==10.1.2.4", false),
            ("node.ip==10.1.0.0/16", true),
            ("node.ip!=10.1.0.0/16", false),
            ("node.ip==10.2.0.0/16", false),
            ("node.ip==0.0.0.0/0", true),
            ("node.ip==10.1.2.3/32", true),
            ("node.ip==fd00::/8", false),
            // An invalid address or block matches no node.
            ("node.ip!=10.1.0.0/33", false),
            ("node.ip!=here", false),
            ("node.unknown==x", false),
            ("node.unknown!=x", false),
        ] {
            let constraint = Constraint::parse(text).expect(text);
            assert_eq!(constraint.matches(&node), expected, "{text}");
        }
    }
}
