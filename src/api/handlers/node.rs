//! Node endpoints: list, inspect, update, remove.

use std::sync::Arc;
use std::time::{Duration, Instant};

use skep_daemon::engine::Engine;
use skep_logic::command::Command;
use skep_logic::view::View;
use skep_logic::volume_usage;
use skep_model::data_name::DataName;
use skep_model::engine::node as json;
use skep_model::engine::swarm::TlsInfo;
use skep_model::node::{Availability, Node, NodeSpec, NodeState, Role};
use skep_model::problem::Problem;

use crate::convert;
use crate::errors::ApiError;
use crate::lookup::{Candidate, find_described};
use crate::request::ApiRequest;
use crate::respond::Reply;

const FILTERS: [&str; 6] = ["id", "label", "membership", "name", "node.label", "role"];

/// How long a request that needs a node waits while one reconnects. The refusal then stands.
const RECONNECT_WAIT_MAX: Duration = Duration::from_secs(10);

const RECONNECT_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// `GET /nodes`.
pub(super) fn list(engine: &dyn Engine, request: &ApiRequest<'_>) -> Result<Reply, ApiError> {
    let filters = request.query.filters(&FILTERS)?;
    let roles = filters.values("role").iter().map(|role| convert::node::role(role));
    let roles = roles.collect::<Result<Vec<_>, _>>()?;
    let view = super::local::view_for(engine, request)?;
    let nodes = view.nodes.iter().filter(|(node, _)| {
        let role = if node.manager.is_some() { Role::Manager } else { Role::Worker };
        filters.prefix("id", &node.id.to_string())
            && filters.prefix("name", &node.description.hostname)
            && (roles.is_empty() || roles.contains(&role))
            && filters.exact("membership", "accepted")
            && filters.labels("label", &node.description.engine_labels)
            && filters.labels("node.label", &node.spec.labels)
    });
    let tls = tls_info(engine);
    let nodes = nodes.map(|(node, state)| convert::node::node(node, *state, &view, tls.clone()));
    let nodes: Vec<_> = nodes.collect();
    Ok(Reply::json(&nodes))
}

/// `GET /nodes/{id}`.
pub(super) fn inspect(engine: &dyn Engine, name_or_id: &str) -> Result<Reply, ApiError> {
    let view = engine.view()?;
    let node = lookup(&view, name_or_id)?;
    let state = view.nodes.iter().find(|(other, _)| other.id == node.id).map(|(_, state)| *state);
    let state = state.unwrap_or(NodeState::Unknown);
    Ok(Reply::json(&convert::node::node(node, state, &view, tls_info(engine))))
}

/// The issuer of the nodes' certificates. Empty during a root rotation, when this manager does not
/// know which root signed each node's certificate.
fn tls_info(engine: &dyn Engine) -> TlsInfo {
    let tokens = engine.tokens().ok().filter(|tokens| !tokens.rotating);
    tokens.map_or_else(TlsInfo::default, |tokens| convert::node::tls_info(&tokens))
}

/// `POST /nodes/{id}/update`.
pub(super) fn update(
    engine: &dyn Engine,
    name_or_id: &str,
    request: &mut ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    let version = request.query.text("version");
    let version = version.parse().map_err(|_not_a_number| {
        ApiError::new(400, format!("invalid node version '{version}': it must be a number"))
    })?;
    let body: json::NodeSpec = request.json()?;
    let view = engine.view()?;
    let node = lookup(&view, name_or_id)?;
    let mut warnings = Vec::new();
    if !body.name.is_empty() && body.name != node.spec.name {
        let text = "a node's name has no effect: commands and constraints use its host name";
        warnings.push(text.into());
    }
    let spec = NodeSpec {
        name: body.name,
        labels: body.labels,
        role: convert::node::role(&body.role)?,
        availability: convert::node::availability(&body.availability)?,
    };
    let starts_drain =
        spec.availability == Availability::Drain && node.spec.availability != Availability::Drain;
    engine.command(Command::UpdateNode { id: node.id, version, spec })?;
    if starts_drain {
        warnings.extend(data_warnings(&view, node, true));
    }
    Ok(Reply::warnings(warnings))
}

/// `DELETE /nodes/{id}`.
pub(super) fn remove(
    engine: &dyn Engine,
    name_or_id: &str,
    request: &ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    let view = engine.view()?;
    let node = lookup_among_all(&view, name_or_id)?;
    engine.command(Command::RemoveNode { id: node.id, force: request.query.flag("force") })?;
    Ok(Reply::warnings(data_warnings(&view, node, false)))
}

/// One warning for each volume or bind source without which a service cannot run elsewhere.
fn data_warnings(view: &View, node: &Node, is_drain: bool) -> Vec<Problem> {
    let host = &node.description.hostname;
    let warning = |(service, name): (String, DataName)| {
        let cause =
            format!("service {service} will wait, because its {} is on {host}.", name.describe());
        let remedy = data_remedy(view, node, is_drain, &service, &name);
        Problem::new(cause).about(&service).about(&name).followed_by(" ", remedy).advise(".")
    };
    volume_usage::pinned_to(view, node.id).into_iter().map(warning).collect()
}

/// How a service can continue whose data is on a node that is drained or removed.
fn data_remedy(
    view: &View,
    node: &Node,
    is_drain: bool,
    service: &str,
    name: &DataName,
) -> Problem {
    let (host, data) = (&node.description.hostname, name.argument());
    let is_down =
        view.nodes.iter().any(|(it, state)| (it.id, *state) == (node.id, NodeState::Down));
    if let Some(standby) = view.standbys.iter().find(|standby| standby.can_replace(name)) {
        let words = match is_down && standby.settings.failover_after.is_some() {
            true => "It continues on its standby after the automatic failover, or after",
            false => "It continues on its standby after",
        };
        return Problem::default().mention(words, format!("skep volume promote {data}"));
    }
    let when = if is_down { format!("once {host} is back, and after") } else { "after".to_owned() };
    let resume = Problem::default().mention(
        format!("It resumes {when}"),
        format!("skep node update --availability active {host}"),
    );
    // An earlier deploy may have pinned the service instead of claiming the path.
    let is_pinned =
        name.is_bind() && view.volumes.get(name).is_none_or(|it| !it.is_claimed_on(node.id));
    if is_pinned {
        let start = if is_drain { resume.advise(". ") } else { Problem::default() };
        return start
            .mention(
                "To move the service, copy the files to another node, then run",
                format!("skep service rm {service}"),
            )
            .advise(" and deploy there");
    }
    let keep_data = if is_drain {
        resume
            .mention(
                ", or after",
                format!("skep node update --availability drain --move-volumes {host}"),
            )
            .advise(". ")
    } else {
        Problem::default()
            .mention(
                "To keep the data, import an export of it on another node, and run",
                format!("skep volume release --to NODE {data}"),
            )
            .mention(" (see", "skep help storage")
            .advise("). Otherwise ")
    };
    keep_data
        .mention("", format!("skep volume release {data}"))
        .advise(" lets the service start elsewhere without that data")
}

/// Repeats a request that is refused with status 409 while a node is neither Ready nor Down, as after
/// its promotion or an election.
pub(super) fn retry_while_reconnecting<T>(
    engine: &dyn Engine,
    attempt: &dyn Fn(&View) -> Result<T, ApiError>,
) -> Result<T, ApiError> {
    let start = Instant::now();
    loop {
        let view = engine.view()?;
        let result = attempt(&view);
        if !result.as_ref().is_err_and(|it| it.status == 409)
            || start.elapsed() >= RECONNECT_WAIT_MAX
            || !(is_reconnecting(&view) || is_reconnecting(&*engine.view()?))
        {
            return result;
        }
        std::thread::sleep(RECONNECT_POLL_INTERVAL);
    }
}

/// The current view. If `waits`, first gives the nodes that are reconnecting the same time.
pub(super) fn view_after_reconnects(
    engine: &dyn Engine,
    waits: bool,
) -> Result<Arc<View>, ApiError> {
    let start = Instant::now();
    loop {
        let view = engine.view()?;
        if !waits || !is_reconnecting(&view) || start.elapsed() >= RECONNECT_WAIT_MAX {
            return Ok(view);
        }
        std::thread::sleep(RECONNECT_POLL_INTERVAL);
    }
}

fn is_reconnecting(view: &View) -> bool {
    view.nodes.iter().any(|it| it.1 == NodeState::Unknown)
}

/// Resolves `name_or_id` to a node. A host that rejoins leaves a Down node with the same name, so a name
/// resolves to the only node with that name that is not Down, if there is one.
pub(super) fn lookup<'a>(view: &'a View, name_or_id: &str) -> Result<&'a Node, ApiError> {
    lookup_among_all(view, name_or_id).or_else(|error| {
        let named = view.nodes.iter().filter(|(node, _)| node.description.hostname == name_or_id);
        let mut live = named.filter(|(_, state)| *state != NodeState::Down);
        match (live.next(), live.next()) {
            (Some((node, _)), None) => Ok(node.as_ref()),
            _ => Err(error),
        }
    })
}

/// The node that `name_or_id` means, without a preference. `node rm` uses this: with a shared name the
/// user most likely means the Down node, and `--force` would remove the live one.
fn lookup_among_all<'a>(view: &'a View, name_or_id: &str) -> Result<&'a Node, ApiError> {
    let candidates =
        view.nodes.iter().map(|it| Candidate::new(&it.0.id, &it.0.description.hostname, it));
    let found = find_described("node", name_or_id, candidates, |candidate| {
        let (node, state) = candidate.object;
        format!("{}, {state:?}, {}", node.display_name(), node.address)
    });
    found.map(|(node, _)| node.as_ref())
}
