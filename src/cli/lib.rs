//! The CLI: parses arguments, calls the daemon over its socket and prints Docker-compatible output.
//!
//! It only uses the Engine API and keeps no state of its own. Other operations, such as starting or
//! running a daemon, are injected as [`Hooks`]. The client-only build, `main.rs`, has none.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this crate performs I/O and may use clocks, threads and randomness"
)]
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "the CLI prints its output")]

#[macro_use]
extern crate skep_base;

pub mod args;
mod attach;
mod backup_lock;
mod client;
mod commands;
mod context;
mod credentials;
mod defaults;
mod deploy;
mod docker_context;
mod embedded;
mod error;
mod export_stream;
mod hooks;
mod image_archive;
mod images;
mod input;
mod json;
mod json_progress;
mod live_view;
mod machine;
mod manual;
mod message;
mod node_warnings;
pub mod output;
pub mod parse;
mod platform;
mod poll;
mod tasks;
mod text;

use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;

use argh::{ArgsInfo, FromArgs};
use args::swarm::{Swarm, SwarmCommand};
use args::{Command, Skep};
use client::Client;
#[cfg(any(test, feature = "fuzzing"))]
pub use commands::backup::fuzz::header as fuzz_backup_header;
use context::{Context, columns};
use error::{CliError, error_line};
pub use hooks::{CheckResult, Hooks, StartOptions, UpgradeOptions};
#[cfg(any(test, feature = "fuzzing"))]
pub use message::fuzz::message as fuzz_message;

use self::args::argv::{self, EarlyExit, Invocation};
use self::args::help;
use self::attach::exec;
use self::commands::{
    backup, cluster_check, completion, container, dashboard, full_name, host, image, login,
    network, node, payload, service, stack, swarm, system, unlock, volume,
};
use self::defaults::{DEFAULT_HOST, DOCKER_HOST};
use self::input::join_file;
use self::machine::Machine;

/// Default name prefix for the demo's machines.
const DEMO_NAME: &str = "skep-demo";

/// The environment variable that names the daemon's socket.
const HOST_VARIABLE: &str = "SKEP_HOST";

/// Refuses an argument that is not UTF-8: Docker's API is JSON and could not carry it.
pub fn reject_non_utf8_argument(arg: &std::ffi::OsStr) -> ExitCode {
    eprintln!("skep: the argument {arg:?} is not UTF-8 text");
    ExitCode::from(125)
}

/// Runs one command. `args` excludes the program name, which `is_docker` describes.
pub fn run(args: Vec<String>, is_docker: bool, hooks: Option<Hooks>) -> ExitCode {
    if let [request, arguments @ ..] = args.as_slice()
        && request == completion::COMPLETE_COMMAND
    {
        return print_and_exit(&completion::complete(&Skep::get_args_info(), arguments));
    }
    let invocation = match argv::normalise(Skep::get_args_info(), &args) {
        Ok(invocation) => invocation,
        Err(early_exit) => return report_early_exit(early_exit),
    };
    let arguments: Vec<&str> = invocation.args.iter().map(String::as_str).collect();
    let skep = match Skep::from_args(&["skep"], &arguments) {
        Ok(skep) => skep,
        Err(exit) => return fail(&error::plain(exit.output.trim_end())),
    };
    let result = chosen_host(&skep, is_docker, hooks.is_none()).and_then(|host| {
        let machine = Machine::new(hooks, host.as_deref());
        match skep.command {
            Command::Daemon(daemon) => {
                Ok((machine.hooks("daemon")?.run_daemon)(daemon_args(daemon.args, host)))
            }
            Command::Demo(demo) => {
                let name = demo.name.as_deref().unwrap_or(DEMO_NAME);
                Ok((machine.hooks("demo")?.run_demo)(name, demo.clean))
            }
            command => {
                execute(command, host, &machine, (&args, &invocation)).map(|()| ExitCode::SUCCESS)
            }
        }
    });
    match result {
        Ok(code) => code,
        Err(CliError::Status(status)) => ExitCode::from(status),
        Err(error) => fail(&error),
    }
}

/// The daemon that the user has named, if any.
///
/// Only the client-only build follows Docker's current context. On a node, a context that is meant
/// for Docker's CLI must not send `skep init` or `skep leave` to another machine.
fn chosen_host(skep: &Skep, is_docker: bool, is_client: bool) -> Result<Option<String>, CliError> {
    let is_local = matches!(skep.command, Command::Daemon(_) | Command::Demo(_));
    let host = match (&skep.host, &skep.context, std::env::var(HOST_VARIABLE).ok()) {
        (Some(_), Some(_), _) => {
            return Err(error::plain("conflicting options: use either --host or --context"));
        }
        (Some(host), None, _) => Some(host.clone()),
        (None, Some(name), _) => docker_context::host_of(name)?,
        (None, None, Some(host)) => Some(host),
        (None, None, None) if is_local => None,
        (None, None, None) if is_client => docker_context::current_node()?,
        (None, None, None) => is_docker.then(docker_host).flatten(),
    };
    Ok(host.filter(|host| !host.is_empty()))
}

/// The daemon that Docker's CLI would use. On a node, skep's own socket comes before Docker's.
fn docker_host() -> Option<String> {
    let exists = |host: &str| Path::new(host.trim_start_matches("unix://")).exists();
    let variable = std::env::var("DOCKER_HOST").ok().filter(|it| !it.is_empty());
    variable
        .or_else(|| (!exists(DEFAULT_HOST) && exists(DOCKER_HOST)).then(|| DOCKER_HOST.to_owned()))
}

/// Passes the CLI's host to the daemon, unless the daemon's own arguments set one.
fn daemon_args(args: Vec<String>, host_option: Option<String>) -> Vec<String> {
    let sets_host =
        |arg: &String| arg.starts_with("-H") || arg == "--host" || arg.starts_with("--host=");
    match host_option {
        Some(host) if !args.iter().any(sets_host) => {
            ["--host".to_owned(), host].into_iter().chain(args).collect()
        }
        Some(_) | None => args,
    }
}

fn execute(
    mut command: Command,
    host_option: Option<String>,
    machine: &Machine,
    (typed, invocation): (&[String], &Invocation),
) -> Result<(), CliError> {
    join_file::expand(&mut command)?;
    let mut context = match (host_option, machine) {
        (Some(host), _) => Context::new(&host)?,
        (None, Machine::Client) => Context::with_client(Client::without_host()),
        (None, _) => Context::new(&swarm::default_host(&command)?)?,
    };
    let result = full_name::check_import(typed, invocation, &context.client).and_then(|()| {
        let result = dispatch(command, &mut context, machine);
        result.map_err(|error| full_name::explain(error, typed, invocation, &context.client))
    });
    // What a failed command printed is shown before its error.
    let flushed = context.flush();
    context.client.close();
    result.and(flushed)
}

fn dispatch(command: Command, ctx: &mut Context, machine: &Machine) -> Result<(), CliError> {
    match command {
        Command::Ca(ca) | Command::Swarm(Swarm { command: SwarmCommand::Ca(ca) }) => {
            swarm::ca(&ca, ctx)
        }
        Command::Backup(args) => backup::backup(&args, ctx),
        Command::Takeover(args) => commands::takeover::run(&args, ctx),
        Command::Restore(args) => backup::restore(&args, ctx, machine),
        Command::Check(check) if check.cluster => cluster_check::run(&check, ctx),
        Command::Check(check) if check.strict || check.metered || check.format.is_some() => {
            Err(error::plain(
                "--format, --metered and --strict apply only to the cluster check: add --cluster",
            ))
        }
        Command::Check(check) => host::check(&check, ctx, machine.hooks("check")?),
        Command::Completion(args) => ctx.print(completion::script(&args.shell)?),
        Command::Compose(args) => commands::compose::run(args, ctx),
        Command::Config(config) => payload::config(config.command, ctx),
        Command::Container(container) => container::run(container.command, ctx),
        Command::Inspect(inspect) => commands::inspect::any(&inspect, ctx),
        Command::Daemon(_) | Command::Demo(_) => Ok(()),
        Command::Dashboard(args) => dashboard::run(&args, ctx),
        Command::Events(events) => commands::events::run(&events, ctx),
        Command::Exec(exec) => exec::run(&exec, ctx),
        Command::Image(image) => image::run(image.command, ctx),
        Command::Info(info) => system::info(&info, ctx),
        Command::System(args) => system::run(args.command, ctx, machine),
        Command::Init(init) | Command::Swarm(Swarm { command: SwarmCommand::Init(init) }) => {
            swarm::init(init, ctx, machine)
        }
        Command::Join(join) | Command::Swarm(Swarm { command: SwarmCommand::Join(join) }) => {
            swarm::join(join, ctx, machine)
        }
        Command::JoinToken(token)
        | Command::Swarm(Swarm { command: SwarmCommand::JoinToken(token) }) => {
            swarm::join_token(&token, ctx)
        }
        Command::Leave(leave) | Command::Swarm(Swarm { command: SwarmCommand::Leave(leave) }) => {
            swarm::leave(&leave, ctx)
        }
        Command::Unlock(_) | Command::Swarm(Swarm { command: SwarmCommand::Unlock(_) }) => {
            unlock::unlock(ctx)
        }
        Command::UnlockKey(key)
        | Command::Swarm(Swarm { command: SwarmCommand::UnlockKey(key) }) => {
            unlock::unlock_key(&key, ctx)
        }
        Command::Update(update)
        | Command::Swarm(Swarm { command: SwarmCommand::Update(update) }) => {
            unlock::update(&update, ctx)
        }
        Command::Load(load) => image::load(&load, ctx),
        Command::Login(args) => login::login(&args, ctx),
        Command::Logout(args) => login::logout(&args, ctx),
        Command::Network(network) => network::run(network.command, ctx),
        Command::Node(node) => node::run(node.command, ctx),
        Command::Pull(pull) => images::pull(&pull, images::Stored::Repair, ctx),
        Command::Secret(secret) => payload::secret(secret.command, ctx),
        Command::Service(service) => service::run(service.command, ctx),
        Command::SiteKey(args) => commands::site_key::run(args, ctx),
        Command::Stack(stack) => stack::run(stack.command, ctx),
        Command::Uninstall(uninstall) => {
            host::uninstall(&uninstall, ctx, machine.hooks("uninstall")?)
        }
        Command::Upgrade(upgrade) => commands::upgrade::run(&upgrade, ctx, machine),
        Command::Version(version) => system::version(&version, ctx),
        Command::Volume(volume) => volume::run(volume.command, ctx),
    }
}

/// Prints help or a usage error in Docker's layout and returns Docker's exit code.
fn report_early_exit(early_exit: EarlyExit) -> ExitCode {
    let (text, code) = help::explain(&early_exit, columns());
    if code == 0 && !matches!(early_exit, EarlyExit::MissingSubcommand(_)) {
        return print_and_exit(&text);
    }
    match error_line(text.trim_end()) {
        Ok(()) => ExitCode::from(code),
        Err(_) => ExitCode::FAILURE,
    }
}

fn print_and_exit(text: &str) -> ExitCode {
    match io::stdout().write_all(text.as_bytes()).and_then(|()| io::stdout().flush()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => fail(&CliError::Output(error)),
    }
}

/// Prints an error unless it was already printed. A broken pipe counts as success.
fn fail(error: &CliError) -> ExitCode {
    if let CliError::Output(source) = error
        && source.kind() == io::ErrorKind::BrokenPipe
    {
        return ExitCode::SUCCESS;
    }
    let printed = match error {
        CliError::Reported => Ok(()),
        error => error::print(&error.problem()),
    };
    match printed {
        Ok(()) | Err(_) => ExitCode::FAILURE,
    }
}

#[cfg(test)]
mod tests;
