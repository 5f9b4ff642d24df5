//! Creates, labels and removes secrets and configs. Their data is immutable, and a service refers to a
//! specific one.

use skep_base::id::{ConfigId, SecretId};
use skep_base::rng::Rng;
use skep_model::object::{Meta, Object, ObjectId};
use skep_model::payload::{Annotations, Config, PayloadKind, Secret, check_name};
use skep_model::problem::Problem;
use skep_model::service::ContainerSpec;

use super::{Txn, TxnResult, check_version, not_found};
use crate::command::CommandError;
use crate::command::Payload;
use crate::store::Store;

pub(crate) fn create_secret(store: &Store, rng: &mut Rng, new: Payload) -> TxnResult {
    check_payload(PayloadKind::Secret, &new)?;
    if store.secret_named(&new.name).is_some() {
        return Err(already_exists("secret", &new.name));
    }
    let id = SecretId::new(rng.next_u128());
    let Payload { name, annotations, data, templating, as_written } = new;
    let secret =
        Secret { id, meta: Meta::default(), name, annotations, data, templating, as_written };
    Ok(Txn::create(Object::Secret(Box::new(secret))))
}

pub(crate) fn create_config(store: &Store, rng: &mut Rng, new: Payload) -> TxnResult {
    check_payload(PayloadKind::Config, &new)?;
    if store.config_named(&new.name).is_some() {
        return Err(already_exists("config", &new.name));
    }
    let id = ConfigId::new(rng.next_u128());
    let Payload { name, annotations, data, templating, as_written } = new;
    let config =
        Config { id, meta: Meta::default(), name, annotations, data, templating, as_written };
    Ok(Txn::create(Object::Config(Box::new(config))))
}

pub(crate) fn label_secret(
    store: &Store,
    id: SecretId,
    version: u64,
    annotations: Annotations,
) -> TxnResult {
    let old = store.secret(id).ok_or_else(|| not_found("secret", &id))?;
    let secret = Secret { annotations, ..old.as_ref().clone() };
    check_version(old.meta.version, version)?;
    Ok(Txn::update(Object::Secret(Box::new(secret)), version))
}

pub(crate) fn label_config(
    store: &Store,
    id: ConfigId,
    version: u64,
    annotations: Annotations,
) -> TxnResult {
    let old = store.config(id).ok_or_else(|| not_found("config", &id))?;
    let config = Config { annotations, ..old.as_ref().clone() };
    check_version(old.meta.version, version)?;
    Ok(Txn::update(Object::Config(Box::new(config)), version))
}

pub(crate) fn remove_secret(store: &Store, id: SecretId) -> TxnResult {
    let old = store.secret(id).ok_or_else(|| not_found("secret", &id))?;
    let users = store.services_using(ObjectId::Secret(id));
    check_unused("secret", &old.name, users.map(|it| it.spec.name.to_string()).collect())?;
    Ok(Txn::remove(ObjectId::Secret(id), old.meta.version))
}

pub(crate) fn remove_config(store: &Store, id: ConfigId) -> TxnResult {
    let old = store.config(id).ok_or_else(|| not_found("config", &id))?;
    let users = store.services_using(ObjectId::Config(id));
    check_unused("config", &old.name, users.map(|it| it.spec.name.to_string()).collect())?;
    Ok(Txn::remove(ObjectId::Config(id), old.meta.version))
}

/// Checks the container's references to secrets and configs.
pub(crate) fn check_files(store: &Store, container: &ContainerSpec) -> Result<(), CommandError> {
    store.check_files(container).map_err(CommandError::Invalid)
}

/// Checks that nothing which the previous spec uses has been removed since.
pub(crate) fn check_rollback_files(
    store: &Store,
    previous: &ContainerSpec,
) -> Result<(), CommandError> {
    store.check_files(previous).map_err(|reason| {
        CommandError::Invalid(
            reason
                .prefixed(
                    "cannot roll back, because the previous spec uses something that was \
                     removed: ",
                )
                .suffixed("; create it again and use 'service update' instead"),
        )
    })
}

fn check_payload(kind: PayloadKind, new: &Payload) -> Result<(), CommandError> {
    check_name(&new.name)
        .and_then(|()| kind.check_data(&new.data, &new.annotations.labels))
        .map_err(|text| CommandError::Invalid(text.into()))
}

fn already_exists(kind: &str, name: &str) -> CommandError {
    CommandError::Conflict(Problem::new(format!("{kind} {name} already exists")).about(name))
}

fn check_unused(kind: &str, name: &str, users: Vec<String>) -> Result<(), CommandError> {
    let services = match users.len() {
        0 => return Ok(()),
        1 => "service",
        _ => "services",
    };
    Err(CommandError::Invalid(
        Problem::new(format!(
            "{kind} '{name}' is in use by the following {services}: {}",
            users.join(", ")
        ))
        .about_all(&users),
    ))
}
