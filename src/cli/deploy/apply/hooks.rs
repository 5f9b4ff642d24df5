//! Runs the `post_start` and `pre_stop` hooks of a service.
//!
//! As in Compose, the command that starts or stops a container runs them. A crash, a reboot or a
//! failover does not.

use skep_model::engine::service::ServiceSpec;

use crate::args::exec::Exec;
use crate::attach::exec;
use crate::client::query::Filters;
use crate::context::Context;
use crate::error::{CliError, plain};
use crate::live_view;
use crate::tasks::ObservedTask;

/// The moment at which hooks run.
#[derive(Clone, Copy)]
pub(crate) enum Hook {
    PostStart,
    PreStop,
}

/// Runs the hooks of this moment in each running task that is not among `earlier`.
pub(crate) fn run(
    ctx: &mut Context,
    spec: &ServiceSpec,
    moment: Hook,
    earlier: &[ObservedTask],
) -> Result<(), CliError> {
    let (key, hooks) = match moment {
        Hook::PostStart => ("post_start", &spec.deployment.post_start),
        Hook::PreStop => ("pre_stop", &spec.deployment.pre_stop),
    };
    if hooks.is_empty() {
        return Ok(());
    }
    let name = &spec.name;
    let filters = Filters::default().with("service", &spec.name).with("desired-state", "running");
    let mut tasks = crate::tasks::fetch(&ctx.client, &filters)?;
    tasks.retain(|task| task.verdict.has_process() && earlier.iter().all(|it| it.id != task.id));
    for task in tasks {
        for hook in hooks.iter().cloned() {
            let request = Exec {
                words: [vec![task.id.clone()], hook.cmd].concat(),
                env: hook.env,
                privileged: hook.privileged,
                user: Some(hook.user),
                workdir: Some(hook.working_dir),
                ..Exec::default()
            };
            live_view::hidden(|| exec::run(&request, ctx)).map_err(|error| {
                plain(
                    error
                        .problem()
                        .prefixed(format!("a {key} hook of service {name} has failed: "))
                        .about(name),
                )
            })?;
        }
    }
    Ok(())
}

/// A failure is only reported, because it must not keep the user from stopping the service.
pub(crate) fn before_stop(ctx: &mut Context, spec: &ServiceSpec) -> Result<(), CliError> {
    let result = run(ctx, spec, Hook::PreStop, &[]);
    result.or_else(|error| ctx.warn(&error.problem()))
}
