//! Volumes of the whole cluster: listing their copies, and releasing a claim.

use crate::api::engine::Engine;
use crate::api::errors::ApiError;
use crate::api::request::ApiRequest;
use crate::api::respond::Reply;
use crate::daemon::exports::volume_usage::{self, VolumeCopy};
use crate::daemon::handle::{Command, CommandError, RequestError, View};
use crate::model::engine::volume::{ClusterVolume, ClusterVolumeList};
use crate::model::node::{Availability, NodeState};
use crate::model::volume_move::VolumeMove;

const FILTERS: [&str; 4] = ["claimed", "name", "node", "service"];

/// `GET /skep/volumes`.
pub(super) fn list(engine: &dyn Engine, request: &ApiRequest<'_>) -> Result<Reply, ApiError> {
    let filters = request.query.filters(&FILTERS)?;
    let claimed = filters.boolean("claimed")?;
    let view = engine.view()?;
    let copies = volume_usage::copies(&view).into_iter().filter(|copy| {
        filters.pattern("name", &copy.name)
            && (filters.exact("node", &copy.node_name)
                || filters.exact("node", &copy.node.to_string()))
            && filters.any("service", |service| copy.services.contains(service))
            && claimed.is_none_or(|claimed| claimed == copy.claimed)
    });
    let volumes = copies.map(|copy| to_json(copy, &view)).collect();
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
    Ok(Reply::json(&ClusterVolumeList { volumes, warnings: warning.into_iter().collect() }))
}

/// `POST /skep/volumes/{name}/release`.
pub(super) fn release(engine: &dyn Engine, name: &str) -> Result<Reply, ApiError> {
    match engine.command(Command::ReleaseVolume(name.to_owned())) {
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
        None => "removed",
        Some((NodeState::Down, _)) => "down",
        Some((NodeState::Unknown, _)) => "unknown",
        Some((NodeState::Ready, Availability::Drain)) => "drained",
        Some((NodeState::Ready, Availability::Pause)) => "paused",
        Some((NodeState::Ready, Availability::Active)) => "ready",
    };
    let mut reported = node.iter().flat_map(|(node, _)| node.description.volumes.iter().flatten());
    let is_moving = |it: &&VolumeMove| it.from == copy.node && it.locks(&copy.name);
    let moving_to = view.volume_moves.iter().find(is_moving).map(|it| it.to_name.clone());
    ClusterVolume {
        remote: reported.any(|it| it.name == copy.name && !it.local),
        moving_to: moving_to.unwrap_or_default(),
        name: copy.name,
        node_id: copy.node.to_string(),
        node_name: copy.node_name,
        node_state: state.to_owned(),
        claimed: copy.claimed,
        services: copy.services.into_iter().collect(),
    }
}
