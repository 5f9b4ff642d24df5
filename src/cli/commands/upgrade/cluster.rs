//! `upgrade --cluster`: stages a release on all nodes, then has one node at a time install it.
//!
//! The command stores no state. Each node completes or rolls back its own installation, also
//! without this command, and the next run leaves out the nodes that have the release.

use std::collections::BTreeSet;
use std::time::Duration;

use skep_model::engine::node::Node;
use skep_model::engine::upgrade::{NodeUpgrade, PATH};
use skep_model::node::NodeState;
use skep_model::problem::Problem;

use super::release::{Release, ReleaseFile};
use super::{POLL_INTERVAL, REJOIN_TIMEOUT, wait_until};
use crate::args::host::Upgrade;
use crate::attach::signals::ignore_hangup;
use crate::client::{Client, Payload, encode};
use crate::context::Context;
use crate::error::{CliError, plain};
use crate::node_warnings::labels;
use crate::poll::Poller;

/// How long the command waits for one node's installation and its rollback.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(420);

/// How long that node may be silent.
const RESTART_TIMEOUT: Duration = Duration::from_secs(120);

/// The remedy for a node that no manager can upgrade.
const BY_HAND: &str =
    "copy the folder to that node or its image, and run 'sudo sh install.sh .' in it";

/// A node that needs the release.
struct Target {
    name: String,
    version: String,
    is_manager: bool,
    client: Client,
    file: ReleaseFile,
}

#[derive(Default)]
struct Plan {
    /// Followers, then the leader, then workers. In this order the leader changes only once.
    targets: Vec<Target>,
    /// One line for each node that is left out, with the remedy.
    skipped: Vec<String>,
    /// One line for each node whose file is missing or damaged.
    bad_files: Vec<String>,
    short_leases: BTreeSet<String>,
    lacks_manager: bool,
}

pub(super) fn run(folder: &str, args: &Upgrade, ctx: &mut Context) -> Result<(), CliError> {
    let release = Release::open(folder)?;
    let plan = plan(&release, ctx)?;
    let mut result = plan.check(args.force).and_then(|()| stage(&release, &plan.targets, ctx));
    if result.is_ok() && !args.dry_run {
        ignore_hangup()?;
        result = install_all(&release, &plan.targets, ctx);
    }
    if result.is_err() || args.dry_run {
        for target in &plan.targets {
            if target.client.delete(PATH).is_err() {
                // The node is away or busy. The next upgrade replaces its staged release.
            }
        }
    }
    for line in &plan.skipped {
        ctx.print_error(line)?;
    }
    match result {
        Ok(()) if !plan.skipped.is_empty() => Err(CliError::Reported),
        Ok(()) if args.dry_run => ctx.print_line("All checks passed. Nothing was changed."),
        Ok(()) => ctx.print_line(&format!("All nodes run skep {}.", release.version)),
        Err(error) => Err(error),
    }
}

fn plan(release: &Release, ctx: &mut Context) -> Result<Plan, CliError> {
    let mut nodes: Vec<Node> = ctx.client.get("/nodes")?;
    nodes.sort_by_key(|node| {
        let rank = node.manager_status.as_ref().map_or(2, |manager| u8::from(manager.leader));
        (rank, node.description.hostname.clone())
    });
    let names: Vec<_> =
        nodes.iter().map(|it| (&*it.description.hostname, &*it.status.addr)).collect();
    let mut plan = Plan::default();
    for (node, name) in nodes.iter().zip(labels(&names)) {
        let client = ctx.client.on_node(&node.id);
        let is_manager = node.manager_status.is_some();
        let state = match fetch_state(&client, node.status.state == NodeState::Down) {
            Ok(state) => state,
            Err(reason) => {
                plan.skip(&name, &reason, "run this command again when it is back");
                plan.lacks_manager |= is_manager;
                continue;
            }
        };
        if state.is_busy {
            progress(ctx, &format!("{name}: waiting for an upgrade that is in progress"))?;
        }
        let state = if state.is_busy { wait_until_idle(&client) } else { Ok(state) };
        let state = state.map_err(|error| plain(format!("{name}: {error}")))?;
        plan.short_leases.extend(state.short_leases.iter().cloned());
        if release.is_installed(&state) {
            progress(ctx, &format!("{name}: already runs {}", release.version))?;
        } else if state.refusal.is_empty() {
            let version = node.description.engine.engine_version.clone();
            match release.file_for(&state).and_then(|file| release.read(&file).map(|_| file)) {
                Ok(file) => plan.targets.push(Target { name, version, is_manager, client, file }),
                Err(error) => plan.bad_files.push(format!("{name}: {error}")),
            }
        } else {
            plan.skip(&name, &state.refusal, BY_HAND);
        }
    }
    Ok(plan)
}

/// The error says why the node reports no state.
fn fetch_state(client: &Client, is_down: bool) -> Result<NodeUpgrade, String> {
    if is_down {
        return Err("it is down".to_owned());
    }
    match client.get(PATH) {
        Ok(state) => Ok(state),
        // An interrupted run may have restarted its daemon just now.
        Err(_) => wait_until(client, Duration::from_secs(10), |_| true)
            .map_err(|reason| format!("it did not respond {reason}")),
    }
}

impl Plan {
    fn skip(&mut self, name: &str, reason: &str, remedy: &str) {
        self.skipped.push(format!("{name}: skipped, because {reason}: {remedy}"));
    }

    fn check(&self, is_forced: bool) -> Result<(), CliError> {
        if !self.bad_files.is_empty() {
            return Err(plain(format!("{}\nNo node was changed.", self.bad_files.join("\n"))));
        }
        // This release may be the reason why that manager is away.
        if !is_forced && self.lacks_manager && self.targets.iter().any(|it| it.is_manager) {
            return Err(plain(
                "A manager is away, so the restart of another one can cost the quorum.\nNo node \
                 was changed. Bring that manager back, or add --force.",
            ));
        }
        if is_forced || self.short_leases.is_empty() || self.targets.is_empty() {
            return Ok(());
        }
        let services: Vec<&str> = self.short_leases.iter().map(String::as_str).collect();
        Err(plain(format!(
            "these services stop after 3 s without a leader, and the restart of a daemon can take \
             longer: {}\nNo node was changed. Add --force to accept that they may restart.",
            services.join(", ")
        )))
    }
}

fn stage(release: &Release, targets: &[Target], ctx: &mut Context) -> Result<(), CliError> {
    for Target { name, client, file, .. } in targets {
        progress(ctx, &format!("{name}: staging {}", file.name))?;
        let (digest, binary) = (file.digest, file.binary);
        let path = format!("{PATH}?file={}&digest={digest}&binary={binary}", encode(&file.name));
        let bytes = release.read(file)?;
        let payload = Payload::Tar { reader: &mut &*bytes, source_name: &file.name };
        client.stream("PUT", &path, payload).map_err(|error| {
            let problem = reason(error).prefixed(format!("{name}: "));
            plain(problem.suffixed("\nNo node was changed. Fix that, and run this command again."))
        })?;
    }
    Ok(())
}

fn install_all(release: &Release, targets: &[Target], ctx: &mut Context) -> Result<(), CliError> {
    for (index, target) in targets.iter().enumerate() {
        let Target { name, version, .. } = target;
        let (new, number, count) = (&release.version, index + 1, targets.len());
        progress(ctx, &format!("{name}: replacing {version} with {new} ({number} of {count})"))?;
        install(release, target).map_err(|reason| {
            plain(format!(
                "{name}: {reason}\nThe upgrade has stopped after {index} of {count} nodes. To \
                 continue, run this command again."
            ))
        })?;
    }
    Ok(())
}

fn install(release: &Release, Target { client, file, .. }: &Target) -> Result<(), String> {
    // The previous node may have been the leader.
    wait_until(client, REJOIN_TIMEOUT, |state| state.is_connected)
        .map_err(|reason| format!("it did not connect to the leader {reason}"))?;
    let started = client.post_empty(&format!("{PATH}?binary={}", file.binary));
    // The daemon may stop before its response arrives, so only the node's state counts.
    let state = wait_until_idle(client)?;
    if release.is_installed(&state) {
        return Ok(());
    }
    started.map_err(|error| reason(error).to_string())?;
    Err(if state.error.is_empty() { "its upgrade was interrupted".to_owned() } else { state.error })
}

fn wait_until_idle(client: &Client) -> Result<NodeUpgrade, String> {
    let poller = Poller::every(POLL_INTERVAL).with_timeout(INSTALL_TIMEOUT);
    poller.until_some(|| {
        if poller.is_expired() {
            return Err(format!(
                "its upgrade is still running after {} s",
                INSTALL_TIMEOUT.as_secs()
            ));
        }
        let state = wait_until(client, RESTART_TIMEOUT, |_| true).map_err(|reason| {
            format!("its result is unknown, because it did not respond {reason}")
        })?;
        Ok((!state.is_busy).then_some(state))
    })
}

fn reason(error: CliError) -> Problem {
    match error {
        CliError::Daemon { problem, .. } => problem,
        error => error.problem(),
    }
}

fn progress(ctx: &mut Context, line: &str) -> Result<(), CliError> {
    ctx.print_line(line)?;
    ctx.flush()
}
