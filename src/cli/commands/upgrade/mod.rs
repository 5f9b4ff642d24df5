//! `upgrade`: replaces the binary of this node or of all nodes, or ends the rollback window.

mod cluster;
mod release;

use std::path::Path;
use std::time::Duration;

use skep_model::engine::swarm::{Swarm, UnlockKey};
use skep_model::engine::system::Info;
use skep_model::engine::upgrade::{NodeUpgrade, PATH};

use super::host::data_root;
use crate::args::host::Upgrade;
use crate::client::Client;
use crate::context::Context;
use crate::error::{CliError, plain};
use crate::hooks::{Hooks, UpgradeOptions};
use crate::input::prompt;
use crate::machine::Machine;
use crate::poll::Poller;

/// How long a daemon may take to report its state.
const STATUS_TIMEOUT_SECS: u64 = 10;

/// A new daemon that has not reached the leader after this long is rolled back. The leader replaces
/// the node's tasks after 60 s.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(40);

const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) fn run(args: &Upgrade, ctx: &mut Context, machine: &Machine) -> Result<(), CliError> {
    match (&args.file, args.cluster, args.finalize) {
        (Some(folder), true, false) if args.data_root.is_none() => cluster::run(folder, args, ctx),
        (Some(file), false, false) if !args.force => {
            upgrade_node(Path::new(file), args, ctx, machine.hooks("upgrade FILE")?)
        }
        (None, false, true) if !args.dry_run && !args.force => finalize(ctx),
        _ => Err(plain(
            "\"skep upgrade\" takes one of these forms:\n  \
             skep upgrade --cluster [--dry-run] [--force] FOLDER   all nodes, from a manager\n  \
             skep upgrade [--dry-run] [--data-root DIR] FILE       this node\n  \
             skep upgrade --finalize                               end the rollback window",
        )),
    }
}

fn upgrade_node(
    file: &Path,
    args: &Upgrade,
    ctx: &mut Context,
    hooks: &Hooks,
) -> Result<(), CliError> {
    if file.is_dir() {
        let folder = file.display();
        return Err(plain(format!("{folder} is a folder: add --cluster, or name the new binary")));
    }
    // The configuration file may have changed since the daemon started.
    let running = || {
        let info: Info = ctx.client.get_within("/info", STATUS_TIMEOUT_SECS).ok()?;
        Some(info.docker_root_dir).filter(|root| !root.is_empty())
    };
    let data_root = &data_root(args.data_root.clone().or_else(running).as_deref(), hooks)?;
    let unlock_key = if args.staged { prompt::read_line(ctx, "")? } else { String::new() };
    let key = UnlockKey { unlock_key };
    let rejoin = || rejoin(&ctx.client, &key);
    let summary = (hooks.upgrade)(&UpgradeOptions {
        file,
        data_root,
        is_dry_run: args.dry_run,
        rejoin: args.staged.then_some(&rejoin),
    });
    ctx.print_line(&summary.map_err(plain)?)
}

/// Unlocks this node's restarted daemon, and waits until it is connected to the leader.
fn rejoin(client: &Client, key: &UnlockKey) -> Result<(), String> {
    if !key.unlock_key.is_empty() {
        client.post("/swarm/unlock", key).map_err(|error| format!("cannot unlock it: {error}"))?;
    }
    let connected = wait_until(client, REJOIN_TIMEOUT, |state| state.is_connected);
    connected.map(drop).map_err(|reason| format!("it did not rejoin the swarm {reason}"))
}

/// Polls a node, whose daemon may be restarting. The error has the timeout and the last failure.
fn wait_until(
    client: &Client,
    timeout: Duration,
    is_done: fn(&NodeUpgrade) -> bool,
) -> Result<NodeUpgrade, String> {
    let poller = Poller::every(POLL_INTERVAL).with_timeout(timeout);
    poller.until_some(|| match client.get_within(PATH, STATUS_TIMEOUT_SECS) {
        Ok(state) if is_done(&state) => Ok(Some(state)),
        _ if !poller.is_expired() => Ok(None),
        Ok(_) => Err(format!("within {} s", timeout.as_secs())),
        Err(error) => Err(format!("within {} s: {error}", timeout.as_secs())),
    })
}

/// Ends the rollback window of the cluster.
fn finalize(ctx: &mut Context) -> Result<(), CliError> {
    ctx.client.post_empty("/swarm/finalize-upgrade")?;
    let level = ctx.client.get::<Swarm>("/swarm")?.feature_level;
    ctx.print_line(&format!(
        "The swarm is at feature level {level}. Its managers can no longer roll back."
    ))
}
