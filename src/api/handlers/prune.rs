//! The filters and the event that all prune endpoints share, and the endpoints for containers and
//! the build cache.
//!
//! A container prune removes the files of stopped containers, and keeps their logs and exit codes.
//! Docker's CLI leaves those files out of its total, because no container was deleted. As in
//! Docker, several `label!` filters keep only the objects that have all of those labels.

use jiff::Timestamp;
use skep_base::time::Wall;
use skep_daemon::engine::Engine;
use skep_model::engine::Labels;
use skep_model::engine::disk_usage::{BuildPruneReport, ContainersPruneReport};
use skep_model::event::{Event, Kind, Scope};

use super::container;
use super::image_filter::parse_time;
use crate::errors::ApiError;
use crate::query::Filters;
use crate::request::ApiRequest;
use crate::respond::Reply;

/// The filters of the endpoints for containers and networks.
pub(super) const FILTERS: [&str; 3] = ["label", "label!", "until"];

/// Selects the objects to prune by `label`, `label!` and `until`.
#[derive(Debug)]
pub(super) struct PruneFilter<'a> {
    filters: &'a Filters,
    until: Option<Timestamp>,
}

impl<'a> PruneFilter<'a> {
    pub(super) fn parse(filters: &'a Filters, now: Timestamp) -> Result<Self, ApiError> {
        let until = match filters.values("until") {
            [] => None,
            [text] => Some(parse_time(text, now)?),
            _ => return Err(ApiError::invalid("more than one until filter specified")),
        };
        Ok(Self { filters, until })
    }

    /// As in Docker, several `label!` filters spare only an object that has all of those labels.
    pub(super) fn selects(&self, labels: &Labels, created: Timestamp) -> bool {
        let filters = self.filters;
        let is_spared = !filters.values("label!").is_empty() && filters.labels("label!", labels);
        filters.labels("label", labels) && !is_spared && self.until.is_none_or(|it| created < it)
    }
}

pub(super) fn timestamp(time: Wall) -> Timestamp {
    let micros = i64::try_from(time.0).unwrap_or(i64::MAX);
    Timestamp::from_microsecond(micros).unwrap_or(Timestamp::MAX)
}

/// Publishes the event that ends a prune.
pub(super) fn publish(engine: &dyn Engine, kind: Kind, bytes: u64) {
    let event = Event::new(kind, Scope::Local, "prune", "").with("reclaimed", &bytes);
    engine.events().publish([event]);
}

/// `POST /containers/prune`: deletes the writable layers of containers that never start again.
///
/// It removes no container. The containers, their logs and their exit codes are the task history,
/// which the managers own: restart limits and jobs are computed from it.
pub(super) fn containers(engine: &dyn Engine, request: &ApiRequest<'_>) -> Result<Reply, ApiError> {
    let filters = request.query.filters(&FILTERS)?;
    let filter = PruneFilter::parse(&filters, Timestamp::now())?;
    let mut report = ContainersPruneReport::default();
    let all = container::list_local(engine)?;
    let mut kept = container::listed(&all);
    kept.retain(|it| it.task.kind().is_compose());
    for container in all {
        let task = &container.task;
        let may_start_again = kept.iter().any(|it| it.task.container_id() == task.container_id());
        if !task.status.state.is_terminal() || container.pid.is_some() || may_start_again {
            continue;
        }
        // The details have the image's labels too.
        let mut labels = engine.container_details(task).spec.labels;
        labels.extend(task.container_labels());
        if filter.selects(&labels, timestamp(task.meta.created)) {
            report.space_reclaimed += engine.container(task.id)?.remove_writable_layer()?;
        }
    }
    publish(engine, Kind::Container, report.space_reclaimed);
    Ok(Reply::json(&report))
}

/// `POST /build/prune`. skep builds no images, so its build cache is always empty.
pub(super) fn build_cache() -> Reply {
    Reply::json(&BuildPruneReport::default())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::query::Query;

    #[test]
    fn labels_and_age_select_objects_as_in_docker() {
        let day = |day: i64| Timestamp::from_second(day * 86_400).unwrap();
        let labels = |keys: &str| keys.chars().map(|key| (key.into(), "1".to_owned())).collect();
        let objects: [(Labels, _); 3] =
            [(labels(""), day(1)), (labels("a"), day(5)), (labels("ab"), day(9))];
        for (filters, expected) in [
            ("{}", Ok([true, true, true])),
            (r#"{"label":["a","b=1"]}"#, Ok([false, false, true])),
            (r#"{"label!":["a"]}"#, Ok([true, false, false])),
            (r#"{"label!":["a=2"]}"#, Ok([true, true, true])),
            (r#"{"label!":["a","b"]}"#, Ok([true, true, false])),
            (r#"{"until":["48h"]}"#, Ok([true, true, false])),
            (r#"{"until":["1970-01-04"]}"#, Ok([true, false, false])),
            (r#"{"until":["0"]}"#, Ok([false, false, false])),
            (r#"{"until":["48h"],"label":["a"]}"#, Ok([false, true, false])),
            (r#"{"until":["48h","1h"]}"#, Err(400)),
            (r#"{"until":["soon"]}"#, Err(400)),
        ] {
            let parsed = Query::parse(&format!("filters={filters}")).unwrap().filters(&FILTERS);
            let parsed = parsed.unwrap();
            let filter = PruneFilter::parse(&parsed, day(10)).map_err(|error| error.status);
            let selected =
                filter.map(|filter| objects.each_ref().map(|(l, at)| filter.selects(l, *at)));
            assert_eq!(selected, expected, "{filters}");
        }
    }
}
