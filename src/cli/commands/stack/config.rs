//! `stack config`: prints the loaded project. It needs no daemon.

use crate::cli::args::stack::Config;
use crate::cli::context::Context;
use crate::cli::deploy::load::{LoadOptions, load, parse_format, split_files};
use crate::cli::error::CliError;
use crate::compose::print::print;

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
