//! `check` and `uninstall`: commands that act on the host rather than the swarm.

use std::path::{Path, PathBuf};

use skep_model::engine::diagnosis::{KIND_NO_MANAGER, KIND_SITE, KIND_STORAGE, Warning};
use skep_model::engine::system::Info;
use skep_model::error_code::ErrorCode;
use skep_model::host_network::IPV4_CHECK;

use crate::args::host::{Check, Uninstall};
use crate::client::Client;
use crate::context::{Context, confirm};
use crate::defaults::DATA_ROOT_DEFAULT;
use crate::error::{CliError, plain};
use crate::hooks::{CheckResult, Hooks};
use crate::node_warnings;
use crate::output::table::align;

const WARNINGS_TIMEOUT_SECS: u64 = 10;

/// Checks this host against skep's requirements and prints the results.
pub(crate) fn check(args: &Check, ctx: &mut Context, hooks: &Hooks) -> Result<(), CliError> {
    let info = ctx.client.get::<Info>("/info");
    // A running daemon holds its ports itself.
    let with_ports = matches!(info, Err(CliError::NotRunning { .. }));
    let daemon_root = info.ok().map(|info| info.docker_root_dir).filter(|root| !root.is_empty());
    // An invalid configuration file is one of the results.
    let root = data_root(args.data_root.as_deref().or(daemon_root.as_deref()), hooks)
        .unwrap_or_else(|_| DATA_ROOT_DEFAULT.into());
    let results = (hooks.check_host)(&root, with_ports);
    let mut results = results.map_err(plain)?;
    if !with_ports {
        results.extend(daemon_results(&ctx.client));
    }
    ctx.print(&format_results(results.iter()))?;
    if results.iter().any(|it| it.verdict == CheckResult::MISSING) {
        Err(CliError::Reported)
    } else {
        Ok(())
    }
}

/// What only the running daemon knows: lost managers, its site, and data that services cannot keep.
fn daemon_results(client: &Client) -> Vec<CheckResult> {
    let response = node_warnings::fetch(client, WARNINGS_TIMEOUT_SECS).unwrap_or_default();
    let result = |warning: Warning| {
        let name = match warning.kind.as_str() {
            KIND_NO_MANAGER => "managers",
            KIND_SITE => "site",
            KIND_STORAGE if !warning.service.is_empty() => "service data",
            _ => return None,
        };
        Some(CheckResult {
            name: name.to_owned(),
            verdict: CheckResult::WARNING,
            detail: warning.text.to_string(),
        })
    };
    response.warnings.into_iter().filter_map(result).collect()
}

/// Reports unmet requirements before a daemon is started.
pub(crate) fn check_before_start(
    ctx: &mut Context,
    hooks: &Hooks,
    flag: Option<&String>,
) -> Result<(), CliError> {
    let root = data_root(flag.map(String::as_str), hooks)?;
    // Errors are ignored: a user who may not run the checks gets a permission error when the daemon
    // starts. Ports are skipped on an existing node, whose proxy keeps its port while the daemon is
    // down.
    let with_ports = !root.join("node/identity").exists();
    let mut results = (hooks.check_host)(&root, with_ports).unwrap_or_default();
    // The swarm's listen port is configurable and checked separately. The other ports only cause
    // warnings, because a single-node swarm does not need them.
    results.retain(|it| it.name != "port 2377/tcp");
    // The daemon reports this once the node is in its swarm.
    results.retain(|it| it.name != IPV4_CHECK);
    let ports = results.iter_mut().filter(|it| it.name.starts_with("port "));
    ports
        .filter(|it| it.verdict == CheckResult::MISSING)
        .for_each(|it| it.verdict = CheckResult::WARNING);
    let problems: Vec<&CheckResult> =
        results.iter().filter(|it| it.verdict != CheckResult::OK).collect();
    if problems.is_empty() {
        return Ok(());
    }
    ctx.print_error(format_results(problems.iter().copied()).trim_end())?;
    if problems.iter().any(|it| it.verdict == CheckResult::MISSING) {
        return Err(plain("this host does not meet skep's requirements; nothing was changed"));
    }
    Ok(())
}

fn format_results<'a>(results: impl Iterator<Item = &'a CheckResult>) -> String {
    let row = |it: &CheckResult| format!("{}\t{}\t{}", it.name, it.verdict, it.detail);
    let lines: Vec<String> =
        std::iter::once("CHECK\tRESULT\tDETAIL".to_owned()).chain(results.map(row)).collect();
    align(&lines)
}

pub(super) fn data_root(flag: Option<&str>, hooks: &Hooks) -> Result<PathBuf, CliError> {
    match flag {
        Some(root) => std::path::absolute(root).map_err(|err| plain(format!("--data-root: {err}"))),
        None => (hooks.configured_data_root)().map_err(plain),
    }
}

/// Leaves the swarm and removes skep from this machine.
pub(crate) fn uninstall(
    args: &Uninstall,
    ctx: &mut Context,
    hooks: &Hooks,
) -> Result<(), CliError> {
    let root = data_root(args.data_root.as_deref(), hooks)?;
    // Leaving the swarm is irreversible, so check all preconditions first.
    let is_running = (hooks.check_uninstall)(&root).map_err(plain)?;
    if let Ok(info) = ctx.client.get::<Info>("/info")
        && Path::new(&info.docker_root_dir) != root
    {
        return Err(plain(format!(
            "the running daemon uses the data root {}: pass matching -H and --data-root",
            info.docker_root_dir
        )));
    }
    let warning = format!(
        "WARNING! This will remove:\n  - this node from its swarm, and all its containers\n  - all \
         images and volumes, and all other skep data in {}\n  - the skep binary and its systemd units",
        root.display()
    );
    if !args.force && !confirm(ctx, &warning)? {
        return Ok(());
    }
    // A daemon that cannot start, for example without runc, cannot leave either.
    if args.force && !is_running && root.join("node/identity").exists() {
        ctx.print_error(
            "The daemon is not running, so this node cannot leave the swarm: remove it on a \
             manager (skep node rm)",
        )?;
    } else if !leave(args.force, &root, ctx)? {
        return Ok(());
    }
    let summary = (hooks.uninstall)(&root).map_err(plain)?;
    ctx.print_line(&summary)
}

/// Leaves the swarm, if the node is in one. Returns false if the user declines after a warning.
fn leave(force: bool, root: &Path, ctx: &mut Context) -> Result<bool, CliError> {
    match ctx.client.post_empty(&format!("/swarm/leave?force={}", u8::from(force))) {
        Ok(_) => Ok(true),
        Err(error) if error.code() == ErrorCode::NotInSwarm => Ok(true),
        Err(CliError::Daemon { code: ErrorCode::NeedsForce, problem, .. }) if !force => {
            let warning = format!("WARNING! {problem}");
            Ok(confirm(ctx, &warning)? && leave(true, root, ctx)?)
        }
        // Only a daemon can stop running tasks, so a stopped one is fine only outside a swarm.
        Err(CliError::NotRunning { .. }) if !root.join("node/identity").exists() => Ok(true),
        Err(error) => Err(error),
    }
}
