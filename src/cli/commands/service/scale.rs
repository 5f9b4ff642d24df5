//! `service scale`.

use skep_base::units::parse_uint;
use skep_model::problem::Problem;

use super::{find, progress, update};
use crate::args::service::Scale;
use crate::client::retry_on_conflict;
use crate::client::services::send;
use crate::context::Context;
use crate::error::{CliError, plain};

/// Scales each service in turn, then waits for each to converge.
pub(crate) fn run(args: &Scale, ctx: &mut Context) -> Result<(), CliError> {
    for text in &args.scales {
        if text.split_once('=').is_none_or(|(name, count)| name.is_empty() || count.is_empty()) {
            return Err(plain(format!(
                "Invalid scale specifier '{text}'.\nSee 'skep service scale --help'.\n\n\
                 Usage:  skep service scale [OPTIONS] SERVICE=REPLICAS [SERVICE=REPLICAS...]\n\n\
                 Scale one or multiple replicated services"
            )));
        }
    }
    let mut scaled = Vec::new();
    let mut errors = Vec::new();
    for text in &args.scales {
        let (name, count) = text.split_once('=').unwrap_or((text, ""));
        match retry_on_conflict(|| scale(ctx, name, count)) {
            Ok(id) => {
                ctx.print_line(&format!("{name} scaled to {count}"))?;
                scaled.push((id, name));
            }
            Err(CliError::Output(error)) => return Err(CliError::Output(error)),
            Err(error) => errors.push(error.problem().prefixed(format!("{name}: "))),
        }
    }
    if !args.detach {
        for (id, name) in &scaled {
            match progress::wait(ctx, id, name, false) {
                Ok(()) => {}
                Err(error @ (CliError::Output(_) | CliError::Status(_))) => return Err(error),
                Err(error) => errors.push(error.problem().prefixed(format!("{name}: "))),
            }
        }
    }
    if errors.is_empty() { Ok(()) } else { Err(plain(Problem::join(errors, "\n"))) }
}

fn scale(ctx: &mut Context, name: &str, count: &str) -> Result<String, CliError> {
    let replicas = parse_uint(count)
        .map_err(|error| plain(format!("invalid replicas value {count}: {error}")))?;
    let mut service = find(&ctx.client, name)?;
    match (&mut service.spec.mode.replicated, &mut service.spec.mode.replicated_job) {
        (Some(mode), _) => mode.replicas = Some(replicas),
        (None, Some(mode)) => mode.total_completions = Some(replicas),
        (None, None) => {
            return Err(plain("scale can only be used with replicated or replicated-job mode"));
        }
    }
    let warnings = send(&ctx.client, &service.id, service.version.index, &service.spec, "")?;
    update::warn(ctx, &warnings)?;
    Ok(service.id)
}
