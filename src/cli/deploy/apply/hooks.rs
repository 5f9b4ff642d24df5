//! Runs the `post_start` and `pre_stop` hooks of a service.
//!
//! As in Compose, the command that starts or stops a container runs them. A crash, a reboot or a
//! failover does not.

use skep_model::engine::exec::ExecCreate;
use skep_model::engine::service::ServiceSpec;

use crate::args::exec::Exec;
use crate::attach::exec;
use crate::client::query::Filters;
use crate::context::Context;
use crate::error::{CliError, plain};
use crate::json;
use crate::live_view;
use crate::tasks::ObservedTask;

/// Runs the hooks in `label` in each running task that is not among `earlier`.
pub(crate) fn run(
    ctx: &mut Context,
    spec: &ServiceSpec,
    label: &str,
    earlier: &[ObservedTask],
) -> Result<(), CliError> {
    let Some(text) = spec.labels.get(label) else { return Ok(()) };
    let filters = Filters::default().with("service", &spec.name).with("desired-state", "running");
    let mut tasks = crate::tasks::fetch(&ctx.client, &filters)?;
    tasks.retain(|task| task.verdict.has_process() && earlier.iter().all(|it| it.id != task.id));
    for task in tasks {
        for hook in json::decode::<Vec<ExecCreate>>(text)? {
            let request = Exec {
                words: [vec![task.id.clone()], hook.cmd].concat(),
                env: hook.env,
                privileged: hook.privileged,
                user: Some(hook.user),
                workdir: Some(hook.working_dir),
                ..Exec::default()
            };
            live_view::hidden(|| exec::run(&request, ctx)).map_err(|error| {
                let key = label.trim_start_matches("skep.");
                plain(format!("a {key} hook of service {} has failed: {error}", spec.name))
            })?;
        }
    }
    Ok(())
}

/// A failure is only reported, because it must not keep the user from stopping the service.
pub(crate) fn before_stop(ctx: &mut Context, spec: &ServiceSpec) -> Result<(), CliError> {
    let result = run(ctx, spec, skep_model::compose_labels::PRE_STOP, &[]);
    result.or_else(|error| ctx.print_error(&format!("WARNING: {error}")))
}
