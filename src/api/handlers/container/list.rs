//! `GET /containers/json`: this node's containers, the newest first.

use super::{Container, find_in};
use crate::api::convert::container_inspect::{health_status, status, summary};
use crate::api::convert::int;
use crate::api::engine::Engine;
use crate::api::errors::ApiError;
use crate::api::query::Filters;
use crate::api::request::ApiRequest;
use crate::api::respond::Reply;
use crate::base::time::Wall;
use crate::daemon::exports::Containers;
use crate::model::engine::container::{ContainerSummary, SummaryPort};

const FILTERS: [&str; 14] = [
    "ancestor", "before", "exited", "expose", "health", "id", "is-task", "label", "name",
    "network", "publish", "since", "status", "volume",
];

const STATUSES: [&str; 7] =
    ["created", "restarting", "running", "removing", "paused", "exited", "dead"];

const HEALTH_STATUSES: [&str; 4] = ["starting", "healthy", "unhealthy", "none"];

pub(in crate::api::handlers) fn get(
    engine: &dyn Engine,
    request: &ApiRequest<'_>,
) -> Result<Reply, ApiError> {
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
    let Containers { mut containers, networks } = engine.containers()?;
    let created = |it: &Container| (it.task.meta.created, it.task.id);
    let created_of = |filter: &str| {
        let name = filters.values(filter).last();
        name.map(|name| find_in(containers.clone(), name).map(|it| created(&it))).transpose()
    };
    let (before, since) = (created_of("before")?, created_of("since")?);
    let is_task = filters.boolean("is-task")?.unwrap_or(true);
    containers.retain(|it| {
        is_task
            && (all || it.pid.is_some())
            && before.is_none_or(|before| created(it) < before)
            && since.is_none_or(|since| created(it) > since)
            && matches_state(&filters, it)
    });
    containers.sort_by_key(|it| std::cmp::Reverse(created(it)));
    let image_id = |name: &String| engine.images().resolve(name).ok().map(|it| it.id.to_string());
    let ancestors: Vec<String> = filters.values("ancestor").iter().filter_map(image_id).collect();
    let now = now();
    let summaries = containers
        .iter()
        .map(|it| summary(it, &engine.container_details(&it.task), &networks, now))
        .filter(|it| matches_summary(&filters, &ancestors, it));
    let mut summaries: Vec<_> = summaries.take(limit.unwrap_or(usize::MAX)).collect();
    if request.query.flag("size") {
        add_sizes(engine, &mut summaries)?;
    }
    Ok(Reply::json(&summaries))
}

/// All containers, without their sizes.
pub(in crate::api::handlers) fn all(
    engine: &dyn Engine,
) -> Result<Vec<ContainerSummary>, ApiError> {
    let (Containers { containers, networks }, now) = (engine.containers()?, now());
    let to_summary =
        |it: &Container| summary(it, &engine.container_details(&it.task), &networks, now);
    Ok(containers.iter().map(to_summary).collect())
}

/// Measures the writable layer of each container.
pub(in crate::api::handlers) fn add_sizes(
    engine: &dyn Engine,
    summaries: &mut [ContainerSummary],
) -> Result<(), ApiError> {
    for it in summaries {
        let Ok(task) = it.id.parse() else { continue };
        let written = engine.runtime()?.writable_layer_bytes(task);
        let image = engine.images().resolve(&it.image_id).map_or(0, |image| image.size);
        (it.size_rw, it.size_root_fs) = (int(written), int(written.saturating_add(image)));
    }
    Ok(())
}

fn now() -> Wall {
    Wall(u64::try_from(jiff::Timestamp::now().as_microsecond()).unwrap_or(0))
}

/// Rejects filter values that could never match.
fn check(filters: &Filters) -> Result<(), ApiError> {
    let is_valid = |name: &str, value: &str| match name {
        "status" => STATUSES.contains(&value),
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
    filters.prefix("id", &container.task.id.to_string())
        && filters.exact("status", status(container))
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
    // Docker matches names both with and without their leading slash.
    let mut names = it.names.iter().flat_map(|name| [name, name.trim_start_matches('/')]);
    let networks = &it.network_settings.networks;
    names.any(|name| filters.pattern("name", name))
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

/// Parses `PORT[-PORT][/PROTOCOL]`.
fn parse_ports(text: &str) -> Option<(std::ops::RangeInclusive<u16>, &str)> {
    let (range, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    Some((first.parse().ok()?..=last.parse().ok()?, protocol))
}
