//! Volumes and bind sources of the whole cluster: listing their copies, and changing claims.

use skep_base::id::NodeId;
use skep_daemon::engine::Engine;
use skep_daemon::error::RequestError;
use skep_logic::command::Command;
use skep_logic::command::CommandError;
use skep_logic::view::View;
use skep_logic::volume_usage::{self, VolumeCopy, problems};
use skep_model::data_name::DataName;
use skep_model::engine::state::CopyNodeState;
use skep_model::engine::volume::{BindClaim, ClusterVolume, ClusterVolumeList};
use skep_model::node::{Availability, NodeState};
use skep_model::volume::ClaimCommand;
use skep_model::volume_move::VolumeMove;

use super::node;
use crate::errors::ApiError;
use crate::request::ApiRequest;
use crate::respond::Reply;

const FILTERS: [&str; 4] = ["claimed", "name", "node", "service"];

/// `GET /skep/volumes`.
pub(super) fn list(engine: &dyn Engine, request: &ApiRequest<'_>) -> Result<Reply, ApiError> {
    let filters = request.query.filters(&FILTERS)?;
    let claimed = filters.boolean("claimed")?;
    let view = engine.view()?;
    let copies = volume_usage::copies(&view).into_iter().filter(|copy| {
        filters.pattern("name", copy.name.as_str())
            && (filters.exact("node", &copy.node_name)
                || filters.exact("node", &copy.node.to_string()))
            && filters.any("service", |service| copy.services.contains(service))
            && claimed.is_none_or(|claimed| claimed == copy.claimed)
    });
    let (binds, volumes) =
        copies.map(|copy| to_json(copy, &view)).partition(|it| it.name.is_bind());
    let not_reporting = view.nodes.iter().filter(|(node, _)| node.description.volumes.is_none());
    let not_reporting: Vec<_> =
        not_reporting.map(|(node, _)| node.description.hostname.as_str()).collect();
    let warning = (!not_reporting.is_empty()).then(|| {
        format!(
            "only claimed volumes are listed for {}: a node reports its other volumes once it and \
             the cluster are upgraded",
            not_reporting.join(", ")
        )
    });
    let standbys = super::standby::all(engine, &view);
    Ok(Reply::json(&ClusterVolumeList {
        volumes,
        warnings: warning.into_iter().map(Into::into).collect(),
        binds,
        standbys,
        ..ClusterVolumeList::default()
    }))
}

/// `POST /skep/volumes/{name}/release`. The parameter `to` names the node whose copy is kept.
pub(super) fn release(
    engine: &dyn Engine,
    name: &DataName,
    request: &ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    let name = name.clone();
    let command = match find_node(engine, request.query.text("to"))? {
        Some(node) => Command::ClaimData(ClaimCommand::Choose { name, node }),
        None => Command::ReleaseVolume(name),
    };
    send(engine, command)
}

/// `POST /skep/bind-claims`.
pub(super) fn claim_bind(
    engine: &dyn Engine,
    request: &mut ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    send_bind_claim(engine, request.json()?)
}

/// Sets or drops the claim of a service on a bind source.
pub(super) fn send_bind_claim(engine: &dyn Engine, claim: BindClaim) -> Result<Reply, ApiError> {
    let BindClaim { path, service, node_id } = claim;
    let node = find_node(engine, &node_id)?;
    send(engine, Command::ClaimData(ClaimCommand::Bind { path, service, node }))
}

fn find_node(engine: &dyn Engine, name_or_id: &str) -> Result<Option<NodeId>, ApiError> {
    if name_or_id.is_empty() {
        return Ok(None);
    }
    Ok(Some(node::lookup(engine.view()?.as_ref(), name_or_id)?.id))
}

fn send(engine: &dyn Engine, command: Command) -> Result<Reply, ApiError> {
    match engine.command(command) {
        Ok(_) => Ok(Reply::empty(204)),
        // The usual conversion would add Docker's gRPC code `AlreadyExists`.
        Err(RequestError::Refused(CommandError::Conflict(in_use))) => {
            Err(ApiError::new(409, in_use))
        }
        Err(failure) => Err(failure.into()),
    }
}

fn to_json(copy: VolumeCopy, view: &View) -> ClusterVolume {
    let node = view.nodes.iter().find(|(node, _)| node.id == copy.node);
    let state = match node.map(|(node, state)| (*state, node.spec.availability)) {
        None => CopyNodeState::Removed,
        Some((NodeState::Down, _)) => CopyNodeState::Down,
        Some((NodeState::Unknown, _)) => CopyNodeState::Unknown,
        Some((NodeState::Ready, Availability::Drain)) => CopyNodeState::Drained,
        Some((NodeState::Ready, Availability::Pause)) => CopyNodeState::Paused,
        Some((NodeState::Ready, Availability::Active)) => CopyNodeState::Ready,
    };
    let reported = node.and_then(|(node, _)| node.volume(&copy.name));
    let record = view.volumes.get(&copy.name).cloned().unwrap_or_default();
    // The claim of a task that has not created the volume yet ends with that task.
    let is_absent = node.is_some_and(|(node, _)| node.lacks_volume(&copy.name));
    let claims = record.claims.iter().filter(|it| it.node == copy.node);
    let claims = claims.filter(|it| it.provisional.is_none() || !is_absent);
    let is_moving = |it: &&VolumeMove| it.from == copy.node && it.locks(&copy.name);
    let moving_to = view.volume_moves.iter().find(is_moving).map(|it| it.to_name.clone());
    ClusterVolume {
        remote: reported.is_some_and(|it| !it.local),
        claimed_by: claims.map(|it| it.service.clone()).collect(),
        used: record.copies.contains_key(&copy.node),
        written: record.is_written,
        released: record.is_released(copy.node),
        generation: reported.map_or(0, |it| it.stamp.generation),
        image_path: volume_usage::image_path(view, &copy.name),
        problem: problems::of_copy(view, &copy.name, copy.node).unwrap_or_default(),
        details: Vec::new(),
        moving_to: moving_to.unwrap_or_default(),
        name: copy.name,
        node_id: copy.node.to_string(),
        node_name: copy.node_name,
        node_state: state,
        claimed: copy.claimed,
        services: copy.services.into_iter().collect(),
    }
}
