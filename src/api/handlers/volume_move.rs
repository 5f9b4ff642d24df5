//! Starts, lists and cancels volume moves.

use skep_daemon::engine::Engine;
use skep_daemon::error::RequestError;
use skep_logic::command::Command;
use skep_logic::command::CommandError;
use skep_logic::view::View;
use skep_logic::volume_moves;
use skep_logic::volume_moves::io::Progress;
use skep_model::data_name::DataName;
use skep_model::engine::volume as json;
use skep_model::problem::Problem;
use skep_model::volume_move::{MoveCommand, Phase, VolumeMove};

use super::node;
use crate::Api;
use crate::errors::ApiError;
use crate::request::ApiRequest;
use crate::respond::Reply;

const LIST_COMMAND: &str = "skep volume move --list";

/// `GET /skep/volume-moves`.
pub(super) fn list(api: &Api) -> Result<Reply, ApiError> {
    let view = api.engine.view()?;
    let progress = api.engine.move_progress();
    let leader = view.leader.filter(|leader| Some(*leader) != view.node);
    Ok(Reply::json(&json::VolumeMoveList {
        moves: view.volume_moves.iter().map(|it| to_json(&progress, &view, it)).collect(),
        leader_id: leader.map(|id| id.to_string()).unwrap_or_default(),
    }))
}

/// `POST /skep/volume-moves`. Responds when the move has started.
pub(super) fn start(api: &Api, request: &mut ApiRequest<'_>) -> Result<Reply, ApiError> {
    let body: json::VolumeMoveRequest = request.json()?;
    let engine = api.engine.as_ref();
    node::retry_while_reconnecting(engine, &|view| {
        let resolve = |name: &str| {
            (!name.is_empty()).then(|| node::lookup(view, name).map(|node| node.id)).transpose()
        };
        let (from, to) = (resolve(&body.from)?, resolve(&body.to)?);
        send(engine, MoveCommand::Start { volume: body.volume.clone(), from, to })
    })?;
    let view = engine.view()?;
    let started = view.volume_moves.iter().rfind(|it| includes(it, &body.volume));
    let started = started.ok_or_else(|| not_moving(&body.volume))?;
    Ok(Reply::json_with(201, &to_json(&engine.move_progress(), &view, started)))
}

/// `DELETE /skep/volume-moves/{volume}`.
pub(super) fn cancel(engine: &dyn Engine, volume: &DataName) -> Result<Reply, ApiError> {
    let view = engine.view()?;
    if let Some(reply) = super::standby::cancel_switchover(engine, &view, volume) {
        return reply;
    }
    let moves = || view.volume_moves.iter().filter(|it| includes(it, volume));
    let current = moves().find(|it| it.phase.locks_volumes());
    let current = current.or_else(|| moves().find(|it| it.has_kept_source()));
    send(engine, MoveCommand::Cancel { id: current.ok_or_else(|| not_moving(volume))?.id })?;
    Ok(Reply::empty(204))
}

fn send(engine: &dyn Engine, command: MoveCommand) -> Result<(), ApiError> {
    engine.command(Command::MoveVolume(command)).map(drop).map_err(|failure| match failure {
        // The usual conversions would use Docker's gRPC messages.
        RequestError::Refused(CommandError::Conflict(reason)) => ApiError::new(409, reason),
        RequestError::Refused(CommandError::OutOfSequence) => {
            ApiError::new(409, Problem::new("the move has just ended").run("see", LIST_COMMAND))
        }
        failure => failure.into(),
    })
}

/// A move names only the outermost of nested bind sources.
fn includes(current: &VolumeMove, name: &DataName) -> bool {
    current.volumes.iter().any(|it| it.overlaps(name))
}

fn not_moving(volume: &DataName) -> ApiError {
    let problem = Problem::new(format!("volume {volume:?} is not moving")).about(volume);
    ApiError::not_found(problem.run("see", LIST_COMMAND))
}

fn to_json(
    progress: &[(u64, Phase, Progress)],
    view: &View,
    current: &VolumeMove,
) -> json::VolumeMove {
    let progress = progress.iter().find(|it| (it.0, it.1) == (current.id, current.phase));
    let progress = progress.map(|it| it.2.clone()).unwrap_or_default();
    let successors = volume_moves::successors(view, current);
    json::VolumeMove {
        id: current.id,
        volumes: current.volumes.clone(),
        services: current.services.clone(),
        from: current.from_name.clone(),
        to: current.to_name.clone(),
        phase: current.phase,
        bytes_done: progress.done,
        bytes_total: progress.total,
        waiting: progress.waiting,
        error: current.error.clone(),
        starting: successors.starting.unwrap_or_default(),
        task_error: successors.error.unwrap_or_default(),
        details: Vec::new(),
    }
}
