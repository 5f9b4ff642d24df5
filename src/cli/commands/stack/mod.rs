//! `stack …`: applications that Compose files describe.

mod addresses;
mod build;
mod cluster;
pub(crate) mod compose;
mod config;
mod data_plan;
mod deploy;
mod hooks;
mod images;
mod list;
pub mod load;
mod logs;
mod networks;
mod options;
mod order;
mod owners;
mod payloads;
mod plan;
pub(super) mod progress;
mod project_files;
mod remove;
mod resources;
mod restarts;
mod rollout;
mod services;
mod socket;
mod standbys;
mod update_state;

use crate::cli::args::stack::StackCommand;
use crate::cli::context::Context;
use crate::cli::error::CliError;

/// Runs a `stack` command.
pub(crate) fn run(command: StackCommand, ctx: &mut Context) -> Result<(), CliError> {
    match command {
        StackCommand::Config(args) => config::run(args, ctx),
        StackCommand::Deploy(args) => deploy::run(&args, ctx),
        StackCommand::Logs(args) => logs::run(args, ctx),
        StackCommand::Ls(args) => list::stacks(&args, ctx),
        StackCommand::Ps(args) => list::tasks(args, ctx),
        StackCommand::Rm(args) => remove::run(&args, ctx),
        StackCommand::Services(args) => list::services(&args, ctx),
    }
}
