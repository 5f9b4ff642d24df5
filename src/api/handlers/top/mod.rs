//! `GET /containers/{name}/top`: a container's processes, formatted like the output of `ps`.
//!
//! Docker passes `ps_args` to the host's `ps`. A small host may not have one, so this module
//! implements the common options itself.

mod columns;
mod ps_args;

use skep_daemon::engine::Engine;
use skep_model::engine::stats::Top;

use super::container;
use crate::errors::ApiError;
use crate::request::ApiRequest;
use crate::respond::Reply;

/// `GET /containers/{name}/top`.
pub(super) fn get(
    engine: &dyn Engine,
    name: &str,
    request: &ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    let columns = ps_args::parse(request.query.text("ps_args")).map_err(ApiError::invalid)?;
    let container = container::find_running(engine, name)?;
    let pid = container.pid.unwrap_or_default();
    let processes = engine.container(container.task.id)?.processes(pid);
    let host =
        columns::Host { now: container::list::now(), memory: engine.usage().node.memory_total };
    let row = |process| columns.iter().map(|column| column.cell(process, &host)).collect();
    Ok(Reply::json(&Top {
        processes: processes.iter().map(row).collect(),
        titles: columns.iter().map(|column| column.title.clone()).collect(),
    }))
}
