//! `container top`.

use skep_base::escape;
use skep_model::engine::stats::Top;

use crate::args::usage;
use crate::client::{container_path, encode};
use crate::context::Context;
use crate::error::CliError;
use crate::output::table;

pub(super) fn run(args: &usage::Top, ctx: &mut Context) -> Result<(), CliError> {
    let action = format!("top?ps_args={}", encode(&args.ps_options.join(" ")));
    let top: Top = ctx.client.get(&container_path(&args.container, &action))?;
    let line = |cells: &Vec<String>| {
        cells.iter().map(|cell| escape::single_line(cell)).collect::<Vec<_>>().join("\t")
    };
    let lines: Vec<String> = std::iter::once(&top.titles).chain(&top.processes).map(line).collect();
    ctx.print(&table::align(&lines))
}
