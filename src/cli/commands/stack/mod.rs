//! `stack …`: applications that Compose files describe.

mod config;
mod deploy;
mod list;
mod logs;
mod remove;

use crate::args::stack::StackCommand;
use crate::context::Context;
use crate::error::CliError;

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
