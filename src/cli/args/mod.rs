//! The command tree: every command and flag, declared once. `argv` and `help` read this table.
//!
//! A command's `note` is the form of its arguments as the usage line shows it; how many arguments
//! are needed follows from it. The `arg_name` of a flag is the kind of its value, which decides how
//! it is checked (`parse::check`).

pub mod argv;
pub(crate) mod backup;
pub(crate) mod compose;
pub(crate) mod compose_containers;
pub(crate) mod compose_data;
pub(crate) mod container;
pub(crate) mod cp;
pub(crate) mod create;
pub(crate) mod dashboard;
mod docker;
pub(crate) mod exec;
mod flatten;
mod group;
pub(crate) mod help;
pub(crate) mod host;
pub(crate) mod image;
pub(crate) mod login;
pub(crate) mod network;
pub(crate) mod node;
pub(crate) mod payload;
pub(crate) mod run;
pub(crate) mod run_flags;
pub(crate) mod service;
pub(crate) mod service_flags;
pub(crate) mod stack;
pub(crate) mod standby;
pub(crate) mod swarm;
pub(crate) mod system;
pub(crate) mod task_list;
pub(crate) mod update;
pub(crate) mod usage;
pub(crate) mod volume;

use argh::{ArgsInfo, FromArgs};

/// Docker swarm mode in one small static binary
#[derive(Debug, FromArgs, ArgsInfo)]
pub struct Skep {
    /// daemon to connect to, unix:///PATH or ssh://[USER@]HOST[:PORT] (default
    /// "unix:///run/skep/skep.sock")
    #[argh(option, arg_name = "string", short = 'H')]
    pub host: Option<String>,
    /// name of the Docker context that has the daemon's address
    #[argh(option, arg_name = "string", short = 'c')]
    pub context: Option<String>,
    #[argh(subcommand)]
    pub command: Command,
}

/// Top-level commands.
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand)]
#[allow(clippy::large_enum_variant, reason = "one value per run; argh cannot box")]
pub enum Command {
    Backup(backup::Backup),
    Ca(swarm::Ca),
    Check(host::Check),
    Completion(host::Completion),
    Compose(compose::Compose),
    Config(payload::Config),
    Container(container::Container),
    Daemon(system::Daemon),
    Dashboard(dashboard::Dashboard),
    Demo(system::Demo),
    Events(system::Events),
    Exec(exec::Exec),
    Image(image::Image),
    Info(system::Info),
    Init(swarm::Init),
    Inspect(container::InspectAny),
    Join(swarm::Join),
    JoinToken(swarm::JoinToken),
    Leave(swarm::Leave),
    Load(image::Load),
    Login(login::Login),
    Logout(login::Logout),
    Network(network::Network),
    Node(node::Node),
    Pull(image::Pull),
    Restore(backup::Restore),
    Secret(payload::Secret),
    Service(service::Service),
    SiteKey(swarm::SiteKey),
    Stack(stack::Stack),
    Swarm(swarm::Swarm),
    System(system::System),
    Takeover(backup::Takeover),
    Uninstall(host::Uninstall),
    Unlock(swarm::Unlock),
    UnlockKey(swarm::UnlockKey),
    Update(swarm::Update),
    Upgrade(host::Upgrade),
    Version(system::Version),
    Volume(volume::Volume),
}
