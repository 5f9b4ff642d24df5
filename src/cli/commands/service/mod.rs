//! The `service` subcommands. `rm` and `rollback` are here; the others have their own modules.

pub(crate) mod create;
pub(crate) mod flags;
pub(crate) mod health;
pub(crate) mod inspect;
pub(crate) mod lists;
pub(crate) mod logs;
pub(crate) mod ls;
pub(crate) mod networks;
pub(crate) mod payloads;
pub(crate) mod pretty;
pub(crate) mod progress;
pub(crate) mod ps;
pub(crate) mod scale;
pub(crate) mod schedule;
pub(crate) mod update;
pub(crate) mod watch;

use skep_model::engine::service::Service;

use crate::args::service::{Rm, Rollback, ServiceCommand};
use crate::client::Client;
use crate::client::services::{path, send};
use crate::context::Context;
use crate::error::{CliError, plain};
use crate::node_warnings;

/// Runs one command.
pub(crate) fn run(command: ServiceCommand, ctx: &mut Context) -> Result<(), CliError> {
    match command {
        ServiceCommand::Create(create) => create::run(create, ctx),
        ServiceCommand::Inspect(args) => inspect::run(&args, ctx),
        ServiceCommand::Logs(args) => logs::run(&args, ctx),
        ServiceCommand::Ls(args) => ls::run(&args, ctx),
        ServiceCommand::Ps(args) => ps::run(&args, ctx),
        ServiceCommand::Rm(args) => remove(&args, ctx),
        ServiceCommand::Rollback(args) => rollback(&args, ctx),
        ServiceCommand::Run(args) => schedule::run(&args, ctx),
        ServiceCommand::Scale(args) => scale::run(&args, ctx),
        ServiceCommand::Update(update) => update::run(update, ctx),
    }
}

/// Fetches a service by ID, name or ID prefix.
fn find(client: &Client, name: &str) -> Result<Service, CliError> {
    client.get(&path(name)).map_err(|error| not_found(error, name))
}

/// Maps a 404 to Docker's "No such service" message.
fn not_found(error: CliError, name: &str) -> CliError {
    if error.is_not_found() { plain(format!("Error: No such service: {name}")) } else { error }
}

fn remove(args: &Rm, ctx: &mut Context) -> Result<(), CliError> {
    let mut failed = false;
    for name in &args.services {
        match ctx.client.delete(&path(name)) {
            Ok(_) => ctx.print_line(name)?,
            Err(error) => {
                ctx.print_error(&not_found(error, name).to_string())?;
                failed = true;
            }
        }
    }
    if failed { Err(CliError::Reported) } else { Ok(()) }
}

fn rollback(args: &Rollback, ctx: &mut Context) -> Result<(), CliError> {
    let service = find(&ctx.client, &args.service)?;
    send(&ctx.client, &service.id, service.version.index, &service.spec, "&rollback=previous")
        .and_then(|warnings| update::warn(ctx, &warnings))?;
    ctx.print_line(&args.service)?;
    if args.detach {
        return node_warnings::report_service(ctx, &service.id, true);
    }
    progress::wait_with(ctx, &service.id, watch::Watch::for_rollback(&args.service), args.quiet)
}
