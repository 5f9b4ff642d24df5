//! Lists and changes standby copies, and serves the restore points of this node.

use skep_base::id::NodeId;
use skep_base::time::Span;
use skep_base::units::human_size_3;
use skep_daemon::engine::Engine;
use skep_daemon::error::RequestError;
use skep_logic::command::Command;
use skep_logic::command::CommandError;
use skep_logic::data::Catalog;
use skep_logic::data::standby::lease::failover_obstacle;
use skep_logic::data::standby::request::add_command;
use skep_logic::standby::io::Status;
use skep_logic::view::View;
use skep_model::data_name::DataName;
use skep_model::engine::standby as json;
use skep_model::engine::state::StandbyState;
use skep_model::node::NodeState;
use skep_model::problem::Problem;
use skep_model::standby::{
    FailureKind, Freshness, Goal, Method, Observed, Phase, RoundOutcome, Settings, Standby,
    StandbyCommand, Summary,
};
use skep_model::standby_history::{self, HistoryPolicy};
use skep_model::status::CANCELLED;

use super::deploy_plan::status;
use super::{node, volume};
use crate::errors::ApiError;
use crate::request::ApiRequest;
use crate::respond::Reply;

/// Daily writes that add up to 11 TB in three years, which an ordinary SD card may not survive.
const WEAR_DAILY_BYTES: u64 = 10_000_000_000;

/// The average of fewer rounds says little about a day.
const WEAR_ROUNDS_MIN: u64 = 5;

/// `GET /skep/standbys`. With `local`, a follower does not ask the leader.
pub(super) fn list(engine: &dyn Engine, request: &ApiRequest<'_>) -> Result<Reply, ApiError> {
    let view = engine.view()?;
    let standbys =
        if request.query.flag("local") { local(engine, &view) } else { all(engine, &view) };
    Ok(Reply::json(&standbys))
}

/// The standbys as the leader knows them. Without its response, they have no status.
pub(crate) fn all(engine: &dyn Engine, view: &View) -> Vec<json::Standby> {
    let leader = view.leader.filter(|it| Some(*it) != view.node && !view.standbys.is_empty());
    leader.and_then(|it| engine.peers().standbys(it).ok()).unwrap_or_else(|| local(engine, view))
}

fn local(engine: &dyn Engine, view: &View) -> Vec<json::Standby> {
    let statuses = if view.standbys.is_empty() { Vec::new() } else { engine.standby_status() };
    // The leader lacks a status only if the standby has ended since the view was read.
    let problem = if view.leader == view.node { "" } else { "the leader does not respond" };
    let convert = |record: &Standby| {
        let status = statuses.iter().find(|it| it.id == record.id).cloned();
        let status =
            status.unwrap_or_else(|| Status { problem: problem.into(), ..Status::default() });
        let lacks_image = status.lacks_image;
        let mut standby = to_json(view, record, status);
        standby.age = standby.age.or_else(|| age_of_newest_point(engine, view, record));
        // A new leader takes some seconds to record the same.
        if standby.state == StandbyState::Current
            && standby.can_copy
            && standby.age > standby.settings.max_age
        {
            standby.state = StandbyState::Behind;
        }
        if standby.state == StandbyState::Current && lacks_image {
            standby.state = StandbyState::Behind;
            standby.lacks_only_image = true;
        }
        standby
    };
    view.standbys.iter().map(convert).collect()
}

/// Later rounds may have found no change, so the copy is at most this old.
fn age_of_newest_point(engine: &dyn Engine, view: &View, record: &Standby) -> Option<u64> {
    let is_ready =
        view.nodes.iter().any(|(it, state)| it.id == record.node && *state == NodeState::Ready);
    let name = record
        .copied
        .data
        .first()
        .filter(|_| is_ready && record.copied.freshness != Freshness::Incomplete)?;
    let points = if view.node == Some(record.node) {
        local_points(engine, name, "").ok()
    } else {
        engine.peers().restore_points(record.node, name).ok()
    };
    let time: jiff::Timestamp = points?.last()?.time.parse().ok()?;
    // The time of a point is rounded up to a second.
    u64::try_from(jiff::Timestamp::now().as_nanosecond() - time.as_nanosecond() + 1_000_000_000)
        .ok()
}

/// `POST /skep/standbys`.
pub(super) fn add(engine: &dyn Engine, request: &mut ApiRequest<'_>) -> Result<Reply, ApiError> {
    send_request(engine, &request.json()?).map(|()| Reply::empty(204))
}

pub(super) fn send_request(
    engine: &dyn Engine,
    request: &json::StandbyRequest,
) -> Result<(), ApiError> {
    let refusal = |reason: Problem| {
        reason
            .prefixed(format!("cannot add a standby for {}: ", request.name.describe()))
            .about(&request.name)
    };
    node::retry_while_reconnecting(engine, &|view| {
        let node = Some(&request.node).filter(|it| !it.is_empty());
        let node = node.map(|it| node::lookup(view, it).map(|it| it.id)).transpose()?;
        let measure = |id, name: &DataName| {
            smol::block_on(status(engine, view, id, name, [true, false])).ok()
        };
        let command = Catalog::with_view(view, |it| add_command(it, request, node, &measure));
        send(engine, command.map_err(|reason| ApiError::new(409, refusal(reason)))?).map(drop)
    })
}

/// `DELETE /skep/standbys/{id}`. `step` and `failed` describe the standby as the user has seen it. By
/// default they describe it as this manager sees it now.
pub(super) fn remove(
    engine: &dyn Engine,
    id: &str,
    request: &ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    let (id, view) = (number("the ID", id)?, engine.view()?);
    let observed = match request.query.text("step") {
        "" => view.standbys.iter().find(|it| it.id == id).map(Standby::observed),
        step => {
            Some(Observed { step: number("step", step)?, has_failed: request.query.flag("failed") })
        }
    };
    send(engine, StandbyCommand::Remove { id, observed })
}

/// `POST /skep/standbys/{id}/promote`. Without `acceptLoss`, the last round has to succeed.
/// With it, `allowDamaged` accepts a damaged copy, and `history` names a [`HistoryPolicy`]. The
/// default is `prefer`.
pub(super) fn promote(
    engine: &dyn Engine,
    id: &str,
    request: &ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    let goal = if request.query.flag("acceptLoss") { Goal::Promotion } else { Goal::Switchover };
    let id = number("the ID", id)?;
    let allows_damage = request.query.flag("allowDamaged");
    let command = match (goal, history_policy(engine, request)?) {
        (Goal::Promotion, Some(history)) => StandbyCommand::Promote { id, allows_damage, history },
        (Goal::Promotion, None) if allows_damage => StandbyCommand::PromoteDamaged { id },
        _ => StandbyCommand::Begin { id, goal },
    };
    node::retry_while_reconnecting(engine, &|_| send(engine, command.clone()))
}

/// `None` if the request names no policy.
pub(super) fn history_policy(
    engine: &dyn Engine,
    request: &ApiRequest<'_>,
) -> Result<Option<HistoryPolicy>, ApiError> {
    let name = request.query.text("history");
    if name.is_empty() {
        return Ok(None);
    }
    let policy = HistoryPolicy::from_name(name).ok_or_else(|| {
        ApiError::invalid(format!("history must be require, prefer or discard, not {name:?}"))
    })?;
    let level = standby_history::LEVEL;
    if engine.view()?.cluster.as_ref().is_some_and(|cluster| cluster.feature_level < level) {
        let cause = format!("keeping the restore points needs feature level {level}");
        return Err(ApiError::new(409, Problem::new(cause).run("see", "skep help upgrading")));
    }
    Ok(Some(policy))
}

/// `POST /skep/standbys/{id}/restore?point=NUMBER`.
pub(super) fn restore(
    engine: &dyn Engine,
    id: &str,
    request: &ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    let goal = Goal::Restore(number("point", request.query.text("point"))?);
    let id = number("the ID", id)?;
    node::retry_while_reconnecting(engine, &|view| {
        let mut found = view.standbys.iter().filter(|it| it.id == id);
        found.try_for_each(|it| check_space(engine, view, it))?;
        send(engine, StandbyCommand::Begin { id, goal })
    })
}

/// Refuses a restore on a full disk, on which the stopped services might not start again.
fn check_space(engine: &dyn Engine, view: &View, record: &Standby) -> Result<(), ApiError> {
    let holder = view
        .nodes
        .iter()
        .find(|(it, state)| it.id == record.copied.holder && *state == NodeState::Ready);
    let Some((node, _)) = holder else { return Ok(()) };
    let found = smol::block_on(status(engine, view, node.id, &record.name, [true, false]));
    if found.is_ok_and(|it| it.standby_space == 0) {
        let host = node.display_name();
        return Err(ApiError::new(
            409,
            format!("not enough disk space on {host}: free some first"),
        ));
    }
    Ok(())
}

/// `POST /skep/clear-alarm?name=NAME`.
pub(super) fn clear_alarm(
    engine: &dyn Engine,
    request: &ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    let name = DataName::new(request.query.text("name"));
    engine.volume_data()?.clear_alarm(&name)?;
    Ok(Reply::json(&name))
}

/// `GET /skep/restore-points?name=NAME`.
pub(super) fn points(engine: &dyn Engine, request: &ApiRequest<'_>) -> Result<Reply, ApiError> {
    Ok(Reply::json(&local_points(
        engine,
        &request.query.text("name").into(),
        request.query.text("copy"),
    )?))
}

/// `POST /skep/restore-points?name=NAME&point=NUMBER&into=VOLUME`. Responds when the volume exists.
/// `allowDamaged` accepts a damaged copy. Here and in the list, `copy` is the ID of a detached copy.
pub(super) fn restore_into(
    engine: &dyn Engine,
    request: &ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    let [name, into] = ["name", "into"].map(|key| DataName::new(request.query.text(key)));
    engine.volume_data()?.restore_into(
        &name,
        request.query.text("copy"),
        number("point", request.query.text("point"))?,
        &into,
        request.query.flag("allowDamaged"),
    )?;
    engine.events().publish(Some(volume::event("create", &into)));
    Ok(Reply::json_with(201, &into))
}

fn local_points(
    engine: &dyn Engine,
    name: &DataName,
    copy: &str,
) -> Result<Vec<json::RestorePoint>, ApiError> {
    let points = engine.volume_data()?.restore_points(name, copy).into_iter();
    Ok(points
        .map(|it| json::RestorePoint {
            number: it.number,
            time: it.time.to_string(),
            reason: it.reason.as_str().to_owned(),
            bytes: it.bytes,
        })
        .collect())
}

fn number(what: &str, text: &str) -> Result<u64, ApiError> {
    text.parse()
        .map_err(|_error| ApiError::invalid(format!("{what} must be a number, not {text:?}")))
}

/// Aborts a switchover of this data that has not switched the claims yet, if there is one.
pub(super) fn cancel_switchover(
    engine: &dyn Engine,
    view: &View,
    name: &DataName,
) -> Option<Result<Reply, ApiError>> {
    let record = view.standbys.iter().find(|it| {
        it.covers(name) && matches!(it.phase, Phase::Verifying | Phase::Stopping(Goal::Switchover))
    })?;
    let (error, kind) = (CANCELLED.into(), FailureKind::Cancelled);
    Some(send(engine, StandbyCommand::Abort { step: record.step, error, kind }))
}

fn send(engine: &dyn Engine, command: StandbyCommand) -> Result<Reply, ApiError> {
    match engine.command(Command::Standby(command)) {
        Ok(_) => Ok(Reply::empty(204)),
        // The usual conversions would use Docker's gRPC messages.
        Err(RequestError::Refused(CommandError::Conflict(reason))) => {
            Err(ApiError::new(409, reason))
        }
        Err(RequestError::Refused(CommandError::OutOfSequence)) => Err(ApiError::not_found(
            Problem::new("no such standby").run("see", "skep volume standby ls"),
        )),
        Err(failure) => Err(failure.into()),
    }
}

fn history_notice(record: &Standby, is_node_removed: bool) -> Option<String> {
    let (loss, name) = (&record.history.loss, record.name.argument());
    if loss.is_empty() {
        return None;
    }
    let node = if is_node_removed { String::new() } else { format!(" --node {}", record.node) };
    Some(format!(
        "the restore points from before the last promotion are lost: {loss}. To dismiss this \
         notice, run 'skep volume standby add --detach{node} {name}'"
    ))
}

/// `POST /skep/standby-round?id=ID`. Returns the ID of the request, which the standby shows once its
/// round has ended.
pub(super) fn request_round(
    engine: &dyn Engine,
    request: &ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    let text = request.query.text("id");
    let missing = || ApiError::not_found(format!("standby {text:?} not found"));
    let id = text.parse().map_err(|_invalid| missing())?;
    engine
        .command(Command::Standby(StandbyCommand::RequestRound { id, is_before_update: false }))?;
    let view = engine.view()?;
    let standby = view.standbys.iter().find(|standby| standby.id == id).ok_or_else(missing)?;
    // A promotion or a restore that has begun since then has dropped the request.
    Ok(Reply::json(&standby.request.as_ref().map_or(standby.step, |request| request.id)))
}

fn round_notices(status: &Status, holder: &str) -> Vec<String> {
    let Some((_, summary)) = status.last_round else { return Vec::new() };
    let wear =
        summary.daily_bytes.filter(|it| *it > WEAR_DAILY_BYTES && status.rounds >= WEAR_ROUNDS_MIN);
    let wear = wear.map(|it| {
        format!(
            "it writes {} a day, which would wear out an SD card: keep it on an SSD, or raise \
             --interval (interval in a Compose file)",
            human_size_3(it)
        )
    });
    let miss = (summary.method == Method::SwitchedOff).then(|| {
        format!(
            "the write hint on {holder} has missed a change and is switched off, so earlier \
             restore points may be damaged: read volumes/_write-hint-off in that node's data root"
        )
    });
    let pauses = status.pause_percent.map(|percent| explain_long_pauses(percent, &summary));
    wear.into_iter().chain(miss).chain(pauses).collect()
}

fn explain_long_pauses(percent: u64, summary: &Summary) -> String {
    // With this interval, the pauses take at most 4 % of the time.
    let minutes = (summary.pause.0 * 25).div_ceil(Span::from_secs(60).0);
    let cause = match summary.method.fallback_reason() {
        Some(reason) => format!("whole files are read because {reason}"),
        None => format!("the disk is slow or busy, or {} files are too many", summary.size.files),
    };
    format!(
        "rounds pause the services for {percent} % of the time, as {cause}: move the data to a \
         faster ext4 disk, or accept an older copy and add the standby again with --interval \
         {minutes}m (interval in a Compose file)"
    )
}

fn last_round(status: &Status) -> Option<json::StandbyRound> {
    status.last_round.map(|(_, summary)| json::StandbyRound {
        number: status.rounds,
        duration: status.duration.as_nanos(),
        pause: summary.pause.as_nanos(),
        sent_bytes: summary.sent_bytes,
        files: summary.size.files,
        bytes: summary.size.bytes,
    })
}

fn to_json(view: &View, record: &Standby, status: Status) -> json::Standby {
    let name = |id: NodeId| {
        let node = view.nodes.iter().find(|(it, _)| it.id == id);
        node.map_or_else(|| format!("{id} (removed)"), |(it, _)| it.display_name())
    };
    let settings = record.settings;
    let node_removed = view.nodes.iter().all(|(it, _)| it.id != record.node);
    let is_node_down =
        view.nodes.iter().any(|(node, state)| node.id == record.node && *state == NodeState::Down);
    // Without its holder, no round can repair what has made a promotion fail.
    let has_failed = !record.error.is_empty() && status.last_round.is_none() && !status.can_copy;
    let cannot_publish = has_failed || !status.destination_problem.is_empty();
    // The leader knows of a mismatch before it has committed the new state.
    let is_damaged = status.problem_kind == FailureKind::ContentMismatch;
    let state = match record.state() {
        StandbyState::Current if node_removed || is_node_down || cannot_publish || is_damaged => {
            StandbyState::Behind
        }
        state => state,
    };
    let nodes = &mut view.nodes.iter().map(|it| it.0.as_ref());
    let obstacle =
        settings.failover_after.and(failover_obstacle(nodes, Some(record.copied.holder)));
    let summary = status.last_round.map(|it| it.1);
    let ended_request = record.request.as_ref().filter(|request| request.outcome.is_some());
    let mut notices = round_notices(&status, &name(record.copied.holder));
    notices.extend(history_notice(record, node_removed));
    json::Standby {
        id: record.id.to_string(),
        step: record.step.to_string(),
        name: record.name.clone(),
        data: record.copied.data.clone(),
        excluded: record.excluded.clone(),
        ended_request: ended_request.map_or(0, |request| request.id),
        has_served_request: ended_request
            .is_some_and(|request| matches!(request.outcome, Some(RoundOutcome::Copied(_)))),
        holder_id: record.copied.holder.to_string(),
        holder_name: name(record.copied.holder),
        node_id: record.node.to_string(),
        node_name: name(record.node),
        node_removed,
        history_node_id: record.history.keeper().map(|id| id.to_string()).unwrap_or_default(),
        history_node_name: record.history.keeper().map(name).unwrap_or_default(),
        history_loss: record.history.loss.to_string(),
        state,
        settings: Settings { max_age: Some(settings.max_age()), ..settings }.into(),
        age: status.last_round.map(|it| it.0.as_nanos()),
        last_round: last_round(&status),
        method: summary
            .map_or("", |it| if it.method == Method::Hint { "hint" } else { "scan" })
            .to_owned(),
        scan_reason: summary
            .and_then(|it| it.method.fallback_reason())
            .unwrap_or_default()
            .to_owned(),
        daily_bytes: summary.and_then(|it| it.daily_bytes),
        notices,
        can_copy: status.can_copy,
        stop_after: status.stop_after.map(Span::as_nanos),
        kill_after: status.kill_after.map(Span::as_nanos),
        failover_obstacle: obstacle.unwrap_or_default(),
        problem_kind: (!status.problem.is_empty()).then_some(status.problem_kind),
        problem: status.problem,
        destination_problem: status.destination_problem,
        lacks_only_image: false,
        error_kind: record.error_kind.filter(|_| !record.error.is_empty()),
        error: record.error.clone(),
        details: Vec::new(),
    }
}
