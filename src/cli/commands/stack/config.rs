//! `stack config`: prints the loaded project. It needs no daemon.

use skep_compose::print::print;

use crate::args::stack::Config;
use crate::context::Context;
use crate::deploy::load::{LoadOptions, load, parse_format, split_files};
use crate::error::CliError;

pub(super) fn run(args: Config, ctx: &mut Context) -> Result<(), CliError> {
    let format = parse_format(args.format.as_deref())?;
    let project = load(&LoadOptions {
        files: split_files(&args.compose_file),
        env_files: args.env_file,
        profiles: args.profile,
        skip_interpolation: args.skip_interpolation,
        ..LoadOptions::default()
    })?;
    ctx.print(&print(project, format, !args.skip_interpolation))
}
