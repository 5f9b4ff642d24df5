//! Restarts services for reasons other than their own spec: they are down, the user asks for it, or a
//! dependency with `restart: true` has changed.

use std::collections::BTreeMap;

use skep_compose::stack::Defaults;

use skep_model::service::UpdateState;

use super::services::ServicePlan;
use crate::deploy::options::DeployOptions;
use crate::deploy::spec::container;
use crate::deploy::wait::snapshot::{Outage, Snapshot};

/// Raises `ForceUpdate` where a restart is due. Returns a warning for each service that stays down.
pub(crate) fn add(
    services: &mut [ServicePlan],
    snapshot: &Snapshot,
    defaults: Defaults,
    options: &DeployOptions,
) -> Vec<String> {
    let checksums: BTreeMap<String, u32> =
        services.iter().map(|it| (it.name().to_owned(), it.checksum)).collect();
    let mut warnings = Vec::new();
    for service in services {
        let watched = service.desired.depends_on.iter().filter(|it| it.restart);
        let sum =
            watched.filter_map(|it| checksums.get(&it.service).copied()).reduce(u32::wrapping_add);
        let spec = &mut service.desired.spec;
        spec.deployment.dependencies_checksum = sum;
        if options.no_start {
            spec.stopped = service.current.iter().all(|it| it.spec.stopped);
            service.desired.depends_on.clear();
        }
        let Some(current) = &service.current else { continue };
        // A write would confirm the stored definition of a held service.
        if options.keep_definitions && !current.is_held() {
            let count =
                spec.mode.replicated.take().filter(|_| current.spec.mode.replicated.is_some());
            spec.clone_from(&current.spec);
            spec.mode.replicated = count.or(spec.mode.replicated.take());
            spec.stopped &= options.no_start;
        }
        // A restart would run the job outside its schedule.
        if !spec.schedule.is_empty() {
            service.retry = current.is_held();
            continue;
        }
        if options.recreated.contains(&spec.name)
            || spec.deployment.post_start != current.spec.deployment.post_start
        {
            container(spec).mark_recreated();
        }
        let [old, new] = [&current.spec, spec].map(|it| it.deployment.dependencies_checksum);
        let is_requested = old.zip(new).is_some_and(|(old, new)| old != new)
            || service.has_new_files
            || options.restarted.contains(&spec.name);
        let is_paused =
            current.update_status.as_ref().is_some_and(|it| it.state == UpdateState::Paused);
        let keeps_tasks = spec.task_template == current.spec.task_template;
        let is_down = match snapshot.outage(current).filter(|_| !options.no_start) {
            Some(Outage::Exited) if defaults == Defaults::Swarm => {
                if *spec == current.spec && current.job_status.is_none() {
                    warnings.push(format!(
                        "service {0} has exited and stays down: 'skep service update --force {0}' \
                         starts it",
                        spec.name
                    ));
                }
                false
            }
            // The write itself resumes a paused update whose old tasks still run.
            Some(_) => !(is_paused && snapshot.has_outdated(current)),
            None => false,
        };
        // The file is back at the definition that runs. The write ends the report of the rollback.
        let accepts_rollback = current.was_rolled_back() && !options.keep_definitions;
        service.retry = *spec == current.spec && (is_paused || is_down || accepts_rollback);
        if (is_requested || is_down) && keeps_tasks {
            spec.task_template.force_update = spec.task_template.force_update.wrapping_add(1);
        }
    }
    warnings
}
