//! `stack config`: prints the loaded project. It needs no daemon.

use super::load::{LoadOptions, load, split_files};
use crate::cli::args::stack::Config;
use crate::cli::context::Context;
use crate::cli::error::{CliError, plain};
use crate::compose::print::{Format, print};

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

pub(super) fn parse_format(text: Option<&str>) -> Result<Format, CliError> {
    match text {
        None | Some("yaml") => Ok(Format::Yaml),
        Some("json") => Ok(Format::Json),
        Some(other) => Err(plain(format!("unknown format {other:?}: use yaml or json"))),
    }
}
