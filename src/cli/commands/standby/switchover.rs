//! The promotion that loses nothing, which also moves data to the node of its standby.

use std::time::{Duration, Instant};

use skep_model::engine::standby::Standby;
use skep_model::engine::state::StandbyState;
use skep_model::problem::Problem;

use super::promote::{Failure, Loss, attempt};
use super::{PATH, explain_exclusions, fetch, names, node_id, services, watch};
use crate::client::Client;
use crate::commands::binds;
use crate::context::Context;
use crate::error::{CliError, plain};
use crate::message::with_own_names;
use crate::node_warnings::cannot_write;
use crate::output::standby::{last_error, problem};

/// How long the CLI waits for the first round in the new direction. The leader continues afterwards.
const ROUND_WAIT_MAX: Duration = Duration::from_secs(15);

/// The standbys of the data on `from` that are on `to`. `None` stands for any node. Current copies
/// come first.
pub(in crate::commands) fn between(
    client: &Client,
    from: Option<&str>,
    to: Option<&str>,
) -> Result<Vec<Standby>, CliError> {
    let mut all: Vec<Standby> = client.get(PATH)?;
    if all.is_empty() {
        return Ok(all);
    }
    let (from, to) = (node_id(client, from)?, node_id(client, to)?);
    all.retain(|standby| {
        standby.state != StandbyState::Removing
            && from.iter().all(|id| *id == standby.holder_id)
            && to.iter().all(|id| *id == standby.node_id)
    });
    let mut sorted =
        Vec::from_iter(all.extract_if(.., |it| {
            matches!(it.state, StandbyState::Current | StandbyState::Promoting)
        }));
    sorted.append(&mut all);
    Ok(sorted)
}

/// Begins a switchover, unless one is in progress. Returns why the leader refuses it.
pub(in crate::commands) fn begin(
    standby: &Standby,
    ctx: &mut Context,
) -> Result<Option<Problem>, CliError> {
    let (data, from, to) = (names(standby), &standby.holder_name, &standby.node_name);
    if standby.state != StandbyState::Promoting {
        match ctx.client.post_empty(&Loss::Refused.path(standby)) {
            Err(CliError::Daemon { status: 409, problem, .. }) => {
                return Ok(Some(refusal(standby, &Failure::other(problem))));
            }
            result => drop(result?),
        }
    }
    let effect = describe(standby, &ctx.client)?;
    ctx.print_error(&format!("Switching {data} from {from} to the standby on {to}.\n{effect}"))?;
    explain_exclusions(standby, ctx).map(|()| None)
}

/// Waits for a switchover that has begun, and for its services.
pub(in crate::commands) fn wait(standby: &Standby, ctx: &mut Context) -> Result<(), CliError> {
    match attempt(standby, None, false, ctx)? {
        Some(failure) => Err(plain(refusal(standby, &failure))),
        None => finish(standby, true, ctx),
    }
}

fn refusal(standby: &Standby, failure: &Failure) -> Problem {
    let (data, node) = (names(standby), &standby.node_name);
    failure.explain(standby).prefixed(format!("cannot switch {data} to the standby on {node}: "))
}

/// What a switchover does.
pub(super) fn describe(standby: &Standby, client: &Client) -> Result<String, CliError> {
    let (from, to) = (&standby.holder_name, &standby.node_name);
    let paths = binds::written(&standby.data, client)?
        .filter(|_| !cannot_write(client, &standby.holder_id))
        .map(|it| format!("\nServices write to {it}, so only {to} will have files there."));
    Ok(format!(
        "Both nodes first compare all files while the services run.\n\
         The services stop on {from}, and start on {to} once their last writes are copied.{}",
        paths.unwrap_or_default()
    ))
}

/// After any promotion: waits for the services, and says what has become of the old files.
pub(super) fn finish(old: &Standby, is_lossless: bool, ctx: &mut Context) -> Result<(), CliError> {
    let (from, to) = (&old.holder_name, &old.node_name);
    ctx.print_error(&format!("The data is now on {to}."))?;
    binds::report_replaced_edits(&old.data, &old.node_id, to, ctx)?;
    let is_successor = |it: &Standby| {
        it.name == old.name && it.node_id == old.holder_id && it.state != StandbyState::Removing
    };
    let new = fetch(&ctx.client)?.into_iter().find(is_successor).unwrap_or_default();
    let new = watch(&new, &|it| it.state != StandbyState::Reversing || !it.can_copy, ctx)?
        .unwrap_or_default();
    if new.state == StandbyState::Reversing {
        ctx.print_error(&format!(
            "{from} becomes the standby later: {}",
            with_own_names(&problem(&new))
        ))?;
    } else if is_lossless && new.error.is_empty() && new.state != StandbyState::Incomplete {
        let start = Instant::now();
        watch(
            &new,
            &|it| {
                it.state != StandbyState::Behind || !it.can_copy || start.elapsed() > ROUND_WAIT_MAX
            },
            ctx,
        )?;
        ctx.print_error(&format!("{from} is now the standby: its old files have become the copy, with the restore points."))?;
    } else {
        if !new.error.is_empty() {
            ctx.warn(&last_error(&new))?;
        }
        ctx.print_error(&format!("{from} keeps its old files until you remove them."))?;
        binds::explain_renames(&old.data, from, to, ctx)?;
    }
    services::wait_for_start(old, &old.node_id, ctx)
}
