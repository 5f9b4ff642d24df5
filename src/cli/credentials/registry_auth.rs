//! Turns the user's registry logins into the `X-Registry-Auth` header.

use skep_base::base64;
use skep_model::engine::image::AuthConfig;
use skep_model::error_code::ErrorCode;
use skep_model::image::reference::Reference;
use skep_model::problem::Problem;

use super::docker_config::DockerConfig;
use crate::context::Context;
use crate::error::CliError;
use crate::message::with_own_names;

/// The `X-Registry-Auth` value for the registry of `image`, or `None` if the user has no login
/// there. Send it with [`crate::client::Client::with_registry_auth`]. The cluster stores this login
/// only if the image needs it.
pub(crate) fn header(image: &str) -> Result<Option<String>, CliError> {
    login(image)?.map(|login| encode(&AuthConfig { store_if_needed: true, ..login })).transpose()
}

/// As [`header`], for a login that the user has asked the cluster to store.
pub(crate) fn header_to_store(image: &str) -> Result<Option<String>, CliError> {
    login(image)?.as_ref().map(encode).transpose()
}

fn login(image: &str) -> Result<Option<AuthConfig>, CliError> {
    // The daemon reports an invalid reference.
    let Ok(reference) = Reference::parse(image) else { return Ok(None) };
    DockerConfig::load()?.login(reference.domain())
}

/// As [`header`], but an unreadable login is only a warning, because the image may be public.
pub(crate) fn header_or_warn(ctx: &mut Context, image: &str) -> Result<Option<String>, CliError> {
    header(image).or_else(|error| {
        let cause = with_own_names(&error.problem());
        ctx.print_error(&format!("warning: continuing without a login: {cause}")).map(|()| None)
    })
}

/// The header for a command with `--with-registry-auth`. Warns if the user has no login.
pub(crate) fn requested_header(ctx: &mut Context, image: &str) -> Result<Option<String>, CliError> {
    let header = header_to_store(image)?;
    if header.is_none()
        && let Some(advice) = missing_login(image)
    {
        ctx.print_error(&format!("warning: --with-registry-auth has no effect: {advice}"))?;
    }
    Ok(header)
}

/// Adds advice to an error that denies access to `image`, for a user who has no login.
#[must_use]
pub(crate) fn with_advice(error: CliError, image: &str) -> CliError {
    if error.code() == ErrorCode::PullDenied
        && let Some(advice) = missing_login(image)
    {
        return error
            .map_problem(|problem| problem.followed_by("\nIf the image is private: ", advice));
    }
    error
}

/// Says which file has no login for `image`, and how to add one.
fn missing_login(image: &str) -> Option<Problem> {
    let (reference, config) = (Reference::parse(image).ok()?, DockerConfig::load().ok()?);
    let registry = reference.domain();
    let problem = Problem::new(format!("{config} has no login for {registry}")).separated_by("; ");
    Some(match (std::env::var("SUDO_USER"), std::env::var_os("DOCKER_CONFIG")) {
        (Ok(user), None) if user != "root" => problem
            .mention("run", format!("sudo skep login {registry}"))
            .mention(", or use your own logins with", "sudo DOCKER_CONFIG=$HOME/.docker skep ..."),
        _ => problem.run("run", format!("skep login {registry}")),
    })
}

/// The `X-Registry-Auth` value for `login`.
pub(crate) fn encode(login: &AuthConfig) -> Result<String, CliError> {
    Ok(base64::encode_url(&serde_json::to_vec(login).map_err(CliError::BadJson)?))
}

/// Whether a failed image lookup could succeed with a login. Registries do not distinguish missing
/// from private repositories, and give anonymous users a lower rate limit.
#[must_use]
pub(crate) fn may_need_login(error: &CliError) -> bool {
    error.is_not_found() || error.code() == ErrorCode::RateLimited
}
