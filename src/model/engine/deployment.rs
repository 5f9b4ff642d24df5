//! The extension `Deployment` of a service spec. [`crate::deployment`] explains its fields.

use std::str::FromStr;

use skep_base::time::Span;

use super::engine;
use crate::data_name::DataName;
use crate::deployment::{self as stored, FailedImage, Hook, RestoredTag};

engine! {
    Deployment {
        omit {
            auto_remove: bool,
            await_client: Option<u64>,
            create_only: Option<u64>,
            container_name: String,
            post_start: Vec<Hook>,
            pre_stop: Vec<Hook>,
            dependencies_checksum: Option<u32>,
            reserved_addresses: Vec<String>,
            detached: bool,
            network_joined: bool,
            data: DataPlan,
            pinned_node: String,
            failover_after: Option<u64> as span,
            standby_excluded: Vec<DataName>,
            never_pulls: bool,
            failed_image: Option<FailedImage>,
            /// Only on a removed service: its image comes from a backup, and the next deploy takes
            /// no other.
            restored: Option<RestoredTag>,
        }
    }

    DataPlan {
        omit {
            binds: Vec<DataName>,
            group: Vec<DataName>,
            constraints: Vec<String>,
            preferred_node: String,
            moves: Option<u64>,
        }
    }
}

/// A field of [`Deployment`] has an invalid value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid value {value:?} in Deployment.{field}: use {expected}")]
pub struct InvalidDeployment {
    field: &'static str,
    value: String,
    expected: &'static str,
}

fn parse<T: FromStr>(
    field: &'static str,
    value: &str,
    expected: &'static str,
) -> Result<T, InvalidDeployment> {
    value.parse().map_err(|_invalid| InvalidDeployment { field, value: value.to_owned(), expected })
}

fn parse_node<T: FromStr>(field: &'static str, id: &str) -> Result<Option<T>, InvalidDeployment> {
    if id.is_empty() { Ok(None) } else { parse(field, id, "the full ID of a node").map(Some) }
}

impl From<stored::DataPlan> for DataPlan {
    fn from(plan: stored::DataPlan) -> Self {
        let stored::DataPlan { binds, group, constraints, preferred_node, moves } = plan;
        let preferred_node = preferred_node.map(|node| node.to_string()).unwrap_or_default();
        Self { binds, group, constraints, preferred_node, moves }
    }
}

impl TryFrom<DataPlan> for stored::DataPlan {
    type Error = InvalidDeployment;

    fn try_from(plan: DataPlan) -> Result<Self, InvalidDeployment> {
        let DataPlan { binds, group, constraints, preferred_node, moves } = plan;
        let preferred_node = parse_node("Data.PreferredNode", &preferred_node)?;
        Ok(Self { binds, group, constraints, preferred_node, moves })
    }
}

impl From<stored::Deployment> for Deployment {
    fn from(stored: stored::Deployment) -> Self {
        Self {
            auto_remove: stored.auto_remove,
            await_client: stored.await_client,
            create_only: stored.create_only,
            container_name: stored.container_name,
            post_start: stored.post_start,
            pre_stop: stored.pre_stop,
            dependencies_checksum: stored.dependencies_checksum,
            reserved_addresses: stored.reserved_addresses.iter().map(ToString::to_string).collect(),
            detached: stored.detached,
            network_joined: stored.network_joined,
            data: stored.data.into(),
            pinned_node: stored.pinned_node.map(|node| node.to_string()).unwrap_or_default(),
            failover_after: stored.failover_after.map(Span::as_nanos),
            standby_excluded: stored.standby_excluded,
            never_pulls: stored.never_pulls,
            failed_image: stored.failed_image.map(|failed| *failed),
            restored: None,
        }
    }
}

impl TryFrom<Deployment> for stored::Deployment {
    type Error = InvalidDeployment;

    fn try_from(sent: Deployment) -> Result<Self, InvalidDeployment> {
        let addresses = sent.reserved_addresses.iter();
        let addresses = addresses.map(|text| parse("ReservedAddresses", text, "an IPv4 address"));
        Ok(Self {
            auto_remove: sent.auto_remove,
            await_client: sent.await_client,
            create_only: sent.create_only,
            container_name: sent.container_name,
            post_start: sent.post_start,
            pre_stop: sent.pre_stop,
            dependencies_checksum: sent.dependencies_checksum,
            reserved_addresses: addresses.collect::<Result<_, _>>()?,
            detached: sent.detached,
            network_joined: sent.network_joined,
            data: sent.data.try_into()?,
            pinned_node: parse_node("PinnedNode", &sent.pinned_node)?,
            failover_after: sent.failover_after.map(Span::from_nanos),
            standby_excluded: sent.standby_excluded,
            never_pulls: sent.never_pulls,
            failed_image: sent.failed_image.map(Box::new),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture;

    #[test]
    fn every_stored_field_returns_from_its_json() {
        let text = serde_json::to_string(&Deployment::from(fixture::deployment())).unwrap();
        let received: Deployment = serde_json::from_str(&text).unwrap();
        assert_eq!(received.try_into(), Ok(fixture::deployment()));
    }

    #[test]
    fn an_invalid_value_is_refused_with_its_field() {
        for (text, expected) in [
            (r#"{"PinnedNode": "pi1"}"#, "\"pi1\" in Deployment.PinnedNode"),
            (r#"{"Data": {"PreferredNode": "1"}}"#, "\"1\" in Deployment.Data.PreferredNode"),
            (r#"{"ReservedAddresses": ["::1"]}"#, "\"::1\" in Deployment.ReservedAddresses"),
        ] {
            let sent: Deployment = serde_json::from_str(text).unwrap();
            let error = stored::Deployment::try_from(sent).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
