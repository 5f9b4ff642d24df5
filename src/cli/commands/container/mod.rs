//! `container …`. The daemon forwards a request for a container to the container's node.

pub(super) mod cp;
pub(super) mod ls;
mod stats;
mod top;

use std::io::BufReader;
use std::time::{Duration, Instant};

use skep_model::compose_labels::{has_compose_labels, project_and_service};
use skep_model::engine::container::{ContainerInspect, ContainerWait, PortBinding};
use skep_model::engine::task::Task;
use skep_model::label;

use super::run;
use super::service::logs::parse_time;
use crate::args::container::{ContainerCommand, Inspect, Logs, Port, Restart, Stop};
use crate::attach::{self, exec};
use crate::client::{Client, Payload, container_path, encode};
use crate::context::Context;
use crate::deploy::apply::files;
use crate::error::{CliError, plain};
use crate::json;
use crate::output::{age, format, log_stream};
use crate::poll::Poller;

/// `wait` fails after this many errors in a row, which are at least a second apart.
const WAIT_FAILURES_MAX: u32 = 60;

pub(crate) fn run(command: ContainerCommand, ctx: &mut Context) -> Result<(), CliError> {
    match command {
        ContainerCommand::Cp(args) => cp::run(&args, ctx),
        ContainerCommand::Attach(args) => attach::run(&args, ctx),
        ContainerCommand::Create(args) => run::create(&args, ctx),
        ContainerCommand::Exec(args) => exec::run(&args, ctx),
        ContainerCommand::Pause(args) => post_each(&args.containers, "pause", ctx),
        ContainerCommand::Port(args) => port(&args, ctx),
        ContainerCommand::Prune(args) => run::prune(&args, ctx),
        ContainerCommand::Rm(args) => {
            for_each(&args.containers, ctx, &|name, ctx| run::remove(name, &args, ctx))
        }
        ContainerCommand::Run(args) => run::run(&args, ctx),
        ContainerCommand::Start(args) if args.attach || args.interactive => {
            run::start_attached(&args, ctx)
        }
        ContainerCommand::Start(args) => start_each(&args.containers, "start", ctx),
        ContainerCommand::Unpause(args) => post_each(&args.containers, "unpause", ctx),
        ContainerCommand::Wait(args) => for_each(&args.containers, ctx, &|name, ctx| {
            ctx.print_line(&wait(&ctx.client, name)?.to_string())
        }),
        ContainerCommand::Inspect(args) => inspect(&args, ctx),
        ContainerCommand::Kill(args) if is_kill(args.signal.as_deref()) => {
            for_each(&args.containers, ctx, &kill)
        }
        ContainerCommand::Kill(args) => {
            post_each(&args.containers, &format!("kill?{}", query(args.signal, None)), ctx)
        }
        ContainerCommand::Logs(args) => logs(&args, ctx),
        ContainerCommand::Ls(args) => ls::run(&args, ctx),
        ContainerCommand::Restart(Restart { signal, timeout, containers }) => {
            start_each(&containers, &format!("restart?{}", query(signal, timeout)), ctx)
        }
        ContainerCommand::Stats(args) => stats::run(&args, ctx),
        ContainerCommand::Top(args) => top::run(&args, ctx),
        ContainerCommand::Stop(Stop { signal, timeout, containers }) => {
            post_each(&containers, &format!("stop?{}", query(signal, timeout)), ctx)
        }
    }
}

fn query(signal: Option<String>, timeout: Option<String>) -> String {
    let [signal, timeout] = [signal, timeout].map(|value| encode(&value.unwrap_or_default()));
    format!("signal={signal}&t={timeout}")
}

/// Posts to each container and prints the names of those that succeeded.
pub(super) fn post_each(
    containers: &[String],
    action: &str,
    ctx: &mut Context,
) -> Result<(), CliError> {
    for_each(containers, ctx, &|name, ctx| post(name, action, ctx))
}

/// Like [`post_each`]. A Compose container on another node first gets the edits of its project's folder.
fn start_each(containers: &[String], action: &str, ctx: &mut Context) -> Result<(), CliError> {
    for_each(containers, ctx, &|name, ctx| {
        let found: ContainerInspect =
            ctx.client.get(&container_path(name, "json")).unwrap_or_default();
        let labels = &found.config.labels;

        // Only a manager with a leader finds another node's container, so no request below waits for one.
        if let Some((project, key)) = project_and_service(labels)
            && label::ONE_OFF.get(labels) == Some(label::OneOff(false))
            && found.mounts.iter().any(|it| it.r#type == "bind")
            && label::NODE_ID.get(labels) != Some(ctx.client.brief_info()?.swarm.node_id.as_str())
        {
            files::refresh(
                project,
                None,
                &[format!("{project}_{key}")].into(),
                &mut ctx.for_progress(),
            )?;
        }
        post(name, action, ctx)
    })
}

fn post(name: &str, action: &str, ctx: &mut Context) -> Result<(), CliError> {
    // A stop can outlast the timeout of a buffered response.
    ctx.client.stream("POST", &container_path(name, action), Payload::None)?;
    ctx.print_line(name)
}

/// Whether the value of `--signal` means SIGKILL.
pub(super) fn is_kill(signal: Option<&str>) -> bool {
    matches!(signal.unwrap_or("KILL").to_uppercase().trim_start_matches("SIG"), "KILL" | "9")
}

/// As in Docker, a container of `run` or `compose up` stays down. Also waits a moment for the
/// managers to learn of the exit, which frees the container's ports.
fn kill(name: &str, ctx: &mut Context) -> Result<(), CliError> {
    let container: ContainerInspect =
        ctx.client.get(&container_path(name, "json")).unwrap_or_default();
    let labels = &container.config.labels;
    // A node takes SIGKILL in a joined PID namespace for the end of that namespace.
    let joins_pid_namespace = !matches!(container.host_config.pid_mode.as_str(), "" | "host");
    let would_restart = has_compose_labels(labels)
        && container.state.running
        && (container.host_config.restart_policy.name != "no" || joins_pid_namespace);
    let action = if would_restart { "stop?signal=KILL" } else { "kill" };
    ctx.client.stream("POST", &container_path(name, action), Payload::None)?;
    let has_ports = has_compose_labels(labels) && !container.host_config.port_bindings.is_empty();
    if has_ports && let Some(id) = label::TASK_ID.get(labels) {
        let poller = Poller::every(Duration::from_millis(20)).with_timeout(Duration::from_secs(3));
        poller.until_true::<CliError>(|| {
            let task = ctx.client.get::<Task>(&format!("/tasks/{id}"));
            Ok(!task.is_ok_and(|task| task.may_hold_ports()))
        })?;
    }
    ctx.print_line(name)
}

type Action<'a> = &'a dyn Fn(&str, &mut Context) -> Result<(), CliError>;

/// Continues after a refusal, and reports all refusals at the end.
fn for_each(containers: &[String], ctx: &mut Context, action: Action<'_>) -> Result<(), CliError> {
    let mut errors = Vec::new();
    for container in containers {
        match action(container, ctx) {
            Err(error @ (CliError::Daemon { .. } | CliError::Plain(_))) => {
                errors.push(error.problem())
            }
            result => result?,
        }
    }
    format::report_errors(ctx, &errors)
}

/// Returns the container's exit status. Outlasts a drop-out of its node.
pub(super) fn wait(client: &Client, container: &str) -> Result<u8, CliError> {
    let mut failures = 0;
    let text = loop {
        let began = Instant::now();
        match client.stream("POST", &container_path(container, "wait"), Payload::None) {
            Err(CliError::Daemon { status: 500.., .. }) if failures < WAIT_FAILURES_MAX => {
                failures = if began.elapsed() > Duration::from_secs(60) { 1 } else { failures + 1 };
                std::thread::sleep(Duration::from_secs(1));
            }
            response => break response?.text()?,
        }
    };
    Ok(json::decode::<ContainerWait>(&text)?.status_code.try_into().unwrap_or(u8::MAX))
}

/// `ADDRESS:PORT`, with an IPv6 address in brackets.
pub(super) fn host_and_port(address: &str, port: impl std::fmt::Display) -> String {
    if address.contains(':') { format!("[{address}]:{port}") } else { format!("{address}:{port}") }
}

/// The container's published ports, each as `PORT/PROTOCOL` and `ADDRESS:PORT`. Fails if `wanted` is
/// not among them.
pub(super) fn published_ports(
    client: &Client,
    container: &str,
    wanted: Option<&str>,
) -> Result<Vec<(String, String)>, CliError> {
    let inspected: ContainerInspect = client.get(&container_path(container, "json"))?;
    let mut ports = Vec::new();
    for (port, bindings) in inspected.network_settings.ports {
        let is_wanted = wanted.is_none_or(|it| it == port || Some(it) == port.strip_suffix("/tcp"));
        for PortBinding { host_ip, host_port } in bindings.filter(|_| is_wanted).unwrap_or_default()
        {
            ports.push((port.clone(), host_and_port(&host_ip, host_port)));
        }
    }
    match wanted.filter(|_| ports.is_empty()) {
        Some(port) => Err(plain(format!("no public port '{port}' published for {container}"))),
        None => Ok(ports),
    }
}

fn port(args: &Port, ctx: &mut Context) -> Result<(), CliError> {
    for (port, address) in published_ports(&ctx.client, &args.container, args.port.as_deref())? {
        ctx.print_line(&if args.port.is_some() {
            address
        } else {
            format!("{port} -> {address}")
        })?;
    }
    Ok(())
}

fn inspect(args: &Inspect, ctx: &mut Context) -> Result<(), CliError> {
    let get = |name: &str| ctx.client.get_text(&container_path(name, "json"));
    let (text, errors) = format::inspect_all("", &args.containers, args.format.as_deref(), get)?;
    ctx.print(&text)?;
    format::report_errors(ctx, &errors)
}

fn logs(args: &Logs, ctx: &mut Context) -> Result<(), CliError> {
    let container: ContainerInspect = ctx.client.get(&container_path(&args.container, "json"))?;
    let mut action = format!(
        "logs?stdout=1&stderr=1&follow={}&details={}&timestamps={}&tail={}",
        args.follow,
        args.details,
        args.timestamps,
        encode(args.tail.as_deref().unwrap_or("all"))
    );
    for (name, time) in [("since", &args.since), ("until", &args.until)] {
        if let Some(time) = time {
            let seconds = parse_time(name, time, age::now(), age::local_zone)?;
            action.push_str(&format!("&{name}={}", encode(&seconds)));
        }
    }
    let response =
        ctx.client.stream("GET", &container_path(&container.id, &action), Payload::None)?;
    let mut body = BufReader::new(response.body);
    if container.config.tty {
        return log_stream::copy_raw(&mut body, ctx);
    }
    log_stream::copy_frames(&mut body, ctx, false, <[u8]>::to_vec)
}
