//! Secrets and configs: list, inspect, create, update, remove.
//!
//! **Invariant:** no response contains a secret's data.

use skep_base::base64;
use skep_base::id::{ConfigId, Id, SecretId};
use skep_daemon::engine::Engine;
use skep_logic::command;
use skep_logic::command::Command;
use skep_logic::view::View;
use skep_model::as_written::AsWritten;
use skep_model::engine::payload::{self as json, PayloadComparison};
use skep_model::engine::{Created, Driver, Version};
use skep_model::object::Meta;
use skep_model::payload::{Annotations, PayloadKind};

use crate::convert::as_written;
use crate::convert::payload::{TEMPLATE_DRIVER, drivers_with_options, parse};
use crate::convert::validate::invalid;
use crate::errors::ApiError;
use crate::lookup::{Candidate, find};
use crate::request::ApiRequest;
use crate::respond::Reply;

const FILTERS: [&str; 4] = ["id", "label", "name", "names"];

/// A secret or a config in a view.
#[derive(Clone, Copy)]
struct PayloadRef<'a> {
    id: Id,
    meta: &'a Meta,
    name: &'a str,
    annotations: &'a Annotations,
    data: &'a [u8],
    templating: bool,
    as_written: &'a AsWritten,
}

/// `GET /secrets` and `GET /configs`.
pub(super) fn list(
    engine: &dyn Engine,
    kind: PayloadKind,
    request: &ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    let filters = request.query.filters(&FILTERS)?;
    let view = engine.view()?;
    let matching = all(&view, kind).into_iter().filter(|it| {
        filters.prefix("id", &it.id.to_string())
            && filters.prefix("name", it.name)
            && filters.exact("names", it.name)
            && filters.labels("label", &it.annotations.labels)
    });
    Ok(Reply::json(&matching.map(|it| to_json(kind, it)).collect::<Vec<_>>()))
}

/// `GET /secrets/{id}` and `GET /configs/{id}`.
pub(super) fn inspect(
    engine: &dyn Engine,
    kind: PayloadKind,
    key: &str,
) -> Result<Reply, ApiError> {
    Ok(Reply::json(&to_json(kind, lookup(&*engine.view()?, kind, key)?)))
}

/// `POST /secrets/create` and `POST /configs/create`.
pub(super) fn create(
    engine: &dyn Engine,
    kind: PayloadKind,
    request: &mut ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    let spec: json::PayloadSpec = request.confidential_json()?;
    let (drivers, none) = (drivers_with_options(&spec), json::PayloadSpec::default());
    let mut new = Box::new(parse(kind, spec)?);
    let mut warnings = Vec::new();
    if drivers != none {
        new.as_written = as_written::record(&drivers, &none);
        let warning = format!("the driver options of a {kind} have no effect");
        warnings.push(warning.into());
    }
    // The manager checks this too, but a follower cannot forward a request of any size.
    kind.check_data(&new.data, &new.annotations.labels).map_err(invalid)?;
    let command = match kind {
        PayloadKind::Secret => Command::CreateSecret(new),
        PayloadKind::Config => Command::CreateConfig(new),
    };
    let command::Reply::Created { id } = engine.command(command)? else {
        return Err(ApiError::new(500, format!("the manager did not return the {kind}'s ID")));
    };
    Ok(Reply::json_with(201, &Created { id: id.to_string(), warnings, details: Vec::new() }))
}

/// `POST /secrets/{id}/update` and `POST /configs/{id}/update`. The request may omit the data.
pub(super) fn update(
    engine: &dyn Engine,
    kind: PayloadKind,
    key: &str,
    request: &mut ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    let version = request.query.text("version");
    let version = version.parse().map_err(|_nan| {
        ApiError::invalid(format!("invalid {kind} version '{version}': not a whole number"))
    })?;
    let new = parse(kind, request.confidential_json()?)?;
    let view = engine.view()?;
    let old = lookup(&view, kind, key)?;
    let omits_content = new.data.is_empty() && !new.templating;
    let same_data = new.data.is_empty() || new.data == old.data;
    if new.name != old.name || !(omits_content || same_data && new.templating == old.templating) {
        return Err(invalid("only updates to Labels are allowed"));
    }
    let annotations = Annotations { labels: new.annotations.labels, ..old.annotations.clone() };
    // `docker stack deploy` updates every secret and config of its file, changed or not.
    if annotations != *old.annotations || version != old.meta.version {
        engine.command(match kind {
            PayloadKind::Secret => {
                Command::LabelSecret { id: SecretId(old.id), version, annotations }
            }
            PayloadKind::Config => {
                Command::LabelConfig { id: ConfigId(old.id), version, annotations }
            }
        })?;
    }
    Ok(Reply::empty(200))
}

/// `DELETE /secrets/{id}` and `DELETE /configs/{id}`.
pub(super) fn remove(engine: &dyn Engine, kind: PayloadKind, key: &str) -> Result<Reply, ApiError> {
    let id = lookup(&*engine.view()?, kind, key)?.id;
    engine.command(match kind {
        PayloadKind::Secret => Command::RemoveSecret { id: SecretId(id) },
        PayloadKind::Config => Command::RemoveConfig { id: ConfigId(id) },
    })?;
    Ok(Reply::empty(204))
}

/// `POST /skep/secrets/{id}/compare`. It lets a client detect a changed file without a stored hash,
/// from which a weak password could be recovered.
pub(super) fn compare(
    engine: &dyn Engine,
    key: &str,
    request: &mut ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    let new = parse(PayloadKind::Secret, request.confidential_json()?)?;
    let view = engine.view()?;
    let old = lookup(&view, PayloadKind::Secret, key)?;
    let equal = new.data == old.data && new.templating == old.templating;
    Ok(Reply::json(&PayloadComparison { equal }))
}

fn all(view: &View, kind: PayloadKind) -> Vec<PayloadRef<'_>> {
    macro_rules! stored {
        ($table:expr) => {
            Vec::from_iter($table.iter().map(|it| PayloadRef {
                id: it.id.0,
                meta: &it.meta,
                name: &it.name,
                annotations: &it.annotations,
                data: &it.data,
                templating: it.templating,
                as_written: &it.as_written,
            }))
        };
    }
    match kind {
        PayloadKind::Secret => stored!(view.secrets),
        PayloadKind::Config => stored!(view.configs),
    }
}

fn lookup<'a>(view: &'a View, kind: PayloadKind, key: &str) -> Result<PayloadRef<'a>, ApiError> {
    let all = all(view, kind);
    let candidates = all.iter().map(|it| Candidate::new(&it.id, &it.name, it));
    find(&kind.to_string(), key, candidates).copied()
}

fn to_json(kind: PayloadKind, it: PayloadRef<'_>) -> json::Payload {
    let templating = || Driver { name: TEMPLATE_DRIVER.to_owned(), ..Driver::default() };
    let written = as_written::restore(json::PayloadSpec::default(), it.as_written);
    json::Payload {
        id: it.id.to_string(),
        version: Version { index: it.meta.version },
        created_at: it.meta.created.to_string(),
        updated_at: it.meta.updated.to_string(),
        spec: json::PayloadSpec {
            name: it.name.to_owned(),
            labels: it.annotations.labels.clone(),
            version_of: it.annotations.version_of.clone(),
            data: match kind {
                PayloadKind::Secret => String::new(),
                PayloadKind::Config => base64::encode(it.data),
            },
            driver: written.driver,
            templating: written.templating.or_else(|| it.templating.then(templating)),
        },
    }
}
