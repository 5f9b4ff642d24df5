//! `stack deploy`.

use skep_compose::stack::Defaults;

use crate::args::stack::Deploy;
use crate::context::Context;
use crate::deploy::deploy;
use crate::deploy::load::{self, HostFiles, LoadOptions};
use crate::deploy::options::{DeployOptions, Goal};
use crate::error::CliError;

pub(super) fn run(args: &Deploy, ctx: &mut Context) -> Result<(), CliError> {
    let project = load::load(&LoadOptions {
        files: load::split_files(&args.compose_file),
        name: args.stack.clone(),
        env_files: args.env_file.clone(),
        profiles: args.profile.clone(),
        ..LoadOptions::default()
    })?;
    let options = DeployOptions {
        goal: if args.detach == Some(false) { Goal::Stable } else { Goal::Written },
        dry_run: args.dry_run,
        quiet: args.quiet,
        prune: args.prune,
        resolve_image: args.resolve_image,
        with_registry_auth: args.with_registry_auth,
        ..DeployOptions::default()
    };
    deploy(ctx, load::to_stack(&project, &HostFiles::default(), Defaults::Swarm)?, &options)
}
