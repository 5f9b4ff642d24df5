//! `service run`.

use std::time::Duration;

use skep_base::escape;
use skep_model::engine::service::Service;
use skep_model::engine::task::Task;
use skep_model::problem::Problem;

use super::{find, progress};
use crate::args::service::Run;
use crate::client::query::Filters;
use crate::client::retry_on_conflict;
use crate::client::services::send;
use crate::context::Context;
use crate::error::{CliError, plain};
use crate::poll::Poller;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(super) fn run(args: &Run, ctx: &mut Context) -> Result<(), CliError> {
    let service = retry_on_conflict(|| {
        let mut service = find(&ctx.client, &args.service)?;
        if let Some(reason) = refusal(&service) {
            return Err(plain(
                reason.prefixed(format!("cannot run service {}: ", service.spec.name)),
            ));
        }
        let counter = &mut service.spec.task_template.force_update;
        *counter = counter.wrapping_add(1);
        send(&ctx.client, &service.id, service.version.index, &service.spec, "")?;
        Ok(service)
    })?;
    ctx.print_line(&args.service)?;
    match service.runs() {
        _ if args.detach => Ok(()),
        Some(_) => wait_for_result(ctx, &service.id),
        None => progress::wait(ctx, &service.id, &args.service, false),
    }
}

fn refusal(service: &Service) -> Option<Problem> {
    let is_held = service.is_held();
    let total = service.spec.mode.replicated_job.as_ref().and_then(|it| it.total_completions);
    let because = |cause: &str| Problem::new(cause).separated_by("; ");
    match service.job_status {
        None => Some(
            because("it is not a job").mention("restart it with", "skep service update --force"),
        ),
        _ if service.spec.stopped => {
            Some(because("it is stopped").mention("use", "skep compose start").advise(" first"))
        }
        _ if total == Some(0) => {
            Some(because("it is scaled to 0").mention("use", "skep service scale").advise(" first"))
        }
        _ => is_held.then(|| {
            because("it is held since the cluster was recovered").advise("deploy it again first")
        }),
    }
}

/// Prints the errors of the current run until it ends.
fn wait_for_result(ctx: &mut Context, id: &str) -> Result<(), CliError> {
    let mut printed = Vec::new();
    ctx.flush()?;
    Poller::every(POLL_INTERVAL).until_some(|| {
        let service = find(&ctx.client, id)?;
        let run = service.job_status.as_ref().map(|it| &it.job_iteration);
        let tasks: Vec<Task> =
            ctx.client.get(&Filters::default().with("service", id).append_to("/tasks")?)?;
        for task in tasks.into_iter().filter(|it| it.job_iteration.as_ref() == run) {
            if !task.status.err.is_empty() && !printed.contains(&task.status.err) {
                ctx.print_error(&escape::single_line(&task.status.err.to_string()))?;
                printed.push(task.status.err);
            }
        }
        match service.runs() {
            Some(runs) if runs.running => Ok(None),
            Some(runs) if !runs.failed => Ok(Some(())),
            _ => Err(plain(
                Problem::new("the run failed")
                    .run("see", format!("skep service logs {}", service.spec.name)),
            )),
        }
    })
}
