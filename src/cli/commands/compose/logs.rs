//! `compose logs`.

use std::time::Duration;

use skep_model::engine::service::{Service, ServiceSpec};

use super::follower::{Follower, Outage, State, Style};
use crate::args::compose::Logs;
use crate::args::service::Logs as ServiceLogs;
use crate::client::encode;
use crate::commands::service::logs::{ProjectStyle, parse_time, run_for_project};
use crate::context::Context;
use crate::deploy::cluster;
use crate::deploy::deployed::Deployed;
use crate::deploy::spec::key_of;
use crate::deploy::wait::replicas;
use crate::error::{CliError, plain};
use crate::output::age;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn run(args: &Logs, project: &Deployed, ctx: &mut Context) -> Result<(), CliError> {
    let services: Vec<Service> = project.selected().into_iter().cloned().collect();
    if services.is_empty() {
        return ctx.print_error(&format!("Nothing found in project: {}", project.name));
    }
    if args.follow && args.index.is_none() && args.until.is_none() {
        return follow(args, project, ctx);
    }
    let ids: Vec<_> = services.iter().map(|it| it.id.as_str()).collect();
    let mut route = format!("/skep/logs?current=1&service={}&", ids.join(","));
    let mut tty = false;
    if let Some(index) = args.index.filter(|index| *index > 0) {
        let tasks = cluster::tasks(&ctx.client, &project.name)?;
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
    let style = ProjectStyle {
        name: &project.name,
        width: prefix_width(services.iter().map(|it| &it.spec)),
    };
    run_for_project(&route, tty, style, &options, ctx)
}

/// Follows the project until its services are removed, including those that a later `up` adds.
fn follow(args: &Logs, project: &Deployed, ctx: &mut Context) -> Result<(), CliError> {
    let mut backlog = format!("tail={}", encode(args.tail.as_deref().unwrap_or("all")));
    if let Some(since) = &args.since {
        backlog += &format!("&since={}", parse_time("since", since, age::now(), age::local_zone)?);
    }
    let width = prefix_width(project.selected().into_iter().map(|it| &it.spec));
    let style = Style {
        width: (!args.no_log_prefix).then_some(width),
        timestamps: args.timestamps,
        merges_streams: true,
    };
    let mut follower = Follower::new(style, Some(backlog));
    let mut outage = Outage::default();
    loop {
        let Some(mut state) = outage.tolerate(State::fetch(&ctx.client, &project.name))? else {
            std::thread::sleep(POLL_INTERVAL);
            continue;
        };
        state.services.retain(|Service { spec, .. }| {
            !spec.kind().is_one_off() && (project.keys.is_empty() || project.selects(key_of(spec)))
        });
        if !follower.poll(&ctx.client, &state)? && state.services.is_empty() {
            return Ok(());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

pub(super) fn prefix_width<'a>(specs: impl Iterator<Item = &'a ServiceSpec>) -> usize {
    specs.map(|it| key_of(it).len() + "-1".len()).max().unwrap_or(0)
}
