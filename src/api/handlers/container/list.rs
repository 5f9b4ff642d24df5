//! `GET /containers/json`: the containers of this node or of the cluster, the newest first.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_base::id::TaskId;
use skep_base::time::Wall;
use skep_daemon::engine::Engine;
use skep_daemon::executor::inspect::ContainerDetails;
use skep_daemon::rpc::ContainerQuery;
use skep_logic::view::View;
use skep_logic::worker::Containers;
use skep_model::compose_labels::parse_ports;
use skep_model::engine::container::{ContainerSummary, SummaryPort};
use skep_model::engine::state::RunState;
use skep_model::label;
use skep_model::task::Task;

use super::{Container, created, find, listed, lookup};
use crate::convert::container_inspect::{health_status, summary};
use crate::convert::int;
use crate::errors::ApiError;
use crate::query::Filters;
use crate::request::ApiRequest;
use crate::respond::Reply;
use crate::{Api, cluster_view};

const FILTERS: [&str; 14] = [
    "ancestor", "before", "exited", "expose", "health", "id", "is-task", "label", "name",
    "network", "publish", "since", "status", "volume",
];

const HEALTH_STATUSES: [&str; 4] = ["starting", "healthy", "unhealthy", "none"];

pub(in crate::handlers) fn get(api: &Api, request: &ApiRequest<'_>) -> Result<Reply, ApiError> {
    let engine = api.engine.as_ref();
    let filters = request.query.filters(&FILTERS)?;
    check(&filters)?;
    let limit = match request.query.text("limit") {
        "" => None,
        text => {
            let invalid = |_| ApiError::invalid(format!("invalid limit \"{text}\": not a number"));
            usize::try_from(text.parse::<i64>().map_err(invalid)?).ok().filter(|it| *it > 0)
        }
    };
    let all = request.query.flag("all") || limit.is_some() || !filters.values("status").is_empty();
    let view = cluster_view(api, request, &filters)?;
    let Containers { containers, networks } = engine.containers()?;
    let mut containers = listed(&containers);
    if all
        && !request.is_forwarded()
        && let Ok(Some(view)) = engine.view_if_quorum()
    {
        containers.extend(created(&view).map(Container::from_status));
    }
    let position = |task: &Task| (task.meta.created, task.container_id().to_string());
    let position_of = |name: &String| match &view {
        Some(view) => lookup(view, name).map(position),
        None => find(engine, name).map(|it| position(&it.task)),
    };
    let bound = |filter| filters.values(filter).last().map(position_of).transpose();
    let (before, since) = (bound("before")?, bound("since")?);
    let is_task = filters.boolean("is-task")?.unwrap_or(true);
    let is_selected = |it: &Container| {
        is_task && (all || it.pid.is_some() || it.is_restarting) && matches_state(&filters, it)
    };
    let image_id = |name: &String| engine.images().resolve(name).ok().map(|it| it.id.to_string());
    let ancestors: Vec<String> = filters.values("ancestor").iter().filter_map(image_id).collect();
    let matches = |it: &ContainerSummary| matches_summary(&filters, &ancestors, it);
    let (now, with_size) = (now(), request.query.flag("size"));
    let mut summaries: Vec<_> = containers
        .iter()
        .filter(|it| is_selected(it))
        .map(|it| summary(it, &engine.container_details(&it.task), &networks, now))
        .filter(matches)
        .collect();
    if with_size {
        add_sizes(engine, &mut summaries)?;
    }
    if let Some(view) = &view {
        let query = ContainerQuery { all, with_size, filters: node_filters(&filters) };
        summaries.extend(of_other_nodes(engine, view, &query, &|it| {
            let summary = summary(it, &ContainerDetails::from_task(&it.task), &view.networks, now);
            (is_selected(it) && matches(&summary)).then_some(summary)
        }));
    }
    // `Created` has only whole seconds, so the order comes from the tasks.
    let tasks = containers.iter().map(|it| &it.task).chain(view.iter().flat_map(|it| &it.tasks));
    let times: BTreeMap<_, _> = tasks.map(|it| (Some(it.id), it.meta.created)).collect();
    let position =
        |it: &ContainerSummary| (*times.get(&task_id(it)).unwrap_or(&now), it.id.clone());
    summaries.retain(|summary| {
        before.as_ref().is_none_or(|before| position(summary) < *before)
            && since.as_ref().is_none_or(|since| position(summary) > *since)
    });
    summaries.sort_unstable_by_key(|it| std::cmp::Reverse(position(it)));
    summaries.truncate(limit.unwrap_or(usize::MAX));
    Ok(Reply::json(&summaries))
}

/// The cluster, if the client sees it as one host. Docker Compose, which is known by its filters, must
/// see the whole project or fail.
fn cluster_view(
    api: &Api,
    request: &ApiRequest<'_>,
    filters: &Filters,
) -> Result<Option<Arc<View>>, ApiError> {
    let keys = || filters.values("label").iter().filter_map(|filter| filter.split('=').next());
    let has_project = keys().any(|key| label::PROJECT.has_name(key))
        && keys().any(|key| label::ONE_OFF.has_name(key));
    let is_compose = (has_project || keys().any(|key| label::CONFIG_HASH.has_name(key)))
        && !(request.is_forwarded() || request.is_from_skep());
    if is_compose {
        api.engine.view()?;
    }
    let is_wanted = is_compose || request.has_cluster_view();
    Ok(is_wanted.then(|| api.cluster_view.begin_list(api.engine.as_ref())).flatten())
}

fn task_id(container: &ContainerSummary) -> Option<TaskId> {
    label::TASK_ID.get(&container.labels)
}

/// The containers of the other nodes. For a node that does not respond, `describe` receives what the
/// store knows of each container.
fn of_other_nodes(
    engine: &dyn Engine,
    view: &View,
    query: &ContainerQuery,
    describe: &dyn Fn(&Container) -> Option<ContainerSummary>,
) -> Vec<ContainerSummary> {
    let (mut summaries, unresponsive) = cluster_view::list(engine, view, query);
    let is_missing = |task: &&Arc<Task>| {
        task.has_run() && task.node.is_some_and(|node| unresponsive.contains(&node))
    };
    let missing = view.tasks.iter().filter(is_missing).cloned().map(Container::from_status);
    summaries.extend(listed(&missing.collect::<Vec<_>>()).iter().filter_map(describe));
    summaries
}

/// The filters that another node can apply. It may lack the containers that the others name.
fn node_filters(filters: &Filters) -> serde_json::Value {
    let mut json = serde_json::json!({});
    for name in FILTERS {
        if !matches!(name, "before" | "since") && !filters.values(name).is_empty() {
            json[name] = filters.values(name).into();
        }
    }
    json
}

/// All containers, without their sizes.
pub(in crate::handlers) fn all(engine: &dyn Engine) -> Result<Vec<ContainerSummary>, ApiError> {
    let (Containers { containers, networks }, now) = (engine.containers()?, now());
    let to_summary =
        |it: &Container| summary(it, &engine.container_details(&it.task), &networks, now);
    Ok(listed(&containers).iter().map(to_summary).collect())
}

/// Measures the writable layer of each container.
pub(in crate::handlers) fn add_sizes(
    engine: &dyn Engine,
    summaries: &mut [ContainerSummary],
) -> Result<(), ApiError> {
    for it in summaries {
        let Some(task) = task_id(it) else { continue };
        let written = engine.container(task)?.writable_layer_bytes();
        let image = engine.images().resolve(&it.image_id).map_or(0, |image| image.size);
        (it.size_rw, it.size_root_fs) = (int(written), int(written.saturating_add(image)));
    }
    Ok(())
}

pub(in crate::handlers) fn now() -> Wall {
    Wall(u64::try_from(jiff::Timestamp::now().as_microsecond()).unwrap_or(0))
}

/// Rejects filter values that could never match.
fn check(filters: &Filters) -> Result<(), ApiError> {
    let is_valid = |name: &str, value: &str| match name {
        "status" => RunState::from_name(value).is_some(),
        "health" => HEALTH_STATUSES.contains(&value),
        "exited" => value.parse::<i32>().is_ok(),
        "expose" | "publish" => parse_ports(value).is_some(),
        _ => true,
    };
    for name in FILTERS {
        if let Some(value) = filters.values(name).iter().find(|value| !is_valid(name, value)) {
            return Err(ApiError::invalid(format!("invalid filter '{name}={value}'")));
        }
    }
    Ok(())
}

/// Applies the filters that need no details of the container.
fn matches_state(filters: &Filters, container: &Container) -> bool {
    let code = container.exit.as_ref().map(|exit| exit.code);
    filters.prefix("id", &container.task.container_id().to_string())
        && filters.exact("health", health_status(container.health.as_ref()))
        && filters.any("exited", |value| value.parse().ok() == code)
}

/// `ancestors` has the IDs of the images that the `ancestor` filter names.
fn matches_summary(filters: &Filters, ancestors: &[String], it: &ContainerSummary) -> bool {
    let has_port = |value: &str, number: fn(&SummaryPort) -> u16| {
        parse_ports(value).is_some_and(|(range, protocol)| {
            it.ports.iter().any(|port| port.r#type == protocol && range.contains(&number(port)))
        })
    };
    // A plain word, such as `db`, must not match the ID in a task name that the list does not show.
    let names_task = filters.values("name").iter().any(|it| it.contains(['_', '.']));
    let task_name = label::TASK_NAME.get(&it.labels).filter(|_| names_task);
    let names = it
        .names
        .iter()
        .map(String::as_str)
        .chain(task_name)
        .chain(label::CONTAINER_NAME.get(&it.labels));
    // Docker matches names both with and without their leading slash.
    let mut names = names.flat_map(|name| [name, name.trim_start_matches('/')]);
    let networks = &it.network_settings.networks;
    names.any(|name| filters.pattern("name", name))
        && filters.exact("status", it.state.as_str())
        && filters.labels("label", &it.labels)
        && filters.any("ancestor", |name| name == it.image || ancestors.contains(&it.image_id))
        && filters.any("network", |value| {
            networks.iter().any(|(name, it)| name == value || it.network_id.starts_with(value))
        })
        && filters.any("volume", |value| {
            let mounts = it.mounts.iter();
            mounts.flat_map(|it| [&it.name, &it.source, &it.destination]).any(|it| it == value)
        })
        && filters.any("expose", |value| has_port(value, |port| port.private_port))
        && filters.any("publish", |value| has_port(value, |port| port.public_port))
}
