//! Finds the finished jobs that may have changed a standby's data.
//!
//! A failover does not run such a job again, so the copy needs its writes at once. A migration
//! usually has no mount of its own, and reaches the database over a network.

use skep_model::label;
use skep_model::service::{RestartCondition, Service};
use skep_model::task::TaskState;

use crate::store::Store;

/// The store's version at which a job last completed that can reach one of `services`, or 0.
pub(super) fn last_completion(store: &Store, services: &[&Service]) -> u64 {
    let jobs = store.services().filter(|job| runs_once(job));
    let relevant = jobs.filter(|job| services.iter().any(|service| can_reach(job, service)));
    let tasks = relevant.flat_map(|job| store.tasks_of_service(job.id));
    let completed = tasks.filter(|task| task.status.state == TaskState::Complete);
    completed.map(|task| task.meta.version).max().unwrap_or(0)
}

/// Whether a deploy runs the service, and nothing runs it again after it has succeeded.
fn runs_once(service: &Service) -> bool {
    let spec = &service.spec;
    let ends = spec.mode.is_job() || spec.task.restart.condition != RestartCondition::Any;
    ends && !spec.stopped && spec.schedule.is_none() && !spec.kind().is_one_off()
}

fn can_reach(job: &Service, service: &Service) -> bool {
    let project = label::STACK.get(&job.spec.labels);
    let mut networks = job.spec.task.networks.iter();
    job.id == service.id
        || (project.is_some() && project == label::STACK.get(&service.spec.labels))
        || networks.any(|own| service.spec.task.networks.iter().any(|it| it.network == own.network))
}
