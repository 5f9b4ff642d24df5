//! `stack config`: prints the loaded project. It needs no daemon.

use super::load::{LoadOptions, load};
use crate::cli::args::stack::Config;
use crate::cli::context::Context;
use crate::cli::error::{CliError, plain};
use crate::compose::print::{Format, print};

pub(super) fn run(args: Config, ctx: &mut Context) -> Result<(), CliError> {
    let format = match args.format.as_deref() {
        None | Some("yaml") => Format::Yaml,
        Some("json") => Format::Json,
        Some(other) => return Err(plain(format!("unknown format {other:?}: use yaml or json"))),
    };
    let project = load(&LoadOptions {
        files: args.compose_file,
        name: None,
        env_files: args.env_file,
        profiles: args.profile,
        skip_interpolation: args.skip_interpolation,
    })?;
    ctx.print(&print(project, format, !args.skip_interpolation))
}
