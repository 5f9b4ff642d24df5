//! The `unlock`, `unlock-key` and `update` commands: manager autolock and cluster settings.

use argh::ArgsInfo;
use skep_base::time::Span;
use skep_model::dispatcher::Dispatcher;
use skep_model::engine::state::Membership;
use skep_model::engine::swarm::{Swarm, UnlockKey};
use skep_model::lease::format_span;

use crate::args::argv::CommandContext;
use crate::args::help;
use crate::args::swarm::{UnlockKey as UnlockKeyArgs, Update};
use crate::client::swarm;
use crate::context::{Context, columns};
use crate::error::{CliError, plain};
use crate::input::prompt;

/// Unlocks this manager with a key from the terminal or from standard input.
pub(crate) fn unlock(ctx: &mut Context) -> Result<(), CliError> {
    let info = ctx.client.brief_info()?;
    match info.swarm.local_node_state {
        Membership::Locked => {}
        Membership::Inactive => return Err(plain("Error: This node is not part of a swarm")),
        Membership::Active => return Err(plain("Error: swarm is not locked")),
    }
    let unlock_key = prompt::read_hidden_line(ctx, "Enter unlock key: ")?;
    ctx.client.post("/swarm/unlock", &UnlockKey { unlock_key }).map(drop)
}

/// Shows or rotates the unlock key.
pub(crate) fn unlock_key(args: &UnlockKeyArgs, ctx: &mut Context) -> Result<(), CliError> {
    if args.rotate {
        swarm::edit(&ctx.client, "&rotateManagerUnlockKey=true", &mut |Swarm { spec, .. }| {
            if !spec.encryption_config.auto_lock_managers {
                return Err(plain("cannot rotate because autolock is not turned on"));
            }
            Ok(())
        })?;
        if !args.quiet {
            ctx.print_line("Successfully rotated manager unlock key.\n")?;
        }
    }
    if args.quiet {
        let unlock_key = fetch_key(ctx)?;
        return ctx.print_line(&unlock_key);
    }
    print_key(ctx)
}

fn fetch_key(ctx: &Context) -> Result<String, CliError> {
    let response: UnlockKey = ctx.client.get("/swarm/unlockkey")?;
    if response.unlock_key.is_empty() {
        return Err(plain("no unlock key is set"));
    }
    Ok(response.unlock_key)
}

/// Prints the unlock key with instructions.
pub(crate) fn print_key(ctx: &mut Context) -> Result<(), CliError> {
    let unlock_key = fetch_key(ctx)?;
    ctx.print(&format!(
        "To unlock a swarm manager after it restarts, run the `skep unlock`\ncommand and provide the \
         following key:\n\n    {unlock_key}\n\nRemember to store this key in a password manager, since \
         without it you\nwill not be able to restart the manager.\n"
    ))
}

/// A long period is the way to meter a worker, but it also overrides a shorter `--failover-after`.
fn warn_of_late_failovers(period: i64, ctx: &mut Context) -> Result<(), CliError> {
    let dispatcher = Dispatcher { heartbeat: Span::from_nanos(period.unsigned_abs()) };
    if dispatcher.metered_ping_interval().is_none() {
        return Ok(());
    }
    ctx.print_error(&format!(
        "WARNING: the tasks of any lost node, and automatic failovers, now wait at least {}.",
        format_span(dispatcher.replace_after())
    ))
}

/// Changes the cluster's settings; without any it prints the help, as Docker does.
pub(crate) fn update(args: &Update, ctx: &mut Context) -> Result<(), CliError> {
    let Update {
        autolock,
        cert_expiry,
        dispatcher_heartbeat,
        floating_ip,
        managers,
        max_snapshots,
        rebalance,
        snapshot_interval,
        task_history_limit,
    } = args;
    if floating_ip.as_deref() == Some("") {
        return Err(plain("--floating-ip is empty: specify an IPv4 address, or 'none'"));
    }
    let numbers = [cert_expiry, dispatcher_heartbeat, task_history_limit];
    let switches = [autolock, rebalance];
    let has_raft_flags = max_snapshots.is_some() || snapshot_interval.is_some();
    if !has_raft_flags
        && floating_ip.is_none()
        && managers.is_none()
        && numbers.iter().all(|it| it.is_none())
        && switches.iter().all(|it| it.is_none())
    {
        let context = CommandContext { path: "update".to_owned(), info: Update::get_args_info() };
        return ctx.print(&help::render(&context, columns()));
    }
    let mut locked_before = false;
    let (swarm, response) = swarm::edit(&ctx.client, "", &mut |Swarm { spec, .. }| {
        locked_before = spec.encryption_config.auto_lock_managers;
        if let Some(expiry) = cert_expiry {
            spec.ca_config.node_cert_expiry = *expiry;
        }
        if let Some(heartbeat) = dispatcher_heartbeat {
            spec.dispatcher.heartbeat_period = *heartbeat;
        }
        if task_history_limit.is_some() {
            spec.orchestration.task_history_retention_limit = *task_history_limit;
        }
        spec.raft.keep_old_snapshots = max_snapshots.or(spec.raft.keep_old_snapshots);
        spec.raft.snapshot_interval = snapshot_interval.unwrap_or(spec.raft.snapshot_interval);
        spec.orchestration.rebalance = rebalance.or(spec.orchestration.rebalance);
        spec.floating_ip =
            floating_ip.clone().map(|it| if it == "none" { String::new() } else { it });
        spec.managers = *managers;
        spec.encryption_config.auto_lock_managers = autolock.unwrap_or(locked_before);
        Ok(())
    })?;
    let locked = swarm.spec.encryption_config.auto_lock_managers;
    super::node::print_warnings(&response)?;
    ctx.print_line("Swarm updated.")?;
    if dispatcher_heartbeat.is_some() {
        warn_of_late_failovers(swarm.spec.dispatcher.heartbeat_period, ctx)?;
    }
    if locked && !locked_before {
        ctx.print_line("")?;
        print_key(ctx)?;
    }
    Ok(())
}
