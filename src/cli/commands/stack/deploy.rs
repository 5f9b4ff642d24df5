//! `stack deploy`.

use skep_compose::stack::Defaults;
use skep_model::engine::project::ProjectFiles;

use crate::args::stack::Deploy;
use crate::context::Context;
use crate::deploy::apply::failed_deploy;
use crate::deploy::apply::project_files;
use crate::deploy::load::{self, LoadOptions};
use crate::deploy::options::{DeployOptions, Goal};
use crate::deploy::{deploy, input_files};
use crate::error::CliError;

pub(super) fn run(args: &Deploy, ctx: &mut Context) -> Result<(), CliError> {
    let files = LoadOptions {
        files: load::split_files(&args.compose_file),
        name: args.stack.clone(),
        env_files: args.env_file.clone(),
        profiles: args.profile.clone(),
        ..LoadOptions::default()
    };
    let loaded = load::load(&files).and_then(|project| {
        let stack = load::to_stack(&project, &files.host, Defaults::Swarm)?;
        Ok((project, stack))
    });
    let (project, stack) = input_files::explain(loaded, &files, &ctx.client)?;
    let last_deploy = project_files::fetch(&stack.name, &ctx.client)?;
    input_files::check(&project, &files, last_deploy.as_ref(), args.trust_folder, ctx)?;
    let mut read = ProjectFiles { is_stack: true, ..project_files::collect(&project, &files) };
    if let Some(last_deploy) = &last_deploy {
        input_files::keep_unread_files(&mut read, last_deploy, &project);
    }
    if !args.trust_folder {
        failed_deploy::check_not_older(&stack.name, &read, last_deploy.as_ref(), &ctx.client)?;
    }
    // The managers keep the files of a limited number of projects. A stack that consists of one file
    // cannot lose a file unnoticed, so it needs no record.
    let inputs = read.files.len() + usize::from(read.piped.is_some());
    let needs_record = inputs > 1 || last_deploy.is_some();
    let options = DeployOptions {
        goal: if args.detach == Some(false) { Goal::Stable } else { Goal::Written },
        dry_run: args.dry_run,
        quiet: args.quiet,
        prune: args.prune,
        resolve_image: args.resolve_image,
        with_registry_auth: args.with_registry_auth,
        files: needs_record.then_some(read),
        lacks_recorded_files: last_deploy.is_none(),
        ..DeployOptions::default()
    };
    deploy(ctx, stack, &options)
}
