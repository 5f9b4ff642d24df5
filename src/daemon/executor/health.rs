//! Resolves a task's health check and runs its probes.

use skep_base::id::TaskId;
use skep_base::time::Span;
use skep_host::runtime;
use skep_logic::worker::HealthCheck;
use skep_logic::worker::io::{Probe, ProbeResult};
use skep_model::image::record::Healthcheck;
use skep_model::image::record::ImageRecord;
use skep_model::service::Health;
use skep_model::task::Task;

use crate::executor::actions::ActionRunner;

/// Merges the service's health check with that of `image`, if there is one.
pub(crate) fn resolve_check(task: &Task, image: Option<&ImageRecord>) -> Option<HealthCheck> {
    let image =
        image.and_then(|image| image.config.healthcheck.as_ref()).map(from_image_healthcheck);
    HealthCheck::resolve(task.spec.container.health.as_ref(), image.as_ref())
}

/// Converts an image's health check to the service's form. Zero means unset.
pub(super) fn from_image_healthcheck(image: &Healthcheck) -> Health {
    let time = |nanos: u64| Some(Span::from_nanos(nanos)).filter(|span| *span > Span::ZERO);
    Health {
        test: image.test.clone(),
        interval: time(image.interval_nanos),
        timeout: time(image.timeout_nanos),
        retries: Some(image.retries).filter(|retries| *retries > 0),
        start_period: time(image.start_period_nanos),
        start_interval: time(image.start_interval_nanos),
    }
}

impl ActionRunner {
    /// Runs a probe in a task's container.
    pub(crate) fn probe(&self, task: TaskId, probe: &Probe) -> ProbeResult {
        let check = || self.runtime.run_health_check(task, &probe.argv, probe.timeout.as_std());
        let Some(result) = self.runtime.unless_paused(task, check) else {
            return ProbeResult::NotRun;
        };
        match result {
            Ok(runtime::ProbeResult::Exited { code, output }) => {
                log::debug!("task {task}: its health check exited with {code}: {output}");
                ProbeResult::Exited { code, output }
            }
            Ok(runtime::ProbeResult::TimedOut) => ProbeResult::TimedOut,
            Ok(runtime::ProbeResult::ContainerExited) => ProbeResult::NotRun,
            Err(err) => {
                log_chain!(warn, err, "cannot run the health check of task {task}");
                ProbeResult::NotRun
            }
        }
    }
}
