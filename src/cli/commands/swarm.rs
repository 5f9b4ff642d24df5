//! `ca`, `init`, `join`, `join-token` and `leave`.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use skep_model::engine::node::Node;
use skep_model::engine::swarm::{
    CaConfig, DispatcherConfig, InitRequest, JoinRequest, OrchestrationConfig, RaftConfig,
    Swarm as SwarmJson, SwarmSpec,
};
use skep_model::engine::system::Info;
use skep_model::error_code::ErrorCode;

use super::{host, managers};
use crate::args::Command;
use crate::args::swarm::{Ca, Init, Join, JoinToken, Leave};
use crate::args::swarm::{Swarm, SwarmCommand};
use crate::client::swarm;
use crate::context::Context;
use crate::defaults::DEFAULT_HOST;
use crate::error::{CliError, plain};
use crate::hooks::{Hooks, StartOptions};
use crate::machine::Machine;
use crate::node_warnings;
use crate::parse::value;
use crate::poll::Poller;

/// Delay between attempts of `join --retry`.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// How long `leave` waits for a demoted manager to leave the Raft group.
const DEMOTION_TIMEOUT: Duration = Duration::from_secs(10);

/// The default daemon socket. With `--exec-root`, `init`, `join` and `restore` use the socket in
/// that directory.
pub(crate) fn default_host(command: &Command) -> Result<String, CliError> {
    let exec_root = match command {
        Command::Init(init) | Command::Swarm(Swarm { command: SwarmCommand::Init(init) }) => {
            &init.exec_root
        }
        Command::Join(join) | Command::Swarm(Swarm { command: SwarmCommand::Join(join) }) => {
            &join.exec_root
        }
        Command::Restore(restore) => &restore.exec_root,
        _ => return Ok(DEFAULT_HOST.to_owned()),
    };
    match exec_root.as_deref() {
        None => Ok(DEFAULT_HOST.to_owned()),
        Some(root) if root.starts_with('/') => {
            Ok(format!("unix://{}/skep.sock", root.trim_end_matches('/')))
        }
        Some(root) => Err(plain(format!("--exec-root must be an absolute path, not {root:?}"))),
    }
}

/// Starts a daemon if none is running and initializes a new swarm.
pub(crate) fn init(args: Init, ctx: &mut Context, machine: &Machine) -> Result<(), CliError> {
    check_availability(args.availability.as_deref())?;
    let text = |address: &Option<String>| address.clone().unwrap_or_default();
    let (advertise, listen) = (text(&args.advertise_addr), text(&args.listen_addr));
    let check = |hooks: &Hooks| {
        (hooks.check_addresses)(Some(&advertise), &listen)
            .map_err(|error| with_address_hint(CliError::Coded(error)))
    };
    ensure_daemon(
        ctx,
        machine.hooks("init"),
        args.data_root.as_ref(),
        args.exec_root.as_ref(),
        check,
    )?;
    let pools = args.default_addr_pool.iter().map(|text| value::pools(text));
    let default_addr_pool = pools.collect::<Result<Vec<_>, _>>().map_err(plain)?.concat();
    let spec = initial_spec(&args);
    let has_explicit_address = args.advertise_addr.is_some() || args.listen_addr.is_some();
    let mask_length = args.default_addr_pool_mask_length.unwrap_or_default();
    let mask_length = u32::try_from(mask_length).map_err(|_overflow| {
        plain(format!("invalid default-addr-pool-mask-length {mask_length}"))
    })?;
    let request = InitRequest {
        listen_addr: args.listen_addr.unwrap_or_else(|| "0.0.0.0:2377".to_owned()),
        advertise_addr: args.advertise_addr.unwrap_or_default(),
        force_new_cluster: args.force_new_cluster,
        auto_lock_managers: args.autolock,
        availability: args.availability.unwrap_or_default(),
        default_addr_pool,
        subnet_size: mask_length,
        spec,
        ..InitRequest::default()
    };
    let response = ctx.client.post_json("/swarm/init", &request);
    let id: String = response.map_err(with_address_hint)?;
    request.spec.warnings().iter().try_for_each(|warning| ctx.print_error(warning))?;
    ctx.print_line(&format!("Swarm initialized: current node ({id}) is now a manager."))?;
    let line = join_command(ctx, "worker")?;
    if !has_explicit_address && line.as_ref().is_some_and(|line| line.contains(" 127.0.0.1:")) {
        ctx.print(
            "\nThis host has no network address yet. Once it has one, run \
             `skep join-token worker` to add more nodes.\n",
        )?;
    } else if let Some(line) = line {
        ctx.print(&format!(
            "\nTo add a worker to this swarm, run the following command:\n\n    {line}\n\nTo add a \
             manager to this swarm, run 'skep join-token manager' and follow the instructions.\n"
        ))?;
    }
    if args.autolock {
        ctx.print_line("")?;
        super::unlock::print_key(ctx)?;
    }
    ctx.print(
        "\nTo run a first service, published on port 80 of this host:\n\n    \
         skep service create --name website --publish 80:80 skep/hello\n\n",
    )?;
    node_warnings::report_setup(ctx)
}

fn initial_spec(args: &Init) -> SwarmSpec {
    SwarmSpec {
        orchestration: OrchestrationConfig {
            task_history_retention_limit: args.task_history_limit,
            rebalance: args.rebalance.then_some(true),
        },
        raft: RaftConfig {
            keep_old_snapshots: args.max_snapshots,
            snapshot_interval: args.snapshot_interval.unwrap_or_default(),
            ..RaftConfig::default()
        },
        dispatcher: DispatcherConfig {
            heartbeat_period: args.dispatcher_heartbeat.unwrap_or_default(),
        },
        ca_config: CaConfig {
            node_cert_expiry: args.cert_expiry.unwrap_or_default(),
            ..CaConfig::default()
        },
        ..SwarmSpec::default()
    }
}

fn check_availability(availability: Option<&str>) -> Result<(), CliError> {
    match availability {
        None | Some("active" | "pause" | "drain") => Ok(()),
        Some(other) => Err(plain(format!(
            "invalid availability {other:?}, only active, pause and drain are supported"
        ))),
    }
}

/// Starts a daemon if none is running. `check` must pass first.
pub(crate) fn ensure_daemon(
    ctx: &mut Context,
    hooks: Result<&Hooks, CliError>,
    data_root: Option<&String>,
    exec_root: Option<&String>,
    check: impl FnOnce(&Hooks) -> Result<(), CliError>,
) -> Result<(), CliError> {
    match ctx.client.ping() {
        Err(CliError::NotRunning { host }) => {
            let hooks = hooks?;
            check(hooks)?;
            host::check_before_start(ctx, hooks, data_root)?;
            let (data_root, exec_root) =
                (data_root.map(PathBuf::from), exec_root.map(PathBuf::from));
            (hooks.start_daemon)(&StartOptions { host, data_root, exec_root })
                .map_err(|reason| plain(format!("cannot start the skep daemon: {reason}")))
        }
        Err(CliError::NoHost) => hooks.map(drop),
        other => other,
    }
}

/// The size limit of `--token-file`.
const TOKEN_FILE_BYTES_MAX: u64 = 64 << 10;

/// Joins this host to a swarm.
pub(crate) fn join(args: Join, ctx: &mut Context, machine: &Machine) -> Result<(), CliError> {
    check_availability(args.availability.as_deref())?;
    let token = match (args.token, args.token_file) {
        (Some(_), Some(_)) => return Err(plain("--token and --token-file are mutually exclusive")),
        (Some(token), None) => token,
        (None, Some(path)) => {
            let text = crate::input::text_file::read(&path, TOKEN_FILE_BYTES_MAX)
                .map_err(|err| plain(format!("cannot read the token: {err}")))?;
            text.trim().to_owned()
        }
        (None, None) => {
            return Err(plain(
                "a token is needed: --token TOKEN or --token-file FILE (a manager prints it with \
                 `skep join-token worker`)",
            ));
        }
    };
    let listen = args.listen_addr.clone().unwrap_or_default();
    let check = |hooks: &Hooks| (hooks.check_addresses)(None, &listen).map_err(CliError::Coded);
    ensure_daemon(
        ctx,
        machine.hooks("join"),
        args.data_root.as_ref(),
        args.exec_root.as_ref(),
        check,
    )?;
    let request = JoinRequest {
        listen_addr: args.listen_addr.unwrap_or_else(|| "0.0.0.0:2377".to_owned()),
        advertise_addr: args.advertise_addr.unwrap_or_default(),
        join_token: token,
        remote_addrs: vec![args.manager],
        availability: args.availability.unwrap_or_default(),
        ..JoinRequest::default()
    };
    let path = if args.retry { "/swarm/join?ifAbsent=1" } else { "/swarm/join" };
    let mut last_error = None;
    loop {
        match ctx.client.post(path, &request) {
            // A join has no response body.
            Ok(body) if !body.is_empty() => {
                return ctx.print_line("This node is already part of that swarm.");
            }
            Ok(_) => break,
            // Only transient errors are retried.
            Err(error @ CliError::Daemon { status: 503, .. })
                if args.retry && error.code() != ErrorCode::AlreadyInSwarm =>
            {
                let text = error.to_string();
                if last_error.as_ref() != Some(&text) {
                    ctx.print_error(&format!("{text}\nRetrying until the join succeeds."))?;
                    last_error = Some(text);
                }
                std::thread::sleep(RETRY_INTERVAL);
            }
            Err(error) => return Err(error),
        }
    }
    let info = ctx.client.brief_info()?;
    let role = if info.swarm.control_available { "manager" } else { "worker" };
    ctx.print_line(&format!("This node joined a swarm as a {role}."))?;
    if info.swarm.control_available {
        managers::warn_if_two(ctx, info.swarm.remote_managers.len())?;
        managers::warn_if_any_lost(ctx, &info.swarm.node_id)?;
    }
    node_warnings::report_setup(ctx)
}

/// Shows or rotates a join token.
pub(crate) fn join_token(args: &JoinToken, ctx: &mut Context) -> Result<(), CliError> {
    let role = args.role.as_str();
    let rotate = match role {
        "worker" => "rotateWorkerToken",
        "manager" => "rotateManagerToken",
        other => return Err(plain(format!("unknown role {other}"))),
    };
    if args.rotate {
        swarm::edit(&ctx.client, &format!("&{rotate}=true"), &mut |_| Ok(()))?;
        if !args.quiet {
            ctx.print_line(&format!("Successfully rotated {role} join token.\n"))?;
        }
    }
    if args.quiet {
        let token = token(ctx, role)?;
        return ctx.print_line(&token);
    }
    match join_command(ctx, role)? {
        Some(line) => ctx.print(&format!(
            "To add a {role} to this swarm, run the following command:\n\n    {line}\n\n"
        )),
        None => Ok(()),
    }
}

fn token(ctx: &Context, role: &str) -> Result<String, CliError> {
    let swarm: SwarmJson = ctx.client.get("/swarm")?;
    let tokens = swarm.join_tokens.unwrap_or_default();
    Ok(if role == "manager" { tokens.manager } else { tokens.worker })
}

/// The command that joins another host, or `None` if this node is not a manager.
fn join_command(ctx: &Context, role: &str) -> Result<Option<String>, CliError> {
    let info = ctx.client.brief_info()?;
    let node: Node = ctx.client.get(&format!("/nodes/{}", info.swarm.node_id))?;
    let Some(status) = node.manager_status else { return Ok(None) };
    Ok(Some(format!("skep join --token {} {}", token(ctx, role)?, status.addr)))
}

/// Poll interval while waiting for a root rotation.
const ROTATION_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Shows the root certificate, or rotates it and waits until every node has a certificate from the
/// new root.
pub(crate) fn ca(args: &Ca, ctx: &mut Context) -> Result<(), CliError> {
    if !args.rotate {
        if args.cert_expiry.is_some() {
            return Err(plain(
                "`--cert-expiry` flag requires the `--rotate` flag to update the CA",
            ));
        }
        return show_root(&ctx.client.get("/swarm")?, ctx);
    }
    swarm::edit(&ctx.client, "", &mut |SwarmJson { spec, .. }| {
        spec.ca_config.force_rotate += 1;
        spec.ca_config.node_cert_expiry =
            args.cert_expiry.unwrap_or(spec.ca_config.node_cert_expiry);
        Ok(())
    })?;
    if args.detach {
        return Ok(());
    }
    let mut announced = args.quiet;
    Poller::every(ROTATION_POLL_INTERVAL).until_some(|| {
        let swarm: SwarmJson = ctx.client.get("/swarm")?;
        if !swarm.root_rotation_in_progress {
            return show_root(&swarm, ctx).map(Some);
        }
        if !std::mem::replace(&mut announced, true) {
            ctx.print_line("Waiting until every node has a certificate of the new root.")?;
            ctx.flush()?;
        }
        Ok(None)
    })
}

fn show_root(swarm: &SwarmJson, ctx: &mut Context) -> Result<(), CliError> {
    match swarm.tls_info.trust_root.as_str() {
        "" => ctx.print_line("No CA information available"),
        root => ctx.print(root),
    }
}

/// Adds a hint about `--advertise-addr` to errors about choosing an address.
pub(crate) fn with_address_hint(error: CliError) -> CliError {
    match error.code() {
        ErrorCode::AmbiguousAddress => error.with_suffix(" - specify one with --advertise-addr"),
        _ => error,
    }
}

pub(crate) fn leave(args: &Leave, ctx: &mut Context) -> Result<(), CliError> {
    let (path, start) = (format!("/swarm/leave?force={}", u8::from(args.force)), Instant::now());
    while let Err(error) = ctx.client.post_empty(&path) {
        if error.code() != ErrorCode::NeedsForce {
            return Err(error);
        }
        let Ok(Info { swarm, .. }) = ctx.client.get("/info") else { return Err(error) };
        // Without a leader this request times out, and neither a drain nor a demotion would work.
        let is_demoted =
            match ctx.client.get_within::<Node>(&format!("/nodes/{}", swarm.node_id), 5) {
                Ok(node) => node.spec.role == "worker",
                Err(other) if other.code() == ErrorCode::NotManager => true,
                Err(_) if swarm.error.is_empty() => return Err(error),
                // This names the unreachable managers, and `takeover`.
                Err(_) => {
                    let outage = swarm.error.clone();
                    return Err(error.map_problem(|problem| problem.followed_by("\n", outage)));
                }
            };
        if !is_demoted && swarm.managers > 1 {
            // Docker's text names only `--force`, which can cost the quorum.
            let node = &swarm.node_id;
            let drain = format!("skep node update --availability drain --move-volumes {node}");
            return Err(error.map_problem(|problem| {
                problem
                    .next_remedy("\n")
                    .mention("To retire this node, first run", drain)
                    .mention(" and", format!("skep node demote {node}"))
                    .advise(".")
            }));
        } else if !is_demoted || start.elapsed() > DEMOTION_TIMEOUT {
            return Err(error);
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    ctx.print_line("Node left the swarm.")
}
