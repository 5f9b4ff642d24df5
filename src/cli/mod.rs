//! The command line: reads arguments, asks the daemon through its socket, prints what Docker prints.
//!
//! It talks to the daemon by the Engine API only and keeps no state of its own. One thread, and one
//! more for `exec`. What
//! reaches outside that (starting a daemon, being one) comes in as [`Hooks`].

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
pub mod template_functions;
mod template_run;
mod template_types;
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

/// Where the daemon listens when nothing says otherwise.
pub const DEFAULT_HOST: &str = "unix:///run/skep/skep.sock";

/// What the demo's machines are named after when nothing says otherwise.
const DEMO_NAME: &str = "skep-demo";

/// The environment variable that names the daemon's socket.
pub const HOST_VARIABLE: &str = "SKEP_HOST";

/// What the command line cannot do itself.
#[derive(Clone, Copy, Debug)]
pub struct Hooks {
    /// Starts a daemon and waits until it answers; an error says why it did not.
    pub start_daemon: fn(&StartOptions) -> Result<(), String>,
    /// Whether addresses to advertise (`None` of who joins) and to listen at, each empty when none was
    /// given, are such; an error says why not.
    pub check_addresses: fn(Option<&str>, &str) -> Result<(), String>,
    /// What this machine has of what a daemon with this data root needs, ports too where that is asked;
    /// an error says why nobody can tell.
    pub look_at_machine: fn(&Path, bool) -> Result<Vec<Needed>, String>,
    /// Puts a program in the place of that of the daemon with this data root; says what it did.
    pub upgrade: fn(&Path, &Path) -> Result<String, String>,
    /// Whether something of the daemon with this data root runs. An error says why [`Self::uninstall`]
    /// cannot do its work. Changes nothing.
    pub check_uninstall: fn(&Path) -> Result<bool, String>,
    /// Removes the daemon with this data root, which is in no swarm, its data and its program; says what
    /// it did.
    pub uninstall: fn(&Path) -> Result<String, String>,
    /// Whether the machine is on its way down, as far as its service manager says.
    pub is_stopping: fn() -> bool,
    /// Is the daemon until it ends; gets the arguments behind `daemon` untouched.
    pub run_daemon: fn(Vec<String>) -> ExitCode,
    /// Shows the demo of this name, or removes what is left of it.
    pub run_demo: fn(&str, bool) -> ExitCode,
}

/// Something that a daemon needs of its machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Needed {
    /// What it is.
    pub what: String,
    /// [`Self::OK`], [`Self::POOR`] or [`Self::MISSING`].
    pub verdict: &'static str,
    /// What was found, or what is to be done.
    pub detail: String,
}

impl Needed {
    /// It is there.
    pub const OK: &'static str = "ok";
    /// Something does not work without it.
    pub const POOR: &'static str = "warning";
    /// No daemon works without it.
    pub const MISSING: &'static str = "missing";
}

/// How `init` wants its daemon.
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

/// Runs one command; `args` do not hold the program's name.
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

/// The daemon listens where the command line would look for it, unless its own arguments say where.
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

/// Tells why no command ran, in Docker's layout and with its exit code.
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

/// The text and the exit code; with code 0 the text is what was asked for.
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
            (format!("skep: '{command}' is a command of Docker that skep does not have yet"), 1)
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

/// Prints an error once. A reader that went away is no error.
fn fail(error: &CliError) -> ExitCode {
    if let CliError::Output(source) = error
        && source.kind() == io::ErrorKind::BrokenPipe
    {
        return ExitCode::SUCCESS;
    }
    let told = match error {
        CliError::Told => Ok(()),
        error => error_line(&error.to_string()),
    };
    match told {
        Ok(()) | Err(_) => ExitCode::FAILURE,
    }
}

#[cfg(test)]
mod tests;
