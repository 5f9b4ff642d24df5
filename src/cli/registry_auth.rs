//! Turns the user's registry logins into the `X-Registry-Auth` header.

use super::context::Context;
use super::docker_config::DockerConfig;
use super::error::CliError;
use crate::base::base64;
use crate::model::engine::image::AuthConfig;
use crate::model::image_ref::Reference;

/// The `X-Registry-Auth` value for the registry of `image`, or `None` if the user has no login
/// there. Send it with [`super::client::Client::with_registry_auth`].
pub fn header(image: &str) -> Result<Option<String>, CliError> {
    // The daemon reports an invalid reference.
    let Ok(reference) = Reference::parse(image) else { return Ok(None) };
    DockerConfig::load()?.login(reference.domain())?.as_ref().map(encode).transpose()
}

/// As [`header`], but an unreadable login is only a warning, because the image may be public.
pub fn header_or_warn(ctx: &mut Context, image: &str) -> Result<Option<String>, CliError> {
    header(image).or_else(|error| {
        ctx.error(&format!("warning: continuing without a login: {error}")).map(|()| None)
    })
}

/// The `X-Registry-Auth` value for `login`.
pub fn encode(login: &AuthConfig) -> Result<String, CliError> {
    Ok(base64::encode_url(&serde_json::to_vec(login).map_err(CliError::BadJson)?))
}

/// Whether a failed image lookup could succeed with a login. Registries do not distinguish missing
/// from private repositories, and give anonymous users a lower rate limit.
#[must_use]
pub fn may_need_login(error: &CliError) -> bool {
    error.is_not_found() || error.to_string().contains("toomanyrequests")
}
