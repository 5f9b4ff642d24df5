//! Secrets and configs, and a container's references to them, to and from JSON.

use std::str::FromStr;

use skep_base::base64;
use skep_base::id::{ConfigId, SecretId};
use skep_logic::command::Payload;
use skep_model::engine::Driver;
use skep_model::engine::container_spec::{
    CONTAINER_USER, ConfigReference, FileTarget, SecretReference,
};
use skep_model::engine::payload::PayloadSpec;
use skep_model::payload::{Annotations, FileRef, PayloadKind};

use super::validate::invalid;
use crate::errors::ApiError;

/// The only template driver.
pub(crate) const TEMPLATE_DRIVER: &str = "golang";

/// The largest file mode.
const MODE_MAX: u32 = 0o7777;

/// Parses the body of a create or update request. The manager checks the name and the size.
///
/// # Errors
/// When the data is not base64, or the request names an unknown driver.
pub(crate) fn parse(kind: PayloadKind, spec: PayloadSpec) -> Result<Payload, ApiError> {
    if spec.driver.is_some_and(|driver| !driver.name.is_empty()) {
        return Err(ApiError::unimplemented(&format!("{kind} drivers")));
    }
    let templating = match spec.templating.unwrap_or_default().name.as_str() {
        "" => false,
        TEMPLATE_DRIVER => true,
        other => {
            return Err(invalid(format!(
                "unknown template driver {other:?}: only \"{TEMPLATE_DRIVER}\" is supported"
            )));
        }
    };
    let not_base64 = || ApiError::invalid(format!("invalid JSON: the {kind}'s Data is not base64"));
    let data = base64::decode(&spec.data).ok_or_else(not_base64)?;
    Ok(Payload {
        name: spec.name,
        annotations: Annotations { labels: spec.labels, version_of: spec.version_of },
        data,
        templating,
        as_written: Default::default(),
    })
}

/// The drivers of a spec, without its other fields. Their options have no effect.
#[must_use]
pub(crate) fn drivers_with_options(spec: &PayloadSpec) -> PayloadSpec {
    let with_options = |driver: &Option<Driver>| driver.clone().filter(|it| !it.options.is_empty());
    let (driver, templating) = (with_options(&spec.driver), with_options(&spec.templating));
    PayloadSpec { driver, templating, ..PayloadSpec::default() }
}

/// A reference to a secret, for the client.
#[must_use]
pub(crate) fn secret_reference(it: &FileRef<SecretId>) -> SecretReference {
    SecretReference { file: target(it), secret_id: it.id.to_string(), secret_name: it.name.clone() }
}

/// A reference to a config, for the client.
#[must_use]
pub(crate) fn config_reference(it: &FileRef<ConfigId>) -> ConfigReference {
    let (config_id, config_name) = (it.id.to_string(), it.name.clone());
    ConfigReference { file: target(it), runtime: None, config_id, config_name }
}

fn target<Id>(it: &FileRef<Id>) -> Option<FileTarget> {
    let uid = if it.is_owned_by_user { CONTAINER_USER.to_owned() } else { it.uid.to_string() };
    let gid = it.gid.to_string();
    Some(FileTarget { name: it.file.clone(), uid, gid, mode: it.mode })
}

/// Parses a reference to a secret. The manager checks that the secret exists.
///
/// # Errors
/// When a field is missing or invalid.
pub(crate) fn parse_secret(it: SecretReference) -> Result<FileRef<SecretId>, ApiError> {
    parse_reference(PayloadKind::Secret, &it.secret_id, it.secret_name, it.file)
}

/// Parses a reference to a config.
///
/// # Errors
/// As [`parse_secret`].
pub(crate) fn parse_config(it: ConfigReference) -> Result<FileRef<ConfigId>, ApiError> {
    if it.runtime.is_some() {
        return Err(ApiError::unimplemented("configs with a Runtime target"));
    }
    parse_reference(PayloadKind::Config, &it.config_id, it.config_name, it.file)
}

fn parse_reference<Id: FromStr>(
    kind: PayloadKind,
    id: &str,
    name: String,
    file: Option<FileTarget>,
) -> Result<FileRef<Id>, ApiError> {
    if id.is_empty() || name.is_empty() {
        return Err(invalid(format!("malformed {kind} reference: it needs an ID and a name")));
    }
    let Some(file) = file else {
        return Err(invalid(format!("malformed {kind} reference, no target provided")));
    };
    let reject = |reason: String| invalid(format!("invalid reference to {kind} {name}: {reason}"));
    if file.mode > MODE_MAX {
        return Err(reject(format!("mode 0{:o} is above 0{MODE_MAX:o}", file.mode)));
    }
    let number = |field: &str, text: &str| match text.parse() {
        _ if text.is_empty() => Ok(0),
        // `chown` reads the largest value as "unchanged".
        Ok(number) if number != u32::MAX => Ok(number),
        _ => Err(reject(format!("{field} must be a number, not {text:?}"))),
    };
    let is_owned_by_user = file.uid == CONTAINER_USER;
    let uid = if is_owned_by_user { 0 } else { number("uid", &file.uid)? };
    let gid = number("gid", &file.gid)?;
    let id = id.parse().map_err(|_not_an_id| invalid(format!("{kind} not found: {name}")))?;
    Ok(FileRef { id, name, file: file.name, uid, gid, mode: file.mode, is_owned_by_user })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const ID: &str = "0000000000000000000000007";

    fn secret(file: serde_json::Value) -> serde_json::Value {
        json!({"SecretID": ID, "SecretName": "key", "File": file})
    }

    #[test]
    fn a_reference_reads_back_as_it_was_written() {
        let file = json!({"Name": "tls/key", "UID": "33", "GID": "0", "Mode": 0o440});
        let written: SecretReference = serde_json::from_value(secret(file.clone())).unwrap();
        assert_eq!(secret_reference(&parse_secret(written.clone()).unwrap()), written);
        let config = json!({"ConfigID": ID, "ConfigName": "site", "File": file});
        let written: ConfigReference = serde_json::from_value(config).unwrap();
        assert_eq!(config_reference(&parse_config(written.clone()).unwrap()), written);
    }

    #[test]
    fn invalid_references_are_refused() {
        for (reference, expected) in [
            (json!({"SecretName": "key"}), "it needs an ID and a name"),
            (json!({"SecretID": "x", "SecretName": "key", "File": {}}), "secret not found: key"),
            (secret(json!(null)), "no target provided"),
            (secret(json!({"Name": "a", "UID": "www"})), "uid must be a number, not \"www\""),
            (secret(json!({"Name": "a", "GID": "4294967295"})), "gid must be a number"),
            (secret(json!({"Name": "a", "Mode": 0o10000})), "mode 010000 is above 07777"),
        ] {
            let error = parse_secret(serde_json::from_value(reference).unwrap()).unwrap_err();
            assert!(
                error.status == 400 && error.to_string().contains(expected),
                "{expected}: {error}"
            );
        }
    }
}
