//! `compose build`.

use skep_compose::load::Need;
use skep_compose::stack::Stack;

use crate::args::compose::Build;
use crate::context::Context;
use crate::deploy::build;
use crate::deploy::load::LoadOptions;
use crate::deploy::options::{BuildPolicy, DeployOptions};
use crate::deploy::select::load_stack;
use crate::error::CliError;

/// Chooses whether the builder prints its progress, and whether it may use standard output.
pub(super) fn set_output(stack: &mut Stack, quiet: bool, uses_stdout: bool) {
    for build in stack.services.iter_mut().flat_map(|it| &mut it.build) {
        build.flags.extend(quiet.then(|| "--quiet".to_owned()));
        build.uses_stdout = uses_stdout && !quiet;
    }
}

pub(super) fn run(args: &Build, files: LoadOptions, ctx: &mut Context) -> Result<(), CliError> {
    let (services, skip_dependencies) = (args.services.clone(), !args.with_dependencies);
    let (_, mut stack) =
        load_stack(&LoadOptions { services, skip_dependencies, need: Need::Builds, ..files })?;
    if stack.services.iter().all(|it| it.build.is_none() || it.is_skipped) {
        return ctx.print_error("WARNING: no selected service has a build section");
    }
    let switches = [(args.no_cache, "--no-cache"), (args.pull, "--pull")];
    set_output(&mut stack, args.quiet, true);
    for build in stack.services.iter_mut().flat_map(|it| &mut it.build) {
        build.flags.extend(switches.iter().filter(|it| it.0).map(|it| it.1.to_owned()));
        build.flags.extend(args.ssh.iter().map(|it| format!("--ssh={it}")));
        build.flags.extend(args.build_arg.iter().map(|it| format!("--build-arg={it}")));
    }
    build::run(ctx, &mut stack, &DeployOptions { build: BuildPolicy::Always, ..<_>::default() })
}
