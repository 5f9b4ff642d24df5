//! Starts, shows and ends the rollout of a project. `logic::rollout` runs it.

use std::collections::BTreeMap;

use skep_base::time::Span;
use skep_daemon::engine::Engine;
use skep_daemon::error::RequestError;
use skep_logic::command::{Command, CommandError};
use skep_logic::project::rollout_status;
use skep_logic::view::View;
use skep_model::engine::project::{PROJECTS_MAX, ProjectFiles};
use skep_model::engine::rollout::{
    ActionKind, RequestedChange, RolloutAction, RolloutOptions, RolloutRequest,
};
use skep_model::error_code::ErrorCode;
use skep_model::name::Name;
use skep_model::object::ObjectId;
use skep_model::project_record::Folder;
use skep_model::rollout::{
    Change, LEVEL, Options, Phase, Pin, Plan, Point, Request, RolloutCommand, Target,
};

use super::project_files::node_with_folder;
use super::{registry_auth, service};
use crate::convert;
use crate::errors::ApiError;
use crate::request::ApiRequest;
use crate::respond::Reply;

/// The longest wait for a step, and the longest monitor period.
const SECONDS_MAX: u64 = 365 * 86_400;

/// `GET /skep/rollout?name=PROJECT`: the project's last rollout, or `null`.
pub(super) fn status(engine: &dyn Engine, request: &ApiRequest<'_>) -> Result<Reply, ApiError> {
    let view = engine.view()?;
    let stored = view.rollout(request.query.text("name"));
    Ok(Reply::json(&stored.map(|stored| rollout_status(stored, &view.standbys))))
}

/// `POST /skep/rollout?name=PROJECT`. The response is that of [`status`].
pub(super) fn start(engine: &dyn Engine, request: &mut ApiRequest<'_>) -> Result<Reply, ApiError> {
    let sent: RolloutRequest = request.json()?;
    let (view, project) = (engine.view()?, request.query.text("name").to_owned());
    let mut plan = Plan {
        standbys: sent.standbys.iter().map(|id| number(id)).collect::<Result<_, _>>()?,
        created: objects(&view, &sent.created),
        obsolete: objects(&view, &sent.obsolete),
        needs_completion: sent.needs_completion,
        ..Plan::default()
    };
    for (service, data) in sent.data {
        plan.data.insert(name(&service)?, data);
    }
    for change in sent.changes {
        plan.changes.push(parse_change(engine, &view, &project, change, sent.revision.is_some())?);
    }
    let mut files = Vec::new();
    if let Some(sent) = sent.files.filter(|_| has_room_for_files(&view, &project)) {
        files = serde_json::to_vec(&sent).map_err(|error| ApiError::invalid(error.to_string()))?;
        plan.folder = Some(folder(engine, &view, &sent));
    }
    let previous = if sent.previous.is_empty() { 0 } else { number(&sent.previous)? };
    let (revision, options) = (sent.revision, options(&sent.options)?);
    let start = Request { project, previous, revision, options, plan, files };
    send(engine, RolloutCommand::Start(Box::new(start)))?;
    status(engine, request)
}

/// `POST /skep/rollout-action?name=PROJECT`. The response is that of [`status`].
pub(super) fn act(engine: &dyn Engine, request: &mut ApiRequest<'_>) -> Result<Reply, ApiError> {
    let action: RolloutAction = request.json()?;
    let (project, id) = (request.query.text("name").to_owned(), number(&action.id)?);
    let command = match action.kind {
        ActionKind::Abort => RolloutCommand::Abort { project, id },
        ActionKind::Dismiss => RolloutCommand::Dismiss { project, id },
        ActionKind::RollBack => {
            let options = options(&action.options)?;
            let points = || numbered_points(&*engine.view()?, &project, &action.points);
            let points = options.restore_data.then(points).transpose()?;
            RolloutCommand::RollBack { project, id, options, points }
        }
    };
    send(engine, command)?;
    status(engine, request)
}

/// Forgets the project's rollout if that has halted.
pub(super) fn dismiss_halted(engine: &dyn Engine, project: &str) -> Result<(), ApiError> {
    let view = engine.view()?;
    let is_stored = view.cluster.as_ref().is_some_and(|cluster| cluster.feature_level >= LEVEL);
    match view.rollout(project).map(|stored| &stored.state) {
        Some(rollout) if is_stored && rollout.phase == Phase::Halted => {
            send(engine, RolloutCommand::Dismiss { project: project.to_owned(), id: rollout.id })
        }
        _ => Ok(()),
    }
}

fn send(engine: &dyn Engine, command: RolloutCommand) -> Result<(), ApiError> {
    match engine.command(Command::Rollout(command)) {
        Err(RequestError::Refused(CommandError::OutOfSequence)) => Err(ApiError::new(
            409,
            "the project's update has changed meanwhile: run the command again",
        )
        .with_code(ErrorCode::OutOfSequence)),
        result => Ok(result.map(drop)?),
    }
}

fn parse_change(
    engine: &dyn Engine,
    view: &View,
    project: &str,
    sent: RequestedChange,
    is_whole: bool,
) -> Result<Change, ApiError> {
    let service = name(&sent.service)?;
    let current = view.services.iter().find(|it| it.spec.name == service).map(|it| &it.spec);
    let spec = sent.spec.map(|spec| convert::service_request::parse(spec, view, &mut Vec::new()));
    let spec = spec.transpose()?.map(|spec| spec.into_spec());
    if spec.iter().chain(current).any(|it| it.name != service || !it.is_part_of(project)) {
        return Err(ApiError::invalid(format!("service {service} is not part of {project:?}")));
    }
    if let Some(spec) = &spec {
        service::check_task(&spec.task, current.map(|current| &current.task))?;
        if current.is_none() {
            super::detached_copy::check_new_service(engine, view, spec)?;
        }
        registry_auth::store_for(engine, view, &spec.task.container.image, &sent.registry_auth)?;
    }
    let target = |spec| {
        if is_whole { Target::Definition(Box::new(spec)) } else { Target::Image(Pin::of(&spec)) }
    };
    let digest = |text: &String| {
        text.parse().map_err(|_invalid| ApiError::invalid(format!("invalid digest {text:?}")))
    };
    Ok(Change {
        service,
        old: None,
        new: spec.map(target),
        stops_first: sent.stops_first,
        manifests: sent.manifests.iter().map(digest).collect::<Result<_, _>>()?,
        is_server: false,
    })
}

fn has_room_for_files(view: &View, project: &str) -> bool {
    let all = &view.project_files;
    all.len() < PROJECTS_MAX || all.iter().any(|stored| stored.name == project)
}

fn folder(engine: &dyn Engine, view: &View, files: &ProjectFiles) -> Folder {
    Folder {
        node: node_with_folder(engine, view, &files.directory).map(|node| node.id),
        path: files.directory.clone(),
        checksum: files.checksum(),
    }
}

/// The networks, secrets and configs with these IDs.
fn objects(view: &View, ids: &[String]) -> Vec<ObjectId> {
    let networks = view.networks.iter().map(|it| (it.id.to_string(), ObjectId::Network(it.id)));
    let secrets = view.secrets.iter().map(|it| (it.id.to_string(), ObjectId::Secret(it.id)));
    let configs = view.configs.iter().map(|it| (it.id.to_string(), ObjectId::Config(it.id)));
    let all = networks.chain(secrets).chain(configs);
    all.filter(|(id, _)| ids.contains(id)).map(|(_, object)| object).collect()
}

/// The rollout's restore points, with the numbers that the client has found in their histories.
fn numbered_points(
    view: &View,
    project: &str,
    numbers: &BTreeMap<String, u64>,
) -> Result<Vec<Point>, ApiError> {
    let points = view.rollout(project).into_iter().flat_map(|stored| &stored.state.points);
    let numbered = points.map(|point| {
        let number = numbers.get(&point.standby.to_string()).copied();
        let missing = || ApiError::invalid(format!("standby {} has no point", point.standby));
        Ok(Point { number: Some(number.ok_or_else(missing)?), ..point.clone() })
    });
    numbered.collect()
}

fn options(sent: &RolloutOptions) -> Result<Options, ApiError> {
    if sent.wait_timeout_secs == 0 {
        return Err(ApiError::invalid("WaitTimeoutSecs must be at least 1"));
    }
    let span = |seconds: u64| Span::from_secs(seconds.min(SECONDS_MAX));
    Ok(Options {
        restore_data: sent.restore_data,
        wait_timeout: span(sent.wait_timeout_secs),
        monitor: span(sent.monitor_secs),
    })
}

fn name(text: &str) -> Result<Name, ApiError> {
    Name::new(text).map_err(|error| ApiError::invalid(format!("invalid service {text:?}: {error}")))
}

fn number(id: &str) -> Result<u64, ApiError> {
    id.parse().map_err(|_invalid| ApiError::invalid(format!("invalid ID {id:?}: use a number")))
}
