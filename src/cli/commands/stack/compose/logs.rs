//! `compose logs`.

use super::project::{Deployed, key_of};
use super::replicas;
use crate::cli::args::compose::Logs;
use crate::cli::args::service::Logs as ServiceLogs;
use crate::cli::commands::service::logs::{ProjectStyle, parse_time, run_for_project};
use crate::cli::context::Context;
use crate::cli::error::{CliError, plain};
use crate::cli::output::age;
use crate::model::engine::service::Service;

pub(super) fn run(args: &Logs, project: &Deployed, ctx: &mut Context) -> Result<(), CliError> {
    let services: Vec<Service> = project.selected().into_iter().cloned().collect();
    if services.is_empty() {
        return ctx.print_error(&format!("Nothing found in project: {}", project.name));
    }
    let ids: Vec<_> = services.iter().map(|it| it.id.as_str()).collect();
    let mut route = format!("/skep/logs?service={}&", ids.join(","));
    let mut tty = false;
    if let Some(index) = args.index.filter(|index| *index > 0) {
        let (tasks, _) = replicas::fetch_tasks(&ctx.client, &project.name)?;
        let mut tasks = replicas::of(&services[0], &tasks).into_iter().map(|it| it.task);
        let task = tasks.find(|task| services.len() == 1 && task.slot == index);
        let task =
            task.ok_or_else(|| plain(format!("--index needs one service with a replica {index}")))?;
        tty = task.spec.container_spec.as_ref().is_some_and(|it| it.tty);
        route = format!("/tasks/{}/logs?", task.id);
    }
    if let Some(until) = &args.until {
        route.push_str(&format!(
            "until={}&",
            parse_time("until", until, age::now(), age::local_zone)?
        ));
    }
    let options = ServiceLogs {
        follow: args.follow,
        raw: args.no_log_prefix || tty,
        since: args.since.clone(),
        tail: args.tail.clone(),
        timestamps: args.timestamps,
        ..ServiceLogs::default()
    };
    let style = ProjectStyle { name: &project.name, width: prefix_width(&services) };
    run_for_project(&route, tty, style, &options, ctx)
}

pub(super) fn prefix_width(services: &[Service]) -> usize {
    services.iter().map(|it| key_of(&it.spec).len() + "-1".len()).max().unwrap_or(0)
}
