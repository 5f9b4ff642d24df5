//! Lets a manager inspect and remove a volume that is on another node.
//!
//! The store says which nodes to ask. Their responses decide, because their reports may be late.

use std::io;
use std::time::{Duration, Instant};

use skep_daemon::engine::Engine;
use skep_daemon::handle::SwarmState;
use skep_logic::view::View;
use skep_logic::volume_usage::{self, VolumeCopy, removal};
use skep_model::data_name::DataName;
use skep_model::engine::volume::{STATUS_NODE, Volume};
use skep_model::node::NodeState;
use skep_model::problem::Problem;

use crate::errors::ApiError;
use crate::request::ApiRequest;

/// How long a removal waits for the node's report, so that the next deploy plans without the copy.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Whether the request concerns the whole cluster.
pub(super) fn applies(engine: &dyn Engine, request: &ApiRequest<'_>) -> bool {
    matches!(engine.swarm(), SwarmState::Active { manager: true, .. })
        && !request.query.flag("local")
}

/// The claimed copy, or else any. Finds none without a quorum.
pub(super) fn inspect(engine: &dyn Engine, name: &DataName) -> Result<Option<Volume>, ApiError> {
    let Some(view) = engine.view_if_quorum()? else { return Ok(None) };
    let mut copies = ask_nodes(engine, &view, name);
    let is_released = |node| view.volumes.get(name).is_some_and(|it| it.is_released(node));
    copies.retain(|(copy, response)| response.is_ok() || !is_released(copy.node));
    let best = copies.into_iter().max_by_key(|(copy, response)| (copy.claimed, response.is_ok()));
    let Some((VolumeCopy { node_name: host, .. }, response)) = best else { return Ok(None) };
    let mut volume = response.map_err(|error| {
        ApiError::new(503, format!("get {name}: it is on {host}, which cannot be reached: {error}"))
            .about(name)
    })?;
    volume.status.insert(STATUS_NODE.to_owned(), host);
    Ok(Some(volume))
}

/// Returns false if no other node has the volume.
pub(super) fn remove(
    engine: &dyn Engine,
    name: &DataName,
    has_own_copy: bool,
) -> Result<bool, ApiError> {
    let refuse = |status, reason: Problem| {
        ApiError::new(status, reason.prefixed(format!("remove {name}: "))).about(name)
    };
    let view = engine.view_if_quorum()?.ok_or_else(|| {
        let problem = Problem::new("the swarm has no leader, so other copies are unknown")
            .run("remove this node's with", format!("skep volume rm --node self {name}"));
        refuse(503, problem)
    })?;
    let others: Vec<_> =
        ask_nodes(engine, &view, name).into_iter().map(|(copy, it)| (copy, it.is_ok())).collect();
    let target = removal::target(&view, has_own_copy, &others).map_err(|it| refuse(409, it))?;
    if has_own_copy {
        removal::check_own_copy(&view, name).map_err(|it| refuse(409, it))?;
    }
    let Some((copy, _)) = others.iter().find(|it| Some(it.0.node) == target) else {
        return Ok(false);
    };
    engine.peers().remove_volume(copy.node, name).map_err(|error| {
        let status = if error.kind() == io::ErrorKind::ResourceBusy { 409 } else { 503 };
        let remedy = "Repeat this command when the node is ready and no task uses the volume.";
        ApiError::new(
            status,
            Problem::from_error(&error)
                .prefixed(format!("{}: ", copy.node_name))
                .suffixed(&format!("\n{remedy}")),
        )
    })?;
    let is_reported = |view: &View| {
        view.nodes.iter().any(|(node, _)| node.id == copy.node && node.volume(name).is_some())
    };
    let start = Instant::now();
    while start.elapsed() < REPORT_TIMEOUT && engine.view().is_ok_and(|it| is_reported(&it)) {
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(true)
}

/// The listed copies on other nodes, without those that their node no longer has.
fn ask_nodes(
    engine: &dyn Engine,
    view: &View,
    name: &DataName,
) -> Vec<(VolumeCopy, io::Result<Volume>)> {
    let mut found = Vec::new();
    let copies = volume_usage::copies(view).into_iter();
    for copy in copies.filter(|it| it.name == *name && Some(it.node) != view.node) {
        let response = match view.nodes.iter().find(|(node, _)| node.id == copy.node) {
            None => Err(io::Error::other("it was removed")),
            Some((_, NodeState::Down)) => Err(io::Error::other("it is down")),
            Some(_) => engine.peers().inspect_volume(copy.node, name),
        };
        if !response.as_ref().is_err_and(|it| it.kind() == io::ErrorKind::NotFound) {
            found.push((copy, response));
        }
    }
    found
}
