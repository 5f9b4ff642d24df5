//! `container top`.

use crate::base::escape;
use crate::cli::args::usage;
use crate::cli::client::{container_path, encode};
use crate::cli::context::Context;
use crate::cli::error::CliError;
use crate::cli::output::table;
use crate::model::engine::stats::Top;

pub(super) fn run(args: &usage::Top, ctx: &mut Context) -> Result<(), CliError> {
    let action = format!("top?ps_args={}", encode(&args.ps_options.join(" ")));
    let top: Top = ctx.client.get(&container_path(&args.container, &action))?;
    let line = |cells: &Vec<String>| {
        cells.iter().map(|cell| escape::single_line(cell)).collect::<Vec<_>>().join("\t")
    };
    let lines: Vec<String> = std::iter::once(&top.titles).chain(&top.processes).map(line).collect();
    ctx.print(&table::align(&lines))
}
