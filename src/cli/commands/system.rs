//! `version`, `info` and the `system` subcommands.

use std::fmt::{self, Write};

use serde_json::{Value, json};
use skep_base::duration::{format_duration, human_duration};
use skep_base::time::Span;
use skep_base::units::bytes_size;
use skep_model::dispatcher::Dispatcher;
use skep_model::engine::state::Membership;
use skep_model::engine::swarm::Swarm;
use skep_model::engine::system::{Info, SwarmInfo, SystemVersion};
use skep_model::lease::format_span;
use skep_model::problem::Problem;

use super::{dial_stdio, disk_usage, events, prune};
use crate::args::system::{Info as InfoArgs, Shutdown, SystemCommand, Version};
use crate::client::API_VERSION;
use crate::context::{Context, Rendered};
use crate::error::{CliError, plain};
use crate::hooks::{Hooks, StartOptions};
use crate::json;
use crate::machine::Machine;
use crate::output::template::Template;
use crate::text::capitalize;
use crate::text::write_if_set;

pub(crate) fn run(
    command: SystemCommand,
    ctx: &mut Context,
    machine: &Machine,
) -> Result<(), CliError> {
    match command {
        SystemCommand::Df(args) => disk_usage::run(&args, ctx),
        SystemCommand::DialStdio(_) => dial_stdio::run(ctx),
        SystemCommand::Enable(_) => enable(ctx, machine.hooks("system enable")?),
        SystemCommand::Events(args) => events::run(&args, ctx),
        SystemCommand::Info(args) => info(&args, ctx),
        SystemCommand::Prune(args) => prune::run(&args, ctx),
        SystemCommand::Shutdown(args) => shutdown(&args, ctx, machine),
    }
}

/// Prints the versions of this program and of the daemon.
pub(crate) fn version(args: &Version, ctx: &mut Context) -> Result<(), CliError> {
    let client_version = env!("CARGO_PKG_VERSION");
    let (os, arch) = (std::env::consts::OS, arch());
    let server = ctx.client.get_text("/version");
    if let Some(format) = args.format.as_deref() {
        let server_json =
            server.as_ref().ok().map(|text| serde_json::from_slice::<Value>(text.as_bytes()));
        let value = json!({
            "Client": { "Version": client_version, "ApiVersion": API_VERSION, "Os": os, "Arch": arch },
            "Server": server_json.transpose().map_err(CliError::BadJson)?,
        });
        let printed = print_template(ctx, format, value, "Versions");
        // A connection error takes precedence, since it is the cause of any missing server field.
        return server.and(printed);
    }
    ctx.print(&format!(
        "Client:\n Version:           {client_version}\n API version:       {API_VERSION}\n \
         OS/Arch:           {os}/{arch}\n"
    ))?;
    let server: SystemVersion = json::decode(&server?)?;
    let mut out = String::new();
    // Writing to a `String` cannot fail.
    if write_server_version(&mut out, &server).is_ok() {
        ctx.print(&out)?;
    }
    Ok(())
}

/// Installs the units that `init` and `join` would, for a machine that runs neither.
fn enable(ctx: &mut Context, hooks: &Hooks) -> Result<(), CliError> {
    let host = ctx.client.host().to_owned();
    (hooks.enable_daemon)(&StartOptions { host, data_root: None, exec_root: None }).map_err(
        |reason| {
            let problem = Problem::new(format!("cannot enable the skep daemon: {reason}"));
            plain(problem.run("this needs root and systemd; otherwise see", "skep help install"))
        },
    )?;
    ctx.print_error("The daemon starts at every boot. To start it now, run: systemctl start skep")
}

/// Moves this node's tasks to other nodes and stops them before the host shuts down. With
/// `--if-stopping`, a daemon that is not running is not an error.
fn shutdown(args: &Shutdown, ctx: &Context, machine: &Machine) -> Result<(), CliError> {
    if args.if_stopping && !(machine.hooks("system shutdown --if-stopping")?.is_stopping)() {
        return Ok(());
    }
    match ctx.client.post_empty("/skep/shutdown") {
        Ok(_) => Ok(()),
        Err(CliError::NotRunning { .. }) if args.if_stopping => Ok(()),
        Err(error) => Err(error),
    }
}

/// Go's name of this machine's architecture.
fn arch() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

fn print_template(
    ctx: &mut Context,
    format: &str,
    value: Value,
    kind: &'static str,
) -> Result<(), CliError> {
    let format = if format == "json" { "{{json .}}" } else { format };
    let text = Template::parse(format)?.execute(value, kind)?;
    ctx.print(&Rendered(text + "\n"))
}

fn write_server_version(out: &mut String, server: &SystemVersion) -> fmt::Result {
    let platform = &server.platform.name;
    let title = if platform.is_empty() { String::new() } else { format!(" {platform}") };
    writeln!(out, "\nServer:{title}\n Engine:\n  Version:          {}", server.version)?;
    let min_version = &server.min_api_version;
    writeln!(out, "  API version:      {} (minimum version {min_version})", server.api_version)?;
    write_if_set(out, "  Git commit:       ", &server.git_commit)?;
    write_if_set(out, "  Built:            ", &server.build_time)?;
    writeln!(out, "  OS/Arch:          {}/{}", server.os, server.arch)?;
    for part in server.components.iter().filter(|part| part.name != "Engine") {
        writeln!(out, " {}:\n  Version:          {}", part.name, part.version)?;
        for (key, value) in &part.details {
            writeln!(out, "  {:17} {value}", format!("{key}:"))?;
        }
    }
    Ok(())
}

/// Prints information about the daemon and its host.
pub(crate) fn info(args: &InfoArgs, ctx: &mut Context) -> Result<(), CliError> {
    let text = ctx.client.get_text("/info?floatingIpHolder=1")?;
    if let Some(format) = args.format.as_deref() {
        let value: Value = serde_json::from_slice(text.as_bytes()).map_err(CliError::BadJson)?;
        return print_template(ctx, format, value, "Info");
    }
    let info: Info = crate::output::format::decode_for_display(&text)?;
    let mut out = String::new();
    // Writing to a `String` cannot fail.
    if write_info(&mut out, &info).is_ok() {
        ctx.print(&out)?;
    }
    for warning in &info.warnings {
        ctx.print_error(warning)?;
    }
    Ok(())
}

fn write_info(out: &mut String, info: &Info) -> fmt::Result {
    writeln!(out, "Client:\n Version:    {}\n\nServer:", env!("CARGO_PKG_VERSION"))?;
    writeln!(out, " Containers: {}\n  Running: {}", info.containers, info.containers_running)?;
    writeln!(out, "  Paused: {}\n  Stopped: {}", info.containers_paused, info.containers_stopped)?;
    writeln!(out, " Images: {}\n Server Version: {}", info.images, info.server_version)?;
    writeln!(out, " Storage Driver: {}", info.driver)?;
    for status in &info.driver_status {
        if let [key, value, ..] = status.as_slice() {
            writeln!(out, "  {key}: {value}")?;
        }
    }
    writeln!(
        out,
        " Logging Driver: {}\n Cgroup Driver: {}",
        info.logging_driver, info.cgroup_driver
    )?;
    writeln!(out, " Cgroup Version: {}\n Plugins:", info.cgroup_version)?;
    for (kind, names) in [
        ("Volume", &info.plugins.volume),
        ("Network", &info.plugins.network),
        ("Log", &info.plugins.log),
    ] {
        if !names.is_empty() {
            writeln!(out, "  {kind}: {}", names.join(" "))?;
        }
    }
    swarm(out, &info.swarm)?;
    let runtimes: Vec<&str> = info.runtimes.keys().map(String::as_str).collect();
    writeln!(out, " Runtimes: {}\n Default Runtime: {}", runtimes.join(" "), info.default_runtime)?;
    writeln!(out, " Init Binary: {}\n runc version: {}", info.init_binary, info.runc_commit.id)?;
    writeln!(out, " Security Options:")?;
    for option in &info.security_options {
        write_security_option(out, option)?;
    }
    writeln!(out, " Kernel Version: {}", info.kernel_version)?;
    writeln!(out, " Operating System: {}\n OSType: {}", info.operating_system, info.os_type)?;
    writeln!(out, " Architecture: {}\n CPUs: {}", info.architecture, info.ncpu)?;
    writeln!(out, " Total Memory: {}", bytes_size(info.mem_total.unsigned_abs()))?;
    writeln!(out, " Name: {}\n ID: {}", info.name, info.id)?;
    writeln!(out, " Docker Root Dir: {}\n Debug Mode: {}", info.docker_root_dir, info.debug)?;
    if !info.labels.is_empty() {
        writeln!(out, " Labels:")?;
        info.labels.iter().try_for_each(|label| writeln!(out, "  {label}"))?;
    }
    writeln!(out, " Experimental: {}", info.experimental_build)?;
    let registries = &info.registry_config;
    let insecure = registries.index_configs.values().filter(|index| !index.secure);
    let names: Vec<&str> = insecure
        .map(|index| index.name.as_str())
        .chain(registries.insecure_registry_cidrs.iter().map(String::as_str))
        .collect();
    if !names.is_empty() {
        writeln!(out, " Insecure Registries:")?;
        names.iter().try_for_each(|name| writeln!(out, "  {name}"))?;
    }
    if registries.index_configs.values().any(|index| !index.mirrors.is_empty()) {
        writeln!(out, " Registry Mirrors:")?;
        registries.mirrors.iter().try_for_each(|url| writeln!(out, "  {url}"))?;
        for index in registries.index_configs.values().filter(|index| index.name != "docker.io") {
            index.mirrors.iter().try_for_each(|url| writeln!(out, "  {}={url}", index.name))?;
        }
    }
    writeln!(out, " Live Restore Enabled: {}\n", info.live_restore_enabled)
}

/// Prints a security option such as `name=seccomp,profile=default`.
fn write_security_option(out: &mut String, option: &str) -> fmt::Result {
    for pair in option.split(',') {
        match pair.split_once('=') {
            Some(("name", name)) => writeln!(out, "  {name}")?,
            Some((key, value)) => writeln!(out, "   {}: {value}", capitalize(key))?,
            None => writeln!(out, "  {pair}")?,
        }
    }
    Ok(())
}

fn swarm(out: &mut String, swarm: &SwarmInfo) -> fmt::Result {
    writeln!(out, " Swarm: {}", swarm.local_node_state)?;
    if swarm.local_node_state != Membership::Active {
        return Ok(());
    }
    writeln!(out, "  NodeID: {}", swarm.node_id)?;
    write_if_set(out, "  Error: ", &swarm.error.to_string())?;
    writeln!(out, "  Is Manager: {}", swarm.control_available)?;
    if let Some(cluster) = swarm.cluster.as_ref().filter(|_| swarm.control_available) {
        self::cluster(out, swarm, cluster)?;
    }
    writeln!(out, "  Node Address: {}", swarm.node_addr)?;
    if !swarm.remote_managers.is_empty() {
        let mut addresses: Vec<&str> =
            swarm.remote_managers.iter().map(|peer| peer.addr.as_str()).collect();
        addresses.sort_unstable();
        writeln!(out, "  Manager Addresses:")?;
        addresses.iter().try_for_each(|address| writeln!(out, "   {address}"))?;
    }
    Ok(())
}

fn cluster(out: &mut String, swarm: &SwarmInfo, cluster: &Swarm) -> fmt::Result {
    writeln!(out, "  ClusterID: {}\n  Managers: {}", cluster.id, swarm.managers)?;
    if let Some(kept) = cluster.spec.managers {
        writeln!(out, "  Managers To Keep: {kept}")?;
    }
    writeln!(out, "  Nodes: {}", swarm.nodes)?;
    if cluster.feature_level > 0 {
        writeln!(out, "  Feature Level: {}", cluster.feature_level)?;
    }
    if !cluster.default_addr_pool.is_empty() {
        writeln!(out, "  Default Address Pool: {}  ", cluster.default_addr_pool.join("  "))?;
        writeln!(out, "  SubnetSize: {}", cluster.subnet_size)?;
    }
    if cluster.data_path_port > 0 {
        writeln!(out, "  Data Path Port: {}", cluster.data_path_port)?;
    }
    let spec = &cluster.spec;
    if let Some(address) = &spec.floating_ip {
        let holder = Some(swarm.floating_ip_holder.as_str()).filter(|it| !it.is_empty());
        writeln!(out, "  Floating IP: {address}\n   Holder: {}", holder.unwrap_or("none"))?;
    }
    let retained = spec.orchestration.task_history_retention_limit.unwrap_or(0);
    writeln!(out, "  Orchestration:\n   Task History Retention Limit: {retained}\n  Raft:")?;
    writeln!(out, "   Snapshot Interval: {}", spec.raft.snapshot_interval)?;
    if let Some(retained) = spec.raft.keep_old_snapshots {
        writeln!(out, "   Number of Old Snapshots to Retain: {retained}")?;
    }
    writeln!(out, "   Heartbeat Tick: {}", spec.raft.heartbeat_tick)?;
    writeln!(out, "   Election Tick: {}\n  Dispatcher:", spec.raft.election_tick)?;
    let heartbeat = spec.dispatcher.heartbeat_period;
    let period = Span::from_nanos(heartbeat.unsigned_abs()).max(Dispatcher::default().heartbeat);
    let dispatcher = Dispatcher { heartbeat: period };
    let metered_delay = dispatcher.metered_delay();
    let [stop_routing_after, replace_after] = [Dispatcher::default(), dispatcher]
        .map(|it| format_timeout(it.replace_after(), metered_delay));
    let seconds = |nanos: i64| nanos.unsigned_abs() / 1_000_000_000;
    let heartbeat = if heartbeat < 1_000_000_000 {
        format_duration(heartbeat)
    } else {
        human_duration(seconds(heartbeat))
    };
    let expiry = human_duration(seconds(spec.ca_config.node_cert_expiry));
    writeln!(out, "   Heartbeat Period: {heartbeat}")?;
    // Docker's daemon reports no feature level, and has other timeouts.
    if cluster.feature_level > 0 {
        writeln!(
            out,
            "   Stop Routing After: {stop_routing_after}\n   Replace Tasks After: {replace_after}"
        )?;
    }
    writeln!(out, "  CA Configuration:\n   Expiry Duration: {expiry}")?;
    writeln!(out, "   Force Rotate: {}", spec.ca_config.force_rotate)?;
    writeln!(out, "  Autolock Managers: {}", spec.encryption_config.auto_lock_managers)?;
    writeln!(out, "  Root Rotation In Progress: {}", cluster.root_rotation_in_progress)
}

/// Formats a timeout for silent nodes, with the longer one of metered workers.
fn format_timeout(timeout: Span, metered_delay: Option<Span>) -> String {
    let usual = format_span(timeout);
    match metered_delay {
        Some(delay) => {
            format!("{usual} ({} for a worker behind NAT)", format_span(timeout + delay))
        }
        None => usual,
    }
}
