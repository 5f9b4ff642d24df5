//! The CLI: parses arguments, calls the daemon over its socket and prints Docker-compatible output.
//!
//! It only uses the Engine API and keeps no state of its own. It runs on one thread, plus one for
//! `exec`. Operations beyond that, such as starting or running a daemon, are injected as [`Hooks`].

pub mod absent;
pub mod age;
pub mod args;
pub mod argv;
pub mod body;
mod cause;
pub mod client;
pub mod completion;
pub mod context;
mod credential_helper;
mod docker_config;
pub mod error;
pub mod exec;
pub mod format;
pub mod help;
pub mod image;
mod join_file;
mod login;
pub mod machine;
mod managers;
pub mod manual;
pub mod network;
pub mod node;
pub mod parse;
pub mod payload;
mod prompt;
pub mod pull_progress;
pub mod query;
pub mod registry_auth;
mod sending;
pub mod service;
pub mod stack;
pub mod swarm;
pub mod system;
pub mod table;
pub mod tasks;
pub mod template;
mod text_input;
pub mod unlock;
pub mod volume;

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use argh::{ArgsInfo, FromArgs};

use args::{Command, Skep};
use argv::Stop;
use context::{Context, columns, error_line};
pub use error::CliError;

/// The daemon's default socket.
pub const DEFAULT_HOST: &str = "unix:///run/skep/skep.sock";

/// Default name prefix for the demo's machines.
const DEMO_NAME: &str = "skep-demo";

/// The environment variable that names the daemon's socket.
pub const HOST_VARIABLE: &str = "SKEP_HOST";

/// Host operations that the CLI delegates to its caller.
#[derive(Clone, Copy, Debug)]
pub struct Hooks {
    /// Starts a daemon and waits until it responds.
    pub start_daemon: fn(&StartOptions) -> Result<(), String>,
    /// Validates the advertise address (`None` for a join) and the listen address. Each is empty if
    /// not given.
    pub check_addresses: fn(Option<&str>, &str) -> Result<(), String>,
    /// Checks the host's requirements for a daemon with this data root, optionally including ports.
    pub look_at_machine: fn(&Path, bool) -> Result<Vec<Needed>, String>,
    /// Replaces the binary of the daemon with this data root. Returns a summary for the user.
    pub upgrade: fn(&Path, &Path) -> Result<String, String>,
    /// Whether any process of the daemon with this data root is running. Fails if
    /// [`Self::uninstall`] could not proceed. Changes nothing.
    pub check_uninstall: fn(&Path) -> Result<bool, String>,
    /// Removes the data and binary of the daemon with this data root, which must not be in a swarm.
    /// Returns a summary for the user.
    pub uninstall: fn(&Path) -> Result<String, String>,
    /// Whether the service manager reports that the host is shutting down.
    pub is_stopping: fn() -> bool,
    /// Runs the daemon until it exits, with the arguments after `daemon`.
    pub run_daemon: fn(Vec<String>) -> ExitCode,
    /// Runs the demo with this name, or cleans up after it.
    pub run_demo: fn(&str, bool) -> ExitCode,
}

/// The result of one host requirement check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Needed {
    /// The requirement's name.
    pub what: String,
    /// [`Self::OK`], [`Self::POOR`] or [`Self::MISSING`].
    pub verdict: &'static str,
    /// What was found, or how to fix it.
    pub detail: String,
}

impl Needed {
    /// The requirement is met.
    pub const OK: &'static str = "ok";
    /// Some features will not work.
    pub const POOR: &'static str = "warning";
    /// The daemon cannot run.
    pub const MISSING: &'static str = "missing";
}

/// Options for the daemon that `init` or `join` starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StartOptions {
    /// The socket, as `unix:///run/skep/skep.sock`.
    pub host: String,
    /// The directory of the persistent state; the daemon's default when absent.
    pub data_root: Option<PathBuf>,
    /// The directory of the volatile state; the daemon's default when absent.
    pub exec_root: Option<PathBuf>,
}

/// Refuses an argument that is not UTF-8: Docker's API is JSON and could not carry it.
#[must_use]
pub fn refuse_argument(arg: &std::ffi::OsStr) -> ExitCode {
    eprintln!("skep: the argument {arg:?} is not UTF-8 text");
    ExitCode::from(125)
}

/// Runs one command. `args` excludes the program name.
pub fn run(args: Vec<String>, hooks: Hooks) -> ExitCode {
    if let [request, words @ ..] = args.as_slice()
        && request == completion::REQUEST
    {
        return printed(&completion::complete(&Skep::get_args_info(), words));
    }
    let invocation = match argv::normalise(Skep::get_args_info(), &args) {
        Ok(invocation) => invocation,
        Err(stop) => return tell(stop),
    };
    let words: Vec<&str> = invocation.args.iter().map(String::as_str).collect();
    let skep = match Skep::from_args(&["skep"], &words) {
        Ok(skep) => skep,
        Err(exit) => return fail(&CliError::Plain(exit.output.trim_end().to_owned())),
    };
    if let Command::Daemon(daemon) = skep.command {
        let given = skep.host.or_else(|| std::env::var(HOST_VARIABLE).ok());
        return (hooks.run_daemon)(daemon_args(daemon.args, given));
    }
    if let Command::Demo(demo) = skep.command {
        return (hooks.run_demo)(demo.name.as_deref().unwrap_or(DEMO_NAME), demo.clean);
    }
    match execute(skep, &hooks) {
        Ok(()) => ExitCode::SUCCESS,
        Err(CliError::Status(status)) => ExitCode::from(status),
        Err(error) => fail(&error),
    }
}

/// Passes the CLI's host to the daemon, unless the daemon's own arguments set one.
fn daemon_args(own: Vec<String>, given: Option<String>) -> Vec<String> {
    let says =
        |arg: &String| arg.starts_with("-H") || arg == "--host" || arg.starts_with("--host=");
    match given.filter(|host| !host.is_empty()) {
        Some(host) if !own.iter().any(says) => {
            ["--host".to_owned(), host].into_iter().chain(own).collect()
        }
        Some(_) | None => own,
    }
}

fn execute(mut skep: Skep, hooks: &Hooks) -> Result<(), CliError> {
    join_file::complete(&mut skep.command)?;
    let given = skep.host.or_else(|| std::env::var(HOST_VARIABLE).ok());
    let host = match given.filter(|host| !host.is_empty()) {
        Some(host) => host,
        None => swarm::default_host(&skep.command)?,
    };
    let mut context = Context::new(&host)?;
    let ctx = &mut context;
    let done = match skep.command {
        Command::Ca(ca)
        | Command::Swarm(args::swarm::Swarm { command: args::swarm::SwarmCommand::Ca(ca) }) => {
            swarm::ca(&ca, ctx)
        }
        Command::Check(check) => machine::check(&check, ctx, hooks),
        Command::Completion(args) => ctx.print(completion::script(&args.shell)?),
        Command::Config(config) => payload::config(config.command, ctx),
        Command::Daemon(_) | Command::Demo(_) => Ok(()),
        Command::Exec(exec) => exec::run(&exec, ctx),
        Command::Image(image) => image::run(image.command, ctx),
        Command::Info(info)
        | Command::System(args::system::System {
            command: args::system::SystemCommand::Info(info),
        }) => system::info(&info, ctx),
        Command::System(args::system::System {
            command: args::system::SystemCommand::Shutdown(shutdown),
        }) => system::shutdown(&shutdown, ctx, hooks),
        Command::Init(init)
        | Command::Swarm(args::swarm::Swarm { command: args::swarm::SwarmCommand::Init(init) }) => {
            swarm::init(init, ctx, hooks)
        }
        Command::Join(join)
        | Command::Swarm(args::swarm::Swarm { command: args::swarm::SwarmCommand::Join(join) }) => {
            swarm::join(join, ctx, hooks)
        }
        Command::JoinToken(token)
        | Command::Swarm(args::swarm::Swarm {
            command: args::swarm::SwarmCommand::JoinToken(token),
        }) => swarm::join_token(&token, ctx),
        Command::Leave(leave)
        | Command::Swarm(args::swarm::Swarm { command: args::swarm::SwarmCommand::Leave(leave) }) => {
            swarm::leave(&leave, ctx)
        }
        Command::Unlock(_)
        | Command::Swarm(args::swarm::Swarm { command: args::swarm::SwarmCommand::Unlock(_) }) => {
            unlock::unlock(ctx)
        }
        Command::UnlockKey(key)
        | Command::Swarm(args::swarm::Swarm {
            command: args::swarm::SwarmCommand::UnlockKey(key),
        }) => unlock::unlock_key(&key, ctx),
        Command::Update(update)
        | Command::Swarm(args::swarm::Swarm {
            command: args::swarm::SwarmCommand::Update(update),
        }) => unlock::update(&update, ctx),
        Command::Load(load) => image::load(&load, ctx),
        Command::Login(args) => login::login(&args, ctx),
        Command::Logout(args) => login::logout(&args, ctx),
        Command::Network(network) => network::run(network.command, ctx),
        Command::Node(node) => node::run(node.command, ctx),
        Command::Pull(pull) => image::pull(&pull, ctx),
        Command::Secret(secret) => payload::secret(secret.command, ctx),
        Command::Service(service) => service::run(service.command, ctx),
        Command::Stack(stack) => stack::run(stack.command, ctx),
        Command::Uninstall(uninstall) => machine::uninstall(&uninstall, ctx, hooks),
        Command::Upgrade(upgrade) => machine::upgrade(&upgrade, ctx, hooks),
        Command::Version(version) => system::version(&version, ctx),
        Command::Volume(volume) => volume::run(volume.command, ctx),
    };
    // What a failed command printed is shown before its error.
    let flushed = context.flush();
    done.and(flushed)
}

/// Prints help or a usage error in Docker's layout and returns Docker's exit code.
fn tell(stop: Stop) -> ExitCode {
    let (text, code) = explain(&stop, columns());
    if code == 0 && !matches!(stop, Stop::Group(_)) {
        return printed(&text);
    }
    match error_line(text.trim_end()) {
        Ok(()) => ExitCode::from(code),
        Err(_) => ExitCode::FAILURE,
    }
}

/// The text and exit code for `stop`. With code 0, the text is the requested output.
fn explain(stop: &Stop, columns: usize) -> (String, u8) {
    match stop {
        Stop::Help(place) | Stop::Group(place) => (help::text(place, columns), 0),
        Stop::Topic(page) => (page.text.to_owned(), 0),
        Stop::UnknownTopic(word, near) => {
            let near = near.map(|near| format!("Did you mean '{near}'?\n")).unwrap_or_default();
            (format!("skep: unknown command or topic: {word}\n{near}See 'skep --help'."), 1)
        }
        Stop::Version => (format!("skep version {}\n", env!("CARGO_PKG_VERSION")), 0),
        Stop::Flag(place, why, near) => {
            let near = near.as_ref().map(|near| format!("Did you mean {near}?\n"));
            let near = near.unwrap_or_default();
            (format!("{why}\n{near}See '{} --help'.", help::command(place)), 125)
        }
        Stop::Rule(why) => (why.clone(), 1),
        Stop::Absent(command) => {
            (format!("skep: '{command}' is a Docker command that skep does not support yet"), 1)
        }
        Stop::Count(place, why) => {
            let (command, usage) = (help::command(place), help::usage(place));
            let what = place.info.description;
            (format!("{why}\nSee '{command} --help'.\n\n{usage}\n\n{what}"), 1)
        }
        Stop::Unknown(place, word, near) => {
            let command = help::command(place);
            let near = near.as_ref().map(|near| format!("Did you mean '{near}'?\n"));
            let near = near.unwrap_or_default();
            (format!("skep: unknown command: {command} {word}\n{near}See '{command} --help'."), 1)
        }
    }
}

fn printed(text: &str) -> ExitCode {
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
    let told = match error {
        CliError::Reported => Ok(()),
        error => error_line(&error.to_string()),
    };
    match told {
        Ok(()) | Err(_) => ExitCode::FAILURE,
    }
}

#[cfg(test)]
mod tests;
