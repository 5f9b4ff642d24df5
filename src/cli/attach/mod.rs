//! Connects this terminal or these streams to a process in a container.

pub(crate) mod exec;
pub(crate) mod signals;

use skep_model::engine::container::ContainerInspect;
use skep_model::problem::Problem;

use crate::args::container::Attach;
use crate::args::exec::Exec;
use crate::client::container_path;
use crate::context::Context;
use crate::error::{CliError, plain};

/// What the program learns when this command's terminal closes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Hangup {
    /// Nothing: the command ends.
    Detach,
    /// It gets SIGHUP, and also Ctrl-D, because a shell with PID 1 may ignore the signal.
    Forward,
}

/// Attaches to the container's main process, whose exit status becomes the command's.
pub(crate) fn run(args: &Attach, ctx: &mut Context) -> Result<(), CliError> {
    follow(args, Hangup::Detach, ctx)
}

pub(crate) fn follow(args: &Attach, hangup: Hangup, ctx: &mut Context) -> Result<(), CliError> {
    let ContainerInspect { id, state, config, .. } =
        ctx.client.get(&container_path(&args.container, "json"))?;
    if !state.running {
        return Err(plain(
            Problem::new("cannot attach to a stopped container").run("use", "skep start --attach"),
        ));
    }
    // Without a terminal, the command may run under `nohup`.
    let hangup = if config.tty && args.sig_proxy != Some(false) { hangup } else { Hangup::Detach };
    if args.sig_proxy != Some(false) {
        signals::forward_to(&ctx.client, &id, hangup)?;
    }
    let request = Exec {
        words: vec![id],
        interactive: config.open_stdin && !args.no_stdin,
        tty: config.tty,
        detach_keys: args.detach_keys.clone(),
        ..Exec::default()
    };
    exec::run_with(&request, hangup, ctx)
}
