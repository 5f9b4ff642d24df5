//! Describes scheduled jobs.

use skep_base::duration::human_duration;
use skep_base::escape;
use skep_model::engine::service::Service;

use super::age::{now_micros, parse_micros};

/// For example `last run failed, next in 5 hours`. `None` without a schedule.
pub(crate) fn summary(service: &Service) -> Option<String> {
    let runs = service.runs()?;
    let state = match runs.last_success {
        _ if runs.running => "run in progress",
        _ if runs.failed => "last run failed",
        Some(_) => "last run succeeded",
        None => "no run yet",
    };
    let wait =
        runs.next.as_deref().and_then(parse_micros).map(|it| (it - now_micros()) / 1_000_000);
    Some(match wait.map(u64::try_from) {
        None => state.to_owned(),
        Some(Ok(seconds)) => format!("{state}, next in {}", human_duration(seconds).to_lowercase()),
        Some(Err(_)) => format!("{state}, next is due"),
    })
}

/// The expression and its time zone, followed by the [`summary`].
pub(crate) fn describe(service: &Service) -> Option<String> {
    let (summary, spec) = (summary(service)?, &service.spec);
    let zone = if spec.time_zone.is_empty() { "UTC" } else { &spec.time_zone };
    Some(escape::single_line(&format!("{} ({zone}): {summary}", spec.schedule)).into_owned())
}
