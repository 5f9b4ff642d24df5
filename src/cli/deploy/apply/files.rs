//! Copies edited configuration from the project folder to the nodes of its services.

use super::failed_to;
use crate::base::collections::BTreeMap;
use crate::base::escape;
use crate::cli::client::{Payload, encode};
use crate::cli::context::Context;
use crate::cli::error::CliError;
use crate::cli::export_stream::ExportStream;
use crate::cli::output::progress_bar::ProgressBar;
use crate::model::engine::deploy::DeployPlan;

pub(crate) fn copy(plan: &DeployPlan, ctx: &mut Context) -> Result<(), CliError> {
    let copies = plan.copies.iter().map(|it| ((&it.path, &it.node_id), &it.service));
    for ((path, node), service) in BTreeMap::from_iter(copies) {
        ctx.print_line(&format!("Copying {} to the node of {service}", escape::single_line(path)))?;
        copy_path(ctx, path, node).map_err(failed_to("copy", "bind source", path))?;
    }
    Ok(())
}

/// Copies a small file or directory from the CLI's own node to the same path on another node. Tasks
/// that mount it there see the new version after a restart.
fn copy_path(ctx: &mut Context, path: &str, to_node_id: &str) -> Result<(), CliError> {
    let route = format!("/skep/volumes/{}/archive", encode(path));
    let body = ctx.client.stream("GET", &format!("{route}?noPause=true"), Payload::None)?.body;
    let mut reader = ExportStream::new(body, None, ProgressBar::new("Copying", None).quiet(true));
    let payload = Payload::Tar { reader: &mut reader, source_name: path };
    ctx.client.on_node(to_node_id).stream("PUT", &format!("{route}?update=true"), payload).map(drop)
}
