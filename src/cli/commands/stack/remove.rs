//! `stack rm`. Volumes are never removed.

use crate::args::stack::Rm;
use crate::context::Context;
use crate::deploy::removal::list_removals;
use crate::deploy::wait::wait_until_stopped;
use crate::error::{CliError, plain};

pub(super) fn run(args: &Rm, ctx: &mut Context) -> Result<(), CliError> {
    let (mut incomplete, mut shared) = (Vec::new(), Vec::new());
    for stack in &args.stacks {
        let removals = list_removals(&ctx.client, stack)?;
        if removals.is_empty() {
            ctx.print_error(&format!("Nothing found in stack: {stack}"))?;
        }
        let mut failed = false;
        for removal in removals {
            if removal.kind == "network" && removal.find_user(&ctx.client)?.is_some() {
                // Its user may be in one of the following stacks.
                shared.push(removal);
            } else if let Err(error) = removal.apply(ctx) {
                ctx.print_error(&error.to_string())?;
                failed = true;
            }
        }
        if failed {
            incomplete.push(format!("failed to remove some resources from stack: {stack}"));
        } else if args.detach == Some(false) {
            wait_until_stopped(ctx, stack, |_| true)?;
        }
    }
    shared.iter().try_for_each(|network| network.apply_if_unused(ctx))?;
    if incomplete.is_empty() { Ok(()) } else { Err(plain(incomplete.join("\n"))) }
}
