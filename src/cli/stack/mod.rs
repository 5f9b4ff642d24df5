//! `stack …`: applications that Compose files describe.

mod config;
pub mod load;

use super::args::stack::StackCommand;
use super::context::Context;
use super::error::CliError;

/// Runs a `stack` command.
pub fn run(command: StackCommand, ctx: &mut Context) -> Result<(), CliError> {
    match command {
        StackCommand::Config(args) => config::run(args, ctx),
    }
}
