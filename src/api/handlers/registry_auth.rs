//! Registry credentials: the `X-Registry-Auth` header, logins, and the cluster's stored credentials.
//!
//! The daemon verifies a login, so its `--insecure-registry` and `--registry-ca` apply. The
//! services of one repository share a stored credential; other repositories of that registry can
//! have their own.
//!
//! A deploy that sends a login unasked has it stored only if the pull needs it ([`is_needed`]).

use skep_base::base64;
use skep_daemon::engine::Engine;
use skep_daemon::error::RequestError;
use skep_logic::command;
use skep_logic::command::Command;
use skep_logic::command::CommandError;
use skep_logic::view::View;
use skep_model::engine::image::{AuthConfig, RegistryAuthResponse};
use skep_model::engine::system::AuthResponse;
use skep_model::host_error::ErrorKind;
use skep_model::image::reference::{Reference, registry_of};
use skep_model::resource::Resource;
use skep_model::security::registry_auth;
use skep_model::security::registry_auth::{KIND, RegistryAuth};

use super::image::reference;
use super::present_image::has_fallback;
use crate::errors::ApiError;
use crate::request::ApiRequest;
use crate::respond::Reply;

/// The credentials in `X-Registry-Auth`. Docker's clients send an empty object if they have none.
pub(super) fn from_header(request: &ApiRequest<'_>) -> Result<Option<RegistryAuth>, ApiError> {
    Ok(from_json(decode_header(request)?))
}

fn decode_header(request: &ApiRequest<'_>) -> Result<AuthConfig, ApiError> {
    decode(request.header("X-Registry-Auth"))
}

/// Stores the credentials in `header` for an image that a rollout is about to give a service.
pub(super) fn store_for(
    engine: &dyn Engine,
    view: &View,
    image: &str,
    header: &str,
) -> Result<(), ApiError> {
    match to_store(engine, decode(header)?, view, image)? {
        Some(credentials) => store(engine, view, &reference(image)?, credentials),
        None => Ok(()),
    }
}

fn decode(header: &str) -> Result<AuthConfig, ApiError> {
    if header.is_empty() {
        return Ok(AuthConfig::default());
    }
    let bad = || ApiError::invalid("invalid X-Registry-Auth header: not base64 of JSON");
    let bytes = base64::decode(header).ok_or_else(bad)?;
    serde_json::from_slice(&bytes).map_err(|_json| bad())
}

/// The request's credentials, if the cluster is to store them for `image`. Otherwise only this node
/// keeps them, in memory, so that its own pulls get the rate limit of the user's account.
fn to_store(
    engine: &dyn Engine,
    auth: AuthConfig,
    view: &View,
    image: &str,
) -> Result<Option<RegistryAuth>, ApiError> {
    let is_optional = auth.store_if_needed;
    let Some(credentials) = from_json(auth) else { return Ok(None) };
    let image = reference(image)?;
    // Other services may rely on stored credentials, so a deploy always renews those.
    if !is_optional
        || find(view, &image.name()).is_some()
        || is_needed(engine, &image, &credentials)
    {
        return Ok(Some(credentials));
    }
    engine.images().cache_credentials(&image, credentials);
    Ok(None)
}

/// Whether the registry refuses `image` to an anonymous client, but not to this login. That includes
/// an exhausted rate limit.
///
/// If the registry gives no answer, the login is needed unless a node has the image.
fn is_needed(engine: &dyn Engine, image: &Reference, credentials: &RegistryAuth) -> bool {
    if image.is_hello() {
        return false;
    }
    let check = |login| engine.images().check_access(image, login).map_err(|error| error.kind);
    let is_refusal = |kind| matches!(kind, ErrorKind::Denied | ErrorKind::NotFound);
    match check(None) {
        Ok(()) => false,
        // A built or loaded image is in no registry, so the login does not help.
        Err(kind) if is_refusal(kind) || kind == ErrorKind::RateLimited => {
            !check(Some(credentials)).is_err_and(is_refusal)
        }
        Err(_) => !has_fallback(engine, image),
    }
}

fn from_json(auth: AuthConfig) -> Option<RegistryAuth> {
    if !auth.registrytoken.is_empty() {
        Some(RegistryAuth::RegistryToken(auth.registrytoken))
    } else if !auth.identitytoken.is_empty() {
        Some(RegistryAuth::IdentityToken(auth.identitytoken))
    } else if auth.username.is_empty() {
        None
    } else {
        Some(RegistryAuth::Basic { username: auth.username, password: auth.password })
    }
}

/// `POST /auth`: verifies credentials with the registry and stores nothing.
pub(super) fn login(engine: &dyn Engine, request: &mut ApiRequest<'_>) -> Result<Reply, ApiError> {
    let auth: AuthConfig = request.confidential_json()?;
    let registry = registry_of(&auth.serveraddress).to_owned();
    let credentials = from_json(auth)
        .ok_or_else(|| ApiError::invalid("a user name or a token is needed to log in"))?;
    match engine.images().check_login(&registry, &credentials) {
        Ok(()) => Ok(Reply::json(&AuthResponse {
            status: "Login Succeeded".to_owned(),
            identity_token: String::new(),
        })),
        Err(error) if error.kind == ErrorKind::Denied => Err(ApiError::new(401, error.to_string())),
        Err(error) => Err(error.into()),
    }
}

/// The cluster's credentials for `image`, if this node is a manager with a quorum.
pub(super) fn stored(engine: &dyn Engine, image: &Reference) -> Option<RegistryAuth> {
    let view = engine.view_if_quorum().ok()??;
    RegistryAuth::decode(&find(&view, &image.name())?.payload).ok()
}

/// Stores the request's credentials for `image`, and then runs `write`, which creates or updates a
/// service. The first task must find the credentials, so they are written first.
pub(super) fn write_service(
    engine: &dyn Engine,
    request: &ApiRequest<'_>,
    view: &View,
    image: &str,
    write: Command,
) -> Result<command::Reply, ApiError> {
    let Some(credentials) = to_store(engine, decode_header(request)?, view, image)? else {
        return Ok(engine.command(write)?);
    };
    let image = reference(image)?;
    store(engine, view, &image, credentials)?;
    let result = engine.command(write);
    // Roll back only if the write was definitely rejected. After any other error it may still commit.
    if matches!(&result, Err(RequestError::Refused(error)) if *error != CommandError::Unavailable)
        && let Err(error) = restore(engine, view, &image.name())
    {
        log::warn!("cannot restore the previous credentials for {}: {error}", image.name());
    }
    Ok(result?)
}

/// `POST /skep/registry-auth`. With `image`, stores the header's credentials for that repository.
/// With `registry`, replaces all credentials that are stored for that registry.
pub(super) fn update(engine: &dyn Engine, request: &ApiRequest<'_>) -> Result<Reply, ApiError> {
    let view = engine.view()?;
    let images = match request.query.text("image") {
        "" => registry_credentials(&view, request)?
            .map(|it| reference(&it.name))
            .collect::<Result<_, _>>()?,
        image => vec![reference(image)?],
    };
    let mut response = RegistryAuthResponse::default();
    for image in images {
        if let Some(credentials) =
            to_store(engine, decode_header(request)?, &view, &image.canonical())?
        {
            store(engine, &view, &image, credentials)?;
            response.repositories.push(image.name());
        }
    }
    Ok(Reply::json(&response))
}

/// `DELETE /skep/registry-auth?registry=`: removes all credentials of that registry.
pub(super) fn remove(engine: &dyn Engine, request: &ApiRequest<'_>) -> Result<Reply, ApiError> {
    let view = engine.view()?;
    let mut response = RegistryAuthResponse::default();
    for resource in registry_credentials(&view, request)? {
        engine.command(Command::RemoveResource { id: resource.id })?;
        response.repositories.push(resource.name.clone());
    }
    Ok(Reply::json(&response))
}

/// Stores credentials unless the cluster has equal ones.
fn store(
    engine: &dyn Engine,
    view: &View,
    image: &Reference,
    credentials: RegistryAuth,
) -> Result<(), ApiError> {
    let too_long = |_size| ApiError::invalid("the registry credentials are larger than 64 KiB");
    let (name, payload) = (image.name(), credentials.encode().map_err(too_long)?);
    if find(view, &name).is_none_or(|old| old.payload != payload) {
        engine.command(Command::SetResource { kind: KIND.to_owned(), name, payload })?;
    }
    Ok(())
}

/// Undoes [`store`] after a refused write, because other services may rely on the credentials that
/// the cluster had `before`.
fn restore(engine: &dyn Engine, before: &View, name: &str) -> Result<(), RequestError> {
    let view = engine.view()?;
    if let Some((old, new)) = find(before, name).zip(find(&view, name)) {
        if old.payload != new.payload {
            let (kind, name, payload) = (KIND.to_owned(), name.to_owned(), old.payload.clone());
            engine.command(Command::ReplaceResource {
                kind,
                name,
                version: new.meta.version,
                payload,
            })?;
        }
        return Ok(());
    }
    let mut used = view.services.iter().flat_map(|service| registry_auth::used_by(service));
    match find(&view, name) {
        Some(resource) if !used.any(|it| it == name) => {
            engine.command(Command::RemoveResource { id: resource.id }).map(drop)
        }
        _ => Ok(()),
    }
}

fn find<'a>(view: &'a View, name: &str) -> Option<&'a Resource> {
    view.registry_auths.iter().map(AsRef::as_ref).find(|it| it.name == name)
}

/// The stored credentials of the registry that the query names, sorted by repository.
fn registry_credentials<'a>(
    view: &'a View,
    request: &ApiRequest<'_>,
) -> Result<impl Iterator<Item = &'a Resource> + use<'a>, ApiError> {
    let registry = match request.query.text("registry") {
        "" => return Err(ApiError::invalid("the query parameter 'registry' is missing")),
        address => registry_of(address),
    };
    let all = view.registry_auths.iter().map(AsRef::as_ref);
    let mut found: Vec<&Resource> = all.filter(|it| registry_of(&it.name) == registry).collect();
    found.sort_by_key(|it| &it.name);
    Ok(found.into_iter())
}
