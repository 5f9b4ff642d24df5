//! `login` and `logout`.

use std::io::{self, IsTerminal, Read};

use skep_base::text_file;
use skep_model::engine::image::{AuthConfig, RegistryAuthResponse};
use skep_model::image::reference::{Reference, registry_of};

use crate::args::login::{Login, Logout};
use crate::client::encode;
use crate::context::Context;
use crate::credentials::docker_config::{DockerConfig, key};
use crate::credentials::registry_auth;
use crate::error::{CliError, plain};
use crate::input::prompt;
use crate::json;

/// The longest password. Its header must fit into the 64 KiB of a request's head.
const PASSWORD_BYTES_MAX: u64 = 32 << 10;

/// Verifies a login through the daemon, and saves it.
pub(crate) fn login(args: &Login, ctx: &mut Context) -> Result<(), CliError> {
    let registry = registry(args.server.as_deref())?;
    let config = DockerConfig::load()?;
    let password = password_from_flags(args, ctx)?;
    let reuse_saved = args.username.is_none() && password.is_none();
    let existing = if reuse_saved { verify_saved_login(ctx, &config, registry)? } else { None };
    let login = if let Some(login) = existing {
        login
    } else {
        let login = prompt_for_missing(ctx, registry, args.username.clone(), password)?;
        ctx.client.post("/auth", &login)?;
        // The file may have changed during the prompt.
        DockerConfig::load()?.save_login(registry, &login)?;
        ctx.print_error(&match config.helper(registry) {
            Some(helper) => format!("Your login is stored by {helper}."),
            None => format!("WARNING! Your password is stored unencrypted in {config}."),
        })?;
        login
    };
    ctx.print_line("Login Succeeded")?;
    if args.cluster {
        let client = ctx.client.with_registry_auth(Some(&registry_auth::encode(&login)?));
        report(ctx, "Replaced", registry, &client.post_empty(&cluster_path(registry))?)?;
    }
    Ok(())
}

/// Removes a saved login.
pub(crate) fn logout(args: &Logout, ctx: &mut Context) -> Result<(), CliError> {
    let registry = registry(args.server.as_deref())?;
    if args.cluster {
        let response = ctx.client.delete(&cluster_path(registry))?;
        report(ctx, "Removed", registry, &response)?;
    }
    let mut config = DockerConfig::load()?;
    let server = key(registry);
    if config.remove_login(registry)? {
        ctx.print_line(&format!("Removing login credentials for {server} from {config}"))
    } else {
        ctx.print_line(&format!("Not logged in to {server} in {config}"))
    }
}

/// The registry that the argument names. It must be one that an image's name can start with.
fn registry(server: Option<&str>) -> Result<&str, CliError> {
    let registry = registry_of(server.unwrap_or_default());
    if Reference::parse(&format!("{registry}/image")).is_ok_and(|it| it.domain() == registry) {
        return Ok(registry);
    }
    Err(plain(format!(
        "invalid registry {registry:?}: use a host name with a dot or a port, such as \
         registry.example.com or pi-1:5000, or omit it for Docker Hub"
    )))
}

/// The password from `--password` or `--password-stdin`.
fn password_from_flags(args: &Login, ctx: &mut Context) -> Result<Option<String>, CliError> {
    if !args.password_stdin {
        if args.password.is_some() {
            ctx.print_error(
                "WARNING! Using --password via the CLI is insecure. Use --password-stdin.",
            )?;
        }
        return Ok(args.password.clone());
    }
    if args.password.is_some() {
        return Err(plain("--password and --password-stdin are mutually exclusive"));
    }
    if args.username.is_none() {
        return Err(plain("Must provide --username with --password-stdin"));
    }
    let mut bytes = Vec::new();
    io::stdin().take(PASSWORD_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(CliError::Input)?;
    if bytes.len() as u64 > PASSWORD_BYTES_MAX {
        return Err(plain("the password on standard input is longer than 32 KiB"));
    }
    let text =
        text_file::decode(&bytes).map_err(|error| plain(format!("standard input: {error}")))?;
    Ok(Some(text.trim_end_matches('\n').to_owned()))
}

/// The saved login, if there is one and the registry accepts it.
fn verify_saved_login(
    ctx: &mut Context,
    config: &DockerConfig,
    registry: &str,
) -> Result<Option<AuthConfig>, CliError> {
    // A new login replaces an unreadable one.
    let existing =
        config.login(registry).or_else(|error| ctx.print_error(&error.to_string()).map(|()| None));
    let Some(login) = existing? else { return Ok(None) };
    ctx.print_line(&format!("Authenticating with existing credentials from {config}..."))?;
    match ctx.client.post("/auth", &login) {
        Err(CliError::Daemon { status: 401, .. }) => {
            ctx.print_error("Stored credentials invalid or expired").map(|()| None)
        }
        result => result.map(|_status| Some(login)),
    }
}

/// Prompts for what the flags did not give.
fn prompt_for_missing(
    ctx: &mut Context,
    registry: &str,
    username: Option<String>,
    password: Option<String>,
) -> Result<AuthConfig, CliError> {
    if (username.is_none() || password.is_none()) && !io::stdin().is_terminal() {
        return Err(plain(
            "Error: Cannot perform an interactive login from a non TTY device; use --username \
             and --password-stdin",
        ));
    }
    let username = username.map_or_else(|| prompt::read_line(ctx, "Username: "), Ok)?;
    if username.is_empty() || username.contains(':') {
        return Err(plain("Error: the username must not be empty or contain ':'"));
    }
    let password = password.map_or_else(|| prompt::read_hidden_line(ctx, "Password: "), Ok)?;
    if password.is_empty() {
        return Err(plain("Error: Password Required"));
    }
    let serveraddress = key(registry).to_owned();
    Ok(AuthConfig { username, password, serveraddress, ..AuthConfig::default() })
}

fn cluster_path(registry: &str) -> String {
    format!("/skep/registry-auth?registry={}", encode(registry))
}

/// Prints which of the cluster's credentials were changed.
fn report(ctx: &mut Context, verb: &str, registry: &str, response: &str) -> Result<(), CliError> {
    let response: RegistryAuthResponse = json::decode(response)?;
    let count = response.repositories.len();
    if count == 0 {
        return ctx.print_line(&format!(
            "The cluster stores no credentials for {registry}. They are stored when a service is \
             created or updated with --with-registry-auth."
        ));
    }
    let plural = if count == 1 { "" } else { "s" };
    let repositories = response.repositories.join(", ");
    ctx.print_line(&format!(
        "{verb} {count} stored credential{plural} in the cluster: {repositories}"
    ))
}
