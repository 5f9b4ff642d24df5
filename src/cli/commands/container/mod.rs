//! `container …`. The daemon forwards a request for a container to the container's node.

pub(super) mod cp;
pub(super) mod ls;
mod stats;
mod top;

use std::io::BufReader;

use crate::cli::args::container::{ContainerCommand, Inspect, Logs, Restart, Stop};
use crate::cli::client::{Payload, encode};
use crate::cli::commands::service::logs::parse_time;
use crate::cli::context::Context;
use crate::cli::error::CliError;
use crate::cli::output::{age, format, log_stream};
use crate::model::engine::container::ContainerInspect;

pub(crate) fn run(command: ContainerCommand, ctx: &mut Context) -> Result<(), CliError> {
    match command {
        ContainerCommand::Cp(args) => cp::run(&args, ctx),
        ContainerCommand::Inspect(args) => inspect(&args, ctx),
        ContainerCommand::Kill(args) => {
            post_each(&args.containers, &format!("kill?{}", query(args.signal, None)), ctx)
        }
        ContainerCommand::Logs(args) => logs(&args, ctx),
        ContainerCommand::Ls(args) => ls::run(&args, ctx),
        ContainerCommand::Restart(Restart { signal, timeout, containers }) => {
            post_each(&containers, &format!("restart?{}", query(signal, timeout)), ctx)
        }
        ContainerCommand::Stats(args) => stats::run(&args, ctx),
        ContainerCommand::Top(args) => top::run(&args, ctx),
        ContainerCommand::Stop(Stop { signal, timeout, containers }) => {
            post_each(&containers, &format!("stop?{}", query(signal, timeout)), ctx)
        }
    }
}

/// The API path of a container's `action`.
fn path(container: &str, action: &str) -> String {
    format!("/containers/{}/{action}", encode(container))
}

fn query(signal: Option<String>, timeout: Option<String>) -> String {
    let [signal, timeout] = [signal, timeout].map(|value| encode(&value.unwrap_or_default()));
    format!("signal={signal}&t={timeout}")
}

/// Posts to each container and prints the names of those that succeeded.
fn post_each(containers: &[String], action: &str, ctx: &mut Context) -> Result<(), CliError> {
    let mut errors = Vec::new();
    for container in containers {
        // A stop can outlast the timeout of a buffered response.
        match ctx.client.stream("POST", &path(container, action), Payload::None) {
            Ok(_) => ctx.print_line(container)?,
            Err(error @ CliError::Daemon { .. }) => errors.push(error.to_string()),
            Err(error) => return Err(error),
        }
    }
    format::report_errors(ctx, &errors)
}

fn inspect(args: &Inspect, ctx: &mut Context) -> Result<(), CliError> {
    let get = |name: &str| ctx.client.get_text(&path(name, "json"));
    let (text, errors) = format::inspect_all("", &args.containers, args.format.as_deref(), get)?;
    ctx.print(&text)?;
    format::report_errors(ctx, &errors)
}

fn logs(args: &Logs, ctx: &mut Context) -> Result<(), CliError> {
    let container: ContainerInspect = ctx.client.get(&path(&args.container, "json"))?;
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
    let response = ctx.client.stream("GET", &path(&container.id, &action), Payload::None)?;
    let mut body = BufReader::new(response.body);
    if container.config.tty {
        return log_stream::copy_raw(&mut body, ctx);
    }
    log_stream::copy_frames(&mut body, ctx, false, <[u8]>::to_vec)
}
