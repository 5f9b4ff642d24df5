//! Secrets and configs, and a container's references to them, to and from JSON.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::str::FromStr;

use super::service_spec::invalid;
use crate::api::errors::ApiError;
use crate::base::base64;
use crate::base::id::{ConfigId, SecretId};
use crate::daemon::handle::Payload;
use crate::model::engine::container_spec::{ConfigReference, FileTarget, SecretReference};
use crate::model::engine::payload::PayloadSpec;
use crate::model::payload::{FileRef, PayloadKind};
use crate::model::service::ContainerSpec;

/// The only template driver.
pub const TEMPLATE_DRIVER: &str = "golang";

/// The largest file mode.
const MODE_MAX: u32 = 0o7777;

/// Parses the body of a create or update request. The manager checks the name and the size.
///
/// # Errors
/// When the data is not base64, or the request names an unknown driver.
pub fn parse(kind: PayloadKind, spec: PayloadSpec) -> Result<Payload, ApiError> {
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
    Ok(Payload { name: spec.name, labels: spec.labels, data, templating })
}

/// A reference to a secret, for the client.
#[must_use]
pub fn secret_reference(it: &FileRef<SecretId>) -> SecretReference {
    SecretReference { file: target(it), secret_id: it.id.to_string(), secret_name: it.name.clone() }
}

/// A reference to a config, for the client.
#[must_use]
pub fn config_reference(it: &FileRef<ConfigId>) -> ConfigReference {
    let (config_id, config_name) = (it.id.to_string(), it.name.clone());
    ConfigReference { file: target(it), runtime: None, config_id, config_name }
}

fn target<Id>(it: &FileRef<Id>) -> Option<FileTarget> {
    let (uid, gid) = (it.uid.to_string(), it.gid.to_string());
    Some(FileTarget { name: it.file.clone(), uid, gid, mode: it.mode })
}

/// Parses a reference to a secret. The manager checks that the secret exists.
///
/// # Errors
/// When a field is missing or invalid.
pub fn parse_secret(it: SecretReference) -> Result<FileRef<SecretId>, ApiError> {
    parse_reference(PayloadKind::Secret, &it.secret_id, it.secret_name, it.file)
}

/// Parses a reference to a config.
///
/// # Errors
/// As [`parse_secret`].
pub fn parse_config(it: ConfigReference) -> Result<FileRef<ConfigId>, ApiError> {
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
    let refuse = |why: &dyn Display| invalid(format!("invalid reference to {kind} {name}: {why}"));
    let last = file.name.rsplit('/').next().unwrap_or_default();
    let climbs = file.name.split('/').any(|part| part == "..");
    if matches!(last, "" | ".") || climbs || file.name.contains('\0') {
        return Err(refuse(&format!("target {:?} must name a file, without \"..\"", file.name)));
    }
    if file.mode > MODE_MAX {
        return Err(refuse(&format!("mode 0{:o} is above 0{MODE_MAX:o}", file.mode)));
    }
    let number = |what: &str, text: &str| match text.parse() {
        _ if text.is_empty() => Ok(0),
        // `chown` reads the largest value as "unchanged".
        Ok(number) if number != u32::MAX => Ok(number),
        _ => Err(refuse(&format!("{what} must be a number, not {text:?}"))),
    };
    let (uid, gid) = (number("uid", &file.uid)?, number("gid", &file.gid)?);
    let id = id.parse().map_err(|_not_an_id| invalid(format!("{kind} not found: {name}")))?;
    Ok(FileRef { id, name, file: file.name, uid, gid, mode: file.mode })
}

/// Refuses a secret or config at the path of another one, or of a mount.
///
/// # Errors
/// With the first conflict.
pub fn check_targets(spec: &ContainerSpec) -> Result<(), ApiError> {
    let secrets = spec.secrets.iter().map(|it| (PayloadKind::Secret, &it.name, &it.file));
    let configs = spec.configs.iter().map(|it| (PayloadKind::Config, &it.name, &it.file));
    let mut taken: BTreeMap<String, Option<&String>> =
        spec.mounts.iter().map(|mount| (normalise(&mount.target), None)).collect();
    for (kind, name, file) in secrets.chain(configs) {
        let in_run_secrets = kind == PayloadKind::Secret && !file.starts_with('/');
        let directory = if in_run_secrets { "/run/secrets" } else { "" };
        let path = normalise(&format!("{directory}/{file}"));
        match taken.insert(path.clone(), Some(name)) {
            None => {}
            Some(None) => {
                return Err(invalid(format!("ContainerSpec: duplicate mount point: {path}")));
            }
            Some(Some(other)) => {
                return Err(invalid(format!(
                    "{kind} references '{other}' and '{name}' have a conflicting target: '{file}'"
                )));
            }
        }
    }
    Ok(())
}

fn normalise(path: &str) -> String {
    path.split('/').filter(|part| !matches!(*part, "" | ".")).flat_map(|part| ["/", part]).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::api::convert::container_spec;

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
        let one = |file| json!({"Secrets": [secret(file)]});
        let at = |name: &str| secret(json!({"Name": name}));
        let config = json!({"ConfigID": ID, "ConfigName": "c", "File": {"Name": "run/secrets/a"}});
        for (spec, expected) in [
            (json!({"Secrets": [{"SecretName": "key"}]}), "it needs an ID and a name"),
            (one(json!(null)), "no target provided"),
            (one(json!({"Name": ""})), "must name a file"),
            (one(json!({"Name": "/etc/"})), "must name a file"),
            (one(json!({"Name": "../a"})), "must name a file"),
            (one(json!({"Name": "a\0"})), "must name a file"),
            (one(json!({"Name": "a", "UID": "www"})), "uid must be a number, not \"www\""),
            (one(json!({"Name": "a", "GID": "-1"})), "gid must be a number"),
            (one(json!({"Name": "a", "Mode": 0o10000})), "mode 010000 is above 07777"),
            (json!({"Secrets": [at("a"), at("/run//secrets/./a")]}), "conflicting target"),
            (json!({"Secrets": [at("a")], "Configs": [config]}), "'key' and 'c'"),
            (
                json!({"Secrets": [at("/a")], "Mounts": [{"Type": "tmpfs", "Target": "/a/"}]}),
                "duplicate mount point: /a",
            ),
        ] {
            let error = container_spec::parse(serde_json::from_value(spec.clone()).unwrap());
            let error = error.unwrap_err();
            assert!(error.status == 400 && error.message.contains(expected), "{spec}: {error}");
        }
    }
}
