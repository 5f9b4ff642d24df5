//! The deploy library, on which `stack`, `compose` and `run` are built. It imports no command.
//!
//! Each module may use only those below it:
//!
//! ```text
//! one_off        starts a job or container for an attached client, and removes it
//! input_files    refuses a folder that has lost a file of the last deploy
//! apply          writes a plan; stops and removes services and volumes
//! plan           compares a stack with the cluster, and lists the changes
//! build          builds images
//! wait           follows tasks until they run, fail or stop
//! revision       reads a folder's revision, and keeps `up` from undoing a newer one
//! deployed       finds a project that is already in the cluster
//! select         reduces a project to the services that a command needs, and translates it
//! load           reads the Compose files
//! restored_copy  keeps the folder of a restored copy from acting on the original
//! ```
//!
//! **Invariant:** only images are written until the whole plan is valid. Each write brings the cluster
//! closer to the file, and the next plan starts from the cluster's state, so running an interrupted
//! deploy again completes it.
//!
//! A deploy fails if a `service update` or `service scale` changes one of its services while it
//! runs.

pub(crate) mod apply;
pub(crate) mod build;
pub(crate) mod cluster;
pub(crate) mod deployed;
pub(crate) mod input_files;
pub(crate) mod load;
pub(crate) mod one_off;
pub(crate) mod options;
pub(crate) mod plan;
pub(crate) mod removal;
pub(crate) mod restored_copy;
pub(crate) mod revision;
pub(crate) mod select;
pub(crate) mod spec;
pub(crate) mod unsaved_variables;
pub(crate) mod wait;

use skep_compose::stack::Stack;

use self::apply::rollout::Observer;
use self::options::DeployOptions;
use self::plan::Plan;
use crate::context::Context;
use crate::error::CliError;

/// Builds the images that are due, plans the changes and applies them.
pub(crate) fn deploy(
    ctx: &mut Context,
    stack: Stack,
    options: &DeployOptions,
) -> Result<(), CliError> {
    deploy_observed(ctx, stack, options, &mut |_| Ok(true))
}

pub(crate) fn deploy_observed(
    ctx: &mut Context,
    mut stack: Stack,
    options: &DeployOptions,
    observer: Observer<'_>,
) -> Result<(), CliError> {
    build::run(ctx, &mut stack, options)?;
    let plan = Plan::new(ctx, &mut stack, options)?;
    plan.notes.iter().try_for_each(|note| ctx.print_note(note))?;
    if options.dry_run {
        plan.describe().iter().try_for_each(|line| ctx.print_line(line))?;
        ctx.emit(plan.events())?;
        return apply::standbys::preview(&plan, ctx);
    }
    apply::apply(ctx, plan, options, observer)
}
