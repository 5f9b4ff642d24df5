//! `volume promote`. It accepts a loss of writes only after it has printed a warning.

use super::{PATH, age, ask, fetch, find, names, normalize, switchover, watch};
use crate::base::escape;
use crate::cli::args::standby::Promote;
use crate::cli::context::Context;
use crate::cli::error::{CliError, plain};
use crate::model::engine::node::Node;
use crate::model::engine::standby::Standby;
use crate::model::engine::state::StandbyState;
use crate::model::node::NodeState;
use crate::model::status::{CANCELLED, is_content_mismatch};
use crate::model::volume::argument;

/// The query of a promotion that fails unless its last round succeeds.
pub(super) const LOSSLESS: &str = "acceptLoss=false";

pub(in crate::cli::commands) fn promote(args: &Promote, ctx: &mut Context) -> Result<(), CliError> {
    let name = normalize(&args.volume);
    if let Some(copy) = super::detached::find(&ctx.client, &name, args.node.as_deref())? {
        return copy.promote(args, ctx);
    }
    let standby = find(&ctx.client, &name, args.node.as_deref())?;
    let standby = after_reversal(standby, ctx)?.map_err(plain)?;
    let (from, to) = (&standby.holder_name, &standby.node_name);
    if standby.state == StandbyState::Incomplete {
        return Err(plain(format!(
            "the first copy on {to} is not complete: see 'skep volume standby ls'"
        )));
    }
    let is_damaged = |cause: &str| is_content_mismatch(cause) && !args.allow_damaged;
    let warning = |cause: &str| {
        format!(
            "WARNING! Newer writes will be lost unless a last round succeeds: {}.\nIf {from} is only \
             cut off, switch it off, because its services may still be running.\n\
             The restore points are deleted.",
            escape::single_line(cause)
        )
    };
    // The user may have repaired the file since the last round.
    let is_lossless = standby.can_copy || is_damaged(&standby.problem);
    let effect = if is_lossless {
        switchover::describe(&standby, &ctx.client)?
    } else {
        warning(&standby.problem)
    };
    let age = standby
        .age
        .map_or_else(|| "of unknown age".to_owned(), |_| format!("{} old", age(&standby)));
    let copy = format!("The copy of {} on {to} is {age}.", names(&standby));
    super::explain_exclusions(&standby, ctx)?;
    ask(&format!("{copy}\n{effect}"), args.force, ctx)?;
    // The leader may have found an old disk image while the question was open.
    let is_behind = |it: &Standby| it.id == standby.id && it.state == StandbyState::Behind;
    if !is_behind(&standby) && fetch(&ctx.client)?.iter().any(is_behind) {
        return Err(plain(format!(
            "the standby was not promoted: the copy on {to} has fallen behind since its age was \
             shown: run the command again"
        )));
    }
    let may_retry = args.force && is_lossless;
    let lossy = format!("acceptLoss=true&allowDamaged={}", args.allow_damaged);
    let mut failure =
        attempt(&standby, Some(if is_lossless { LOSSLESS } else { &lossy }), may_retry, ctx)?;
    let is_lossless = is_lossless && failure.is_none();
    if let Some(cause) = &mut failure {
        if is_damaged(&standby.problem) && !is_damaged(cause) {
            cause.clone_from(&standby.problem);
        }
        if may_retry && !is_damaged(cause) && cause != CANCELLED {
            ctx.print_error(&warning(cause))?;
            failure = attempt(&standby, Some(&lossy), false, ctx)?;
        }
    }
    if let Some(cause) = failure {
        return Err(plain(format!(
            "the standby was not promoted: {}",
            explain_failure(&standby, &cause)
        )));
    }
    switchover::finish(&standby, is_lossless, ctx)?;
    ctx.print_line(&name)
}

/// Waits while the old holder of a switchover turns its files into the copy. Returns the standby,
/// or why that has stalled.
fn after_reversal(
    standby: Standby,
    ctx: &mut Context,
) -> Result<Result<Standby, String>, CliError> {
    let last = watch(&standby, &|it| it.state != StandbyState::Reversing || !it.can_copy, ctx)?;
    Ok(match last.unwrap_or(standby) {
        it if it.state == StandbyState::Reversing => {
            Err(format!("a switchover has not finished: {}", escape::single_line(&it.problem)))
        }
        it => Ok(it),
    })
}

pub(super) fn explain_failure(standby: &Standby, cause: &str) -> String {
    let remedy = is_content_mismatch(cause).then(|| {
        format!(
            " ('skep volume promote --allow-damaged {} {}')",
            argument(&standby.name),
            standby.node_name
        )
    });
    format!("{}{}", escape::single_line(cause), remedy.unwrap_or_default())
}

/// Returns why the standby was not promoted. With `needs_holder`, stops waiting if that node fails.
/// Without a query, the promotion has already begun.
pub(super) fn attempt(
    standby: &Standby,
    query: Option<&str>,
    needs_holder: bool,
    ctx: &mut Context,
) -> Result<Option<String>, CliError> {
    let client = ctx.client.clone();
    // After a refusal, an earlier request may still be promoting the standby.
    let refusal = query
        .and_then(|it| client.post_empty(&format!("{PATH}/{}/promote?{it}", standby.id)).err());
    let has_lost_holder = || {
        let holder = client.get::<Node>(&format!("/nodes/{}", standby.holder_id));
        holder.is_ok_and(|it| it.status.state != NodeState::Ready)
    };
    let is_done = |it: &Standby| {
        it.state != StandbyState::Promoting
            || !it.error.is_empty()
            || (needs_holder && has_lost_holder())
    };
    let last = watch(standby, &is_done, ctx)?;
    let is_promoted = |it: &Standby| it.name == standby.name && it.holder_id == standby.node_id;
    if last.is_none() && fetch(&client)?.iter().any(is_promoted) {
        return Ok(None);
    }
    Ok(Some(match (refusal, last) {
        (_, Some(it)) if it.state == StandbyState::Promoting && !it.error.is_empty() => it.error,
        (Some(refusal), _) => refusal.to_string(),
        (None, None) => "it was removed".to_owned(),
        (None, Some(it)) if !it.error.is_empty() => it.error,
        (None, Some(it)) if it.state == StandbyState::Promoting => {
            format!("{} is not connected", it.holder_name)
        }
        (None, Some(it)) => format!("it is {}", it.state),
    }))
}

/// Promotes a standby whose holder is lost. Returns why that has failed.
pub(in crate::cli::commands) fn promote_after_loss(
    id: &str,
    allow_damaged: bool,
    ctx: &mut Context,
) -> Result<Option<String>, CliError> {
    let mut failure = None;
    // A new epoch aborts an earlier promotion, and the standby's node may still be reconnecting.
    for delay in [0, 3] {
        std::thread::sleep(std::time::Duration::from_secs(delay));
        let Some(standby) = fetch(&ctx.client)?.into_iter().find(|it| it.id == id) else { break };
        let query = format!("acceptLoss=true&allowDamaged={allow_damaged}");
        failure = match after_reversal(standby, ctx)? {
            Ok(standby) => attempt(&standby, Some(&query), false, ctx)?,
            Err(cause) => Some(cause),
        };
        if failure.is_none() {
            break;
        }
    }
    Ok(failure)
}
