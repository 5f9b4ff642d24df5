//! The JSON types of the Docker Engine API, which `api` serves and `cli` requests.
//!
//! These types do no validation: values are interpreted where they are parsed into the model. A
//! missing or `null` field gets its default, unknown fields are ignored and keys match
//! case-insensitively. Durations are nanoseconds and times are RFC 3339, as in Docker.

pub mod archive;
pub mod container;
pub mod container_spec;
pub mod decode;
pub mod deploy;
pub mod deployment;
pub mod details;
pub mod diagnosis;
pub mod disk_usage;
pub mod event;
pub mod exec;
pub mod extensions;
pub mod image;
pub mod network;
pub mod node;
pub mod payload;
pub mod project;
pub mod project_backup;
pub mod reflect;
pub mod restore;
pub mod rollout;
mod security_opt;
pub mod service;
pub mod standby;
pub mod state;
pub mod stats;
pub mod stream;
pub mod swarm;
pub mod system;
pub mod task;
pub mod upgrade;
pub mod usage;
pub mod volume;

use std::collections::BTreeMap;

use serde::Serializer;

use crate::problem::Problem;

/// `Labels` and every other string map, in the order Docker prints them.
pub type Labels = BTreeMap<String, String>;

/// Declares structs of the API. The fields of `always` are written even when they are empty, those
/// of `omit` only when they are not; a name after `=` is used instead of the field's own in
/// PascalCase. The order is the one in which Docker writes them. `as time`, `as span` or `as bytes`
/// makes `--format` print a field as Go prints a time, a duration or bytes. `problems` lists
/// the fields whose [`details`] are sent.
macro_rules! engine {
    ($(
        $(#[$meta:meta])*
        $name:ident {
            $(omit {
                $($(#[$fm:meta])* $f:ident : $ft:ty $(as $fg:ident)? $(= $fj:literal)?),* $(,)?
            })?
            $(
                always {
                    $($(#[$am:meta])* $a:ident : $at:ty $(as $ag:ident)? $(= $aj:literal)?),* $(,)?
                }
                $(omit {
                    $($(#[$om:meta])* $o:ident : $ot:ty $(as $og:ident)? $(= $oj:literal)?),* $(,)?
                })?
            )*
            $(problems $problems:tt)?
        }
    )*) => { $(
        $(#[$meta])*
        #[derive(Clone, Debug, Default, PartialEq, serde::Serialize)]
        #[serde(rename_all = "PascalCase")]
        $(#[doc = concat!("\nIt sends the details of `", stringify!($problems), "`.")] #[serde(remote = "Self")])?
        #[allow(missing_docs, reason = "the fields are those of the Docker Engine API")]
        pub struct $name {
            $($(
                $(#[$fm])*
                #[serde(
                    $(rename = $fj,)?
                    skip_serializing_if = "crate::engine::unset"
                )]
                pub $f: $ft,
            )*)?
            $(
                $(
                    $(#[$am])*
                    $(#[serde(rename = $aj)])?
                    pub $a: $at,
                )*
                $($(
                    $(#[$om])*
                    #[serde(
                        $(rename = $oj,)?
                        skip_serializing_if = "crate::engine::unset"
                    )]
                    pub $o: $ot,
                )*)?
            )*
            $(
                #[doc = concat!("Carries the fields of `", stringify!($problems), "` in transit.")]
                #[serde(skip_serializing_if = "Vec::is_empty")]
                pub details: $crate::engine::details::Details,
            )?
        }

        $crate::json_keys!($name {
            $($($f $(: $fj)? $(as $fg)?,)*)?
            $($($a $(: $aj)? $(as $ag)?,)* $($($o $(: $oj)? $(as $og)?,)*)?)*
        } $(problems $problems)?);
    )* };
}
pub(crate) use engine;

/// Serializes a whole number as Go does: `0`, not `0.0`.
fn short<S: Serializer>(number: &f64, serializer: S) -> Result<S::Ok, S::Error> {
    // 2^53: above this, an `f64` cannot represent every integer.
    const EXACT_INTEGER_MAX: f64 = 9_007_199_254_740_992.0;
    if number.fract() == 0.0 && number.abs() < EXACT_INTEGER_MAX {
        #[allow(clippy::cast_possible_truncation, reason = "range checked above")]
        return serializer.serialize_i64(*number as i64);
    }
    serializer.serialize_f64(*number)
}

/// Serializes an empty list as Go does a nil slice.
fn null_if_empty<T: serde::Serialize, S: Serializer>(
    items: &[T],
    serializer: S,
) -> Result<S::Ok, S::Error> {
    if items.is_empty() { serializer.serialize_none() } else { serializer.collect_seq(items) }
}

/// Whether a field of an `omit` group is left out.
fn unset<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

engine! {
    /// An object's version: `?version=` of an update must equal it.
    Version {
        omit { index: u64 }
    }

    /// The body of every error response.
    ErrorBody {
        always { message: Problem = "message" }
        problems { message }
    }

    /// The response to a create request.
    Created {
        always { id: String = "ID" }
        omit { warnings: Vec<Problem> }
        problems { warnings }
    }

    /// The response to a change of a node or the swarm, if it has warnings. Docker sends no body.
    Warnings {
        always { warnings: Vec<Problem> }
        problems { warnings }
    }

    /// A log, volume or network driver and its options.
    Driver {
        omit { name: String, options: Labels }
    }

    /// An object without fields, where only its presence matters.
    Empty {}
}

impl Warnings {
    #[must_use]
    pub fn new(warnings: Vec<Problem>) -> Self {
        Self { warnings, ..Self::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn null_missing_and_unknown_fields_are_accepted() {
        let driver: Driver =
            serde_json::from_str(r#"{"Name": null, "Options": null, "New": [1]}"#).unwrap();
        assert_eq!(driver, Driver::default());
        assert_eq!(serde_json::to_string(&driver).unwrap(), "{}");
        assert_eq!(serde_json::to_string(&Created::default()).unwrap(), r#"{"ID":""}"#);
    }

    #[test]
    fn keys_match_in_any_order_and_the_last_value_replaces_the_others() {
        let text = r#"{"Mode": {"Global": {}}, "labels": {"a": "1"}, "Networks": [{}], "NAME": "a",
            "mode": {}, "Labels": {"B": "2"}, "Networks": [], "Name": null, "task_template": 1}"#;
        let labels = Labels::from([("B".to_owned(), "2".to_owned())]);
        let expected = service::ServiceSpec { name: "a".to_owned(), labels, ..<_>::default() };
        assert_eq!(serde_json::from_str::<service::ServiceSpec>(text).unwrap(), expected);
    }

    #[test]
    fn field_names_match_dockers() {
        let spec = service::ServiceSpec {
            name: "web".to_owned(),
            mode: service::ServiceMode {
                global: Some(Empty::default()),
                ..service::ServiceMode::default()
            },
            ..service::ServiceSpec::default()
        };
        let text = serde_json::to_string(&spec).unwrap();
        assert_eq!(
            text,
            r#"{"Name":"web","Labels":{},"TaskTemplate":{"ForceUpdate":0},"Mode":{"Global":{}}}"#
        );
        assert_eq!(serde_json::from_str::<service::ServiceSpec>(&text).unwrap(), spec);
    }

    #[test]
    fn fields_are_in_dockers_order() {
        let config = |ratio| service::UpdateConfig {
            delay: 5,
            max_failure_ratio: ratio,
            ..service::UpdateConfig::default()
        };
        for (ratio, written) in [(0.0, "0"), (0.25, "0.25"), (1.0, "1"), (1e300, "1e+300")] {
            assert_eq!(
                serde_json::to_string(&config(ratio)).unwrap(),
                format!(r#"{{"Parallelism":0,"Delay":5,"MaxFailureRatio":{written},"Order":""}}"#)
            );
        }
        let task = task::TaskSpec { runtime: "container".to_owned(), ..Default::default() };
        let text = serde_json::to_string(&task).unwrap();
        assert_eq!(text, r#"{"ForceUpdate":0,"Runtime":"container"}"#);
    }
}
