//! Connects this terminal or these streams to a process in a container.

pub(crate) mod exec;
pub(crate) mod signals;

use crate::cli::args::container::Attach;
use crate::cli::args::exec::Exec;
use crate::cli::client::container_path;
use crate::cli::context::Context;
use crate::cli::error::{CliError, plain};
use crate::model::engine::container::ContainerInspect;

/// Attaches to the container's main process, whose exit status becomes the command's.
pub(crate) fn run(args: &Attach, ctx: &mut Context) -> Result<(), CliError> {
    let ContainerInspect { id, state, config, .. } =
        ctx.client.get(&container_path(&args.container, "json"))?;
    if !state.running {
        return Err(plain("cannot attach to a stopped container: use 'skep start --attach'"));
    }
    if args.sig_proxy != Some(false) {
        signals::forward_to(&ctx.client, &id)?;
    }
    let request = Exec {
        words: vec![id],
        interactive: config.open_stdin && !args.no_stdin,
        tty: config.tty,
        detach_keys: args.detach_keys.clone(),
        ..Exec::default()
    };
    exec::run(&request, ctx)
}
