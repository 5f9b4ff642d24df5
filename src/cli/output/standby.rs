//! Explains the effects and the problems of a standby.

use skep_base::duration::format_duration;
use skep_base::escape;
use skep_model::engine::node::Node;
use skep_model::engine::project::LeftOut;
use skep_model::engine::standby::Standby;
use skep_model::node::NodeState;
use skep_model::problem::{Problem, argument};

use crate::context::Context;
use crate::error::CliError;
use crate::message::{own_name, own_names, with_own_names};

pub(crate) fn explain_exclusions(standby: &Standby, ctx: &mut Context) -> Result<(), CliError> {
    standby.excluded.iter().try_for_each(|name| {
        ctx.print_error(&escape::single_line(&format!(
            "The standby leaves out {}: after a promotion, services get what {} has there. To copy \
             it, run 'skep volume standby add --include {} {}'.",
            own_name(name),
            standby.node_name,
            name.argument(),
            standby.data.first().unwrap_or(&standby.name).argument()
        )))
    })
}

/// `copy` is `standby` or `backup`.
pub(crate) fn explain_left_out(
    all: &mut dyn Iterator<Item = &LeftOut>,

    copy: &str,
    ctx: &mut Context,
) -> Result<(), CliError> {
    for LeftOut { name, reason, .. } in all {
        let (name, reason) = (own_name(name), with_own_names(reason));
        ctx.print_error(&escape::single_line(&format!("The {copy} leaves out {name}: {reason}.")))?;
    }
    Ok(())
}

/// Says when automatic failover stops the services, and warns if they delay the failover.
pub(crate) fn explain_lease(standby: &Standby, ctx: &mut Context) -> Result<(), CliError> {
    let Some(delay) = standby.settings.failover_after else { return Ok(()) };
    ctx.print_error(&format!(
        "Services that use {} stop when their node has had no leader for {}.",
        names(standby),
        duration(standby.stop_after)
    ))?;
    if standby.kill_after.is_none_or(|it| it <= delay) {
        return Ok(());
    }
    ctx.print_error(&format!(
        "WARNING: a failover takes {} instead of {}, because it waits for the stop grace period. \
         To avoid that, make the failover delay at least twice that period.",
        duration(standby.kill_after),
        duration(Some(delay))
    ))
}

pub(crate) fn warn_if_no_failover(standby: &Standby, ctx: &mut Context) -> Result<(), CliError> {
    let (data, obstacle) = (names(standby), with_own_names(&standby.failover_obstacle));
    if obstacle.is_empty() {
        return Ok(());
    }
    ctx.print_error(&format!("WARNING: {data} has no automatic failover, because {obstacle}."))
}

pub(crate) fn warn_if_stalled(standby: &Standby, ctx: &mut Context) -> Result<(), CliError> {
    if standby.can_copy {
        return Ok(());
    }
    let (data, problem) = (names(standby), with_own_names(&problem(standby)));
    ctx.print_error(&format!("WARNING: the standby of {data} is not being updated: {problem}"))?;
    if nodes(ctx).iter().any(|it| it.id == standby.node_id && it.status.state == NodeState::Down) {
        // The ID, because a replacement may have the same name.
        ctx.print_error(&format!(
            "If its node is gone for good, run 'skep node rm {}', and add the standby again.",
            standby.node_id
        ))?;
    }
    Ok(())
}

/// Warns if the data is on the only manager, whose loss the standby alone does not cover.
pub(crate) fn warn_if_worker(standby: &Standby, ctx: &mut Context) -> Result<(), CliError> {
    let nodes = nodes(ctx);
    let Some(node) = nodes.iter().find(|it| it.id == standby.node_id) else { return Ok(()) };
    if nodes.iter().any(|it| it.manager_status.is_some() && it.id != standby.holder_id) {
        return Ok(());
    }
    let Standby { node_name, holder_name, .. } = standby;
    // A worker behind NAT cannot become a manager.
    let remedy = match node.status.outbound_only {
        true => "See 'skep help two-machines'".to_owned(),
        false => format!("To do without that, run 'skep node promote {}'", argument(node_name)),
    };
    ctx.print_error(&escape::single_line(&format!(
        "WARNING: {node_name} is a worker, so it can take over from {holder_name} only with the \
         file of 'skep backup'. {remedy}."
    )))
}

/// No nodes if the request fails, because advice must not fail its command.
fn nodes(ctx: &Context) -> Vec<Node> {
    ctx.client.get("/nodes").unwrap_or_default()
}

/// The data of a standby as the Compose file names it, if the command has one.
pub(crate) fn names(standby: &Standby) -> String {
    escape::single_line(&own_names(&standby.data)).to_string()
}

/// Why the standby does not work, on one line.
pub(crate) fn problem(standby: &Standby) -> Problem {
    standby.problem.clone().single_line()
}

/// Why the last promotion or restore has failed, on one line.
pub(crate) fn last_error(standby: &Standby) -> Problem {
    standby.error.clone().single_line()
}

pub(crate) fn duration(nanos: Option<u64>) -> String {
    nanos.and_then(|it| i64::try_from(it).ok()).map(format_duration).unwrap_or_default()
}
