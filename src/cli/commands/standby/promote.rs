//! `volume promote`. It accepts a loss of writes only after it has printed a warning.

use super::{PATH, age, ask, fetch, find, names, normalize, services, watch};
use crate::base::escape;
use crate::cli::args::standby::Promote;
use crate::cli::commands::binds;
use crate::cli::context::Context;
use crate::cli::error::{CliError, plain};
use crate::model::engine::node::Node;
use crate::model::engine::standby::Standby;

pub(in crate::cli::commands) fn promote(args: &Promote, ctx: &mut Context) -> Result<(), CliError> {
    let name = normalize(&args.volume);
    let standby = find(&ctx.client, &name, args.node.as_deref())?;
    let (from, to) = (&standby.holder_name, &standby.node_name);
    if standby.state == "incomplete" {
        return Err(plain(format!(
            "the first copy on {to} is not complete: see 'skep volume standby ls'"
        )));
    }
    let warning = |cause: &str| {
        format!(
            "WARNING! Newer writes will be lost unless a last round succeeds: {}.\nIf {from} is only \
             cut off, switch it off, because its services may still be running.",
            escape::single_line(cause)
        )
    };
    let effect = if standby.can_copy {
        format!("The services stop on {from}, and start on {to} once their last writes are copied.")
    } else {
        warning(&standby.problem)
    };
    let age = standby
        .age
        .map_or_else(|| "of unknown age".to_owned(), |_| format!("{} old", age(&standby)));
    let copy = format!("The copy of {} on {to} is {age}.", names(&standby));
    super::explain_exclusions(&standby, ctx)?;
    ask(&format!("{copy}\n{effect}\nIts restore points are deleted."), args.force, ctx)?;
    // The leader may have found an old disk image while the question was open.
    let is_behind = |it: &Standby| it.id == standby.id && it.state == "behind";
    if !is_behind(&standby) && fetch(&ctx.client)?.iter().any(is_behind) {
        return Err(plain(format!(
            "the standby was not promoted: the copy on {to} has fallen behind since its age was \
             shown: run the command again"
        )));
    }
    let may_retry = args.force && standby.can_copy;
    let mut failure = attempt(&standby, !standby.can_copy, may_retry, ctx)?;
    if let Some(cause) = failure.as_ref().filter(|_| may_retry) {
        ctx.print_error(&warning(cause))?;
        failure = attempt(&standby, true, false, ctx)?;
    }
    if let Some(cause) = failure {
        return Err(plain(format!(
            "the standby was not promoted: {}",
            escape::single_line(&cause)
        )));
    }
    ctx.print_error(&format!(
        "The data is now on {to}. {from} keeps its old files until you remove them."
    ))?;
    binds::explain_renames(&standby.data, from, to, ctx)?;
    services::wait_for_start(&standby, &standby.node_id, ctx)?;
    ctx.print_line(&name)
}

/// Returns why the standby was not promoted. With `needs_holder`, stops waiting if that node fails.
fn attempt(
    standby: &Standby,
    accepts_loss: bool,
    needs_holder: bool,
    ctx: &mut Context,
) -> Result<Option<String>, CliError> {
    let client = ctx.client.clone();
    // After a refusal, an earlier request may still be promoting the standby.
    let refusal = client
        .post_empty(&format!("{PATH}/{}/promote?acceptLoss={accepts_loss}", standby.id))
        .err();
    let has_lost_holder = || {
        let holder = client.get::<Node>(&format!("/nodes/{}", standby.holder_id));
        holder.is_ok_and(|it| it.status.state != "ready")
    };
    let is_done = |it: &Standby| {
        it.state != "promoting" || !it.error.is_empty() || (needs_holder && has_lost_holder())
    };
    let last = watch(standby, &is_done, ctx)?;
    let is_promoted = |it: &Standby| it.name == standby.name && it.holder_id == standby.node_id;
    if last.is_none() && fetch(&client)?.iter().any(is_promoted) {
        return Ok(None);
    }
    Ok(Some(match (refusal, last) {
        (Some(refusal), _) => refusal.to_string(),
        (None, None) => "it was removed".to_owned(),
        (None, Some(it)) if !it.error.is_empty() => it.error,
        (None, Some(it)) if it.state == "promoting" => {
            format!("{} is not connected", it.holder_name)
        }
        (None, Some(it)) => format!("it is {}", it.state),
    }))
}
